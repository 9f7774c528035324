//! A directed scenario: a distant mount overwrites one file and extends another, always with deferred changes and never with an fsync.
//! A snapshot is taken meanwhile, and then all servers lose power.

use super::catalog::Catalog;
use super::change::{Action, Change};
use super::model::Area;
use super::tree::Tree;
use crate::faults::{Fault, episode};
use crate::mount::visit_source;
use crate::operator::command;
use crate::os::{add_host, ms, net, random, random_ms};
use crate::workload::Workload;
use crate::workload::syscalls::{Mount, Result};
use crate::world::{VOLUME, World};
use brickraft_driver::{task, thread};
use brickraft_management::protocol::Ask;
use brickraft_vocabulary::fop::{FileKind, Gfid};
use futures_util::future::join;
use std::cell::{Cell, OnceCell};
use std::rc::Rc;

/// Each with the distance between its writes.
const FILES: [(&str, u64); 2] = [("overwritten", 0), ("extended", WRITE_BYTES)];
const WRITE_BYTES: u64 = 100;

fn write(mount: &Mount, area: &OnceCell<Area>, is_over: &Cell<bool>) -> Result<()> {
    let files = [mount.create(Gfid::ROOT, FILES[0].0)?, mount.create(Gfid::ROOT, FILES[1].0)?];
    // A new volume grants no leases for a while.
    for _ in 0..40 {
        mount.write(&files[0], Some(0), &[1])?;
        thread::sleep(ms(100));
    }
    let tree = Tree::read(mount, "", "").map_err(|(_, errno)| errno)?;
    let area = area.get_or_init(|| Area::new(tree));
    for number in (0..).take_while(|_| !is_over.get()) {
        for ((name, stride), file) in FILES.iter().zip(&files) {
            let (offset, byte) = (number * stride, random(1..=255));
            let change =
                Change { path: format!("/{name}"), kind: FileKind::File, action: Action::Write(offset..offset + WRITE_BYTES, byte) };
            area.record(&change, || mount.write(file, Some(offset), &[byte; WRITE_BYTES as usize]))?;
            thread::sleep(random_ms(1, 6));
        }
    }
    // An unmount would sync.
    thread::sleep(ms(2_000));
    Ok(())
}

/// The main function of the operator's process.
pub async fn play() {
    let mut world = World::new(Workload::random(false));
    world.mounts.clear();
    world.keys.stop();
    world.start_volume(random(1..=2), 2).await;
    let options = vec![("storage.sync-interval".into(), "0".into())];
    command(Ask::VolumeSet { name: VOLUME.into(), options }).await.expect("a valid option");
    let (host, mut catalog, shared) = (add_host(), Catalog::new(), Rc::<(OnceCell<Area>, Cell<bool>)>::default());
    let (area, is_over) = &*shared.clone();
    net::set_distant(host);
    let writer = visit_source(host, VOLUME.into(), move |mount| write(mount, &shared.0, &shared.1).expect("nothing has failed"));
    let operator = async {
        while area.get().is_none() {
            task::sleep(ms(100)).await;
        }
        task::sleep(random_ms(300, 600)).await;
        catalog.take("", |began| Some(vec![("", area.get()?.states_since(began))])).await;
        task::sleep(ms(100)).await;
        is_over.set(true);
        task::sleep(ms(200)).await;
        episode(&world, &[Fault::PowerCutAll]).await;
        catalog.verify_all().await;
    };
    join(writer, operator).await;
}
