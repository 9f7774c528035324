//! A directed scenario for deferred changes: their mount is paused or cut off for longer than its session lasts, or while buckets move.
//! It then unmounts, and all servers lose power. Every change must have taken effect exactly once.

use crate::checks::require;
use crate::mount::visit;
use crate::operator::wait_until_healthy;
use crate::os::trace::event;
use crate::os::{self, chance, ms, net, pick, random, random_ms};
use crate::server::Server;
use crate::workload::Workload;
use crate::workload::syscalls::{Descriptor, Mount, Result, caller};
use crate::world::World;
use brickraft_driver::{task, thread};
use brickraft_vocabulary::fop::{FileKind, Gfid};
use brickraft_vocabulary::translator::Translator;
use futures_util::future::join;
use std::collections::BTreeMap;
use tokio::sync::oneshot;

/// The content of each path; empty for a directory.
type Tree = BTreeMap<String, Vec<u8>>;

struct Writer<'a> {
    mount: &'a Mount,
    top: Gfid,
    log: Descriptor,
    round: u8,
    expected: Tree,
}

impl<'a> Writer<'a> {
    fn new(mount: &'a Mount) -> Result<Self> {
        let top = mount.mkdir(Gfid::ROOT, "top")?;
        mount.mkdir(top, "empty0")?;
        Ok(Self { mount, top, log: mount.create(top, "log")?, round: 0, expected: Tree::new() })
    }

    fn write_file(&self, dir: Gfid, name: &str) -> Result<()> {
        let file = self.mount.create(dir, name)?;
        self.mount.write(&file, Some(0), &[self.round]).map(|()| self.mount.close(file))
    }

    /// Most of these changes do harm if they are executed twice or out of order.
    fn round(&mut self) -> Result<()> {
        self.round += 1;
        let (mount, top, n) = (self.mount, self.top, self.round);
        mount.rmdir(top, &format!("empty{}", n - 1))?;
        mount.mkdir(top, &format!("empty{n}"))?;
        let dir = mount.mkdir(top, &format!("d{n}"))?;
        self.write_file(dir, "f")?;
        mount.rename((dir, "f"), (top, &format!("f{n}")), 0)?;
        self.write_file(dir, "f")?;
        self.write_file(top, "new")?;
        mount.rename((top, "new"), (top, "current"), 0)?;
        mount.write(&self.log, None, &[n])?;
        self.expected.remove(&format!("top/empty{}", n - 1));
        self.expected.extend([format!("top/empty{n}"), format!("top/d{n}")].map(|path| (path, Vec::new())));
        self.expected.extend([format!("top/f{n}"), format!("top/d{n}/f"), "top/current".into()].map(|path| (path, vec![n])));
        self.expected.entry("top/log".into()).or_default().push(n);
        Ok(())
    }
}

fn read_tree(mount: &Mount) -> Result<Tree> {
    let mut tree = Tree::new();
    for (path, entry) in mount.walk("top", usize::MAX)? {
        let content = if entry.kind == FileKind::Dir { Vec::new() } else { mount.read(&mount.open(entry.gfid, 0)?)?.to_vec() };
        tree.insert(path, content);
    }
    Ok(tree)
}

/// The main function of the operator's process.
pub async fn play() {
    let (world, host) = (World::new(Workload::random(false)), os::add_host());
    world.start_volume(*pick(&[1, 1, 2, 3]), 2).await;
    let ((written, has_written), is_paused) = (oneshot::channel(), chance(0.5));
    let writer = visit(host, move |mount| {
        let mut writer = Writer::new(mount)?;
        for _ in 0..8 {
            thread::sleep(ms(700));
            (0..random(1..4)).try_for_each(|_| writer.round())?;
        }
        let _ = written.send(os::current_process());
        thread::sleep(ms(20));
        if is_paused {
            writer.round()?;
            chance(0.5).then(|| mount.client.sync_as(&caller())).transpose()?;
        }
        Ok(writer.expected)
    });
    let disturb = async {
        let Ok(process) = has_written.await else { return };
        // The last batch is still queued, on its way, or executed.
        task::sleep(random_ms(0, 5)).await;
        event!("the mount is away; paused: {is_paused}");
        os::set_paused(process, is_paused);
        world.servers.iter().filter(|_| !is_paused).for_each(|server| net::cut(server.host, host));
        task::sleep(ms(50)).await;
        world.servers.iter().for_each(|server| net::cut(host, server.host));
        net::reset(host, 1.0);
        for _ in 0..random(0..3) {
            world.operator.change_group_count().await;
        }
        task::sleep(ms(*pick(&[5_000, 130_000]))).await;
        for server in &world.servers {
            net::mend(server.host, host);
            net::mend(host, server.host);
        }
        os::set_paused(process, false);
    };
    let (expected, ()): (Result<Tree>, ()) = join(writer, disturb).await;
    world.servers.iter().for_each(|server| server.kill(true));
    world.servers.iter().for_each(Server::start);
    wait_until_healthy().await;
    let (expected, found) = (expected.expect("no call may fail"), visit(host, |mount| read_tree(mount)).await.expect("no call may fail"));
    for path in expected.keys().chain(found.keys()) {
        require!(found.get(path) == expected.get(path), "{path} is {:?} instead of {:?}", found.get(path), expected.get(path));
    }
}
