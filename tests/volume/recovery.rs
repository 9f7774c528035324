//! docs/recovery.md: each disaster is brought about with real processes, and its recipe is typed as it is printed.
//!
//! The hosts have the package's paths, but no systemd: `systemctl` lines start and stop the server directly.

use crate::lab::{HEAL, Lab};
use crate::support::{BRICKRAFT, Daemon, output, run, text, wait_for};
use crate::writer::write_durably;
use brickraft_fs::{replica::History, store::PlainBrick};
use std::collections::BTreeSet;
use std::fs;
use std::path::PathBuf;
use std::time::Duration;

const PAGE: &str = include_str!("../../docs/recovery.md");
const ALL: [usize; 3] = [0, 1, 2];
const CTRL_C: &str = "# end it with Ctrl-C once it prints \"ready\"";

/// The `sh` blocks of a text.
pub fn blocks(text: &str) -> impl Iterator<Item = &str> {
    text.split("```").skip(1).step_by(2).filter_map(|block| block.strip_prefix("sh\n"))
}

/// Three servers in one cluster. The fields are dropped in this order.
struct Site {
    servers: [Option<Daemon>; 3],
    lab: Lab,
    starts: usize,
}

impl Site {
    fn new() -> Self {
        let mut site = Self { servers: [None, None, None], lab: Lab::new(), starts: 0 };
        for host in ALL {
            let program = site.lab.hosts[host].dir.join("bin/brickraft");
            site.sh(host, &format!("mkdir bin lib tmp && touch bin/brickraft && mount --bind '{BRICKRAFT}' bin/brickraft"));
            site.sh(host, "mount --bind lib /var/lib && mount --bind tmp /var/tmp && mount --move disk /srv");
            site.lab.hosts[host].program = program.display().to_string();
            site.start(host);
        }
        site.sh(2, "brickraft peer probe h1 && brickraft peer probe h2");
        site
    }

    /// The same with `rep` on h1 and h2, which has the file `first`.
    fn with_volume() -> Self {
        let site = Self::new();
        site.sh(2, "brickraft volume create rep replica 2 h1:/srv/brick h2:/srv/brick && brickraft volume start rep");
        site.says("WELL");
        site.write("first");
        site
    }

    fn shell(&self, host: usize, line: &str) -> std::process::Command {
        let host = &self.lab.hosts[host];
        let mut shell = host.command(["sh", "-c", "cd \"$0\" && PATH=\"$0/bin:$PATH\" && eval \"$1\""]);
        shell.arg(&host.dir).arg(line);
        shell
    }

    #[track_caller]
    fn sh(&self, host: usize, line: &str) -> String {
        run(&mut self.shell(host, line))
    }

    #[track_caller]
    fn refused(&self, line: &str, reason: &str) {
        let said = output(&mut self.shell(2, line));
        let all = text(&said.stdout) + &text(&said.stderr);
        assert!(!said.status.success() && all.contains(reason), "{line}: {all}");
    }

    /// Runs a server until it is ready.
    fn spawn(&mut self, host: usize, line: &str) -> Daemon {
        self.starts += 1;
        let log = self.lab.hosts[host].dir.join(format!("server{}.log", self.starts));
        let mut server = Daemon::spawn(self.shell(host, &format!("exec {line}")), &log);
        server.wait_line("ready", Duration::from_secs(60));
        server
    }

    fn start(&mut self, host: usize) {
        self.servers[host] = Some(self.spawn(host, "brickraft server"));
    }

    /// Kills these servers at one moment, so that none notices the end of another.
    fn kill(&mut self, hosts: &[usize]) {
        let mut servers: Vec<Daemon> = hosts.iter().filter_map(|host| self.servers[*host].take()).collect();
        servers.iter().for_each(|server| server.signal("STOP"));
        servers.iter_mut().for_each(Daemon::kill);
    }

    /// Replaces a host's disk with an empty one, or with none.
    fn lose_disk(&self, host: usize, replace: bool) {
        wait_for("the disk is free", HEAL, || output(&mut self.shell(host, "umount /srv")).status.success().then_some(()));
        if replace {
            self.new_disk(host);
        }
    }

    fn new_disk(&self, host: usize) {
        self.sh(host, "rm disk.img");
        self.lab.hosts[host].new_disk();
        self.sh(host, "mount --move disk /srv");
    }

