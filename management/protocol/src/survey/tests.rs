//! The verdict, case by case: what happened to a healthy cluster, and what is to be said of it.

use super::*;
use crate::protocol::DiskDetail;
use brickraft_brick::replica;

const DAY_S: u64 = 24 * 3600;
const NOW: u64 = 1_800_000_000;

fn disk(path: &str, free_percent: u64) -> Disk {
    let room = DiskDetail {
        file_system: "xfs".into(),
        device: "/dev/sdb".into(),
        mount: path.into(),
        free_bytes: free_percent * 10_000_000_000,
        total_bytes: 1_000_000_000_000,
        free_inodes: 0,
        total_inodes: 0,
    };
    Disk { path: path.into(), room: Some(room), why: None }
}

fn copy(server: usize) -> Brick {
    let id = server as BrickId;
    let (host, name) = (format!("h{server}"), format!("h{server}:/data/brick"));
    Brick { id, name, host, state: BrickState::InSync, complete: true, rotten: Some(0), disk: Some(disk("/data", 50)), ..Brick::default() }
}

/// `h1` leads `servers` servers; the first ones have a copy of `rep` each.
pub(crate) fn well(servers: usize, copies: usize) -> Survey {
    let server = |n: usize| {
        let brick = HostBrick { id: n as BrickId, incarnation: Some(1), serves: n == 1, disk: disk("/data", 50), ..HostBrick::default() };
        let machine = Host {
            version: "1.0.0".into(),
            leader: Some(NodeId(1)),
            data: disk("/", 50),
            bricks: if n <= copies { vec![brick] } else { Vec::new() },
            certificates: vec![Certificate { shown_to: "servers and mounts".into(), until: NOW + 200 * DAY_S, ..Certificate::default() }],
            ..Host::default()
        };
        let (host, address) = (format!("h{n}"), format!("h{n}:24007"));
        let id = NodeId(n as u64);
        Server { id, host, address, voter: true, leader: n == 1, answers: true, machine: Some(machine), ..Server::default() }
    };
    let group = Group { serves: true, copies: (1..=copies).map(copy).collect(), damage: Vec::new() };
    let volume = Volume { name: "rep".into(), started: true, groups: vec![group], ..Volume::default() };
    Survey { at: NOW, secure: true, servers: (1..=servers).map(server).collect(), volumes: vec![volume], ..Survey::default() }
}

/// The server vanishes with all that it has.
fn lose(s: &mut Survey, n: usize) {
    let server = &mut s.servers[n - 1];
    (server.answers, server.machine, server.why) = (false, None, Some("Connection refused".into()));
    for copy in s.volumes.iter_mut().flat_map(|v| &mut v.groups).flat_map(|g| &mut g.copies).filter(|c| c.host == server.host) {
        (copy.state, copy.rotten, copy.disk) = (BrickState::Away, None, None);
    }
}

fn machine(s: &mut Survey, n: usize) -> &mut Host {
    s.servers[n - 1].machine.as_mut().expect("it is there")
}

fn copies(s: &mut Survey) -> &mut Vec<Brick> {
    &mut s.volumes[0].groups[0].copies
}

/// What happened, to how many servers with how many copies; the kinds of findings, the worst first; what the first one says; what
/// stands in its first line to type.
type Case = (&'static str, (usize, usize), fn(&mut Survey), Severity, &'static [Kind], &'static str, &'static str);

use Kind::*;
use Severity::{Danger, Degraded, Note};

