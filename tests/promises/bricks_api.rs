//! A program that was written for 0.2.0 runs a brick through `node::bricks` and `node::keeper`.
#![allow(deprecated, reason = "these are the paths of that release")]

use crate::support::{BRICKRAFT, command, output, run, wait_for};
use brickraft::node::bricks::{Bricks, on_root_file_system};
use brickraft::node::cluster::Cluster;
use brickraft::node::{Node, ServerConfig, keeper};
use brickraft::records::group_key;
use brickraft_fs::fop::{Fop, Gfid, Reply};
use brickraft_fs::replica::{AdminRequest, ClientRequest, ConfigProposal, ReplicaEvent};
use brickraft_fs::store::locate;
use brickraft_fs::wire::ServerMessage;
use brickraft_management::node::keys::Keys;
use std::path::Path;
use std::rc::Rc;
use std::time::Duration;
use tokio::runtime::{Builder, LocalOptions};
use tokio::time::{sleep, timeout};

const DEADLINE: Duration = Duration::from_secs(60);

/// A member of the store that has a started volume `v`, whose brick in `dir` nobody runs.
fn member_with_volume(dir: &Path) -> (Node, ServerConfig) {
    let listeners = [(); 3].map(|()| std::net::TcpListener::bind("127.0.0.1:0").expect("find a free port"));
    let [client, peer, brick] = listeners.map(|listener| listener.local_addr().expect("an address").to_string());
    let [client, peer] = [client, peer].map(|address| format!("http://{address}"));
    let config = ServerConfig {
        data_dir: dir.join("data"),
        listen_client: vec![client.parse().expect("a URL")],
        listen_peer: vec![peer.parse().expect("a URL")],
        advertise_client_urls: vec![client],
        advertise_peer_urls: vec![peer],
        listen_brick: Some(brick.clone()),
        ..ServerConfig::default()
    };
    let mut node = Node::start(&config).expect("start a server");
    let (volume, path) = ([BRICKRAFT, "--server", &brick, "volume"], format!("127.0.0.1:{}/brick", dir.display()));
    wait_for("the volume is created", DEADLINE, || {
        output(command(volume).args(["create", "v", &path, "force"])).status.success().then_some(())
    });
    run(command(volume).args(["start", "v"]));
    node.stop_bricks();
    (node, config)
}

/// Sends `fop` over a connection of its own.
async fn request(bricks: &Rc<Bricks>, brick: u64, epoch: u64, fop: Fop) -> ServerMessage {
    let (frames, mut responses) = tokio::sync::mpsc::unbounded_channel();
    let (conn, payload) = (bricks.connected(frames), bytes::Bytes::new());
    let asked =
        ClientRequest { conn, request: 77, session: 0, op: 0, acked: 0, retry: false, epoch, fence: 0, hold: 0, time: None, fop, payload };
    assert!(bricks.deliver(brick, ReplicaEvent::Client(asked)));
    let frame = responses.recv().await.expect("a response");
    bricks.disconnected(conn);
    assert_eq!((frame.id, responses.recv().await), (77, None));
    postcard::from_bytes(&frame.head).expect("a server's message")
}

async fn run_brick(node: &Node, config: ServerConfig, dir: &Path) {
    let (member, cluster) = (node.member().last_status(), Cluster::follow(node.member().clone()));
    let bricks = Bricks::start(member.id, cluster.clone(), Keys::open(&config.data_dir, member.cluster_id).expect("keys").pool().clone());
    bricks.changes().wait_for(|view| !view.bricks.is_empty()).await.expect("the records");
    let group = || bricks.view().group("v", 0).expect("the group").clone();
    let id = group().primary;
    assert!(bricks.status().is_empty() && !bricks.deliver(id, ReplicaEvent::Timer));

    tokio::task::spawn_local(keeper::run(config, member.id, cluster, bricks.clone()));
    while !matches!(bricks.call(id, group().epoch, Fop::GetAttr { gfid: Gfid::ROOT }).await, Some(Ok(Reply::Attr(_)))) {
        sleep(Duration::from_millis(20)).await;
    }
    let link = Fop::Symlink { parent: Gfid::ROOT, name: "link".into(), gfid: Gfid([7; 16]), target: "there".into(), uid: 0, gid: 0 };
    while request(&bricks, id, group().epoch, link.clone()).await.is_err() {
        sleep(Duration::from_millis(20)).await;
    }
    assert_eq!(std::fs::read_link(dir.join("brick/link")).expect("the link"), Path::new("there"));
    assert_eq!((bricks.status(), bricks.entries_left(id)), (vec![(id, Ok(group().incarnations[&id]))], vec![]));
    assert_eq!(bricks.admin(id, AdminRequest::Info).await.expect("an answer").role, "primary");
    let (home, mut other) = (locate(dir).expect("its disk"), locate(dir).expect("its disk"));
    other.mount.push("other");
    assert_eq!((bricks.home_elsewhere(id, &home), bricks.home_elsewhere(id, &other)), (None, Some(home.mount)));
    assert!(!on_root_file_system(Path::new("/dev/shm")));

    bricks.stop(DEADLINE).await;
    assert!(bricks.status().is_empty() && !bricks.step_down(id).await);
    let mut proposal = ConfigProposal { expect_epoch: group().epoch, new: group() };
    proposal.new.epoch += 1;
    for is_committed in [true, false] {
        assert_eq!(bricks.commit(&group_key("v", 0), &proposal).await, Some(is_committed));
    }
}

#[test]
fn a_program_for_0_2_0_runs_a_brick() {
    let dir = tempfile::tempdir().expect("make a directory");
    let (node, config) = member_with_volume(dir.path());
    let runtime = Builder::new_current_thread().enable_all().build_local(LocalOptions::default()).expect("a runtime");
    runtime.block_on(async { timeout(DEADLINE, run_brick(&node, config, dir.path())).await }).expect("the brick serves");
}
