//! GlusterFS's options that nothing here listens to, and what is said to who sets them.
//!
//! One whose value describes how it is here anyway is taken, and said to be so. Any other is refused: nobody shall believe in an
//! effect that is not there.

use super::switch;

/// An option without effect.
#[derive(Clone, Copy, Debug)]
pub struct Foreign {
    /// Its name; or what the names of a family begin with, and `*`.
    pub key: &'static str,
    /// How it is here.
    pub here: Here,
    /// Why it is so, and what there is instead.
    pub text: &'static str,
}

/// How it is here, in an option's own terms.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Here {
    /// As with this value.
    Is(&'static str),
    /// As with this number, or better than with any greater one.
    AtMost(u64),
    /// As with no value.
    Different,
}

impl Foreign {
    /// Whether `value` says how it is here.
    #[must_use]
    pub fn holds(&self, value: &str) -> bool {
        let value = value.trim();
        match self.here {
            Here::Is(here) => value.eq_ignore_ascii_case(here) || (switch(value).is_some() && switch(value) == switch(here)),
            Here::AtMost(least) => value.parse::<u64>().is_ok_and(|n| n >= least),
            Here::Different => false,
        }
    }

    /// The value that `volume get` shows.
    #[must_use]
    pub fn value(&self) -> Option<String> {
        match self.here {
            Here::Is(here) => Some(here.into()),
            Here::AtMost(least) => Some(least.to_string()),
            Here::Different => None,
        }
    }
}

const fn is(key: &'static str, here: &'static str, text: &'static str) -> Foreign {
    Foreign { key, here: Here::Is(here), text }
}

const fn at_most(key: &'static str, least: u64, text: &'static str) -> Foreign {
    Foreign { key, here: Here::AtMost(least), text }
}

const fn not(key: &'static str, text: &'static str) -> Foreign {
    Foreign { key, here: Here::Different, text }
}

const KERNEL_CACHES: &str = "the client kernel's page cache is used; there is no size to set";
const ONLY_ALONE: &str = "only a mount with exclusive access defers changes; performance.write-behind off disables that";
const ONE_MAJORITY: &str =
    "only in-sync bricks serve, and a majority of the pool's servers decides which those are, so there is no split brain";
const HEALED_AT_ONCE: &str = "self-heal is always enabled and starts immediately";
const SERVERS_SSL: &str = "servers always accept TLS; client.ssl makes it mandatory for mounts";

