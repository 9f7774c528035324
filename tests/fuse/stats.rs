//! `brickraft stats`.

use crate::cluster::{Cluster, Mount, PATIENCE};
use crate::support::{BRICKRAFT, command, output, run, text, wait_for};
use serde_json::Value;
use std::ffi::OsStr;
use std::fs;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

fn stats(path: &Path, flags: &[&str]) -> String {
    run(command([BRICKRAFT, "stats"]).arg(path).args(flags))
}

pub fn json(path: &Path, flags: &[&str]) -> Value {
    serde_json::from_str(&stats(path, &[flags, &["--json"]].concat())).expect("JSON")
}

/// A mount of the volume `v` that answers `stats`.
pub fn mount(cluster: &Cluster, on: &str) -> Mount {
    let mount = cluster.mount("v", on, "rw");
    wait_for("the mount listens", PATIENCE, || output(command([BRICKRAFT, "stats"]).arg(&mount.dir)).status.success().then_some(()));
    mount
}

#[test]
fn two_mounts_name_the_file_and_the_host_that_they_contend_with() {
    let cluster = Cluster::start();
    cluster.create("v", 1, &[0]);
    let [reader, writer] = ["a", "b"].map(|on| mount(&cluster, on));
    let (name, shown) = (OsStr::from_bytes(b"site/hot\n\xff"), r"/site/hot\n\xff");
    fs::create_dir(writer.dir.join("site")).expect("mkdir");
    let has = |mount: &Mount, figure: &str| {
        let is_ours = |row: &&Value| row["path"] == shown && row["host"].as_str().is_some_and(|host| host.starts_with("127."));
        json(&mount.dir, &[])["paths"].as_array().expect("paths").iter().filter(is_ours).any(|row| row[figure].as_u64() > Some(0))
    };
    wait_for("a recall at the reader and a wait at the writer", PATIENCE, || {
        for content in ["one", "two", "three"] {
            fs::write(writer.dir.join(name), content).expect("write");
            assert_eq!(fs::read_to_string(reader.dir.join(name)).expect("read"), content);
        }
        (has(&reader, "recalls") && has(&writer, "waits")).then_some(())
    });
    for figure in ["/round_trips/count", "/cache_hits", "/cache_misses", "/deferred"] {
        wait_for(figure, PATIENCE, || {
            let own = writer.dir.join("own");
            fs::write(&own, figure).and_then(|()| fs::read(&own)).expect("write and read");
            (json(&writer.dir, &[]).pointer(figure).expect(figure).as_u64() > Some(0)).then_some(())
        });
    }
    let (tables, metrics) = (stats(&reader.dir, &[]), stats(&reader.dir, &["--metrics"]));
    assert!(tables.lines().any(|line| line.starts_with("127.") && line.ends_with(shown)), "{tables}");
    assert!(metrics.contains("brickraft_client_lease_recalls_total{") && !metrics.contains("site/hot"), "{metrics}");
}

#[test]
fn operations_are_shown_without_servers_and_only_to_the_mounting_user() {
    let mut cluster = Cluster::start();
    cluster.create("v", 1, &[0]);
    let (mount, link) = (mount(&cluster, "a"), cluster.dir.path().join("link"));
    fs::create_dir_all(mount.dir.join("x/y/z")).expect("mkdir");
    fs::remove_dir(mount.dir.join("x")).expect_err("it is not empty");
    fs::File::open(&mount.dir).and_then(|dir| dir.sync_all()).expect("fsync");
    std::os::unix::fs::symlink("a/x/y", &link).expect("symlink");
    cluster.kill(&[0, 1, 2]);

    let operations = &json(&link, &[])["operations"];
    assert_eq!([&operations["mkdir"]["count"], &operations["mkdir"]["errors"], &operations["rmdir"]["errors"]], [3, 0, 1]);
    assert_eq!(json(&link, &["--interval", "0.1", "--count", "1"])["operations"]["mkdir"], Value::Null);
    assert!(stats(&link, &["--metrics"]).contains("volume=\"v\",operation=\"mkdir\"} 3\n"));

    // The capability lets it reach the program, wherever that was built.
    let nobody = ["setpriv", "--reuid=65534", "--inh-caps=+dac_override", "--ambient-caps=+dac_override"];
    for (user, path, expected) in
        [(&nobody[..], &*link, "only the user who mounted"), (&["env"], Path::new("/proc"), "not in a mounted volume")]
    {
        let refused = output(command(user).args([BRICKRAFT, "stats"]).arg(path));
        assert!(!refused.status.success() && refused.stdout.is_empty() && text(&refused.stderr).contains(expected), "{refused:?}");
    }
}
