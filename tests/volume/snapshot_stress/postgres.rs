//! PostgreSQL under pgbench on three groups. Each clone, and a promoted geo-replication target, must be one moment of the database.

use super::{create, start_volume};
use crate::access::credential;
use crate::lab::{HEAL, Host, Lab};
use crate::support::{BRICKRAFT, Daemon, output, run, short_or_soak, wait_for};
use std::fs::{self, Permissions};
use std::ops::RangeInclusive;
use std::os::unix::fs::PermissionsExt;
use std::process::Command;

const CLIENTS: u64 = 4;
/// With so few buffers, tables are written all the time, and not only the log.
const SETTINGS: &str = "--shared_buffers=1MB --autovacuum=off --wal_level=minimal --max_wal_senders=0 --min_wal_size=16MB \
    --max_wal_size=32MB --listen_addresses=127.0.0.1 --unix_socket_directories= --dynamic_shared_memory_type=sysv";

/// A program of PostgreSQL. Its shared memory ends with it, even if it is killed.
fn pg(host: &Host, port: u16, words: &[&str]) -> Command {
    let script = r#"PATH=$(printf %s: /usr/lib/postgresql/*/bin)$PATH
        exec unshare --ipc setpriv --reuid postgres --regid postgres --clear-groups "$@""#;
    let mut command = host.command(["sh", "-c", script, "sh"]);
    command.args(words).envs([("PGHOST", "127.0.0.1"), ("PGPORT", &port.to_string()), ("LC_ALL", "C")]);
    command
}

struct Database<'a> {
    host: &'a Host,
    port: u16,
    server: Daemon,
}

impl<'a> Database<'a> {
    /// `dir` is relative to the host's directory.
    fn start(host: &'a Host, dir: &str, port: u16, flags: &[&str]) -> Self {
        let (dir, log) = (host.dir.join(dir), host.dir.join(format!("postgres-{port}.log")));
        // In a clone, the lock file names the original's process.
        let _ = [&host.path(dir.join("postmaster.pid")), &log].map(fs::remove_file);
        let mut command = pg(host, port, &["postgres", "--log_line_prefix=", "-D"]);
        command.arg(dir).args(SETTINGS.split(' ')).args(flags);
        let mut server = Daemon::spawn(command, &log);
        server.wait_line("LOG:  database system is ready to accept connections", HEAL);
        Self { host, port, server }
    }

    fn sql(&self, statement: &str) -> String {
        run(&mut pg(self.host, self.port, &["psql", "-XAtc", statement])).trim().to_owned()
    }

    fn transactions(&self) -> u64 {
        self.sql("select count(*) from pgbench_history").parse().expect("a number")
    }

    fn wait_for_transactions(&self, count: u64) {
        let goal = self.transactions() + count;
        wait_for("pgbench makes progress", HEAL, || (self.transactions() >= goal).then_some(()));
    }

    /// The numbers of transactions that a snapshot can have if `work` takes it. A commit is logged before it is visible.
    fn transactions_during(&self, work: impl FnOnce()) -> RangeInclusive<u64> {
        let before = self.transactions();
        work();
        before..=self.transactions() + CLIENTS
    }

    fn pgbench(&self) -> Daemon {
        let words = ["pgbench", "--no-vacuum", "--time=1800", "--client", &CLIENTS.to_string(), "--rate", short_or_soak("50", "1000")];
        Daemon::spawn(pg(self.host, self.port, &words), &self.host.dir.join("pgbench.log"))
    }
}

/// Creates the database on a local disk, which is quicker, and copies it to the volume.
fn install(host: &Host) {
    fs::set_permissions(host.dir.join(".."), Permissions::from_mode(0o755)).expect("chmod");
    let dir = host.dir.join("pg");
    run(host.command(["install", "-d", "-o", "postgres"]).arg(&dir));
    run(pg(host, 5432, &["initdb", "--no-sync", "--data-checksums", "--wal-segsize=8"]).arg(&dir));
    let mut database = Database::start(host, "pg", 5432, &["--fsync=off"]);
    // The templates have most of the files.
    for template in ["template0", "template1"] {
        database.sql(&format!("alter database {template} is_template false"));
        database.sql(&format!("drop database {template}"));
    }
    run(&mut pg(host, 5432, &["pgbench", "--initialize"]));
    assert!(database.server.stop(HEAL));
    run(host.command(["cp", "-a"]).arg(dir).arg(host.dir.join("mnt")));
}