/// The table: names before families.
pub const FOREIGN: &[Foreign] = &[
    // What `gluster volume info` shows of every volume.
    is("nfs.disable", "on", "there is no NFS server in brickraft; clients use `brickraft mount`"),
    is("transport.address-family", "inet", "set the address with `brickraft server --listen-brick-addr`"),
    is("storage.fips-mode-rchecksum", "on", "contents are compared with xxh3 checksums, not MD5"),
    is("performance.client-io-threads", "on", "threads are set per mount (brickraft mount -o reader-thread-count=N)"),
    // Caches and threads.
    not("performance.cache-size", KERNEL_CACHES),
    not("performance.cache-max-file-size", KERNEL_CACHES),
    not("performance.cache-min-file-size", KERNEL_CACHES),
    not("performance.cache-refresh-timeout", "caches are always invalidated when another mount makes a change"),
    is("performance.io-cache", "on", KERNEL_CACHES),
    is("performance.read-ahead", "on", "the client kernel does the read-ahead"),
    is("performance.readdir-ahead", "on", "directory listings are always fetched in large batches"),
    is("performance.parallel-readdir", "off", "a directory is listed by a single server"),
    is("performance.open-behind", "off", ONLY_ALONE),
    is("performance.nl-cache", "off", ONLY_ALONE),
    is(
        "performance.stat-prefetch",
        "on",
        "directory listings include attributes, and mounts cache them (brickraft mount -o attribute-timeout=SECONDS)",
    ),
    at_most(
        "performance.md-cache-timeout",
        1,
        "mounts cache attributes for at most a second, and only while they are valid (brickraft mount -o attribute-timeout=SECONDS)",
    ),
    is("performance.cache-invalidation", "on", "caches are always invalidated when another mount makes a change"),
    is("features.cache-invalidation", "on", "caches are always invalidated when another mount makes a change"),
    not("performance.io-thread-count", "bricks use io_uring instead of I/O threads"),
    not("performance.*", "it tunes a GlusterFS component that brickraft does not have; `brickraft mount --help` lists the mount options"),
    // Failures.
    at_most("network.ping-timeout", 3, "a failed server is detected within 3 seconds"),
    not("network.frame-timeout", "it is set per mount: brickraft mount -o op-timeout=SECONDS"),
    is("cluster.server-quorum-type", "server", ONE_MAJORITY),
    is("cluster.server-quorum-ratio", "51%", ONE_MAJORITY),
    is("cluster.favorite-child-policy", "none", ONE_MAJORITY),
    is("cluster.ensure-durability", "on", "fsync always waits for the disks of all in-sync bricks"),
    // Healing.
    is("cluster.self-heal-daemon", "on", HEALED_AT_ONCE),
    is("cluster.data-self-heal", "on", HEALED_AT_ONCE),
    is("cluster.metadata-self-heal", "on", HEALED_AT_ONCE),
    is("cluster.entry-self-heal", "on", HEALED_AT_ONCE),
    is("cluster.granular-entry-heal", "on", HEALED_AT_ONCE),
    is("cluster.data-self-heal-algorithm", "diff", "self-heal always copies only the differences"),
    at_most("cluster.heal-timeout", 5, HEALED_AT_ONCE),
    // Where files and reads go.
    not("cluster.read-hash-mode", "a file is read from the least busy in-sync brick; see performance.direct-read and cluster.choose-local"),
    not("cluster.*", "it is not supported yet, or tunes a GlusterFS component that brickraft does not have"),
    is("features.worm", "off", "WORM is not supported yet; features.read-only rejects all changes"),
    is("features.trash", "off", "trash is not supported yet"),
    is("features.quota-deem-statfs", "on", "df always shows the limit of a directory"),
    is("features.inode-quota", "on", "features.quota covers limits on objects too"),
    // Who may what.
    is("server.ssl", "on", SERVERS_SSL),
    is("server.allow-insecure", "on", "client source ports are not checked; use auth.allow to restrict mounts"),
    // What is told.
    not("diagnostics.brick-log-level", "it is set per server: brickraft server --log-level LEVEL"),
    not("diagnostics.client-log-level", "it is set per mount: brickraft mount -o log-level=LEVEL"),
    is("diagnostics.latency-measurement", "on", "statistics are always collected; see `brickraft volume profile NAME info`"),
    is("diagnostics.count-fop-hits", "on", "statistics are always collected; see `brickraft volume profile NAME info`"),
    not("diagnostics.*", "it tunes a GlusterFS component that brickraft does not have"),
    not("group", "option groups are not supported; set each option individually"),
];

#[cfg(test)]
mod tests {
    use super::super::{OptionError, Setting, read};

    #[test]
    fn what_is_so_anyway_is_taken_and_what_would_do_nothing_is_refused() {
        for (key, value) in [
            ("nfs.disable", "true"),
            ("network.ping-timeout", "10"),
            ("performance.parallel-readdir", "off"),
            ("cluster.server-quorum-ratio", "51%"),
        ] {
            assert!(matches!(read(key, value), Ok(Setting::Already(..))), "{key} {value}");
        }
        for (key, value, instead) in [
            ("nfs.disable", "off", "brickraft mount"),
            ("network.ping-timeout", "1", "3 seconds"),
            ("performance.cache-size", "1GB", "page cache"),
            ("cache-size", "1GB", "page cache"),
            ("performance.least-prio-threads", "1", "brickraft mount"),
            ("server.allow-insecure", "off", "auth.allow"),
            ("cluster.server-quorum-type", "none", "majority"),
            ("diagnostics.client-log-level", "DEBUG", "log-level="),
        ] {
            let Err(OptionError::Foreign(_, why)) = read(key, value) else { panic!("{key} {value} is taken") };
            assert!(why.contains(instead), "{key}: {why}");
        }
        assert!(matches!(read("ssl", "on"), Err(OptionError::Ambiguous(..))));
    }
}