const MEMBERS: &[Case] = &[
    ("nothing", (3, 2), |_| (), Note, &[], "", ""),
    (
        "a server without bricks is away",
        (3, 2),
        |s| lose(s, 3),
        Degraded,
        &[ServerAway, NoSpare],
        "h3 does not answer at h3:24007 (Connection refused)",
        "on h3: brickraft server",
    ),
    ("one of five is away", (5, 2), |s| lose(s, 5), Degraded, &[ServerAway], "h5 does not answer", "on h5: brickraft server"),
    (
        "two of three are away",
        (3, 2),
        |s| {
            lose(s, 2);
            lose(s, 3);
        },
        Danger,
        &[NoMajority, ServerAway, ServerAway, FewerCopies],
        "1 of 3 members of the coordination store answer, and 2 are needed",
        "on h2: brickraft server",
    ),
    (
        "the leader has just gone",
        (5, 2),
        |s| lose(s, 1),
        Degraded,
        &[ServerAway, NoLeader, FewerCopies],
        "h1 does not answer",
        "on h1: brickraft server",
    ),
    (
        "the port at which one meets the others is closed",
        (3, 2),
        |s| machine(s, 3).leader = None,
        Degraded,
        &[CutOff, NoSpare],
        "h3 answers, but does not follow the leader",
        "on h3: brickraft doctor",
    ),
    ("there are two servers", (2, 2), |_| (), Note, &[NoSpare], "A cluster of two servers", "brickraft peer probe HOST"),
    ("there is one server", (1, 1), |_| (), Note, &[NoSpare, SingleCopy], "There is one server", "brickraft peer probe HOST"),
    (
        "one is just joining",
        (4, 2),
        |s| s.servers[3].voter = false,
        Note,
        &[CatchingUp],
        "h4 is catching up",
        "if this persists: brickraft peer probe h4",
    ),
    (
        "one does not tell how it is",
        (3, 2),
        |s| (s.servers[2].machine, s.servers[2].why) = (None, Some("another version".into())),
        Degraded,
        &[Unknown],
        "h3 answers, but does not report its state (another version)",
        "on h3: brickraft --version",
    ),
    (
        "it was restored",
        (3, 2),
        |s| s.servers[1].machine.iter_mut().for_each(|m| m.uncertified = true),
        Note,
        &[Open],
        "no certificate on h2",
        "brickraft cluster secure",
    ),
    ("the cluster is open", (3, 2), |s| s.secure = false, Note, &[Open], "The cluster is open", "brickraft cluster secure"),
];

const COPIES: &[Case] = &[
    (
        "one copy of two is away",
        (5, 2),
        |s| lose(s, 2),
        Degraded,
        &[ServerAway, FewerCopies],
        "h2 does not answer",
        "on h2: brickraft server",
    ),
    (
        "one copy of two is being healed",
        (3, 2),
        |s| {
            let heal = Heal { entries: 53, left_s: Some(12), ..Heal::default() };
            let copy = &mut copies(s)[1];
            (copy.state, copy.complete, copy.heal) = (BrickState::Healing, false, Some(heal));
        },
        Degraded,
        &[FewerCopies],
        "rep: one good copy is left, h1:/data/brick; h2:/data/brick is being healed: 53 objects to go, about 12 s",
        "brickraft volume heal rep info",
    ),
    (
        "the second copy's disk is gone: no heal brings it back",
        (3, 2),
        |s| {
            let copy = &mut copies(s)[1];
            (copy.state, copy.complete, copy.why) = (BrickState::Stopped, false, Some("not mounted".into()));
        },
        Danger,
        &[LastCopy],
        "one good copy is left, h1:/data/brick; h2:/data/brick is not running (not mounted)",
        "if its disk is mounted again, or a new one is: brickraft volume reset-brick rep h2:/data/brick commit force",
    ),
    (
        "two copies of three are away",
        (5, 3),
        |s| {
            lose(s, 2);
            lose(s, 3);
        },
        Danger,
        &[LastCopy, ServerAway, ServerAway, NoSpare],
        "rep: one good copy is left, h1:/data/brick; h2:/data/brick is offline and h3:/data/brick is offline",
        "on h2: brickraft server",
    ),
    (
        "the only good copy is away, and the other one lacks something",
        (5, 2),
        |s| {
            lose(s, 2);
            let copy = &mut copies(s)[0];
            (copy.state, copy.complete, copy.waiting) = (BrickState::Healing, false, true);
            s.volumes[0].groups[0].serves = false;
        },
        Danger,
        &[NoCopy, ServerAway],
        "rep cannot be used: no good copy is available. h2:/data/brick has everything; h1:/data/brick is out of date and waits",
        "on h2: brickraft server",
    ),
    (
        "one of two parts has no copy",
        (5, 2),
        |s| {
            let mut other = s.volumes[0].groups[0].clone();
            (other.copies[0].host, other.copies[0].name) = ("h5".into(), "h5:/data/brick".into());
            other.copies.truncate(1);
            s.volumes[0].groups.push(other);
            lose(s, 5);
        },
        Danger,
        &[NoCopy, ServerAway, SingleCopy],
        "a part of rep (1 of 2, on h5:/data/brick) cannot be used",
        "on h5: brickraft server",
    ),
    (
        "nobody can say whether a copy is good",
        (3, 2),
        |s| copies(s).iter_mut().for_each(|c| (c.state, c.rotten) = (BrickState::Unknown, None)),
        Degraded,
        &[Unknown],
        "rep: it is not known whether it can be used",
        "brickraft volume status rep",
    ),
    (
        "another copy is taking over",
        (3, 2),
        |s| s.volumes[0].groups[0].serves = false,
        Degraded,
        &[TakingOver],
        "rep: failover is in progress",
        "brickraft status",
    ),
    (
        "a volume was made with one copy",
        (3, 1),
        |_| (),
        Note,
        &[SingleCopy],
        "rep keeps one copy",
        "brickraft volume add-brick rep replica 2",
    ),
    ("a volume is stopped", (3, 1), |s| (s.volumes[0].started, s.volumes[0].groups) = (false, Vec::new()), Note, &[], "", ""),
    (
        "bits have rotted",
        (3, 2),
        |s| copies(s)[0].rotten = Some(3),
        Degraded,
        &[Damage],
        "3 files of h1:/data/brick changed on the disk; they will be repaired from another copy",
        "brickraft volume heal rep info",
    ),
    (
        "bits have rotted on the only copy",
        (3, 1),
        |s| copies(s)[0].rotten = Some(1),
        Danger,
        &[Damage, SingleCopy],
        "1 file of h1:/data/brick changed on the disk; there is no other good copy",
        "brickraft volume heal rep info",
    ),
    (
        "damage was found and mended",
        (3, 2),
        |s| s.volumes[0].groups[0].damage = vec!["scrub: 1 objects differ".into()],
        Note,
        &[PastDamage],
        "rep: damage was found recently: scrub: 1 objects differ",
        "brickraft volume heal rep info",
    ),
];