/// Recovers the database in `volume`. Each transaction has added the same amount to four tables.
fn check(host: &Host, volume: &str, transactions: &RangeInclusive<u64>) {
    host.mount(&host.name, volume, "mnt2");
    let mut database = Database::start(host, "mnt2/pg", 5433, &["--fsync=off", "--shared_buffers=64MB"]);
    let sums = [("abalance", "accounts"), ("bbalance", "branches"), ("tbalance", "tellers"), ("delta", "history")]
        .map(|(column, table)| database.sql(&format!("select sum({column}) from pgbench_{table}")));
    assert!(sums.iter().all(|sum| *sum == sums[0]), "{volume}: the balances are {sums:?}");
    assert_eq!(database.sql("select count(*) from pgbench_accounts"), "100000");
    let found = database.transactions();
    assert!(transactions.contains(&found), "{volume} has {found} transactions, not {transactions:?}");
    eprintln!("{volume}: {found} transactions, in {transactions:?}");
    database.server.signal("QUIT");
    assert!(database.server.ended_well(HEAL));
    host.unmount("mnt2");
}

/// Whether the brick has saved old blocks for a snapshot.
fn has_overwritten_data(host: &Host, brick: &str) -> bool {
    !output(&mut host.command(["find", &host.brick(brick), "-regex", r".*/[0-9a-f]+\.map", "-size", "+0"])).stdout.is_empty()
}

fn lab_with_database() -> Lab {
    let mut lab = Lab::new();
    start_volume(&mut lab, 3, short_or_soak(1, 2));
    lab.hosts[0].mount("h1", "rep", "mnt");
    install(&lab.hosts[0]);
    lab
}

#[test]
fn each_clone_of_a_busy_database_is_consistent() {
    let lab = lab_with_database();
    let host = &lab.hosts[0];
    let database = Database::start(host, "mnt/pg", 5432, &[]);
    let pgbench = database.pgbench();
    let take = |n| {
        database.wait_for_transactions(short_or_soak(30, 300));
        let transactions = database.transactions_during(|| create(host, &format!("s{n}"), "rep"));
        // Recovery would otherwise rewrite every changed page from the log.
        database.sql("checkpoint");
        transactions
    };
    let snapshots: Vec<_> = (0..short_or_soak(2, 10)).map(take).collect();
    database.wait_for_transactions(30);
    drop((pgbench, database));
    for brick in ["g0", "g1", "g2"] {
        assert!(lab.hosts.iter().any(|host| has_overwritten_data(host, brick)), "the load did not reach {brick}");
    }
    for (n, transactions) in snapshots.iter().enumerate() {
        let clone = format!("clone{n}");
        host.ok(&["volume", "snapshot", "clone", &clone, &format!("s{n}")]);
        host.ok(&["volume", "start", &clone]);
        check(host, &clone, transactions);
        host.ok(&["volume", "stop", &clone]);
    }
}

#[test]
fn a_database_is_consistent_at_a_target_whose_source_died_during_a_round() {
    let mut lab = lab_with_database();
    lab.hosts[2].start();
    let mut servers = [0, 1].map(|host| lab.hosts[host].take_server());
    let (source, target) = (&lab.hosts[0], &lab.hosts[2]);
    target.ok(&["volume", "create", "copy", &target.brick_name("g0"), &target.brick_name("g1")]);
    target.ok(&["volume", "start", "copy"]);
    [source, target].iter().for_each(|host| _ = host.ok(&["cluster", "secure"]));
    let file = credential(target, "source", &["--receive", "copy"]);
    source.ok(&["volume", "geo-replication", "rep", "h3::copy", "create", "credential", &file]);

    let touch = || run(source.command(["touch"]).arg(source.dir.join("mnt/stuck")));
    touch();
    let database = Database::start(source, "mnt/pg", 5432, &[]);
    let _pgbench = database.pgbench();
    let sync = ["volume", "geo-replication", "rep", "sync"];
    database.wait_for_transactions(30);
    let transactions = database.transactions_during(|| _ = source.ok(&sync));

    // Attributes are set after all contents, so the next round overwrites data but cannot end. The source dies in the pause before a retry.
    let chattr =
        |flag| run(&mut target.command(["find", &target.brick(""), "-type", "f", "-name", "stuck", "-exec", "chattr", flag, "{}", "+"]));
    chattr("+i");
    touch();
    database.wait_for_transactions(200);
    database.sql("checkpoint");
    let is_changed = || ["g0", "g1"].iter().any(|brick| has_overwritten_data(target, brick));
    assert!(!is_changed());
    let _round = Daemon::spawn(source.command([BRICKRAFT].iter().chain(&sync)), &source.dir.join("sync.log"));
    wait_for("the round is stuck", HEAL, || target.ok(&["volume", "geo-replication", "status"]).contains("not permitted").then_some(()));
    servers.iter_mut().for_each(Daemon::kill);
    output(source.command(["kill", "-9"]).args(source.others().iter().map(u32::to_string)));
    chattr("-i");
    assert!(is_changed());
    let status = target.json(&["volume", "geo-replication", "status"]);
    assert_eq!(status[0]["in_round"], true, "{status}");

    target.ok(&["volume", "geo-replication", "copy", "promote", "force"]);
    target.ok(&["volume", "check", "copy"]);
    check(target, "copy", &transactions);
}
