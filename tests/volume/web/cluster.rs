//! Somebody watches the page while a brick dies and heals, data moves, and the majority is lost.

use super::browser::{Browser, DESK, ENTER, LEFT, PATIENCE, TAB, TELEPHONE, is_for_docs};
use super::http::request;
use crate::lab::{Host, Lab};
use crate::support::{Daemon, output, run, text, wait_for};
use serde_json::Value;
use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::time::{Duration, Instant};

/// h3, which has no brick of `rep`.
const SERVER: &str = "10.77.0.3:2379";
const FILE_BYTES: usize = 200_000;

fn brickraft(host: &Host, line: &str) {
    host.ok(&line.split(' ').collect::<Vec<_>>());
}

fn status(host: &Host) -> String {
    text(&host.output(&["status"]).stdout)
}

fn report(from: &Host, name: &str) -> Value {
    request(from, SERVER, &format!("GET /ui/api/{name}"), "", &Value::Null).body
}

/// Files in directories of their own, which a rebalance spreads.
fn work(mount: &Path, name: &str, files: usize) {
    for n in 0..files {
        let dir = mount.join(format!("{name}-{n}"));
        fs::create_dir(&dir).and_then(|()| fs::write(dir.join("file"), vec![7; FILE_BYTES])).expect("write a file");
        fs::File::open(dir.join("file")).and_then(|file| file.sync_all()).expect("sync it");
    }
}

/// Two minutes of work that rises and falls, some of which a second mount reads.
fn fill_the_plots(host: &Host, mount: &Path) {
    let reader = host.mount("h1", "rep", "mnt2");
    for round in 0..120_usize {
        work(mount, &format!("wave{round}"), 2 + (round % 50).abs_diff(25) / 5);
        fs::read(reader.join(format!("wave{round}-0/file"))).expect("read a file");
        std::thread::sleep(Duration::from_secs(1));
    }
}

/// A client of the store, which goes on until it is dropped.
fn store_client(host: &Host) -> Daemon {
    let mut client = host.command(["sh", "-c", "while sleep 1; do etcdctl put pulse 1; etcdctl get pulse; etcdctl get other; done"]);
    client.env("ETCDCTL_ENDPOINTS", SERVER);
    Daemon::spawn(client, &host.dir.join("client.log"))
}

/// Three servers with `rep` on the first two, and a fourth host for mount and browser.
fn lab() -> Lab {
    let mut lab = Lab::of(4);
    for (host, used) in lab.hosts.iter_mut().zip(["1500M", "900M", "500M"]) {
        if host.program.starts_with("/srv/") {
            // It is about to be hidden.
            let copy = host.dir.join("brickraft");
            run(host.command(["cp", &host.program]).arg(&copy));
            host.program = copy.display().to_string();
        }
        // Short names, and disks that differ.
        run(host.command(["mount", "--bind"]).arg(host.dir.join("disk")).arg("/srv"));
        run(&mut host.command(["fallocate", "-l", used, "/srv/other"]));
    }
    lab.start_cluster();
    brickraft(&lab.hosts[0], "volume create rep replica 2 h1:/srv/rep h2:/srv/rep");
    brickraft(&lab.hosts[0], "volume start rep");
    lab.whole();
    lab
}

#[test]
fn the_page_has_the_findings_of_the_command() {
    let mut lab = lab();
    let [h1, h2, _, desk] = &mut lab.hosts[..] else { panic!("four hosts") };
    h1.ok(&["volume", "set", "rep", "cluster.quorum-type", "fixed", "cluster.quorum-count", "2"]);
    h2.kill();
    wait_for("the page says that writes are refused", PATIENCE, || {
        let verdict = report(desk, "cluster")["verdict"].take();
        (verdict["state"] == "in danger" && verdict.to_string().contains("writes are refused")).then_some(())
    });
}

#[test]
fn the_page_follows_a_brick_that_dies_and_heals() {
    let mut lab = lab();
    let [h1, h2, h3, desk] = &mut lab.hosts[..] else { panic!("four hosts") };
    let mount = desk.mount("h1,h2,h3", "rep", "mnt");
    let _client = store_client(desk);
    work(&mount, "first", 20);

    let page = Browser::open(desk, "http://h3:2379/ui");
    page.sees("#verdict h2", &["well"]);
    page.sees(".server", &["h3", "up", "this server"]);
    page.sees("#mounts tr", &["10.77.0.4", "rep"]);
    // 1500 and 900 MiB of 3 GiB, and what the file system keeps for itself.
    page.sees(".brick:has(.tank[aria-valuenow^='5'])", &["h1:/srv/rep", "in sync"]);
    page.sees(".brick:has(.tank[aria-valuenow^='3'])", &["h2:/srv/rep", "in sync"]);
    viewers_share_surveys(desk);
    wait_for("what was written before anybody looked is in the history, once", PATIENCE, || {
        let load = report(desk, "load");
        load["store"].as_object()?.values().find(|step| step["calls"][1] != 0)?;
        let written: u64 = load["volumes"].as_object()?.values().filter_map(|step| step["bytes"][1].as_u64()).sum();
        // A write that is slow is sent again.
        (20..40).contains(&(written as usize / FILE_BYTES)).then_some(())
    });

    h2.kill();
    page.sees("#verdict", &["degraded", "h2 does not answer", "brickraft server"]);
    page.sees(".brick", &["h2:/srv/rep", "away"]);
    work(&mount, "meanwhile", 40);
    page.sees(".job", &["Heal of h2:/srv/rep", "waiting", "objects left"]);
    page.sees("#jobs", &["heal", "h2:/srv/rep", "services without errors"]);
    page.picture("degraded");
    page.screen(TELEPHONE, "light");
    fits_the_telephone(&page, "the list of jobs");
    page.screen(DESK, "light");

    // With room for a part of what it lacks, the heal lasts until it has been seen.
    run(&mut h2.command(["fallocate", "-l", "4M", "/srv/room"]));
    assert!(!output(&mut h2.command(["fallocate", "-l", "3G", "/srv/rest"])).status.success(), "the disk is full");
    fs::remove_file(h2.path("/srv/room")).expect("make a little room");
    h2.start();
    page.sees(".brick", &["h2:/srv/rep", "healing", "100 % full"]);
    page.sees(".job", &["Heal of h2:/srv/rep", "healing", "No space left"]);
    fs::remove_file(h2.path("/srv/rest")).expect("make room");
    page.sees(".brick", &["h2:/srv/rep", "in sync"]);
    page.sees("#verdict h2", &["well"]);

    if is_for_docs() {
        fill_the_plots(desk, &mount);
    }
    the_plots_are_read_by_keyboard(&page);
    it_fits_a_telephone(&page);

    h1.kill();
    h2.kill();
    page.sees("#verdict", &["in danger", "No majority", "rep"]);
    h3.kill();
    page.sees("#trouble", &["This server is not responding", "state as of"]);
    assert_eq!(page.eval("document.title"), "unknown · brickraft");
    assert_eq!(page.errors(), [] as [Value; 0]);
}

