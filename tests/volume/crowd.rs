//! Mounts that take more than they should, beside one that works: what `fs/server/src/flow_control.rs` promises.

use crate::lab::{Host, Lab};
use crate::support::wait_for;
use crate::writer::Writer;
use brickraft_fs::fop::{Fop, Gfid, PAYLOAD_BYTES_MAX, Reply};
use brickraft_fs::wire::{Behind, ClientHello, ClientMessage, ServerMessage};
use brickraft_net::frame::{Preface, encode};
use std::fs;
use std::io::{Read, Write};
use std::net::Shutdown;
use std::time::Duration;

const SERVER: &str = "10.77.0.1:24007";
/// What the server may hold for one of them: half of its bytes, and a request.
const HELD_MAX: u64 = (64 << 20) + PAYLOAD_BYTES_MAX as u64;
const SOON: Duration = Duration::from_secs(20);

/// The brick of `rep`, and its group's epoch.
#[derive(Clone, Copy)]
struct Target {
    brick: u64,
    epoch: u64,
}

impl Target {
    fn of(host: &Host) -> Self {
        let (info, status) = (host.json(&["volume", "info", "rep"]), host.json(&["volume", "status", "rep"]));
        let brick = u64::from_str_radix(info[0]["bricks"][0]["id"].as_str().expect("an id"), 16).expect("hexadecimal");
        Self { brick, epoch: status[0]["epochs"][0].as_u64().expect("an epoch") }
    }

    /// What begins a mount's connection.
    fn greeting(self, session: u64) -> Vec<u8> {
        let hello = ClientHello { brick: self.brick, session, silence_ms: None, key: None, was_alone: None, reclaims: None };
        [&Preface::Client.bytes()[..], &encode(0, &postcard::to_vec(&hello).expect("plain data"), 0)].concat()
    }

    fn request(self, id: u64, fop: Fop) -> Vec<u8> {
        let message = ClientMessage::Op { op: id, acked: id - 1, retry: false, epoch: self.epoch, fence: 0, fop };
        encode(id, &message.encode(Behind::default()), 0).to_vec()
    }
}

/// The file that a name in the volume's root leads to.
fn look_up(host: &Host, target: Target, name: &'static str) -> Gfid {
    let mut socket = host.connect(SERVER);
    let lookup = Fop::Lookup { parent: Gfid::ROOT, name: name.into() };
    socket.write_all(&[target.greeting(1), target.request(1, lookup)].concat()).expect("ask");
    let mut header = [0; brickraft_net::frame::HEADER_BYTES];
    socket.read_exact(&mut header).expect("an answer");
    let mut head = vec![0; brickraft_net::frame::Header::parse(&header).expect("a header").head_len];
    socket.read_exact(&mut head).expect("the answer");
    match postcard::from_bytes(&head).expect("a message") {
        ServerMessage::Ok(Reply::Attr(attr)) => attr.gfid,
        other => panic!("{name}: {other:?}"),
    }
}

/// A figure of one session in `volume status rep clients`.
fn figure(host: &Host, session: u64, name: &str) -> u64 {
    let clients = host.json(&["volume", "status", "rep", "clients"]);
    let client = clients.as_array().expect("a list").iter().find(|c| c["session"] == format!("{session:016x}"));
    client.map_or(0, |c| c[name].as_u64().expect("a number"))
}

#[test]
fn who_never_reads_or_asks_without_end_takes_nothing_from_the_others() {
    let mut lab = Lab::new();
    for host in &mut lab.hosts[..2] {
        host.start();
    }
    let [server, works, greedy] = &lab.hosts[..] else { panic!("three hosts") };
    server.ok(&["peer", "probe", "h2"]);
    server.ok(&["volume", "create", "rep", &server.brick_name("brick")]);
    server.ok(&["volume", "start", "rep"]);
    let mnt = works.mount("h1", "rep", "mnt");
    fs::write(mnt.join("large"), vec![7; PAYLOAD_BYTES_MAX]).expect("write");
    let target = Target::of(server);
    let gfid = look_up(greedy, target, "large");
    let writer = Writer::start(mnt.join("writer"));
    writer.goes_on(2);

    // Asks for 4 GiB, and reads nothing of it.
    let mut deaf = greedy.connect(SERVER);
    let reads = (1..=4096).flat_map(|id| target.request(id, Fop::Read { gfid, offset: 0, len: PAYLOAD_BYTES_MAX as u32 }));
    deaf.write_all(&target.greeting(2).into_iter().chain(reads).collect::<Vec<_>>()).expect("ask for much");
    wait_for("answers wait", SOON, || (figure(server, 2, "held") > HELD_MAX / 2).then_some(()));
    writer.goes_on(3);

    // Asks without end, and reads all answers.
    let flood = greedy.connect(SERVER);
    let (mut asks, mut reads) = (flood.try_clone().expect("the same socket"), flood.try_clone().expect("the same socket"));
    let asking = std::thread::spawn(move || {
        let mut sent = asks.write_all(&target.greeting(3));
        let mut ids = 1_u64..;
        while sent.is_ok() {
            let many = ids.by_ref().take(1000).flat_map(|id| target.request(id, Fop::GetAttr { gfid: Gfid::ROOT }));
            sent = asks.write_all(&many.collect::<Vec<_>>());
        }
    });
    let reading = std::thread::spawn(move || std::io::copy(&mut reads, &mut std::io::sink()));
    wait_for("the flood is answered", SOON, || (figure(server, 3, "written") > 100_000).then_some(()));
    // Each step gets its own deadline: on a busy machine, a request waits seconds for its turn.
    (0..3).for_each(|_| writer.goes_on(1));
    let held = [2, 3].map(|session| figure(server, session, "held"));
    assert!(held[0] <= HELD_MAX && held[1] <= 1 << 20, "{held:?} bytes are held for those who take too much");
    assert!(figure(server, 3, "read") > 100_000);

    flood.shutdown(Shutdown::Both).expect("hang up");
    drop(deaf);
    asking.join().expect("it asks");
    reading.join().expect("it reads").ok();
    wait_for("nothing is held for who is gone", SOON, || ([2, 3].iter().all(|&s| figure(server, s, "held") == 0)).then_some(()));
    writer.goes_on(2);
    writer.finish().assert_no_error();
}
