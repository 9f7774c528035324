//! What servers count: `/metrics`, `volume profile` and `volume top`, and the files that name the metrics.

use crate::lab::{Host, Lab};
use crate::support::{command, run, text, wait_for};
use serde_json::Value;
use std::collections::BTreeSet;
use std::fs;
use std::io::Write;
use std::path::Path;
use std::time::Duration;

/// Counts are copied for the page once a second.
const TOLD: Duration = Duration::from_secs(20);

pub fn page(host: &Host) -> String {
    run(&mut host.command(["curl", "-sS", "--max-time", "10", "http://127.0.0.1:2379/metrics"]))
}

/// The sum of a metric's lines that have all of these labels; `None` when there are none.
pub fn figure(page: &str, name: &str, labels: &[(&str, &str)]) -> Option<f64> {
    let labels: Vec<String> = labels.iter().map(|(label, value)| format!("{label}=\"{value}\"")).collect();
    let values = page.lines().filter_map(|line| {
        let (given, value) = line.strip_prefix(name)?.strip_prefix('{')?.rsplit_once("} ")?;
        labels.iter().all(|label| given.contains(label)).then(|| value.parse::<f64>().expect("a number"))
    });
    values.reduce(|a, b| a + b)
}

/// Writes blocks to a file, and has them on the bricks.
fn write(path: &Path, blocks: usize, block: usize) {
    let mut file = fs::File::create(path).expect("create");
    for n in 0..blocks {
        file.write_all(&vec![n as u8; block]).expect("write");
        file.sync_all().expect("sync");
    }
}

#[test]
fn figures_tell_what_two_mounts_did() {
    const BLOCKS: usize = 20;
    const BLOCK: usize = 64 << 10;
    const WRITTEN: f64 = (2 * BLOCKS * BLOCK) as f64;
    let lab = Lab::with_volume();
    let [h1, h2, h3] = &lab.hosts[..] else { panic!("three hosts") };
    h1.ok(&["volume", "profile", "rep", "start"]);
    let (first, second) = (h3.mount("h1", "rep", "mnt"), h2.mount("h1", "rep", "mnt"));
    fs::create_dir(first.join("dir")).expect("mkdir");
    std::thread::scope(|scope| {
        scope.spawn(|| write(&first.join("dir/first"), BLOCKS, BLOCK));
        scope.spawn(|| write(&second.join("second"), BLOCKS, BLOCK));
    });
    assert_eq!(fs::read(second.join("none")).expect_err("nothing is there").kind(), std::io::ErrorKind::NotFound);
    // Last, since metrics are published once a second: a page that counts it counts everything.
    assert_eq!(fs::read(second.join("dir/first")).expect("read").len(), BLOCKS * BLOCK);

    let (primary, other) = if lab.primary() == 0 { (h1, h2) } else { (h2, h1) };
    metrics(primary, other, WRITTEN);
    profile(primary, other, WRITTEN);
    let served = |host: &&Host| figure(&page(host), "brickraft_brick_read_bytes_total", &[]).unwrap_or_default() as u64;
    let reader = [primary, other].into_iter().max_by_key(served).expect("two bricks");
    top(h3, &primary.brick_name("brick"), &reader.brick_name("brick"));
    h1.ok(&["volume", "profile", "rep", "stop"]);
    let again = h1.output(&["volume", "profile", "rep", "stop"]);
    assert!(!again.status.success() && text(&again.stderr).contains("already stopped"), "{again:?}");
    for on in [h2, h3] {
        on.unmount("mnt");
    }
    wait_for("no mounts", TOLD, || figure(&page(primary), "brickraft_mounts", &[]).is_none().then_some(()));
}

