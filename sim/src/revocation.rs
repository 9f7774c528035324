//! A directed scenario for fencing. A mount is cut off and goes on changing files, perhaps under a lock. Another mount rewrites some of
//! them, while servers fail, buckets move, or the volume gets level 5.
//! Its changes must stay. The first mount's others must arrive, and the rest be put aside and reported.
//! A cut that is shorter than the session must have no effect.

use crate::checks::require;
use crate::mount::{open, visit};
use crate::operator::{upgrade, wait_until_healthy};
use crate::os::trace::event;
use crate::os::{self, Host, chance, elapsed, ms, net, pick, random_ms};
use crate::workload::Workload;
use crate::workload::syscalls::{Descriptor, Mount, Result, caller};
use crate::world::World;
use brickraft_driver::{task, thread};
use brickraft_vocabulary::fop::{Errno, FileKind, Gfid, if_any};
use brickraft_vocabulary::level::FormatLevel;
use brickraft_vocabulary::translator::Translator;
use futures_util::future::{join, join3};
use std::rc::Rc;
use tokio::sync::oneshot;

const FILES: usize = 8;
const O_RDWR: u32 = 2;
/// What the other mount writes to a file in place, and to one that it renames over it.
const REWRITTEN: &str = "newer";
const REPLACED: &str = "other";

/// What the mount that is cut off does to a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Change {
    Overwrite,
    Append,
    Create,
    Remove,
    Replace,
}

impl Change {
    fn result(self, name: &str) -> Option<String> {
        (self != Self::Remove).then(|| format!("{}late {name}", if self == Self::Append { "old" } else { "" }))
    }
}

/// Each file's name, its change, and whether the other mount rewrites it.
type Plan = Rc<[(String, Change, bool)]>;

fn put(mount: &Mount, dir: Gfid, name: &str, content: &str) -> Result<Descriptor> {
    let file = mount.create(dir, name)?;
    mount.write(&file, Some(0), content.as_bytes()).and(Ok(file))
}

fn read(mount: &Mount, gfid: Gfid) -> Result<String> {
    let file = mount.open(gfid, 0)?;
    mount.read(&file).map(|data| String::from_utf8_lossy(&data).into_owned()).inspect(|_| mount.close(file))
}

fn content(mount: &Mount, dir: Gfid, name: &str) -> Result<Option<String>> {
    if_any(mount.lookup(dir, name))?.map(|attr| read(mount, attr.gfid)).transpose()
}

