//! The options of volumes: one table, which servers and mounts read, and by which `volume set` reads what people type.
//!
//! A volume's record holds those that were set, as text in the form that [`Kind::read`] gives them. Options of
//! GlusterFS that nothing here listens to are in [`foreign`], so that none is taken without effect.

pub mod foreign;
pub mod hosts;
pub mod scrub;

use crate::config::client_options::Behind;
use crate::config::record::VolumeRecord;
use brickraft_vocabulary::caller::User;
use brickraft_vocabulary::fop::NAME_BYTES_MAX;
use brickraft_vocabulary::session::SessionTimeout;
use brickraft_vocabulary::stripe::HEAD_BYTES_MIN;
use foreign::Foreign;
use hosts::Hosts;
use std::collections::BTreeMap;

/// Bytes of a value.
const VALUE_BYTES_MAX: usize = 16 << 10;
/// Bytes of a note's name.
const NOTE_BYTES_MAX: usize = 255;
/// What an option for an id holds where nobody's is meant.
const NOBODY: &str = "-1";
/// The kernel's last id means none.
const ID_MAX: u64 = u32::MAX as u64 - 1;
/// Linux's `nobody`.
const NOBODY_ID: u32 = 65_534;
/// What begins with it is the user's own note: it is kept and shown, and has no other effect, as with GlusterFS.
pub const NOTES: &str = "user.";

/// What an option's values are.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// `on` or `off`.
    Switch,
    /// A whole number, from the first to the second.
    Number(u64, u64),
    /// A part of something: `10%`.
    Percent,
    /// Bytes, from the first to the second.
    Size(u64, u64),
    /// The id of a user or a group, or -1.
    Id,
    /// Addresses, networks and names of hosts: [`Hosts`].
    Hosts,
    /// One of these words, each of which stands for a number.
    Words(&'static [(&'static str, u64)]),
    /// Any line of text.
    Text,
}

/// An option that has an effect here.
#[derive(Clone, Copy, Debug)]
pub struct Row {
    /// Its name. What stands behind the first dot is enough, where no other option ends so.
    pub key: &'static str,
    /// Its values.
    pub kind: Kind,
    /// What holds where it is not set.
    pub default: &'static str,
    /// What it does.
    pub text: &'static str,
}

/// Who may mount.
pub const ALLOW: &str = "auth.allow";
/// Who may not.
pub const REJECT: &str = "auth.reject";
/// What a group keeps free of new files.
const MIN_FREE: &str = "cluster.min-free-disk";
/// How soon bricks make changes durable without an fsync.
const SESSION_TIMEOUT: &str = "network.session-timeout";
const SYNC_INTERVAL: &str = "storage.sync-interval";
const XFS_BATCH_FSYNC: &str = "storage.xfs-batch-fsync";
/// What a mount that is alone may put off.
const WRITE_BEHIND: &str = "performance.write-behind";
const FLUSH_BEHIND: &str = "performance.flush-behind";
/// Which reads spare the primary.
const QUICK_READ: &str = "performance.quick-read";
const DIRECT_READ: &str = "performance.direct-read";
const CHOOSE_LOCAL: &str = "cluster.choose-local";
/// How fast data moves between groups.
const THROTTLE: &str = "cluster.rebal-throttle";
/// How many times what it worked a mover rests then.
const THROTTLES: &[(&str, u64)] = &[("lazy", 4), ("normal", 2), ("aggressive", 0)];
/// Large files are striped over the groups.
pub const SHARD: &str = "features.shard";
const SHARD_BLOCK: &str = "features.shard-block-size";
/// Directory quotas are enforced.
pub const QUOTA: &str = "features.quota";
/// The soft limit of quotas that have none of their own.
pub const SOFT_LIMIT: &str = "features.default-soft-limit";
/// Directories show their snapshots.
pub const USS: &str = "features.uss";
/// Under which name.
const SNAPSHOT_DIRECTORY: &str = "features.snapshot-directory";
/// Nobody may change anything.
pub const READ_ONLY: &str = "features.read-only";

/// Whether [`QUORUM_COUNT`] applies.
pub const QUORUM_TYPE: &str = "cluster.quorum-type";
/// The copies that a change needs.
pub const QUORUM_COUNT: &str = "cluster.quorum-count";

