//! Clients that are confined to a directory: docs/tenants.md. h3 is no server.

use crate::access::{credential, refused, two_servers};
use crate::lab::HEAL;
use crate::support::{command, run, wait_for};
use std::fs;
use std::os::unix::fs::FileExt;

#[test]
fn a_host_or_a_credential_reaches_only_its_directory() {
    let lab = two_servers();
    let (server, client) = (&lab.hosts[0], &lab.hosts[2]);
    let whole = server.mount("h1", "rep", "mnt");
    run(command(["sh", "-ec", "mkdir -p a/x/y ab b; echo old >a/x/old; echo secret >b/secret; sync b/secret; ln -s ../b a/out"])
        .current_dir(&whole));
    server.ok(&["volume", "set", "rep", "auth.allow", "/a(h3|192.0.2.*),/new(h3),/(192.0.2.7)"]);
    refused(server, &["volume", "set", "rep", "auth.allow", "/a(h3"], "as in /data(");
    refused(server, &["volume", "set", "rep", "auth.reject", "/a(h3)"], "only auth.allow");
    let spare = client.dir.join("spare");
    fs::create_dir(&spare).expect("mkdir");
    let not_mounted = |source: &str, options: &str, reason: &str| {
        let options = format!("{options},{}", client.log_option("spare"));
        refused(client, &["mount", source, spare.to_str().expect("plain path"), "-o", &options], reason);
    };
    for source in ["h1:rep", "h1:/rep/b", "h1:/rep/ab"] {
        not_mounted(source, "rw", "allow only /a, /new");
    }
    not_mounted("h1:/rep/a/../b", "rw", "without ..");
    not_mounted("h1:/rep/new", "rw", "does not exist");
    not_mounted("h1:/rep/a/out", "rw", "not a directory");

    let tenant = client.mount_with("h2", "rep", "mnt", "subdir-mount=a");
    run(command(["sh", "-ec", "cp x/old new; ln new x/link; mkdir z; mv x/y z; chmod 750 .; sync new ."]).current_dir(&tenant));
    assert_eq!(fs::read_to_string(whole.join("a/x/link")).expect("read"), "old\n");
    // This mount knows gfids that now lie outside its directory.
    server.ok(&["volume", "set", "rep", "auth.allow", "/a/x(h3)"]);
    let inner = client.mount("h1", "rep/a/x", "mnt2");
    assert_eq!(fs::read_to_string(inner.join("old")).expect("read"), "old\n");
    let change = || fs::File::create(tenant.join("z/late")).and_then(|file| file.sync_all());
    wait_for("the servers refuse them", HEAL, || change().err().filter(|e| e.kind() == std::io::ErrorKind::PermissionDenied));
    assert!(!whole.join("a/z/late").exists());
    client.unmount("mnt2");
    client.unmount("mnt");

    server.ok(&["cluster", "secure"]);
    server.ok(&["volume", "set", "rep", "client.ssl", "on", "auth.allow", "*"]);
    let file = credential(server, "tenant", &["--directory", "rep/b"]);
    let option = format!("credential={file}");
    assert!(server.ok(&["credential", "list"]).contains("mount rep/b"));
    not_mounted("h1:/rep/a", &option, "allow only /b");
    refused(client, &["--credential", &file, "--server", "h1", "volume", "quota", "rep", "enable"], "cannot run this command");
    let tenant = client.mount_with("h1", "rep/b", "mnt", &option);
    assert_eq!(fs::read_to_string(tenant.join("secret")).expect("read"), "secret\n");
    server.ok(&["volume", "set", "rep", "auth.allow", "/a(h3)"]);
    wait_for("the mount loses its access", HEAL, || fs::File::create(tenant.join("late")).and_then(|file| file.sync_all()).err());
}

#[test]
fn a_mount_keeps_its_open_files_when_it_is_confined_and_can_remove_its_link_to_a_foreign_file() {
    let lab = two_servers();
    let (server, client) = (&lab.hosts[0], &lab.hosts[2]);
    server.ok(&["volume", "create", "two", &server.brick_name("two"), &lab.hosts[1].brick_name("two")]);
    server.ok(&["volume", "start", "two"]);
    let (whole, sh) = (server.mount("h1", "two", "mnt"), |dir, script| run(command(["sh", "-ec", script]).current_dir(dir)));
    sh(&whole, "mkdir a b; echo text >b/shared; ln b/shared a; sync a");
    server.ok(&["volume", "set", "two", "auth.allow", "/b(192.0.2.7),/(h3)"]);
    let tenant = client.mount("h1", "two/a", "mnt");
    let files = ["named", "unlinked"].map(|name| fs::File::create(tenant.join(name)).expect("create"));
    let write = || files.iter().try_for_each(|file| file.write_all_at(b"striped", 9 << 20).and_then(|()| file.sync_all()));
    write().and_then(|()| fs::remove_file(tenant.join("unlinked"))).expect("write and unlink");

    let answer = server.ok(&["volume", "set", "two", "auth.allow", "/b(192.0.2.7),/a(h3)"]);
    assert!(answer.contains("cannot open /a/shared"), "{answer}");
    wait_for("the mount is confined", HEAL, || {
        write().expect("open files keep working");
        fs::File::open(tenant.join("shared")).and_then(|file| file.sync_all()).err()
    });
    write().expect("open files keep working");
    assert_eq!(sh(&tenant, "ls; rm -f shared; echo own >shared; sync shared ."), "named\nshared\n");
    assert_eq!(sh(&whole, "cat b/shared"), "text\n");
    drop(files);
    client.unmount("mnt");
    wait_for("a server removes the link", HEAL, || (sh(&whole, "stat -c %h b/shared") == "1\n").then_some(()));
}