/// Each survey reads the servers' clocks, so no two are the same.
fn viewers_share_surveys(desk: &Host) {
    let began = Instant::now();
    let surveys: BTreeSet<String> = std::thread::scope(|scope| {
        let viewers: Vec<_> = (0..100).map(|_| scope.spawn(|| report(desk, "cluster").to_string())).collect();
        viewers.into_iter().map(|viewer| viewer.join().expect("an answer")).collect()
    });
    assert!(surveys.iter().all(|survey| survey.contains("clock_us")), "{surveys:?}");
    assert!(surveys.len() as u64 <= began.elapsed().as_secs() + 2, "{} surveys in {:?}", surveys.len(), began.elapsed());
}

/// On the page and in `brickraft status`.
#[test]
fn the_removal_of_bricks_shows_its_progress() {
    let lab = lab();
    let (server, desk) = (&lab.hosts[2], &lab.hosts[3]);
    work(&desk.mount("h1,h2,h3", "rep", "mnt"), "some", 70);
    let (old, new) = ("h1:/srv/rep h2:/srv/rep", "h2:/srv/more h3:/srv/more");
    brickraft(server, "volume set rep cluster.rebal-throttle aggressive");
    brickraft(server, &format!("volume add-brick rep {new}"));
    brickraft(server, &format!("volume remove-brick rep {old} start"));
    let page = Browser::open(desk, "http://h3:2379/ui");
    page.sees(".job:has(progress:not([value='0']))", &["Removal of h1:/srv/rep, h2:/srv/rep from rep"]);
    page.picture("cluster");
    let commit = format!("volume remove-brick rep {old} commit");
    page.sees(".job:has(progress[value='100'])", &["completed", &commit]);
    let files = server.json(&["volume", "rebalance", "rep", "status"])["rebalance"]["files"].take();
    page.sees(".job", &[&format!("{files} files moved")]);
    wait_for("status tells the same", PATIENCE, || {
        let said = status(server);
        (said.contains(&format!("remove-brick  completed  100 %  {files} ")) && said.contains(&commit)).then_some(())
    });
    brickraft(server, &commit);
    // These get the number of the group that has left.
    brickraft(server, "volume add-brick rep h1:/srv/new h3:/srv/new");
    page.sees(".brick", &["h1:/srv/new"]);
    page.sees(".job", &["Rebalance of rep", "completed"]);
    assert!(!status(server).contains("Migrating volume"), "nothing is left to do");
    brickraft(server, "volume snapshot create moved rep");
    page.sees("#snapshots tr", &["rep", " old", "0 B"]);
}

fn the_plots_are_read_by_keyboard(page: &Browser) {
    page.press(&[TAB, TAB, ENTER]);
    page.sees("#volumes-plots", &["Throughput", "written"]);
    page.screen(DESK, "dark");
    // Past the last link and the choice of the time. Each plot has a moment at which something was written.
    page.press(&[TAB, TAB]);
    for plot in 0..4 {
        page.press(&[TAB]);
        wait_for(&format!("writes in plot {plot}"), PATIENCE, || {
            let value = page.texts(".plot:focus-within li.series-1 b").pop().expect("a plot has the focus");
            page.press(&[LEFT]);
            (!["0 B/s", "0/s", "–"].contains(&value.as_str())).then_some(())
        });
    }
    page.click("h1");
    page.picture("load");
}

fn it_fits_a_telephone(page: &Browser) {
    let background = |scheme| {
        page.screen(TELEPHONE, scheme);
        page.eval("getComputedStyle(document.body).backgroundColor")
    };
    assert_ne!(background("light"), background("dark"));
    for (view, part) in [("keys", "pulse"), ("load", "written"), ("cluster", "h1:/srv/rep")] {
        page.click(&format!("nav a[href='#{view}']"));
        page.sees(&format!("#{view}-view"), &[part]);
        fits_the_telephone(page, view);
    }
    page.picture("telephone");
}

fn fits_the_telephone(page: &Browser, view: &str) {
    let widest = "Math.max(...[...document.querySelectorAll('body *')].map(e => e.getBoundingClientRect().right))";
    let what = format!("{view} fits (width {}, text {})", page.eval(widest), page.eval("document.body.innerText"));
    wait_for(&what, PATIENCE, || (page.eval(widest) == TELEPHONE.0).then_some(()));
}
