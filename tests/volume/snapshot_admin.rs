//! The limits, schedules and space of snapshots, and docs/snapshots.md typed as it is printed.

use crate::figures::{figure, page};
use crate::lab::{HEAL, Host, Lab};
use crate::support::{run, text, wait_for};
use serde_json::Value;

fn words(line: &str) -> Vec<&str> {
    line.split(' ').collect()
}

#[track_caller]
fn sh(host: &Host, script: &str) -> String {
    let prelude = format!("cd '{}'; brickraft() {{ '{}' \"$@\" < /dev/null; }}", host.dir.display(), host.program);
    run(&mut host.command(["sh", "-exc", &format!("{prelude}\n{script}")]))
}

#[track_caller]
fn refused(host: &Host, line: &str, reason: &str) {
    let said = host.output(&words(line));
    assert!(!said.status.success() && text(&said.stderr).contains(reason), "{line}: {said:?}");
}

/// One server with the volume `rep` of two groups.
fn single_server() -> Lab {
    let mut lab = Lab::of(1);
    let host = &mut lab.hosts[0];
    host.start();
    host.ok(&["volume", "create", "rep", &host.brick_name("a"), &host.brick_name("b")]);
    host.ok(&words("volume start rep"));
    lab
}

fn names(host: &Host) -> Vec<String> {
    host.ok(&words("snapshot list rep")).lines().map(str::to_owned).collect()
}

/// Waits until the volume's part of `volume snapshot status` meets a condition.
#[track_caller]
fn status(host: &Host, what: &str, condition: impl Fn(&Value) -> bool) -> Value {
    wait_for(what, HEAL, || {
        let volume = host.json(&words("volume snapshot status rep"))["volumes"][0].take();
        Some(volume).filter(&condition)
    })
}

#[test]
fn limits_delete_only_as_configured_and_bad_input_is_explained() {
    let lab = single_server();
    let host = &lab.hosts[0];
    sh(host, "brickraft snapshot config snap-max-hard-limit 3; brickraft snapshot config rep snap-max-hard-limit 9 snap-max-soft-limit 34");
    sh(host, "for s in a b c; do brickraft snapshot create $s rep no-timestamp; done; brickraft snapshot activate a");
    assert!(text(&host.output(&["status"]).stdout).contains("snap-max-soft-limit: 1"));
    for (line, reason) in [
        ("snapshot create d rep", "limit of 3"),
        ("snapshot config snap-max-hard-limit 257", "from 1 to 256"),
        ("snapshot config rep snap-max-soft-limit -1", "positive number"),
        ("snapshot config rep auto-delete", "value is missing"),
        ("snapshot config rep autodelete enable", "did you mean `auto-delete`"),
        ("snapshot config nothing", "does not exist"),
        ("snapshot deactivate a", "not supported yet"),
        ("snapshot activate nothing", "does not exist"),
        ("snapshot restore a", "brickraft volume snapshot restore"),
        ("snapshot status", "brickraft volume snapshot status"),
        ("snapshot status volume rep", "brickraft volume snapshot status"),
        ("snapshot schedule add s rep daily --keep 0", "from 1 to 255"),
        ("snapshot schedule add s rep daily --keep 3", "need 4 snapshots"),
        ("snapshot schedule add s rep often --keep 1", "cron line"),
        ("snapshot schedule add s/t rep daily --keep 1", "name must have"),
        ("snapshot schedule add s rep/nothing daily --keep 1", "/nothing"),
        ("snapshot schedule delete s", "does not exist"),
    ] {
        refused(host, line, reason);
    }
    sh(host, "brickraft snapshot config auto-delete enable snap-max-hard-limit 4; brickraft snapshot create d rep no-timestamp");
    assert_eq!(names(host), ["b", "c", "d"]);
    assert!(sh(host, &format!("ln -s '{}' gluster; ./gluster snapshot status d", host.program)).contains("Snapshots of"));
}

#[test]
fn a_failing_schedule_is_reported_prunes_nothing_and_is_retried() {
    let mut lab = single_server();
    let host = &mut lab.hosts[0];
    // No slot comes during the test, so only a new schedule is due.
    let add = "brickraft snapshot schedule add secret rep '0 0 29 2 *' --keep 1";
    sh(host, &format!("brickraft snapshot config snap-max-hard-limit 2; brickraft snapshot create secret rep; sleep 1; {add}"));
    status(host, "the first run", |volume| volume["count"] == 2);
    let before = names(host);
    sh(host, &format!("brickraft snapshot schedule delete secret; sleep 1; {add}"));
    status(host, "the failure", |volume| volume["failing_schedules"] == 1);
    let said = text(&host.output(&["status"]).stdout);
    assert!(said.starts_with("DEGRADED") && said.contains("secret: rep has reached the limit of 2"), "{said}");
    assert_eq!(names(host), before);
    let jobs = host.ok(&["jobs"]);
    assert!(jobs.lines().any(|job| job.starts_with("snapshot-schedule ") && job.contains("failing")), "{jobs}");
    wait_for("the metric", HEAL, || {
        figure(&page(host), "brickraft_snapshot_schedules_failing", &[("volume", "rep")]).filter(|n| *n == 1.0)
    });

    host.ok(&words("cluster secure"));
    let public = sh(host, "curl -sS --max-time 20 http://127.0.0.1:2379/ui/api/cluster");
    assert!(public.contains("schedules are failing") && !public.contains("secret:"), "{public}");

    // A new leader does not wait for the next minute.
    host.ok(&words("snapshot config snap-max-hard-limit 3"));
    host.kill();
    host.start();
    status(host, "the retry", |volume| volume["failing_schedules"] == 0 && volume["is_counted"] == true);
    let after = names(host);
    assert!(after.len() == 2 && after[0] == before[0] && after[1] > before[1], "{before:?} became {after:?}");
}

