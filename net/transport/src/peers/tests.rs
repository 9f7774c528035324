//! Transports on loopback, without members behind them: the tests say what each one has applied.

use super::*;
use brickraft_engine::member::Ask;
use brickraft_engine::raft::{MemberInfo, Role};
use brickraft_engine::types::{Revision, Term};

/// Only a failing test waits this long.
const PATIENCE: Duration = Duration::from_secs(30);

struct Peer {
    id: NodeId,
    address: PeerAddress,
    transport: Transport,
    addresses: watch::Sender<Addresses>,
    status: watch::Sender<MemberStatus>,
}

impl Peer {
    async fn start(id: u64) -> Self {
        let id = NodeId(id);
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("listen");
        let address = PeerAddress { address: listener.local_addr().expect("address").to_string(), tls: false };
        let (addresses, addresses_rx) = watch::channel(Addresses::new());
        let (status, status_rx) = watch::channel(MemberStatus {
            id,
            cluster_id: 1,
            role: Role::Follower,
            is_learner: false,
            term: Term(1),
            leader: None,
            revision: Revision(1),
            applied: Index(0),
            committed: Index(0),
            last_index: Index(0),
            membership: Membership::default(),
            stopped: None,
            disk_stalled: false,
        });
        let (who, ports) = (Who { cluster_id: 1, id, kind: Kind::Store }, vec![PeerPort { listener, tls: false }]);
        let transport = start(who, ports, Tls::default(), addresses_rx, status_rx, Arc::default());
        Self { id, address, transport, addresses, status }
    }

    fn entry(&self) -> (NodeId, PeerAddress) {
        (self.id, self.address.clone())
    }

    fn apply(&self, index: u64, members: &[(NodeId, PeerAddress)]) {
        let voters = members.iter().map(|(id, _)| (*id, MemberInfo::default())).collect();
        self.status.send_modify(|status| (status.applied, status.membership.voters) = (Index(index), voters));
        self.addresses.send_replace(members.iter().cloned().collect());
    }

    /// Sends until a message arrives, as Raft does.
    async fn reach(&self, other: &mut Self) {
        let ask = || PeerMessage::Ask { id: 7, ask: Ask::NodeAlive(self.id) };
        let arrives = async {
            loop {
                self.transport.outgoing.send((other.id, ask())).await.expect("the transport runs");
                if let Ok(Some((from, message))) = tokio::time::timeout(Duration::from_millis(20), other.transport.incoming.recv()).await {
                    assert!(matches!(message, PeerMessage::Ask { id: 7, .. }), "announcements stay in the transport: {message:?}");
                    if from == self.id {
                        return;
                    }
                }
            }
        };
        tokio::time::timeout(PATIENCE, arrives).await.unwrap_or_else(|_| panic!("{} does not reach {}", self.id, other.id));
    }
}

/// An address that accepts connections and reads nothing.
async fn former_address(id: NodeId) -> (TcpListener, (NodeId, PeerAddress)) {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("listen");
    let address = listener.local_addr().expect("address").to_string();
    (listener, (id, PeerAddress { address, tls: false }))
}

fn run(test: impl Future<Output = ()>) {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("runtime");
    tokio::task::LocalSet::new().block_on(&runtime, test);
}

#[test]
fn a_member_that_missed_an_update_answers_at_the_new_address() {
    run(async {
        let (mut leader, mut behind) = (Peer::start(1).await, Peer::start(2).await);
        let (_port, former) = former_address(leader.id).await;
        behind.apply(5, &[former.clone(), behind.entry()]);
        // The leader applies the update only when it is connected already, as after a crash.
        leader.apply(5, &[former, behind.entry()]);
        leader.reach(&mut behind).await;
        leader.apply(6, &[leader.entry(), behind.entry()]);
        behind.reach(&mut leader).await;
    });
}

#[test]
fn a_member_that_missed_an_addition_hears_of_it_from_one_that_it_knows() {
    run(async {
        let (known, mut behind, mut added) = (Peer::start(1).await, Peer::start(2).await, Peer::start(3).await);
        behind.apply(5, &[known.entry(), behind.entry()]);
        let all = [known.entry(), behind.entry(), added.entry()];
        known.apply(6, &all);
        added.apply(6, &all);
        added.reach(&mut behind).await;
        behind.reach(&mut added).await;
    });
}

#[test]
fn an_announcement_counts_only_while_it_is_the_newest() {
    let at = |address: &str| Addresses::from([(NodeId(1), PeerAddress { address: address.into(), tls: false })]);
    let of = |index, address| Announcement::new(Index(index), &at(address));
    let mut kept = Announcement::default();
    assert!(!kept.update(of(5, "stale:1"), Index(5)));
    assert_eq!(kept.over(at("own:1")), at("own:1"));
    assert!(kept.update(of(8, "new:1"), Index(5)) && !kept.update(of(7, "older:1"), Index(5)) && !kept.expire(Index(7)));
    assert_eq!(kept.over(at("own:1")), at("new:1"));
    assert!(kept.admits(NodeId(1), Index(7)) && !kept.admits(NodeId(2), Index(7)));
    assert!(!kept.admits(NodeId(1), Index(9)), "it may have been removed since");
    assert!(kept.expire(Index(8)));
    assert_eq!(kept.over(at("own:1")), at("own:1"));
}

#[test]
fn older_releases_can_decode_the_frame_of_an_announcement() {
    let frame = Announcement::default().to_frame();
    assert!(matches!(PeerMessage::decode(&frame.head), Ok(PeerMessage::SnapshotAck { transfer: u64::MAX, .. })));
}