    /// Types the recipe of a section. Each line must succeed. Returns all that was printed.
    fn follow(&mut self, title: &str) -> String {
        let section = PAGE.split("\n## ").find(|section| section.lines().next() == Some(title)).expect("the section");
        let mut printed = String::new();
        for block in blocks(section) {
            let (hosts, lines) = block.strip_prefix("# on ").and_then(|b| b.split_once('\n')).expect("a block says where it runs");
            for host in
                hosts.split(", ").map(|name| self.lab.hosts.iter().position(|h| h.name == name).expect("a host")).collect::<Vec<_>>()
            {
                lines.lines().for_each(|line| printed += &self.type_line(host, line));
            }
        }
        println!("{title}:\n{printed}");
        printed
    }

    fn type_line(&mut self, host: usize, line: &str) -> String {
        match (line, line.strip_suffix(CTRL_C)) {
            ("systemctl start brickraft", _) => self.start(host),
            ("systemctl stop brickraft", _) => drop(self.servers[host].take()),
            (_, Some(server)) => {
                let mut server = self.spawn(host, server);
                server.signal("INT");
                assert!(server.ended_well(Duration::from_secs(30)), "{}", server.log());
            }
            _ => return self.sh(host, &format!("timeout {} sh -c '{line}'", HEAL.as_secs())),
        }
        String::new()
    }

    /// Waits until `status` says this, and returns all that it says.
    #[track_caller]
    fn says(&self, words: &str) -> String {
        let mut last = String::new();
        wait_for(words, HEAL, || {
            let said = text(&output(&mut self.shell(2, "brickraft status")).stdout);
            if said != last {
                println!("{said}");
            }
            last = said;
            last.contains(words).then(|| last.clone())
        })
    }

    fn mounted<T>(&self, volume: &str, work: impl FnOnce(PathBuf) -> T) -> T {
        let done = work(self.lab.hosts[2].mount("h3", volume, "mnt"));
        self.lab.hosts[2].unmount("mnt");
        done
    }

    /// Creates and syncs a file of `rep` whose content is its name.
    fn write(&self, name: &str) {
        self.mounted("rep", |mnt| write_durably(&mnt.join(name), name.as_bytes()).expect("write"));
    }

    /// Asserts that `rep` has exactly these files.
    #[track_caller]
    fn has(&self, names: &str) {
        assert_eq!(self.mounted("rep", files), names.split(' ').map(str::to_owned).collect());
    }

    fn on_disk(&self, host: usize, dir: &str) -> BTreeSet<String> {
        files(self.lab.hosts[host].path(dir))
    }

    /// The bricks record their position in the background.
    fn wait_past_backup(&self, host: usize) {
        let history = |host: usize, dir: &str| History::decode(&PlainBrick::look(&self.lab.hosts[host].path(dir)).ok()?.history().ok()?);
        let old = history(host, "/srv/backup").unwrap_or_default();
        let is_past = |host| history(host, "/srv/brick").is_some_and(|new| !old.covers(&new));
        wait_for("the bricks have recorded their position", HEAL, || (0..2).all(is_past).then_some(()));
    }

    /// Copies h1's brick, writes a file, and puts the copy back after a crash of all. h1 and h3 start and serve.
    fn restore_old_brick(&mut self, missing: &str) {
        self.sh(0, "cp -a /srv/brick /srv/backup");
        self.write(missing);
        self.wait_past_backup(0);
        self.kill(&ALL);
        self.sh(0, "rm -r /srv/brick && mv /srv/backup /srv/brick");
        [0, 2].into_iter().for_each(|host| self.start(host));
        self.says("one good copy is left, h1:/srv/brick");
    }

    fn restore_snapshot(&mut self, members: &[String]) {
        self.kill(&ALL);
        let snapshot = self.lab.hosts[2].dir.join("store.db");
        let cluster: Vec<String> = members.iter().enumerate().map(|(n, url)| format!("h{}={url}", n + 1)).collect();
        for host in ALL {
            let (name, url, cluster) = (&self.lab.hosts[host].name, &members[host], cluster.join(","));
            let flags =
                format!("--data-dir /var/lib/brickraft --name {name} --initial-advertise-peer-urls {url} --initial-cluster {cluster}");
            self.sh(host, &format!("rm -r /var/lib/brickraft && brickraft snapshot restore {} {flags}", snapshot.display()));
        }
        ALL.into_iter().for_each(|host| self.start(host));
    }