#[test]
fn snapshots_have_their_own_space_and_deleted_files_free_the_quota() {
    let mut lab = Lab::with_volume();
    let mebibytes = |summary: &Value| summary["used_bytes"].as_u64().map(|bytes| bytes >> 20);
    let uses = |host: &Host, n| status(host, &format!("{n} MiB"), |volume| mebibytes(volume) == Some(n) && volume["is_counted"] == true);
    let fill = |file: &str, n: u64| format!("dd if=/dev/urandom of=mnt/{file} bs=1M count={n} conv=notrunc,fsync");
    lab.hosts[2].mount("h3", "rep", "mnt");
    let script = format!("{}; {}; brickraft snapshot create all rep; rm mnt/gone; {}", fill("gone", 2), fill("image", 8), fill("image", 1));
    sh(&lab.hosts[2], &script);
    let before = uses(&lab.hosts[2], 3);
    lab.whole();
    let primary = lab.primary();
    lab.hosts[primary].kill();
    let host = &lab.hosts[2];
    assert_eq!(uses(host, 3)["used_inodes"], before["used_inodes"]);

    sh(host, "mkdir mnt/t; brickraft volume quota rep enable; brickraft volume quota rep limit-usage /t 6MB");
    sh(host, &format!("{}; brickraft snapshot create t rep/t; rm mnt/t/old", fill("t/old", 5)));
    assert_eq!(mebibytes(&uses(host, 8)["scopes"]["/t"]), Some(5));
    sh(host, &format!("{}; ! {}", fill("t/new", 5), fill("t/more", 5)));
    assert!(host.ok(&words("volume status rep")).contains("Snapshots of"));
    host.ok(&words("snapshot delete volume rep/"));
    uses(host, 5);
    host.unmount("mnt");
}

/// The `sh` blocks of a page, each with the title of its section.
fn blocks(page: &str) -> Vec<(String, String)> {
    let page = std::fs::read_to_string(format!("{}/docs/{page}", env!("CARGO_MANIFEST_DIR"))).expect("read the page");
    let sections = page.split("\n## ").filter_map(|section| section.split_once('\n'));
    sections.flat_map(|(title, text)| crate::recovery::blocks(text).map(|block| (title.to_owned(), block.to_owned()))).collect()
}

#[test]
fn the_manual_works_as_printed() {
    let lab = single_server();
    let host = &lab.hosts[0];
    // The host's own directories stand in for the manual's, which could hide the program if they were mounted over.
    let typed = |block: &str| sh(host, &block.replace("/mnt/", "mnt2/").replace("/var/backups/", "").replace("/etc/brickraft/", ""));
    typed("mkdir /mnt/rep; brickraft mount h1:rep /mnt/rep; mkdir /mnt/rep/alice; echo first > /mnt/rep/alice/notes");
    let mut page = blocks("snapshots.md").into_iter();
    let mut follow = |title: &str, expected: &[&str]| {
        let said = typed(&page.next().filter(|(next, _)| next == title).expect(title).1);
        assert!(expected.iter().all(|part| said.contains(part)), "{title}: {said}");
    };
    follow("Take a snapshot", &["\nmonday\nalice_GMT-", ": before the upgrade"]);
    typed("echo second > /mnt/rep/alice/notes");
    follow("Get files back", &["alice_GMT-", "\nfirst\n"]);
    assert_eq!(typed("cat /mnt/rep/alice/*"), "second\nfirst\n");
    follow("Diff, restore and clone", &["M\t/alice/notes\n", "+\t/alice/notes.old\n"]);
    host.mount("h1", "trial", "mnt");
    assert_eq!(typed("cat /mnt/rep/alice/* /mnt/rep/copy/alice/* mnt/alice/*"), "first\n".repeat(3));
    follow("Schedules", &["rep/alice  */30"]);
    wait_for("the first run", HEAL, || names(host).into_iter().find(|name| name.starts_with("daily_GMT-")));
    follow("Delete", &["monday: snap removed", "Effective snap-max-soft-limit : 90 (90%)"]);
    follow("Space", &["Snapshots of", " s old"]);
    assert_eq!(page.next(), None);

    typed("brickraft snapshot schedule delete daily");
    ["mnt", "mnt2/rep"].into_iter().for_each(|mount| host.unmount(mount));
    typed(
        "brickraft cluster secure; brickraft volume set rep client.ssl on; brickraft credential create app --read-only --output app.credential",
    );
    typed(&blocks("running.md").into_iter().find(|(title, _)| title == "Back up").expect("the section").1.replace("h3:", "h1:"));
    assert_eq!(typed("tar -xOf /var/backups/rep.tar ./alice/notes"), "first\n");
}