/// Mounts must show a certificate.
pub const CLIENT_SSL: &str = "client.ssl";
/// Whose.
pub const SSL_ALLOW: &str = "auth.ssl-allow";
/// Whom the servers take for the anonymous user, and his ids.
const ROOT_SQUASH: &str = "server.root-squash";
const ALL_SQUASH: &str = "server.all-squash";
const ANONYMOUS: [&str; 2] = ["server.anonuid", "server.anongid"];

/// Who owns the root directory: user and group.
pub const OWNER: [&str; 2] = ["storage.owner-uid", "storage.owner-gid"];

/// All options that have an effect, by name.
pub const OPTIONS: &[Row] = &[
    Row {
        key: ALLOW,
        kind: Kind::Hosts,
        default: "*",
        text: "Comma-separated clients that may mount the volume: addresses (10.0.0.7), address patterns (10.0.0.*), networks \
             (10.0.0.0/24, fd00::/64) and host names. The pool's own servers are always allowed, unless auth.reject lists them. \
             /DIR(HOSTS), with vertical bars between the hosts, allows them only that directory.",
    },
    Row {
        key: REJECT,
        kind: Kind::Hosts,
        default: hosts::NONE,
        text: "Clients that may not mount the volume, in the format of auth.allow. Takes precedence over auth.allow.",
    },
    Row {
        key: SSL_ALLOW,
        kind: Kind::Text,
        default: "*",
        text: "Comma-separated names of the credentials that may mount the volume when client.ssl is on; * allows all.",
    },
    Row {
        key: CLIENT_SSL,
        kind: Kind::Switch,
        default: "off",
        text: "Require mounts to present a credential (brickraft credential create, mount -o credential=FILE) and to use TLS.",
    },
    Row {
        key: READ_ONLY,
        kind: Kind::Switch,
        default: "off",
        text: "Reject all changes from mounts with EROFS, regardless of their mount options. Self-heal continues.",
    },
    Row {
        key: USS,
        kind: Kind::Switch,
        default: "on",
        text: "Show the snapshots of each directory in a hidden, read-only subdirectory. Unless it is set, it is off until the \
             volume has a snapshot.",
    },
    Row {
        key: SNAPSHOT_DIRECTORY,
        kind: Kind::Text,
        default: ".snaps",
        text: "Name of the subdirectory of features.uss. It must start with a dot.",
    },
    Row {
        key: QUOTA,
        kind: Kind::Switch,
        default: "off",
        text: "Enforce the limits of directories. Set by volume quota enable and disable, and kept when all options are reset.",
    },
    Row {
        key: SOFT_LIMIT,
        kind: Kind::Percent,
        default: "80%",
        text: "A directory that uses more than this share of its quota is reported by status and in the metrics.",
    },
    Row {
        key: OWNER[0],
        kind: Kind::Id,
        default: NOBODY,
        text: "Owner of the volume's root directory, applied when the option is set and whenever the volume starts. -1 leaves it unchanged.",
    },
    Row { key: OWNER[1], kind: Kind::Id, default: NOBODY, text: "Group of the volume's root directory, applied like storage.owner-uid." },
    Row {
        key: ROOT_SQUASH,
        kind: Kind::Switch,
        default: "off",
        text: "Map requests from root, on any host, to the anonymous user. The servers check permissions and create files as that user.",
    },
    Row { key: ALL_SQUASH, kind: Kind::Switch, default: "off", text: "Map requests from all users to the anonymous user." },
    Row { key: ANONYMOUS[0], kind: Kind::Number(0, ID_MAX), default: "65534", text: "UID of the anonymous user." },
    Row {
        key: ANONYMOUS[1],
        kind: Kind::Number(0, ID_MAX),
        default: "65534",
        text: "GID of the anonymous user, who has no supplementary groups.",
    },
    Row {
        key: QUORUM_TYPE,
        kind: Kind::Words(&[("none", 0), ("auto", 0), ("fixed", 1)]),
        default: "auto",
        text: "With fixed, changes need cluster.quorum-count copies. Otherwise one copy that is in sync is enough.",
    },
    Row {
        key: QUORUM_COUNT,
        kind: Kind::Number(1, 16),
        default: "1",
        text: "With cluster.quorum-type fixed, a replica group with fewer bricks in sync rejects changes and fsync with EROFS.",
    },
    Row {
        key: MIN_FREE,
        kind: Kind::Percent,
        default: "10%",
        text: "A replica group with less free space than this gets no new files while other groups have space. Existing files are not \
             affected.",
    },
    Row {
        key: SHARD,
        kind: Kind::Switch,
        default: "off",
        text: "Stripe new data of large files over the replica groups. Volumes that are created with several groups have it on. Turning \
             it off is safe: files that are striped stay so.",
    },
    Row {
        key: SHARD_BLOCK,
        kind: Kind::Size(HEAD_BYTES_MIN, 4 << 40),
        default: "8MB",
        text: "How much of each file stays in its own replica group when features.shard is on. Smaller files are not striped.",
    },
    Row {
        key: THROTTLE,
        kind: Kind::Words(THROTTLES),
        default: "normal",
        text: "Share of the time that a rebalance may copy while mounts use the groups involved: a fifth, a third, or all of it. A check and the labelling for a quota always keep to it.",
    },
    Row {
        key: WRITE_BEHIND,
        kind: Kind::Switch,
        default: "on",
        text: "While no other mount uses the same directory, return from changes immediately and send them in batches a few \
             milliseconds later. fsync waits for them. When off, each change waits for the servers. Mounts apply this setting within \
             five seconds.",
    },
    Row {
        key: FLUSH_BEHIND,
        kind: Kind::Switch,
        default: "on",
        text: "When off, close(2) waits until the file's writes have reached the servers.",
    },
    Row {
        key: QUICK_READ,
        kind: Kind::Switch,
        default: "on",
        text: "Prefetch a directory's files of up to 256 KiB when several are read, and subdirectories when a tree is walked. This updates their atime.",
    },
    Row {
        key: DIRECT_READ,
        kind: Kind::Switch,
        default: "on",
        text: "Reads of files that are not being modified go to the least busy in-sync brick, and large reads use zero-copy.",
    },
    Row {
        key: CHOOSE_LOCAL,
        kind: Kind::Switch,
        default: "on",
        text: "Read from a brick on the client's own host, if it is in sync and the file is not being modified.",
    },
    Row {
        key: scrub::BITROT,
        kind: Kind::Switch,
        default: "on",
        text: "Each brick verifies the checksums of its files in the background. Corrupted files are repaired from \
             another replica.",
    },
    Row {
        key: scrub::REST,
        kind: Kind::Number(1, 30 * 86_400),
        default: "120",
        text: "Seconds after a file's last change until its checksums hold even after a crash.",
    },
    Row { key: scrub::EVERY, kind: Kind::Words(scrub::ROUNDS), default: "weekly", text: "How often all files are verified." },
    Row { key: scrub::RATE, kind: Kind::Words(scrub::THROTTLES), default: "lazy", text: "Scrub rate per brick: 16, 64 or 256 MiB/s." },
    Row {
        key: SESSION_TIMEOUT,
        kind: Kind::Number(2, 45),
        default: "10",
        text: "Seconds for which a mount may be cut off and keep its locks and deferred changes. Others wait for those meanwhile. \
             Mounts send ten heartbeats in this time.",
    },
    Row {
        key: SYNC_INTERVAL,
        kind: Kind::Number(0, 3600),
        default: "5",
        text: "Seconds within which bricks make changes durable without an fsync. 0 leaves that to the kernel's writeback.",
    },
    Row {
        key: XFS_BATCH_FSYNC,
        kind: Kind::Switch,
        default: "off",
        text: "Bricks on XFS make a batch of small files durable with one fsync. This is faster on slow disks, but relies on the order \
             of XFS's log, which is not a documented guarantee. Do not use it with an external log or a realtime device.",
    },
];