    /// Saves a snapshot. Returns the peer URLs of the servers.
    fn save_snapshot(&self) -> Vec<String> {
        self.sh(2, "brickraft snapshot save store.db");
        let status = self.lab.hosts[2].json(&["status"]);
        let servers = status["cluster"]["servers"].as_array().expect("servers");
        servers.iter().map(|server| server["peer_urls"][0].as_str().expect("a URL").to_owned()).collect()
    }
}

/// The files in a directory, each of which must hold its name.
fn files(dir: PathBuf) -> BTreeSet<String> {
    let entries = fs::read_dir(&dir).expect("list").map(|entry| entry.expect("an entry")).filter(|entry| entry.path().is_file());
    let names: BTreeSet<String> = entries.map(|entry| entry.file_name().into_string().expect("text")).collect();
    names.iter().for_each(|name| assert_eq!(fs::read_to_string(dir.join(name)).expect("read"), *name));
    names
}

#[test]
fn each_recipe_is_followed_by_a_test() {
    let sections = PAGE.split("\n## ").filter(|section| blocks(section).next().is_some());
    for title in sections.filter_map(|section| section.lines().next()) {
        assert!(include_str!("recovery.rs").contains(&format!("follow({title:?})")), "no test follows {title:?}");
    }
}

#[test]
fn a_volume_survives_the_loss_of_its_records() {
    let mut site = Site::with_volume();
    assert!(site.sh(2, "brickraft volume recover rep").contains("nothing to recover"));

    // The survivor is behind: it takes h2's brick for current, which has missed a file.
    site.kill(&[2]);
    site.sh(2, "cp -a /var/lib/brickraft behind");
    site.start(2);
    site.says("WELL");
    site.kill(&[1]);
    site.write("second");
    site.kill(&ALL);
    site.sh(2, "rm -r /var/lib/brickraft && mv behind /var/lib/brickraft");
    site.follow("A lost majority");
    site.has("first second");

    let members = site.save_snapshot();
    site.sh(2, "brickraft volume set rep user.note kept && brickraft volume replace-brick rep h2:/srv/brick h2:/srv/other commit force");
    site.says("WELL");
    site.write("third");
    site.restore_snapshot(&members);
    let said = site.says("newer than the store's records, which were restored");
    assert!(said.starts_with("IN DANGER") && said.contains("brickraft volume recover rep") && !said.contains("being healed"), "{said}");
    site.follow("An old snapshot");
    site.has("first second third");

    site.kill(&ALL);
    for host in ALL {
        site.sh(host, "rm -r /var/lib/brickraft");
        site.start(host);
    }
    site.follow("No store at all");
    site.has("first second third");
    let info = site.sh(2, "brickraft volume info rep");
    assert!(info.contains("h2:/srv/other") && info.contains("user.note: kept"), "{info}");
}