fn metrics(primary: &Host, other: &Host, written: f64) {
    const WRITTEN: &str = "brickraft_brick_written_bytes_total";
    let (own, its) = (primary.brick_name("brick"), other.brick_name("brick"));
    let (own, its) = (("brick", own.as_str()), ("brick", its.as_str()));
    let (mount, replica) = (("from", "mount"), ("from", "primary"));
    wait_for("all that was written is told", TOLD, || {
        let (here, there) = (page(primary), page(other));
        let has_room = figure(&here, "brickraft_brick_size_bytes", &[own]).is_some();
        // Under a lease the reads may go to the copy on the reader's host.
        let read: f64 = [&here, &there].into_iter().filter_map(|page| figure(page, "brickraft_brick_read_bytes_total", &[])).sum();
        let (has_read, there) = (read >= written / 2.0, figure(&there, WRITTEN, &[its, replica]));
        (has_room && has_read && there == Some(written) && figure(&here, WRITTEN, &[own, mount]) == there).then_some(())
    });
    let (here, there) = (page(primary), page(other));
    assert_eq!(figure(&there, WRITTEN, &[its, mount]), Some(0.0), "mounts write to the primary alone");
    let calls = |page, operation, from| {
        figure(page, "brickraft_brick_operation_duration_seconds_count", &[("volume", "rep"), ("operation", operation), from])
    };
    assert!(calls(&here, "write", mount) >= Some(2.0) && calls(&here, "fsync", mount) >= Some(2.0), "{here}");
    assert_eq!((calls(&here, "mkdir", mount), calls(&there, "mkdir", replica)), (Some(1.0), Some(1.0)), "{here}\n{there}");
    assert!(figure(&here, "brickraft_brick_errors_total", &[own, ("error", "ENOENT")]) >= Some(1.0), "{here}");
    for (page, metric, of, expected) in [
        (&here, "brickraft_brick_up", own, Some(1.0)),
        (&here, "brickraft_brick_primary", own, Some(1.0)),
        (&there, "brickraft_brick_primary", its, Some(0.0)),
        (&here, "brickraft_brick_in_sync", own, Some(1.0)),
        (&here, "brickraft_brick_in_sync", its, Some(1.0)),
        (&there, "brickraft_brick_in_sync", its, None),
        (&here, "brickraft_group_in_sync_bricks", ("volume", "rep"), Some(2.0)),
        (&here, "brickraft_mounts", ("host", "10.77.0.2"), Some(1.0)),
        (&here, "brickraft_mounts", ("host", "10.77.0.3"), Some(1.0)),
    ] {
        assert_eq!(figure(page, metric, &[of]), expected, "{metric} {of:?}: {page}");
    }
    assert!(figure(&here, "brickraft_mount_received_bytes_total", &[("host", "10.77.0.3")]) >= Some(written / 2.0), "{here}");
    let [size, free] = ["brickraft_brick_size_bytes", "brickraft_brick_free_bytes"].map(|metric| figure(&here, metric, &[own]));
    assert!(Some(0.0) < free && free < size && size < Some(f64::from(3_u32 << 30)), "{free:?} of {size:?}");
}

fn profile(primary: &Host, other: &Host, written: f64) {
    let again = other.output(&["volume", "profile", "rep", "start"]);
    assert!(!again.status.success() && text(&again.stderr).contains("already started"), "{again:?}");
    let shown = primary.ok(&["volume", "profile", "rep", "info", "peek"]);
    for words in
        ["Cumulative Stats:", "Interval 0 Stats:", " %-latency   Avg-latency   Min-Latency   Max-Latency   No. of calls         Fop\n"]
    {
        assert!(shown.contains(words), "{words}: {shown}");
    }
    let all = other.json(&["volume", "profile", "rep", "info"]);
    let of = |all: &Value, host: &Host| {
        let bricks = all["bricks"].as_array().expect("bricks").clone();
        bricks.into_iter().find(|brick| brick["name"] == host.brick_name("brick")).expect("the host's brick")
    };
    for host in [primary, other] {
        let brick = of(&all, host);
        assert_eq!(brick["cumulative"]["written"].as_f64(), Some(written), "{brick}");
        let operations = brick["cumulative"]["operations"].as_array().expect("operations");
        let write = operations.iter().find(|o| o["name"] == "WRITE").expect("writes");
        let us = |field: &str| write[field].as_u64().expect("a number");
        assert!(us("least_us") <= us("total_us") / us("calls") && us("total_us") / us("calls") <= us("most_us"), "{write}");
        let sizes = brick["cumulative"]["sizes"].as_array().expect("sizes");
        assert_eq!(sizes.iter().map(|size| size[2].as_u64().expect("writes")).sum::<u64>(), us("calls"), "{brick}");
    }
    let next = of(&other.json(&["volume", "profile", "rep", "info", "incremental"]), primary);
    assert_eq!(
        (&next["interval"][0], &next["interval"][1]["written"], &next["cumulative"]),
        (&1.into(), &0.into(), &Value::Null),
        "{next}"
    );
}

fn top(host: &Host, primary: &str, reader: &str) {
    let shown = host.ok(&["volume", "top", "rep", "write", "brick", primary, "list-cnt", "2"]);
    let files: BTreeSet<&str> = shown.lines().filter_map(|line| Some(line.split_once("\t\t")?.1)).collect();
    assert_eq!(files, ["/dir/first", "/second", "filename"].into(), "{shown}");
    let read = host.ok(&["volume", "top", "rep", "read-perf", "brick", reader]);
    assert!(read.contains("MBps Filename") && read.contains(" /dir/first "), "{read}");
    let none = host.output(&["volume", "top", "rep", "read", "brick", "h9:/b"]);
    assert!(!none.status.success() && text(&none.stderr).contains("not part of the volume"), "{none:?}");
}