/// Returns how many changes were deferred, and whether all calls succeeded. The call after those has overlapped the other mount's.
fn absent_mount(mount: &Mount, plan: &Plan, uses_lock: bool, cut_off: impl FnOnce()) -> Result<(usize, bool)> {
    let bystander = chance(0.5).then(|| open(true)).flatten();
    for mount in bystander.iter().chain([mount]).cycle().take(60) {
        mount.fstat(Gfid::ROOT).map(|_| thread::sleep(ms(100)))?;
    }
    let dir = mount.mkdir(Gfid::ROOT, "top")?;
    let lock = put(mount, dir, "lock", "old")?;
    let ledger = put(mount, dir, "ledger", "old")?;
    let create = |(name, change, _): &(String, Change, bool)| (*change != Change::Create).then(|| put(mount, dir, name, "old")).transpose();
    let files = plan.iter().map(create).collect::<Result<Vec<_>>>()?;
    let hold = uses_lock.then(|| mount.lock(&lock, 1)).transpose()?;
    for _ in 0..3 {
        files.iter().flatten().chain([&lock]).try_for_each(|file| mount.write(file, Some(0), b"old"))?;
        mount.client.sync_as(&caller())?;
    }
    cut_off();
    let (began, mut deferred, mut is_clean) = (elapsed(), 0, true);
    for ((name, change, _), file) in plan.iter().zip(&files) {
        let (late, temporary) = (format!("late {name}"), format!("{name}.late"));
        let result = match (change, file) {
            (Change::Remove, _) => mount.unlink(dir, name),
            (Change::Replace, _) => put(mount, dir, &temporary, &late).and_then(|_| mount.rename((dir, &temporary), (dir, name), 0)),
            (_, Some(file)) => mount.write(file, (*change == Change::Overwrite).then_some(0), late.as_bytes()),
            (_, None) => put(mount, dir, name, &late).map(drop),
        };
        if elapsed() - began > ms(500) {
            break;
        }
        deferred += result.map(|()| 1)?;
    }
    event!("{deferred} changes were deferred");
    if let Some(hold) = hold {
        is_clean &= mount.write_locked(&lock, hold, 0).is_ok();
        // A truncation is never deferred, so it is in transit during the cut.
        is_clean &= mount.truncate(&ledger, 0).is_ok();
    }
    let synced = std::iter::repeat_with(|| mount.client.sync_as(&caller())).find(|result| *result != Err(Errno::ENOTCONN));
    mount.unlock(&lock, 1);
    for (name, change, _) in plan[..deferred].iter().filter(|(.., is_rewritten)| *is_rewritten && !uses_lock && synced != Some(Ok(()))) {
        let disputed = match change {
            Change::Create => name.clone(),
            Change::Replace => format!("{name}.late"),
            _ => continue,
        };
        let removal = mount.unlink(dir, &disputed);
        // The creation of the temporary file may have been put aside too.
        let is_refused = removal == Err(Errno::EIO) || (*change == Change::Replace && removal == Err(Errno::ENOENT));
        require!(is_refused, "{disputed} could be removed although its {change:?} was put aside");
    }
    bystander.inspect(|bystander| bystander.client.close());
    Ok((deferred, is_clean && synced == Some(Ok(()))))
}

fn other_mount(mount: &Mount, plan: &Plan, uses_lock: bool) -> Result<()> {
    let mut top = mount.open_dir("top")?;
    let (dir, lock) = (top.attr.gfid, mount.open(mount.resolve("top/lock")?, O_RDWR)?);
    while uses_lock && mount.lock(&lock, 2).is_err() {
        thread::sleep(ms(100));
    }
    for name in plan.iter().filter(|(.., is_rewritten)| *is_rewritten).map(|(name, ..)| name.as_str()).chain(["ledger", "lock"]) {
        let kept = if_any(mount.lookup(dir, name))?.filter(|_| chance(0.5) || ["ledger", "lock"].contains(&name));
        let content = if kept.is_some() { REWRITTEN } else { REPLACED };
        let mut file = match kept {
            Some(attr) => mount.open(attr.gfid, O_RDWR)?,
            None => put(mount, dir, "new", "?").and_then(|file| mount.rename((dir, "new"), (dir, name), 0).and(Ok(file)))?,
        };
        mount.truncate(&file, 0)?;
        mount.write(&file, Some(0), content.as_bytes())?;
        mount.fsync(&mut file)?;
    }
    mount.fsync(&mut top)
}

fn check(mount: &Mount, plan: &Plan, (deferred, is_clean): (usize, bool), [is_short, uses_lock, misses_upgrade]: [bool; 3]) -> Result<()> {
    let (dir, mut saved) = (mount.resolve("top")?, String::new());
    for (_, entry) in if_any(mount.walk("lost+found", usize::MAX))?.into_iter().flatten().filter(|(_, entry)| entry.kind == FileKind::File)
    {
        saved += &read(mount, entry.gfid)?;
    }
    require!(!is_short || (is_clean && saved.is_empty()), "a short cut has caused an error, or put this aside: {saved}");
    for name in ["ledger", "lock"] {
        require!(content(mount, dir, name)?.as_deref() == Some(REWRITTEN), "a change of {name} under a lost lock has taken effect");
    }
    let mut has_refused_file = false;
    for (name, change, is_rewritten) in &plan[..deferred] {
        let found = content(mount, dir, name)?;
        has_refused_file |= *change == Change::Create && *is_rewritten;
        // After a lost name, removals are put aside, and changes of what others have read. The other mount may have prefetched any file.
        let is_kept = has_refused_file && found != change.result(name);
        require!(!is_rewritten || matches!(found.as_deref(), Some(REWRITTEN | REPLACED)), "a late {change:?} has left {found:?} in {name}");
        if misses_upgrade && *change == Change::Remove && found.as_deref() == Some(REPLACED) {
            // Its file is gone as it was asked, and without fences nothing shows that another mount has removed it.
            continue;
        }
        if !is_short && (*is_rewritten || uses_lock || is_kept) {
            let is_saved =
                saved.contains(&format!("late {name}")) || (matches!(change, Change::Remove | Change::Replace) && saved.contains(name));
            require!(!is_clean && is_saved, "the {change:?} of {name} was not reported, or is not in {saved}");
        } else if !is_rewritten {
            require!(found == change.result(name), "the {change:?} of {name} has left {found:?}");
        }
    }
    Ok(())
}