/// Why an option cannot be set so. The texts are for the user.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum OptionError {
    /// There is none of that name.
    #[error("option {0} does not exist (brickraft volume set help lists all options)")]
    Unknown(String),
    /// Several end so.
    #[error("option {0} is ambiguous: {1}?")]
    Ambiguous(String, String),
    /// The value is none of the option's.
    #[error("option {0}: {1}")]
    Value(&'static str, String),
    /// GlusterFS has it, and here it would do nothing.
    #[error("option {0}: {1}")]
    Foreign(String, String),
}

/// What is to be done about an option that was typed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Setting {
    /// Note this value under this name.
    Note(String, String),
    /// Nothing: so it is here anyway, for this reason.
    Already(String, &'static str),
}

/// An option by the name that somebody typed.
#[derive(Clone, Copy, Debug)]
pub enum Found {
    /// It has an effect.
    Here(&'static Row),
    /// It has none.
    Foreign(&'static Foreign),
}

impl Found {
    /// Its full name.
    #[must_use]
    pub const fn key(&self) -> &'static str {
        match self {
            Self::Here(row) => row.key,
            Self::Foreign(foreign) => foreign.key,
        }
    }
}

/// The names of all options that are known, those without effect included.
pub fn names() -> impl Iterator<Item = &'static str> {
    all().map(|found| found.key()).filter(|key| !key.ends_with('*'))
}