/// Whoever looks for the reason of a failure finds it in both logs, under one name.
#[test]
fn a_request_that_fails_has_one_name_in_the_logs_of_mount_and_brick() {
    let mut lab = Lab::of(1);
    lab.hosts[0].start();
    let host = &lab.hosts[0];
    let (image, disk) = (host.dir.join("small.img"), host.dir.join("mnt2"));
    fs::File::create(&image).and_then(|file| file.set_len(64 << 20)).expect("make a small disk");
    run(command(["mkfs.ext4", "-q"]).arg(&image));
    run(host.command(["mount", "-o", "loop"]).args([&image, &disk]));
    host.ok(&["volume", "create", "small", &format!("h1:{}/brick", disk.display()), "force"]);
    host.ok(&["volume", "start", "small"]);
    let mnt = host.mount("h1", "small", "mnt");
    let mut file = fs::File::create(mnt.join("file")).expect("create");
    let full = (0..100).find_map(|_| file.write_all(&vec![1; 1 << 20]).and_then(|()| file.sync_all()).err());
    assert_eq!(full.map(|e| e.kind()), Some(std::io::ErrorKind::StorageFull));
    let named = |log: &str| {
        let log = fs::read_to_string(host.dir.join(log)).unwrap_or_default();
        let lines = log.lines().filter(|line| line.contains("No space left on device"));
        lines.filter_map(|line| Some(line.split_once("request=")?.1.split(' ').next()?.to_owned())).collect::<BTreeSet<_>>()
    };
    wait_for("one request in both logs", TOLD, || (!named("mnt.log").is_disjoint(&named("server.log"))).then_some(()));
}

/// Names of metrics in a text: words that begin as ours, etcd's and those of processes do.
fn names(text: &str) -> BTreeSet<String> {
    let words = text.split(|c: char| !c.is_ascii_alphanumeric() && c != '_');
    words.filter(|word| ["brickraft_", "etcd_", "process_"].iter().any(|start| word.starts_with(start))).map(str::to_owned).collect()
}

/// All values of this field, however deep.
fn fields<'a>(value: &'a Value, name: &str, found: &mut Vec<&'a str>) {
    match value {
        Value::Array(all) => all.iter().for_each(|value| fields(value, name, found)),
        Value::Object(all) => all.iter().for_each(|(field, value)| match value {
            Value::String(text) if field == name => found.push(text),
            _ => fields(value, name, found),
        }),
        _ => {}
    }
}

#[test]
fn alerts_dashboard_and_docs_name_metrics_that_there_are() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let read = |path: &str| fs::read_to_string(root.join(path)).unwrap_or_else(|e| panic!("{path}: {e}"));
    let mut lab = Lab::of(1);
    lab.hosts[0].start();
    let page = page(&lab.hosts[0]) + &lab.hosts[0].ok(&["union", "metrics"]) + &lab.hosts[0].ok(&["stats", "--metrics"]);
    let types = page.lines().filter_map(|line| line.strip_prefix("# TYPE ")?.split_once(' '));
    let types: Vec<(&str, &str)> = types.collect();
    let mut known: BTreeSet<String> = types.iter().map(|(name, _)| (*name).to_owned()).collect();
    let documented = names(&read("docs/metrics.md"));
    let ours: BTreeSet<String> = known.iter().filter(|name| name.starts_with("brickraft_")).cloned().collect();
    assert_eq!(documented.iter().filter(|name| name.starts_with("brickraft_")).cloned().collect::<BTreeSet<_>>(), ours, "docs/metrics.md");
    for (name, _) in types.iter().filter(|(_, kind)| *kind == "histogram") {
        known.extend(["bucket", "count", "sum"].map(|part| format!("{name}_{part}")));
    }
    let alerts: Value = serde_saphyr::from_str(&read("examples/prometheus/alerts.yml")).expect("YAML");
    let dashboard: Value = serde_json::from_str(&read("examples/grafana/brickraft.json")).expect("JSON");
    for (file, value, least) in [("alerts.yml", &alerts, 8), ("brickraft.json", &dashboard, 20)] {
        let mut expressions = Vec::new();
        fields(value, "expr", &mut expressions);
        fields(value, "definition", &mut expressions);
        assert!(expressions.len() >= least, "{file}: {expressions:?}");
        for expression in expressions {
            let unknown: Vec<String> = names(expression).difference(&known).cloned().collect();
            assert!(unknown.is_empty(), "{file}: no server tells {unknown:?}: {expression}");
        }
    }
}
