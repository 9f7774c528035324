//! Snapshots of objects that have moved since.

use super::{State, await_job, directory_with, one_server, sh, snapshot};
use crate::support::{command, output, run, text};

#[test]
fn the_restore_of_a_directory_copies_what_another_restore_has_moved_out_of_it() {
    let (lab, mnt) = one_server(2);
    let (host, alice, bob) = (&lab.hosts[0], &mnt.join("alice"), &mnt.join("bob"));
    let edit = |dir, mark: &str| {
        sh(dir, &format!("for f in report project/sub/plan; do echo {mark} >> $f; done; touch project/{mark}"));
        sh(dir, &format!("for at in 0 4; do echo {mark} | dd of=striped bs=1M seek=$at conv=notrunc,fsync status=none; done"));
    };
    sh(&mnt, "mkdir -p alice/stuck bob/project/sub; touch alice/stuck/landmark");
    sh(bob, "echo 1 > report; echo 2 > project/sub/plan; ln report project/link");
    sh(bob, "head -c 5M /dev/urandom > striped");
    snapshot(host, "create whole v no-timestamp");
    sh(&mnt, "mv bob/* alice; touch alice/stuck/new");
    edit(alice, "alice");
    snapshot(host, "create hers v/alice no-timestamp");
    let hers = State::of(alice);

    for restore in ["restore hers", "restore hers --no-undo"] {
        snapshot(host, "restore whole");
        // A new mount has no cached names.
        host.unmount("mnt");
        host.mount("h1", "v", "mnt");
        edit(bob, "bob");
        let his = State::of(bob);
        if restore.ends_with("--no-undo") {
            // It only continues a restore that is under way. This snapshot waits for the labelling, which must not be what gets stuck.
            snapshot(host, "create labelled v/alice no-timestamp");
            let stuck = directory_with(host, "landmark");
            run(command(["chattr", "+i"]).arg(&stuck));
            snapshot(host, "restore hers --no-wait");
            await_job(host, "v/alice", |job| job["error"].as_str().is_some_and(|error| error.contains("not permitted")));
            snapshot(host, &format!("{restore} --no-wait"));
            await_job(host, "v/alice", |job| job["state"] == "forced");
            run(command(["chattr", "-i"]).arg(&stuck));
            await_job(host, "v/alice", |job| job["state"] == "done");
        } else {
            snapshot(host, restore);
        }
        hers.assert_at(alice);
        edit(alice, "later");
        his.assert_at(bob);
        host.ok(&["volume", "check", "v"]);
    }
}

#[test]
fn snaps_of_a_moved_directory_is_closed_to_those_whom_its_former_ancestors_kept_out() {
    let (lab, mnt) = one_server(2);
    let host = &lab.hosts[0];
    sh(&mnt, "mkdir -m 700 private; mkdir -m 755 open; chown 4001 private");
    sh(&mnt, "for top in private open; do mkdir -p $top/sub/site; echo $top > $top/sub/site/notes; chmod -R a+rX $top/sub; done");
    snapshot(host, "create s v no-timestamp");
    sh(&mnt, "for top in private open; do rm $top/sub/site/notes; mv $top/sub/site from-$top; done");
    let read = |uid: &str, top: &str| {
        let mut cat = command(["setpriv", "--reuid", uid, "--regid", uid, "--clear-groups", "cat", &format!("from-{top}/.snaps/s/notes")]);
        let said = output(cat.current_dir(&mnt));
        text(&said.stdout) + &text(&said.stderr)
    };
    assert_eq!(read("4000", "open"), "open\n");
    // What one user has looked up must not let the next one in.
    for allowed in ["4001", "0"] {
        let said = read("4000", "private");
        assert!(said.contains("Permission denied"), "{said}");
        assert_eq!(read(allowed, "private"), "private\n");
    }
}