fn all() -> impl Iterator<Item = Found> {
    OPTIONS.iter().map(Found::Here).chain(foreign::FOREIGN.iter().map(Found::Foreign))
}

/// Finds an option by its name, or by what stands behind the first dot of it.
///
/// # Errors
/// There is none, or several.
pub fn find(typed: &str) -> Result<Found, OptionError> {
    let key = typed.to_ascii_lowercase().replace('_', "-");
    if let Some(found) = all().find(|found| found.key() == key) {
        return Ok(found);
    }
    let ends_so = |found: &Found| found.key().split_once('.').is_some_and(|(_, end)| end == key);
    let ending: Vec<Found> = all().filter(ends_so).collect();
    match ending[..] {
        [one] => Ok(one),
        [] => {
            let family = foreign::FOREIGN.iter().find(|f| f.key.strip_suffix('*').is_some_and(|start| key.starts_with(start)));
            family.map(Found::Foreign).ok_or_else(|| OptionError::Unknown(typed.into()))
        }
        _ => Err(OptionError::Ambiguous(typed.into(), ending.iter().map(Found::key).collect::<Vec<_>>().join(" or "))),
    }
}

/// Reads an option and its value as somebody typed them.
///
/// # Errors
/// There is no such option, it has no such value, or it would have no effect.
pub fn read(key: &str, value: &str) -> Result<Setting, OptionError> {
    if let Some(note) = key.strip_prefix(NOTES) {
        let named =
            !note.is_empty() && note.len() <= NOTE_BYTES_MAX && note.chars().all(|c| c.is_ascii_alphanumeric() || "-_.".contains(c));
        let value = Kind::Text.read(value).ok().filter(|_| named);
        let value = value.ok_or_else(|| OptionError::Foreign(key.into(), "expected user.NAME and one line of text".into()))?;
        return Ok(Setting::Note(key.into(), value));
    }
    match find(key)? {
        Found::Here(row) => {
            let value = row.kind.read(value).map_err(|why| OptionError::Value(row.key, why))?;
            if row.key == REJECT && value.contains('(') {
                return Err(OptionError::Value(REJECT, format!("it applies to the whole volume; only {ALLOW} takes directories")));
            }
            let is_dot_name =
                value.starts_with('.') && value != ".." && !value.contains('/') && (2..=NAME_BYTES_MAX).contains(&value.len());
            if row.key == SNAPSHOT_DIRECTORY && !is_dot_name {
                return Err(OptionError::Value(row.key, "expected a file name that starts with a dot, such as .snaps".into()));
            }
            Ok(Setting::Note(row.key.into(), value))
        }
        Found::Foreign(foreign) => {
            let key = if foreign.key.ends_with('*') { key } else { foreign.key };
            if foreign.holds(value) {
                return Ok(Setting::Already(key.into(), foreign.text));
            }
            Err(OptionError::Foreign(key.into(), format!("{value} is not supported: {}", foreign.text)))
        }
    }
}

/// Reads a switch in any of GlusterFS's words.
#[must_use]
pub fn switch(value: &str) -> Option<bool> {
    match value.to_ascii_lowercase().as_str() {
        "on" | "yes" | "true" | "enable" | "enabled" | "1" => Some(true),
        "off" | "no" | "false" | "disable" | "disabled" | "0" => Some(false),
        _ => None,
    }
}

/// Reads `64MB`, `64 MiB`, `64m`, `65536`: all units are of 1,024.
#[must_use]
pub fn size(value: &str) -> Option<u64> {
    let (number, unit) = value.split_at(value.bytes().take_while(u8::is_ascii_digit).count());
    let (number, unit) = (number.parse::<u64>().ok()?, unit.trim_start());
    // The parser would also take fractions, exponents and `64ib`.
    let is_unit = unit.chars().next().is_none_or(|first| "bkmgtp".contains(first.to_ascii_lowercase()));
    is_unit.then(|| parse_size::Config::new().with_binary().parse_size(format!("{number}{unit}")).ok())?
}