async fn disturb(world: &World) {
    match *pick(&[0, 0, 1, 3, 4, 4]) {
        0 => {}
        4 => world.operator.change_group_count().await,
        count => {
            let servers: Vec<_> = if count == 1 { vec![pick(&world.servers)] } else { world.servers.iter().collect() };
            servers.iter().for_each(|server| server.kill(true));
            task::sleep(ms(3_000)).await;
            servers.iter().for_each(|server| server.start());
            wait_until_healthy().await;
        }
    }
}

fn set_links(host: Host, servers: &[Host], set: fn(Host, Host)) {
    servers.iter().for_each(|server| [(host, *server), (*server, host)].into_iter().for_each(|(from, to)| set(from, to)));
}

/// The main function of the operator's process.
pub async fn play() {
    let (world, absent, other) = (World::new(Workload::random(false)), os::add_host(), os::add_host());
    let misses_upgrade = chance(0.25);
    world.servers.iter().for_each(|server| server.start());
    world.operator.create_at(if misses_upgrade { FormatLevel::V4 } else { FormatLevel::NEWEST }, *pick(&[1, 1, 2]), 2).await;
    wait_until_healthy().await;
    let changes = [Change::Overwrite, Change::Append, Change::Create, Change::Remove, Change::Replace];
    let plan: Plan = (0..FILES).map(|number| (format!("file{number}"), *pick(&changes), chance(0.5))).collect();
    let (is_short, uses_lock, (cut, is_cut)) = (chance(0.25), chance(0.3), oneshot::channel());
    event!("short: {is_short}, under a lock: {uses_lock}, {plan:?}");
    let servers: Vec<Host> = world.servers.iter().map(|server| server.host).collect();
    let (first, second, links) = (plan.clone(), plan.clone(), servers.clone());
    let cut_off = move || {
        set_links(absent, &links, net::cut);
        let _ = cut.send(());
    };
    let meanwhile = async {
        is_cut.await.expect("nothing has failed before the cut");
        task::sleep(ms(600)).await;
        if misses_upgrade {
            upgrade().await;
            task::sleep(ms(500)).await;
        }
        let rewrite = visit(other, move |mount| other_mount(mount, &second, uses_lock).expect("no call may fail"));
        if is_short {
            let mend = async {
                task::sleep(random_ms(500, if misses_upgrade { 5_000 } else { 8_500 })).await;
                set_links(absent, &servers, net::mend);
            };
            let fail_over = async { world.servers.iter().take(1).filter(|_| chance(0.4)).for_each(|server| server.kill(false)) };
            join3(rewrite, mend, fail_over).await;
        } else {
            disturb(&world).await;
            rewrite.await;
            disturb(&world).await;
            task::sleep(ms(*pick(&[0, 0, 70_000]))).await;
            set_links(absent, &servers, net::mend);
        }
    };
    let (outcome, ()) = join(visit(absent, move |mount| absent_mount(mount, &first, uses_lock, cut_off)), meanwhile).await;
    visit(other, move |mount| check(mount, &plan, outcome?, [is_short, uses_lock, misses_upgrade])).await.expect("no call may fail");
}