const DISASTERS: &[Case] = &[
    (
        "the records are older than the bricks",
        (3, 2),
        |s| {
            copies(s).iter_mut().for_each(|c| (c.state, c.conflict) = (BrickState::Stopped, Some(replica::Conflict::AheadOfRecords)));
            s.volumes[0].groups[0].serves = false;
        },
        Danger,
        &[Kind::Conflict],
        "rep cannot be used until it is recovered: h1:/data/brick is newer than the store's records",
        "brickraft volume recover rep",
    ),
    (
        "the copies have diverged, and one serves",
        (3, 2),
        |s| {
            let copy = &mut copies(s)[1];
            (copy.state, copy.complete, copy.conflict) = (BrickState::Stopped, false, Some(replica::Conflict::Diverged));
        },
        Danger,
        &[Kind::Conflict],
        "h2:/data/brick has diverged",
        "brickraft volume recover rep",
    ),
    (
        "the disk of the last copy in sync is not there",
        (3, 1),
        |s| copies(s)[0].state = BrickState::Stopped,
        Danger,
        &[NoCopy, SingleCopy],
        "is not running",
        "if the brick's disk is not mounted, on h1: mount -a",
    ),
    (
        "a copy's server was left out of a forced cluster",
        (3, 2),
        |s| (copies(s)[1].state, copies(s)[1].server_removed) = (BrickState::Away, true),
        Danger,
        &[LastCopy],
        "h2:/data/brick is on a server that is no longer in the cluster",
        "if h2 is running again with an empty data directory: brickraft peer probe h2",
    ),
    (
        "a server was reinstalled",
        (5, 2),
        |s| {
            lose(s, 5);
            s.servers[4].replaced = true;
        },
        Degraded,
        &[ServerAway],
        "h5 answers at h5:24007, but is not a member",
        "if h5 is running again with an empty data directory: brickraft peer probe h5",
    ),
    (
        "a heal does not start",
        (3, 2),
        |s| (copies(s)[1].state, copies(s)[1].heal) = (BrickState::Healing, Some(Heal { state: "waiting".into(), ..Heal::default() })),
        Degraded,
        &[FewerCopies],
        "its heal has not started",
        "brickraft volume heal rep info",
    ),
    (
        "a rebalance is blocked",
        (3, 2),
        |s| {
            s.volumes[0].rebalance =
                Some(Move::of(&Rebalance { why: Some("full".into()), ..Rebalance::begin(None, Vec::new()) }, Vec::new()))
        },
        Degraded,
        &[MoveStalled],
        "rep: the rebalance is blocked: full",
        "brickraft volume rebalance rep status",
    ),
];