/// Writes bytes in the largest unit that fits.
fn sized(bytes: u64) -> String {
    let units = [(50, "PB"), (40, "TB"), (30, "GB"), (20, "MB"), (10, "KB")];
    let fits = units.iter().find(|(shift, _)| bytes != 0 && bytes.trailing_zeros() >= *shift);
    fits.map_or_else(|| bytes.to_string(), |(shift, unit)| format!("{}{unit}", bytes >> shift))
}

impl Kind {
    /// Reads a value as people type it; the form in which it is kept.
    ///
    /// # Errors
    /// What is wrong with it, and what is right.
    pub fn read(self, typed: &str) -> Result<String, String> {
        let value = typed.trim();
        if value.is_empty() {
            return Err(format!("the value is missing: {}", self.range()));
        }
        if value.len() > VALUE_BYTES_MAX || value.chars().any(char::is_control) {
            return Err(format!("the value must be one line of at most {VALUE_BYTES_MAX} bytes"));
        }
        let wrong = || format!("'{value}' is not valid: {}", self.range());
        let within = |read: Option<u64>, min, max| read.filter(|n| (min..=max).contains(n)).ok_or_else(wrong);
        match self {
            Self::Switch => switch(value).map(|on| if on { "on" } else { "off" }.into()).ok_or_else(wrong),
            Self::Number(min, max) => within(value.parse().ok(), min, max).map(|n| n.to_string()),
            Self::Percent => {
                let number = value.trim_end_matches('%').trim_end();
                within(number.parse().ok(), 0, 100).map(|n| format!("{n}%"))
            }
            Self::Size(min, max) => within(size(value), min, max).map(sized),
            Self::Id if value == NOBODY => Ok(value.into()),
            Self::Id => within(value.parse().ok(), 0, ID_MAX).map(|n| n.to_string()),
            Self::Hosts => Hosts::read(value).map(|hosts| hosts.to_string()),
            Self::Words(words) => {
                words.iter().find(|(word, _)| word.eq_ignore_ascii_case(value)).map(|(word, _)| (*word).into()).ok_or_else(wrong)
            }
            Self::Text => Ok(value.into()),
        }
    }

    /// Which values there are.
    #[must_use]
    pub fn range(self) -> String {
        match self {
            Self::Switch => "on or off".into(),
            Self::Number(min, max) => format!("a number from {min} to {max}"),
            Self::Percent => "a percentage from 0% to 100%".into(),
            Self::Size(min, max) => format!("a size from {} to {}", sized(min), sized(max)),
            Self::Id => format!("a number from 0 to {ID_MAX}, or {NOBODY}"),
            Self::Hosts => "comma-separated addresses, networks or host names, * for all, or none".into(),
            Self::Words(words) => words.iter().map(|(word, _)| *word).collect::<Vec<_>>().join(", "),
            Self::Text => "one line of text".into(),
        }
    }
}

/// Who counts as the anonymous user.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Squash {
    root: bool,
    all: bool,
    anonymous: User,
}

impl Squash {
    /// Whether anybody does.
    #[must_use]
    pub const fn is_on(self) -> bool {
        self.root || self.all
    }

    /// The anonymous user, if `user` counts as him.
    #[must_use]
    pub fn of(self, user: User) -> Option<User> {
        (self.all || (self.root && user.uid == 0)).then_some(self.anonymous)
    }
}

/// The options of one volume, each with its default where it was not set.
#[derive(Clone, Copy, Debug)]
pub struct Options<'a>(&'a BTreeMap<String, String>);

impl VolumeRecord {
    /// Its options, to ask for what holds.
    #[must_use]
    pub const fn options(&self) -> Options<'_> {
        Options(&self.options)
    }

    /// How many bricks of a group must be in sync for a change; at most all.
    #[must_use]
    pub fn quorum(&self) -> usize {
        let count = self.options().value(QUORUM_COUNT).parse::<usize>().ok();
        count.filter(|_| self.options().value(QUORUM_TYPE) == "fixed").map_or(1, |count| count.min(self.replica))
    }
}

