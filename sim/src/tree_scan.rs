//! A directed scenario for prefetching: one mount reads a tree of small files again and again, while it and a second mount overwrite
//! some of them. Nothing fails.

use crate::checks::no_stale_read::check_version;
use crate::mount::visit;
use crate::os::{self, chance, pick, random_ms};
use crate::workload::Workload;
use crate::workload::syscalls::{Mount, Result};
use crate::world::World;
use brickraft_driver::thread::sleep;
use brickraft_vocabulary::fop::{FileKind, Gfid};
use futures_util::future::join;
use std::cell::Cell;
use std::rc::Rc;

const DIRS: usize = 4;
const FILES_PER_DIR: usize = 40;
const PASSES: usize = 4;
const O_WRONLY: u32 = 1;

/// A file, and its last version whose write has returned. The version is its only byte.
type File = (Gfid, Cell<u8>);

fn build(mount: &Mount) -> Result<Rc<[File]>> {
    let mut files = Vec::new();
    for dir in 0..DIRS {
        let dir = mount.mkdir(Gfid::ROOT, &format!("d{dir}"))?;
        for name in 0..FILES_PER_DIR {
            let file = mount.create(dir, &format!("f{name}"))?;
            mount.write(&file, Some(0), &[0])?;
            files.push((file.attr.gfid, Cell::new(0)));
            mount.close(file);
        }
    }
    Ok(files.into())
}

/// Each of the two writers has every other file.
fn overwrite_one(mount: &Mount, files: &[File], writer: usize) -> Result<()> {
    let (gfid, version) = &pick(files.as_chunks::<2>().0)[writer];
    let file = mount.open(*gfid, O_WRONLY)?;
    mount.write(&file, Some(0), &[version.get() + 1])?;
    version.set(version.get() + 1);
    mount.close(file);
    Ok(())
}

fn scan(mount: &Mount, files: &[File], dir: Gfid) -> Result<()> {
    for entry in mount.list(dir)? {
        if entry.kind == FileKind::Dir {
            scan(mount, files, entry.gfid)?;
        } else if let Some((gfid, version)) = files.iter().find(|(gfid, _)| *gfid == entry.gfid) {
            let (written, file) = (version.get(), mount.open(*gfid, 0)?);
            check_version(&gfid.to_string(), mount.read(&file)?[0].into(), written.into());
            mount.close(file);
            sleep(random_ms(0, 4));
            if chance(0.2) {
                overwrite_one(mount, files, 0)?;
            }
        }
    }
    Ok(())
}

/// The main function of the operator's process.
pub async fn play() {
    let world = World::new(Workload::random(false));
    world.start_volume(*pick(&[1, 2]), *pick(&[2, 3])).await;
    let hosts = [os::add_host(), os::add_host()];
    let files = visit(hosts[1], |mount| build(mount)).await.expect("nothing has failed");
    let is_over = Rc::new(Cell::new(false));
    let (scanned, has_ended) = (files.clone(), is_over.clone());
    let reader = visit(hosts[0], move |mount| {
        // A new volume grants no leases for a while.
        for _ in 0..40 {
            mount.list(Gfid::ROOT).expect("nothing has failed");
            sleep(random_ms(80, 120));
        }
        (0..PASSES).try_for_each(|_| scan(mount, &scanned, Gfid::ROOT)).expect("nothing has failed");
        has_ended.set(true);
    });
    let writer = visit(hosts[1], move |mount| {
        while !is_over.get() {
            overwrite_one(mount, &files, 1).expect("nothing has failed");
            sleep(random_ms(50, 600));
        }
    });
    join(reader, writer).await;
}