const MACHINES: &[Case] = &[
    (
        "a brick's disk is nearly full",
        (3, 2),
        |s| machine(s, 2).bricks[0].disk = disk("/data", 7),
        Degraded,
        &[DiskFull],
        "h2: /data is 93 % full; it holds bricks of rep",
        "brickraft volume add-brick rep HOST:/DIR...",
    ),
    ("it is full", (3, 2), |s| machine(s, 2).bricks[0].disk = disk("/data", 0), Danger, &[DiskFull], "h2: /data is 100 % full", ""),
    (
        "the store's disk is full",
        (3, 2),
        |s| machine(s, 3).data = disk("/var", 0),
        Danger,
        &[DiskFull],
        "h3: 0 MiB are left on /var",
        "on h3: du -xh /var",
    ),
    (
        "a disk does not answer",
        (3, 2),
        |s| machine(s, 3).data = Disk { path: "/var".into(), room: None, why: Some("it hangs".into()) },
        Degraded,
        &[Unknown],
        "h3: the free space of /var is unknown: it hangs",
        "on h3: df /var",
    ),
    (
        "a certificate ends",
        (3, 2),
        |s| {
            let (shown_to, file, until) = ("the store's clients".into(), Some("/etc/c.pem".into()), NOW + 12 * DAY_S);
            machine(s, 1).certificates.push(Certificate { shown_to, file, until, made_here: false });
        },
        Degraded,
        &[CertificateEnds],
        "h1: the certificate for the store's clients (/etc/c.pem) expires in 12 days",
        "on h1: cp NEW.pem /etc/c.pem",
    ),
    (
        "it has ended",
        (3, 2),
        |s| machine(s, 1).certificates[0].until = NOW - 1,
        Danger,
        &[CertificateEnds],
        "has expired",
        "brickraft cluster rotate",
    ),
    (
        "a clock is wrong",
        (3, 2),
        |s| s.servers[1].clock = Some(ClockDifference { ahead_us: -5_000_000, error_us: 500_000 }),
        Note,
        &[Clocks],
        "h2: its clock is 4.5 s behind",
        "on h2: brickraft doctor",
    ),
    (
        "a question took long, and says nothing of the clock",
        (3, 2),
        |s| s.servers[1].clock = Some(ClockDifference { ahead_us: 1_200_000, error_us: 400_000 }),
        Note,
        &[],
        "",
        "",
    ),
    ("releases differ", (3, 2), |s| machine(s, 3).version = "1.1.0".into(), Note, &[Versions], "1.0.0 on h1 and h2; 1.1.0 on h3", ""),
];

#[test]
fn each_case_gets_its_verdict() {
    for &(what, (servers, copies), happens, severity, kinds, says, line) in [MEMBERS, COPIES, DISASTERS, MACHINES].into_iter().flatten() {
        let mut survey = well(servers, copies);
        happens(&mut survey);
        let verdict = judge(&survey);
        let told: Vec<Kind> = verdict.findings.iter().map(|f| f.kind).collect();
        assert_eq!((verdict.severity(), &*told), (severity, kinds), "{what}: {:#?}", verdict.findings);
        let first = verdict.findings.first();
        assert!(first.is_none_or(|f| f.what.contains(says)), "{what}: {first:#?}");
        let typed = first.and_then(|f| f.remedies.first()).map(ToString::to_string).unwrap_or_default();
        assert!(typed.starts_with(line), "{what}: {typed}");
    }
}

#[test]
fn a_survey_survives_the_wire() {
    let mut survey = well(3, 2);
    machine(&mut survey, 1).bricks[0].id = u64::MAX;
    let text = serde_json::to_string(&survey).expect("plain data");
    let back: Survey = serde_json::from_str(&text).expect("reads");
    assert_eq!(format!("{back:?}"), format!("{survey:?}"));
}

#[test]
fn a_move_is_whole_only_once_it_is_completed() {
    let percent =
        |state, buckets, left| Move::of(&Rebalance { state, buckets, left, ..Rebalance::begin(None, Vec::new()) }, Vec::new()).percent;
    assert_eq!([(0, 0), (1, 3), (4, 0)].map(|(moved, left)| percent(RebalanceState::Running, moved, left)), [0, 25, 99]);
    assert_eq!(percent(RebalanceState::Completed, 0, 0), 100);
}

#[test]
fn a_server_that_tells_of_no_progress_is_understood() {
    let volume = r#"{"at": 1, "secure": true, "servers": [], "volumes": [{"name": "rep", "started": true, "groups": [], "mounts": []}]}"#;
    assert_eq!(serde_json::from_str::<Survey>(volume).expect("a survey").volumes[0].rebalance, None);
    let heal = r#"{"brick": 1, "state": "bulk", "entries": 7, "at_least": false, "rate": 0, "left_s": null}"#;
    assert_eq!(serde_json::from_str::<Heal>(heal).expect("a heal").percent, None);
}

#[test]
fn a_heal_goes_by_objects_where_they_are_known() {
    let percent = |entries| Heal::from(HealInfo { entries, objects: 1, buckets_done: 9, buckets_left: 1, ..HealInfo::default() }).percent;
    assert_eq!((percent(3), percent(0), Heal::from(HealInfo::default()).percent), (Some(25), Some(90), None));
}
