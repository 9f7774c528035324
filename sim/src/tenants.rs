//! Mounts that are confined to a directory with a quota. In the directed scenario the directory has content before it gets its quota; then
//! one fault strikes, and two mounts fill it. A third one removes their files and fills it again.

use crate::checks::the_system_recovers::eventually;
use crate::checks::{quotas_hold, require, tenants_are_confined};
use crate::faults::{Fault, episode};
use crate::mount::{DIRECTORY, visit};
use crate::operator::{self, command};
use crate::os::{add_host, pick, random};
use crate::workload::Workload;
use crate::workload::syscalls::{Mount, Result};
use crate::world::{VOLUME, World};
use brickraft_management::protocol::Ask;
use brickraft_management::quota::{Limit, QuotaCommand, Resource};
use brickraft_vocabulary::fop::{Attr, Errno, Fop, Gfid};
use futures_util::future::join;

const PATH: &str = "/tenant";
const WRITE_BYTES: u64 = 64 << 10;
/// Data from here on is striped.
const STRIPED: u64 = 8 << 20;
const FAULTS: &[Fault] = &[Fault::Crash, Fault::PowerCut, Fault::PowerCutAll, Fault::ChangeGroupCount, Fault::ReplaceBrick];

async fn run(request: Ask) {
    eventually("a command", async || command(request.clone()).await).await;
}

async fn limit(resource: Resource, hard: u64) {
    let set = QuotaCommand::Set { path: PATH.into(), resource, limit: Limit { hard, soft_percent: None } };
    run(Ask::VolumeQuota { name: VOLUME.into(), command: set }).await;
}

async fn allow(hosts: String, directory: &'static str) {
    run(Ask::VolumeSet { name: VOLUME.into(), options: vec![("auth.allow".into(), hosts)] }).await;
    DIRECTORY.set(directory);
}

async fn confine() {
    run(Ask::VolumeQuota { name: VOLUME.into(), command: QuotaCommand::Enable }).await;
    join(limit(Resource::Bytes, 1 << 40), limit(Resource::Objects, 1 << 30)).await;
    allow(format!("{PATH}(*)"), PATH).await;
}

fn make_directory(mount: &Mount) -> Result<Gfid> {
    let dir = mount.mkdir(Gfid::ROOT, &PATH[1..])?;
    mount.fsync(&mut mount.open_dir(&PATH[1..])?).map(|()| dir)
}

/// Confines all later mounts to a new directory with ample limits.
pub async fn move_in() -> Gfid {
    let dir = visit(add_host(), |mount| make_directory(mount)).await.expect("nothing has failed");
    confine().await;
    dir
}

/// Ends the confinement, and returns the objects of the whole volume.
pub async fn move_out() -> Vec<Gfid> {
    allow("*".into(), "").await;
    let all = visit(add_host(), |mount| mount.walk("", usize::MAX)).await.expect("the system is healthy");
    all.into_iter().map(|(_, entry)| entry.gfid).collect()
}

/// The tenant's directory with a striped file of two names in a subdirectory, and another directory with a file.
fn prepare(mount: &Mount) -> Result<(Gfid, Gfid, Attr)> {
    let (own, other) = (make_directory(mount)?, mount.mkdir(Gfid::ROOT, "other")?);
    let [secret, old] = [mount.create(other, "secret")?, mount.create(mount.mkdir(own, "sub")?, "old")?];
    mount.call(&Fop::SetXattr { gfid: old.attr.gfid, name: "user.large".into(), value: vec![1; 5000].into(), flags: 0 }, &[])?;
    mount.link(old.attr.gfid, own, "link")?;
    for (mut file, offset) in [(secret, 0), (old, STRIPED)] {
        mount.write(&file, Some(offset), &[1; 4096])?;
        mount.fsync(&mut file)?;
        mount.close(file);
    }
    mount.spread(own)?;
    Ok((own, other, mount.lookup(other, "secret")?))
}

/// Writes or creates until that fails, or has gone on for too long. Returns how often it succeeded, and the error.
fn fill(mount: &Mount, resource: Resource, name: &str, steps_max: u64) -> (u64, Errno) {
    let until_error =
        |step: &dyn Fn(u64) -> Result<()>| (0..steps_max).find_map(|n| Some((n, step(n).err()?))).unwrap_or((steps_max, Errno(0)));
    if resource == Resource::Objects {
        return until_error(&|n| mount.create(Gfid::ROOT, &format!("{name}{n}")).map(|file| mount.close(file)));
    }
    let mut file = match mount.create(Gfid::ROOT, name) {
        Ok(file) => file,
        Err(e) => return (0, e),
    };
    let result = until_error(&|n| mount.write(&file, Some(STRIPED + n * WRITE_BYTES), &[2; WRITE_BYTES as usize]));
    require!(mount.fsync(&mut file).is_ok(), "writes that had succeeded were lost");
    mount.close(file);
    result
}

/// The main function of the operator's process.
pub async fn play() {
    let mut world = World::new(Workload::random(false));
    // A host that boots would start them, with their random workload.
    world.mounts.clear();
    world.start_volume(random(1..=3), *pick(&[2, 3])).await;
    let (own, other, secret) = visit(add_host(), |mount| prepare(mount)).await.expect("nothing has failed");
    confine().await;
    visit(add_host(), move |mount| tenants_are_confined::check(&mount.client.volume(), own, other, &secret)).await;
    episode(&world, &[*pick(FAULTS)]).await;
    let before = quotas_hold::check_usage(&world, own).await;
    require!(before == [8192, 3], "the directory's first content counts as {before:?}");
    for (resource, unit, used) in [(Resource::Objects, 1, before[1]), (Resource::Bytes, WRITE_BYTES, before[0])] {
        let room = random(40..120);
        limit(resource, used + room * unit).await;
        let writer = |name| visit(add_host(), move |mount| fill(mount, resource, name, 2 * room));
        let (a, b) = join(writer("a"), writer("b")).await;
        let slack = 2 + operator::layout().await.len() as u64;
        quotas_hold::check_filled(a.0 + b.0, room, slack, [a.1, b.1]);
        if resource == Resource::Bytes {
            let (accepted, error) = visit(add_host(), move |mount| {
                // A writer that came too late has created no file.
                let _ = ["a", "b"].map(|name| mount.unlink(Gfid::ROOT, name));
                fill(mount, resource, "c", 2 * room)
            })
            .await;
            quotas_hold::check_refilled(accepted, room, slack, error);
        }
        limit(resource, 1 << 40).await;
    }
    quotas_hold::check_usage(&world, own).await;
}