#[test]
fn quotas_and_schedules_come_back_from_the_bricks() {
    let mut site = Site::with_volume();
    let wait_for_copies = |site: &Site, text: &str| {
        let has_copy =
            |host: usize| fs::read_to_string(site.lab.hosts[host].path("/srv/brick/.brickraft/policies")).is_ok_and(|it| it.contains(text));
        wait_for("the bricks have the policies", HEAL, || (0..2).all(has_copy).then_some(()));
    };
    let check = |site: &Site| {
        site.says("WELL");
        let all = site.sh(2, "brickraft volume snapshot schedule list; brickraft volume snapshot config rep");
        assert!(!all.contains("dropped") && !site.sh(2, "brickraft volume quota rep list").contains("/team/y"), "{all}");
        assert_eq!(site.sh(2, "brickraft volume snapshot list rep | grep y_GMT").lines().count(), 1, "the schedule has run again");
        assert!(site.sh(2, "brickraft volume info rep").contains("auth.reject: 192.0.2.200"), "an option has its old value");
        assert!(all.contains("rep/team") && all.contains("snap-max-hard-limit : 77"), "{all}");
        site.mounted("rep", |mnt| {
            let is_refused =
                |path| write_durably(&mnt.join(path), &vec![1; 6 << 20]).is_err_and(|e| e.kind() == std::io::ErrorKind::QuotaExceeded);
            wait_for("the inner quota is enforced", HEAL, || is_refused("team/x/inner/large").then_some(()));
            fs::remove_file(mnt.join("team/x/inner/large")).expect("remove");
            assert!(!is_refused("team/large"), "the outer quota has its old limit");
            fs::remove_file(mnt.join("team/large")).expect("remove");
        });
    };
    site.mounted("rep", |mnt| ["team/x/inner", "team/y"].map(|dir| fs::create_dir_all(mnt.join(dir)).expect("mkdir")));
    site.sh(2, "brickraft snapshot save before-quotas.db");
    site.sh(2, "brickraft volume quota rep enable && brickraft volume quota rep limit-usage /team 1MB");
    site.sh(2, "brickraft volume quota rep limit-usage /team/y 1MB && brickraft volume snapshot schedule add dropped rep yearly --keep 1");
    wait_for_copies(&site, "dropped");
    let members = site.save_snapshot();
    site.sh(2, "brickraft volume set rep auth.reject 192.0.2.200");
    site.sh(2, "brickraft volume quota rep remove /team/y && brickraft volume snapshot schedule delete dropped");
    site.sh(2, "brickraft volume quota rep limit-usage /team 100MB && brickraft volume quota rep limit-usage /team/x/inner 1MB");
    site.sh(
        2,
        "brickraft volume snapshot config rep snap-max-hard-limit 77 && brickraft volume snapshot schedule add y rep/team yearly --keep 2",
    );
    wait_for_copies(&site, r#""name":"y""#);
    site.sh(2, "timeout 60 sh -c 'until brickraft volume snapshot list rep | grep y_GMT; do sleep 0.2; done'");

    for snapshot in ["store.db", "before-quotas.db"] {
        site.sh(2, &format!("cp {snapshot} next.db && mv next.db store.db"));
        site.restore_snapshot(&members);
        site.says("newer than the store's records");
        site.refused("brickraft --mode=script volume add-brick rep replica 3 h3:/srv/brick force", "is newer than the store's records");
        assert!(site.follow("An old snapshot").contains("2 quotas, 1 snapshot schedules"));
        check(&site);
    }

    site.kill(&ALL);
    for host in ALL {
        site.sh(host, "rm -r /var/lib/brickraft");
        site.start(host);
    }
    site.follow("No store at all");
    check(&site);
}

#[test]
fn a_restore_that_the_store_has_lost_track_of_is_reported_and_not_continued() {
    let mut site = Site::with_volume();
    let chattr = |site: &Site, flag: &str| (0..2).for_each(|host| drop(site.sh(host, &format!("chattr {flag} /srv/brick/first"))));
    // It cannot end while a file that it must overwrite is immutable.
    let begin_restore = |site: &Site| {
        site.mounted("rep", |mnt| write_durably(&mnt.join("first"), b"other").expect("write"));
        chattr(site, "+i");
        site.sh(2, "brickraft volume snapshot restore old --no-wait");
        site.sh(2, "timeout 60 sh -c 'until brickraft volume snapshot jobs | grep permitted; do sleep 0.2; done'");
    };
    let dismiss = |site: &Site| {
        site.says("brickraft volume snapshot cancel rep");
        site.sh(2, "brickraft volume snapshot cancel rep");
        site.says("WELL");
    };
    site.sh(2, "brickraft volume snapshot create old rep no-timestamp");
    let members = site.save_snapshot();
    begin_restore(&site);
    site.sh(2, "brickraft snapshot save store.db");
    chattr(&site, "-i");
    site.sh(2, "brickraft volume snapshot jobs rep --wait || true");
    site.write("first");
    site.write("later");
    site.restore_snapshot(&members);
    site.sh(2, "timeout 60 sh -c 'until brickraft volume recover rep; do sleep 1; done'");
    dismiss(&site);
    site.has("first later");

    begin_restore(&site);
    site.kill(&ALL);
    chattr(&site, "-i");
    for host in ALL {
        site.sh(host, "rm -r /var/lib/brickraft");
        site.start(host);
    }
    let plan = site.sh(2, "brickraft peer probe h1 && brickraft peer probe h2 && brickraft volume recover rep h1:/srv/brick");
    assert!(plan.contains("the restore of rep had not ended"), "{plan}");
    dismiss(&site);
}

#[test]
fn a_replaced_brick_leads_an_old_store_to_its_successor() {
    let mut site = Site::with_volume();
    let members = site.save_snapshot();
    site.sh(2, "brickraft volume replace-brick rep h1:/srv/brick h3:/srv/brick commit force && brickraft volume heal rep --wait");
    site.write("later");
    site.kill(&ALL);
    site.lose_disk(1, true);
    site.restore_snapshot(&members);
    let plan = site.sh(2, "timeout 60 sh -c 'until brickraft volume recover rep force; do sleep 1; done'");
    assert!(plan.lines().any(|line| line.starts_with("h3:/srv/brick") && line.contains("source")), "{plan}");
    site.has("first later");
}

#[test]
fn no_command_changes_a_group_whose_brick_is_newer_than_the_store() {
    let mut site = Site::with_volume();
    let members = site.save_snapshot();
    // By the old store h2's brick is in sync, and nothing on it says otherwise.
    site.kill(&[1]);
    site.write("later");
    site.restore_snapshot(&members);
    site.says("newer than the store's records");
    for command in [
        "reset-brick rep h1:/srv/brick start",
        "reset-brick rep h1:/srv/brick commit force",
        "reset-brick rep h2:/srv/brick commit force",
        "replace-brick rep h1:/srv/brick h3:/srv/brick commit force",
        "replace-brick rep h2:/srv/brick h3:/srv/brick commit force",
        "remove-brick rep replica 1 h1:/srv/brick force",
        "remove-brick rep replica 1 h2:/srv/brick force",
        "add-brick rep replica 3 h3:/srv/brick force",
    ] {
        site.refused(&format!("brickraft --mode=script volume {command}"), "h1:/srv/brick is newer than the store's records");
    }
    site.follow("An old snapshot");
    site.has("first later");
}

#[test]
fn an_old_copy_never_overwrites_a_newer_one() {
    let mut site = Site::with_volume();
    site.restore_old_brick("second");
    site.start(1);
    site.says("cannot be used until it is recovered");
    site.kill(&[1]);
    site.refused("brickraft volume recover rep", "DATA LOSS: if h2:/srv/brick kept serving");
    site.start(1);
    site.says("h2:/srv/brick has newer data");
    for command in ["heal rep --wait", "check rep"] {
        site.refused(&format!("brickraft volume {command}"), "`brickraft status` says what to do");
    }
    assert!(!site.follow("A brick restored from a backup").contains("DATA LOSS"));
    site.has("first second");

    // A backup copied over the running brick.
    site.sh(1, "cp -a /srv/brick /srv/backup");
    site.write("live");
    site.wait_past_backup(1);
    site.sh(1, "rsync -aHX --checksum --delete /srv/backup/ /srv/brick/");
    wait_for("the file is back", HEAL, || site.lab.hosts[1].path("/srv/brick/live").exists().then_some(()));
    site.says("WELL");
    site.mounted("rep", |mnt| fs::remove_file(mnt.join("live")).expect("it is there"));

    site.restore_old_brick("third");
    site.write("since");
    site.start(1);
    assert!(site.says("has diverged").starts_with("IN DANGER"));
    assert!(site.sh(2, "brickraft volume heal rep info split-brain").contains("h2:/srv/brick"));
    site.refused("brickraft volume recover rep force", "choose the copy to keep");
    site.refused("brickraft volume recover rep source-brick h2:/srv/brick", "DATA LOSS: h1:/srv/brick has changes");
    site.has("first second since");
    assert!(site.on_disk(1, "/srv/brick").contains("third"));
    site.follow("Diverged copies");
    site.has("first second third");
    assert_eq!(site.on_disk(0, "/srv/brick"), site.on_disk(1, "/srv/brick"));
    assert!(site.on_disk(0, "/var/tmp/rep-h1").contains("since"));
}

#[test]
fn a_dead_disk_costs_only_what_no_other_copy_has() {
    // All servers lose power, and the one with the dead disk boots first.
    let mut site = Site::with_volume();
    site.kill(&ALL);
    site.lose_disk(0, false);
    [0, 2].into_iter().for_each(|host| site.start(host));
    site.says("rep cannot be used");
    // Long enough for h2's lease to run out.
    std::thread::sleep(Duration::from_secs(3));
    site.start(1);
    site.has("first");
    site.new_disk(0);
    site.follow("A lost disk");

    site.kill(&[1]);
    site.write("second");
    site.kill(&[0]);
    site.lose_disk(0, true);
    [0, 1].into_iter().for_each(|host| site.start(host));
    let said = site.says("h2:/srv/brick is out of date and waits");
    assert!(said.contains("brickraft volume recover rep") && !said.contains("reset-brick"), "{said}");
    site.refused("brickraft volume recover rep", "DATA LOSS: h2:/srv/brick is not the copy that was in sync last");
    site.follow("Only a stale copy is left");
    site.has("first");
    site.follow("A lost disk");
    assert_eq!(site.on_disk(0, "/srv/brick"), site.on_disk(1, "/srv/brick"));
}

#[test]
fn several_groups_survive_an_old_snapshot_and_a_lost_group() {
    let mut site = Site::new();
    site.sh(2, "brickraft volume create big h1:/srv/big h2:/srv/big && brickraft volume start big");
    site.mounted("big", |_| {
        site.sh(2, "for i in $(seq 30); do mkdir -p mnt/$i/sub && echo $i > mnt/$i/sub/f; done && find mnt -exec sync {} +")
    });
    site.sh(2, "brickraft volume add-brick big h3:/srv/big");
    site.says("WELL");
    let members = site.save_snapshot();
    site.sh(2, "brickraft volume rebalance big start --wait");
    site.restore_snapshot(&members);
    site.says("brickraft volume recover big");
    // By the old records h3 holds nothing.
    site.refused("brickraft volume remove-brick big h3:/srv/big commit", "is newer than the store's records");
    site.refused("brickraft volume rebalance big start", "is newer than the store's records");
    site.sh(2, "brickraft volume recover big");
    site.says("WELL");
    let contents = |site: &Site| site.mounted("big", |_| site.sh(2, "find mnt -name f -exec cat {} + | sort -n"));
    assert_eq!(contents(&site).lines().count(), 30);

    site.refused("brickraft volume remove-brick big h2:/srv/big force", "still has a copy");
    site.kill(&[1]);
    site.says("brickraft volume remove-brick big h2:/srv/big force");
    let on_brick = |host| site.sh(host, "find /srv/big -name f -type f -exec cat {} +");
    let mut surviving: Vec<u32> = (on_brick(0) + &on_brick(2)).lines().map(|n| n.parse().expect("a number")).collect();
    surviving.sort_unstable();
    site.follow("A lost group");
    assert_eq!(contents(&site), surviving.iter().map(|n| format!("{n}\n")).collect::<String>());
    site.mounted("big", |_| site.sh(2, "for i in $(seq 31 50); do mkdir mnt/$i && echo $i > mnt/$i/f || exit; done && df mnt"));
}

#[test]
fn quotas_return_with_a_snapshot_and_later_ones_can_be_set_again() {
    let mut site = Site::with_volume();
    let write = |site: &Site, path: &str| site.mounted("rep", |mnt| write_durably(&mnt.join(path), &[1; 600 << 10]).map_err(|e| e.kind()));
    site.mounted("rep", |mnt| ["early", "late"].map(|dir| fs::create_dir(mnt.join(dir)).expect("mkdir")));
    site.sh(2, "brickraft volume quota rep enable && brickraft volume quota rep limit-usage /early 1MB");
    let members = site.save_snapshot();
    site.sh(2, "brickraft volume quota rep limit-usage /late 1MB");
    assert_eq!(["early/a", "late/a"].map(|path| write(&site, path)), [Ok(()); 2]);
    // As on bricks of 0.4.0. Otherwise the later quota returns too, if it was copied in time.
    site.kill(&ALL);
    (0..2).for_each(|host| drop(site.sh(host, "rm -f /srv/brick/.brickraft/policies")));
    site.restore_snapshot(&members);
    site.sh(2, "brickraft --mode script volume recover rep");
    site.says("WELL");
    assert_eq!(["early/b", "late/b"].map(|path| write(&site, path)), [Err(std::io::ErrorKind::QuotaExceeded), Ok(())]);
    site.sh(2, "brickraft volume quota rep limit-usage /late 1500KB");
    assert_eq!(write(&site, "late/c"), Err(std::io::ErrorKind::QuotaExceeded));
}
