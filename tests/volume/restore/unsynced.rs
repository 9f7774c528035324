//! A restore keeps a mount from reading back its unsynced writes after a restart of the server. That is no loss.

use super::{await_job, directory_with, one_server, sh, snapshot};
use crate::support::{command, run};
use std::fs::{self, File};
use std::io::{ErrorKind, Write};

#[test]
fn a_restart_during_a_restore_reports_no_loss_for_an_intact_file() {
    let (mut lab, mnt) = one_server(1);
    let host = &mut lab.hosts[0];
    sh(&mnt, "mkdir stuck; touch stuck/landmark; sync stuck stuck/landmark");
    let stuck = directory_with(host, "landmark");
    let mut kept = File::create(mnt.join("kept")).expect("create");
    kept.write_all(b"text").expect("write");
    snapshot(host, "create s v no-timestamp");
    sh(&mnt, "touch stuck/junk; sync stuck/junk stuck");
    run(command(["chattr", "+i"]).arg(&stuck));
    snapshot(host, "restore s --no-wait");
    await_job(host, "v", |job| job["error"].as_str().is_some_and(|error| error.contains("not permitted")));

    host.kill();
    host.start();
    assert_eq!(kept.sync_all().map_err(|e| e.kind()), Err(ErrorKind::ResourceBusy));
    run(command(["chattr", "-i"]).arg(&stuck));
    await_job(host, "v", |job| job["state"] == "done");
    kept.sync_all().expect("nothing was lost");
    assert_eq!(fs::read(host.mount("h1", "v", "mnt2").join("kept")).expect("read"), b"text");
    let log = fs::read_to_string(host.dir.join("mnt.log")).expect("the mount's log");
    assert!(!log.contains("unsynced changes are missing"), "{log}");
}