impl<'a> Options<'a> {
    /// What holds for `row`.
    #[must_use]
    pub fn get(self, row: &Row) -> &'a str {
        self.0.get(row.key).map_or(row.default, String::as_str)
    }

    fn value(self, key: &str) -> &'a str {
        OPTIONS.iter().find(|row| row.key == key).map_or("", |row| self.get(row))
    }

    /// Whether a switch is on.
    fn is_on(self, key: &str) -> bool {
        switch(self.value(key)) == Some(true)
    }

    /// What a group keeps free of new files, in percent.
    #[must_use]
    pub fn keep_free(self) -> u64 {
        self.value(MIN_FREE).trim_end_matches('%').parse().unwrap_or(0)
    }

    /// The time within which bricks make changes durable; `None`: no limit.
    #[must_use]
    pub fn sync_interval(self) -> Option<std::time::Duration> {
        self.value(SYNC_INTERVAL).parse().ok().filter(|seconds| *seconds > 0).map(std::time::Duration::from_secs)
    }

    #[doc(hidden)]
    pub fn session_timeout(self) -> SessionTimeout {
        self.value(SESSION_TIMEOUT).parse().map(SessionTimeout).unwrap_or_default()
    }

    /// Whether bricks on XFS end a group commit with a single fsync.
    #[must_use]
    pub fn xfs_batch_fsync(self) -> bool {
        self.is_on(XFS_BATCH_FSYNC)
    }

    /// Whether directory quotas are enforced.
    #[must_use]
    pub fn has_quotas(self) -> bool {
        self.is_on(QUOTA)
    }

    /// Whether directories show their snapshots under this name.
    pub(crate) fn is_snapshot_directory(self, name: &[u8]) -> bool {
        self.value(SNAPSHOT_DIRECTORY).as_bytes() == name && self.is_on(USS)
    }

    /// Whether `auth.allow` limits some hosts to a directory.
    pub(crate) fn confines_hosts(self) -> bool {
        self.value(ALLOW).contains('(')
    }

    /// The default soft limit, in percent.
    #[must_use]
    pub fn soft_limit(self) -> u8 {
        self.value(SOFT_LIMIT).trim_end_matches('%').parse().unwrap_or(100)
    }

    /// The offset from which on files are striped, if they are.
    pub(crate) fn stripes_from(self) -> Option<u64> {
        size(self.value(SHARD_BLOCK)).filter(|bytes| self.is_on(SHARD) && *bytes >= HEAD_BYTES_MIN)
    }

    /// What a mount that is alone may put off.
    pub(crate) fn behind(self) -> Behind {
        Behind {
            writes: self.is_on(WRITE_BEHIND) && !self.is_read_only(),
            flushes: self.is_on(FLUSH_BEHIND),
            fetches: self.is_on(QUICK_READ),
            nearby: self.is_on(CHOOSE_LOCAL),
            direct: self.is_on(DIRECT_READ),
        }
    }

    /// How many times what it worked a mover rests.
    #[must_use]
    pub fn mover_rests(self) -> u32 {
        let word = self.value(THROTTLE);
        THROTTLES.iter().find(|(known, _)| *known == word).and_then(|(_, rests)| u32::try_from(*rests).ok()).unwrap_or(2)
    }

    /// A list of hosts. One that cannot be read, of a later release perhaps, names nobody.
    fn hosts(self, key: &str) -> Hosts {
        Hosts::read(self.value(key)).unwrap_or_default()
    }

    /// Who may mount.
    #[must_use]
    pub fn allow(self) -> Hosts {
        self.hosts(ALLOW)
    }

    /// Who may not, even if allowed.
    #[must_use]
    pub fn reject(self) -> Hosts {
        self.hosts(REJECT)
    }

    /// Mounts must show a certificate.
    #[must_use]
    pub fn needs_certificate(self) -> bool {
        self.is_on(CLIENT_SSL)
    }

    /// Whether the credential of that name may mount, where one is asked for.
    #[must_use]
    pub fn allows_certificate(self, name: &str) -> bool {
        self.value(SSL_ALLOW).split(',').map(str::trim).any(|allowed| allowed == "*" || allowed == name)
    }

    /// User and group that own the root directory, where they are set.
    #[must_use]
    pub fn owner(self) -> (Option<u32>, Option<u32>) {
        let [uid, gid] = OWNER.map(|key| self.value(key).parse().ok());
        (uid, gid)
    }

    /// Who counts as somebody else.
    #[must_use]
    pub fn squash(self) -> Squash {
        let [uid, gid] = ANONYMOUS.map(|key| self.value(key).parse().unwrap_or(NOBODY_ID));
        Squash { root: self.is_on(ROOT_SQUASH), all: self.is_on(ALL_SQUASH), anonymous: User { uid, gid } }
    }

    /// Mounts may change nothing.
    #[must_use]
    pub fn is_read_only(self) -> bool {
        self.is_on(READ_ONLY) || self.0.contains_key(crate::config::record::GEO_KEY)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn noted(key: &str, value: &str) -> (String, String) {
        match read(key, value) {
            Ok(Setting::Note(key, value)) => (key, value),
            other => panic!("{key} {value}: {other:?}"),
        }
    }

    #[test]
    fn the_table_is_in_order_and_its_defaults_are_values() {
        for row in OPTIONS {
            assert_eq!(row.kind.read(row.default).as_deref(), Ok(row.default), "{}", row.key);
            assert!(row.text.ends_with('.') && row.key.contains('.'), "{}", row.key);
        }
        let mut keys: Vec<&str> = all().map(|found| found.key()).collect();
        let number = keys.len();
        keys.sort_unstable();
        keys.dedup();
        assert_eq!(keys.len(), number, "a name stands twice");
    }

    #[test]
    fn the_page_has_the_table() {
        let page = std::fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/options.md")).expect("docs/options.md");
        let rows: String =
            OPTIONS.iter().map(|r| format!("| `{}` | `{}` | {} | {} |\n", r.key, r.default, r.kind.range(), r.text)).collect();
        assert!(page.contains(&format!("|---|---|---|---|\n{rows}\n")), "docs/options.md should have\n{rows}");
    }

    #[test]
    fn values_are_read_as_people_type_them() {
        for on in ["on", "ON", "yes", "true", "enable", " 1 "] {
            assert_eq!(noted("features.read-only", on), ("features.read-only".into(), "on".into()));
        }
        assert_eq!(noted("read_only", "disable"), ("features.read-only".into(), "off".into()));
        assert_eq!(noted("user.owner", "the cellar"), ("user.owner".into(), "the cellar".into()));
        let sizes = Kind::Size(4 << 10, 1 << 30);
        for (typed, kept) in [("64MB", "64MB"), ("64 mib", "64MB"), ("65536", "64KB"), ("1g", "1GB"), ("5000", "5000")] {
            assert_eq!(sizes.read(typed).as_deref(), Ok(kept), "{typed}");
        }
        for bad in ["", "MB", "1", "2GB", "64 miles", "-1", "64ib", "99999999999999999999"] {
            assert!(sizes.read(bad).expect_err(bad).contains("a size from 4KB to 1GB"), "{bad}");
        }
        assert!(Kind::Number(1, 16).read("17").expect_err("too many").contains("from 1 to 16"));
        assert!(read("read-only", "maybe").expect_err("no switch").to_string().contains("on or off"));
    }

    #[test]
    fn a_mover_rests_as_its_throttle_says() {
        let rests = |word: &str| Options(&BTreeMap::from([(THROTTLE.to_owned(), word.to_owned())])).mover_rests();
        assert_eq!(["lazy", "normal", "aggressive", "later"].map(rests), [4, 2, 0, 2]);
        assert_eq!((Options(&BTreeMap::new()).mover_rests(), Options(&BTreeMap::new()).keep_free()), (2, 10));
    }

    #[test]
    fn owners_are_numbers_or_nobody() {
        assert_eq!(noted("storage.owner-uid", "036").1, "36");
        assert!(read("storage.owner-uid", "4294967295").expect_err("no id").to_string().contains("from 0 to 4294967294, or -1"));
        let options = BTreeMap::from([noted("owner-uid", "0"), noted("owner-gid", "-1")]);
        assert_eq!(Options(&options).owner(), (Some(0), None));
        assert_eq!(Options(&BTreeMap::new()).owner(), (None, None));
    }

    #[test]
    fn an_unknown_name_is_refused() {
        for unknown in ["features.raed-only", "frobnicate", "user.", "user.a b"] {
            assert!(read(unknown, "on").is_err(), "{unknown}");
        }
    }

    #[test]
    fn options_hold_their_defaults_until_they_are_set() {
        let mut options = BTreeMap::new();
        assert!(!Options(&options).is_read_only());
        options.insert(READ_ONLY.into(), "on".into());
        options.insert("of.a-later-release".into(), "x".into());
        assert!(Options(&options).is_read_only());
        options.insert(ALLOW.into(), "%".into());
        assert_eq!(Options(&options).allow(), Hosts::default(), "what cannot be read lets nobody in");
    }
}
