//! AUFS's mount options, as mount(8) and people write them.

use super::overlay::{self, Overlay};
use super::words::{cut, escaped, plain};
use crate::flags::{self, Generic};
use anyhow::{Context, Result, bail, ensure};
use brickraft_fs::fuse::Transport;
use brickraft_fs::union::{Perm, UnionConfig, bytes};
use brickraft_fs::volume::{ClientOptions, split_snapshot_source};
use brickraft_management::protocol::with_port;
use std::fmt;
use std::path::{Component, Path, PathBuf};
use std::time::Duration;

/// Where a branch is.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Place {
    /// A directory of this machine, absolute.
    Local(PathBuf),
    /// A directory of a volume: the server that knows the volume, its name, and a relative path, empty for its root.
    Volume { server: String, volume: String, sub: PathBuf },
}

impl fmt::Display for Place {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Local(path) => write!(f, "{}", path.display()),
            Self::Volume { server, volume, sub } if sub.as_os_str().is_empty() => write!(f, "{server}:{volume}"),
            Self::Volume { server, volume, sub } => write!(f, "{server}:{volume}/{}", sub.display()),
        }
    }
}

/// One branch as it was asked for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct BranchSpec {
    pub(super) place: Place,
    /// `None`: rw for a union's first branch, ro for the others.
    pub(super) permission: Option<Perm>,
}

/// A change of a live union.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Change {
    /// At this position (0 is the top; beyond the end: the end).
    Add(usize, BranchSpec),
    Append(BranchSpec),
    Modify(Place, Perm),
    Delete(Place),
    /// From how many bytes on files are copied up lazily; `None`: none are.
    LazyCopyUp(Option<u64>),
}

/// Everything that stood after `-o`.
#[derive(Clone, Debug, Default)]
pub(super) struct Options {
    pub(super) branches: Vec<BranchSpec>,
    /// What any file system has.
    pub(super) generic: Generic,
    pub(super) changes: Vec<Change>,
    /// The words that choose behaviour; its branches are empty.
    pub(super) union: UnionConfig,
    /// Present if the branches are given as for overlayfs.
    pub(super) overlay: Option<Overlay>,
    /// `lazy-cpup` or its opposite was given.
    lazy_cpup: Option<Change>,
    pub(super) threads: Option<usize>,
    pub(super) writeback: bool,
    /// umount(2) waits for the serving process.
    pub(super) sync_umount: bool,
    pub(super) passthrough: bool,
    pub(super) transport: Transport,
    pub(super) client: ClientOptions,
    pub(super) backup: Vec<String>,
    pub(super) log_level: Option<String>,
    pub(super) log_file: Option<String>,
    /// What was taken, but does nothing that one might wait for.
    pub(super) notes: Vec<String>,
}

impl Options {
    /// Reads the option strings of a command line, in order; a later option wins.
    ///
    /// # Errors
    /// The first option that means nothing here, in words.
    pub(super) fn parse(strings: &[String]) -> Result<Self> {
        Self::read(strings, false)
    }

    /// The same; `sloppy` passes over options that nobody knows.
    ///
    /// # Errors
    /// As above.
    pub(super) fn read(strings: &[String], sloppy: bool) -> Result<Self> {
        let mut out = Self::default();
        let words = strings.iter().map(|string| cut(string, ',')).collect::<Result<Vec<_>>>()?.concat();
        if words.iter().any(|word| matches!(word.split('=').next(), Some("lowerdir" | "upperdir"))) {
            (out.union, out.overlay) = (overlay::defaults(), Some(Overlay::default()));
        }
        for word in words.into_iter().filter(|w| !w.is_empty()) {
            if !out.word(word)? && !sloppy {
                bail!("{}", flags::unknown(word, &WORDS));
            }
        }
        if let Some(overlay) = &out.overlay {
            ensure!(out.branches.is_empty(), "br and lowerdir exclude each other");
            out.branches = overlay.branches()?;
        }
        match out.lazy_cpup.take() {
            Some(change) if out.generic.remount => out.changes.push(change),
            Some(Change::LazyCopyUp(bytes)) => out.union.lazy.cpup = bytes,
            _ => {}
        }
        out.union.check()?;
        ensure!(
            out.generic.remount || out.changes.is_empty(),
            "append, prepend, add, mod and del change a mounted union: use them with remount"
        );
        ensure!(!(out.passthrough && out.writeback), "writeback and passthrough exclude each other");
        Ok(out)
    }

    /// Takes one option; false if it is none of ours.
    fn word(&mut self, word: &str) -> Result<bool> {
        let end = word.find(['=', ':']).unwrap_or(word.len());
        let (name, value) = (&word[..end], word.get(end + 1..).unwrap_or_default());
        if let Some(overlay) = &mut self.overlay
            && overlay.take(name, value, &mut self.union)?
        {
            return Ok(true);
        }
        if self.generic.take(word) || self.branch_word(name, value)? || self.policy(word, name, value)? || WITHOUT_EFFECT.contains(&name) {
            return Ok(true);
        }
        match name {
            "threads" => {
                let n = value.parse().ok().filter(|n| (1..=64).contains(n));
                self.threads = Some(n.with_context(|| format!("option {word}: must be from 1 to 64"))?);
            }
            "writeback" => self.writeback = true,
            "sync-umount" | "quick-umount" => self.sync_umount = name == "sync-umount",
            "passthrough" => self.passthrough = true,
            "io_uring" => self.transport = Transport::Ring,
            "noio_uring" => self.transport = Transport::Device,
            "nopassthrough" => self.passthrough = false,
            "log-level" => self.log_level = Some(crate::mount::log_level(value)?.to_owned()),
            "log-file" => self.log_file = Some(plain(value)?),
            "op-timeout" => self.client.op_timeout = crate::mount::seconds(name, value)?.max(Duration::from_secs(1)),
            "backup-volfile-servers" => self.backup.extend(crate::mount::source::backup_servers(value)),
            _ => {
                let Some((_, instead)) = NOTED.iter().find(|(noted, _)| *noted == name) else { return Ok(false) };
                // What it is anyway.
                if !matches!(value, "none" | "w" | "whiteouted") {
                    self.notes.push(format!("option {word} has no effect here: {instead}"));
                }
            }
        }
        Ok(true)
    }

    /// Options about branches.
    fn branch_word(&mut self, name: &str, value: &str) -> Result<bool> {
        let one = |value: &str| -> Result<BranchSpec> {
            let mut list = branches(value)?;
            match (list.pop(), list.is_empty()) {
                (Some(one), true) => Ok(one),
                _ => bail!("option {name}:{value}: specify exactly one branch"),
            }
        };
        match name {
            "br" | "dirs" => self.branches.extend(branches(value)?),
            "append" => self.changes.push(Change::Append(one(value)?)),
            "prepend" => self.changes.push(Change::Add(0, one(value)?)),
            "add" | "ins" => {
                let (at, branch) =
                    value.split_once(':').with_context(|| format!("option {name}:{value}: expected {name}:NUMBER:BRANCH"))?;
                let at = at.parse().with_context(|| format!("option {name}:{value}: {at:?} is not a position"))?;
                self.changes.push(Change::Add(at, one(branch)?));
            }
            "mod" => {
                let branch = one(value)?;
                let permission =
                    branch.permission.with_context(|| format!("option mod:{value}: specify the new permission, as in mod:DIR=rw"))?;
                self.changes.push(Change::Modify(branch.place, permission));
            }
            "del" => {
                let branch = one(value)?;
                ensure!(branch.permission.is_none(), "option del:{value}: does not take a permission");
                self.changes.push(Change::Delete(branch.place));
            }
            _ => return Ok(false),
        }
        Ok(true)
    }

    /// Options that choose behaviour.
    fn policy(&mut self, word: &str, name: &str, value: &str) -> Result<bool> {
        let u = &mut self.union;
        match (name, value) {
            ("create" | "create_policy", _) => u.create = value.parse()?,
            ("cpup" | "copyup" | "copyup_policy", _) => u.copyup = value.parse()?,
            ("udba", _) => u.udba = value.parse()?,
            ("layout", _) => u.layout = value.parse()?,
            ("lazy-cpup", _) => self.lazy_cpup = Some(Change::LazyCopyUp(Some(size(word, value)?))),
            ("nolazy-cpup", "") => self.lazy_cpup = Some(Change::LazyCopyUp(None)),
            ("plink", "") => u.plink = true,
            ("noplink", "") => u.plink = false,
            ("volatile", "") => u.volatile = true,
            ("sum" | "wsum", "") => u.sum = true,
            ("nosum", "") => u.sum = false,
            ("always-whiteout", "") => u.always_whiteout = true,
            ("userxattr", "") => u.userxattr = true,
            ("dirren", "" | "on") => u.dirren = true,
            ("nodirren", "") | ("dirren", "off") => u.dirren = false,
            ("plink" | "noplink" | "nolazy-cpup" | "volatile" | "sum" | "nosum" | "dirren" | "nodirren", _) => {
                bail!("option {word}: invalid value")
            }
            _ => return Ok(false),
        }
        Ok(true)
    }
}

/// Bytes, with or without K, M, G or T.
fn size(word: &str, value: &str) -> Result<u64> {
    bytes(value).filter(|n| *n > 0).with_context(|| format!("option {word}: must be a size, such as 512M or 4G"))
}

/// The options that mean something here, to tell the nearest of a mistyped one.
const WORDS: [&str; 43] = [
    "lowerdir",
    "upperdir",
    "sync-umount",
    "userxattr",
    "quick-umount",
    "br",
    "dirs",
    "append",
    "prepend",
    "add",
    "ins",
    "mod",
    "del",
    "create",
    "create_policy",
    "cpup",
    "copyup",
    "copyup_policy",
    "udba",
    "layout",
    "lazy-cpup",
    "nolazy-cpup",
    "plink",
    "noplink",
    "volatile",
    "sum",
    "wsum",
    "nosum",
    "always-whiteout",
    "dirren",
    "nodirren",
    "threads",
    "writeback",
    "passthrough",
    "nopassthrough",
    "io_uring",
    "noio_uring",
    "log-level",
    "log-file",
    "op-timeout",
    "backup-volfile-servers",
    "xino",
    "dirwh",
];

/// AUFS's options that change nothing here, and need not; docs/union-mounts.md says why.
const WITHOUT_EFFECT: [&str; 38] = [
    "xino",
    "noxino",
    "zxino",
    "trunc_xino",
    "trunc_xino_v",
    "notrunc_xino",
    "trunc_xino_path",
    "itrunc_xino",
    "trunc_xib",
    "notrunc_xib",
    "dirwh",
    "dirperm1",
    "nodirperm1",
    "verbose",
    "v",
    "noverbose",
    "quiet",
    "q",
    "silent",
    "warn_perm",
    "nowarn_perm",
    "dio",
    "nodio",
    "rdblk",
    "rdhash",
    "rdcache",
    "noshwh",
    "si",
    "norefrof",
    "noacsfs",
    "nofhsm",
    "fhsm_sec",
    "clean_plink",
    "nodlgt",
    "noacl",
    "delete",
    "debug",
    "imap",
];

/// AUFS's options that would do something there, and what happens here instead.
const NOTED: [(&str, &str); 7] = [
    ("shwh", "whiteouts stay hidden"),
    ("diropq", "a new directory is always opaque, as with diropq=w"),
    ("coo", "a file is copied up when it is changed"),
    ("fhsm", "files are never moved between branches"),
    ("acsfs", "the branches' own permissions always apply"),
    ("refrof", "files never need to be reopened"),
    ("dlgt", "branches are accessed as root"),
];

/// Attributes that AUFS has for branches, and that change nothing here.
const ATTRIBUTES: [&str; 11] = ["unpin", "coo_reg", "coo_all", "moo", "fhsm", "icex", "icexsec", "icexsys", "icextr", "icexusr", "icexoth"];

/// Reads `BRANCH[=PERMISSION][:BRANCH[=PERMISSION]]...`, top first.
///
/// A branch that begins with `/` or `.`, or names a directory from here, is a directory; `HOST:VOLUME[/DIR]` and
/// `HOST:PORT:VOLUME[/DIR]` are volumes.
fn branches(text: &str) -> Result<Vec<BranchSpec>> {
    let mut out = Vec::new();
    let mut words = cut(text, ':')?.into_iter().peekable();
    ensure!(!text.is_empty(), "no branches given");
    while let Some(word) = words.next() {
        let (first, permission) = permission(word)?;
        ensure!(!first.is_empty(), "branches {text}: empty branch");
        crate::probe::ensure_responsive(first.as_ref())?;
        if first.starts_with(['/', '.']) || Path::new(&first).is_dir() {
            out.push(BranchSpec { place: local(&first)?, permission });
            continue;
        }
        let hint = || format!("branch {word}: neither a directory nor HOST:VOLUME");
        ensure!(permission.is_none(), hint());
        let mut host = first;
        // An IPv6 address, cut at its colons.
        while host.starts_with('[') && !host.ends_with(']') {
            host = format!("{host}:{}", words.next().with_context(hint)?);
        }
        if let Some(port) = words.next_if(|w| !w.is_empty() && w.bytes().all(|b| b.is_ascii_digit())) {
            host = format!("{host}:{port}");
        }
        let (name, permission) = self::permission(words.next().with_context(hint)?)?;
        // Before any other absolute path, the first word is more likely a mistyped directory than a host.
        let name = name.strip_prefix('/').filter(|source| split_snapshot_source(source).is_some()).unwrap_or(&name);
        let (volume, sub) = name.split_once('/').unwrap_or((name, ""));
        ensure!(!volume.is_empty(), hint());
        out.push(BranchSpec { place: volume_place(&host, volume, sub)?, permission });
    }
    Ok(out)
}

fn permission(word: &str) -> Result<(String, Option<Perm>)> {
    let parts = cut(word, '=')?;
    Ok(match parts.as_slice() {
        [path] => (plain(path)?, None),
        [path, permission] => {
            let words: Vec<&str> = permission.split('+').filter(|word| !ATTRIBUTES.contains(word)).collect();
            (plain(path)?, Some(words.join("+").parse()?))
        }
        _ => bail!("branch {word}: more than one ="),
    })
}

pub(super) fn local(text: &str) -> Result<Place> {
    let path = std::path::absolute(text).with_context(|| format!("branch {text}"))?;
    // As the shell would name it, so that `del:` finds a branch that `append:` named in another way.
    Ok(Place::Local(path.canonicalize().unwrap_or(path)))
}

fn volume_place(host: &str, volume: &str, sub: &str) -> Result<Place> {
    let sub = Path::new(sub.trim_matches('/'));
    ensure!(
        sub.components().all(|c| matches!(c, Component::Normal(_))),
        "branch {host}:{volume}/{}: the path must not contain . or ..",
        sub.display()
    );
    Ok(Place::Volume { server: with_port(host), volume: volume.to_owned(), sub: sub.to_owned() })
}

/// A branch as an option string has it.
pub(super) fn branch_text(place: &Place, permission: Option<Perm>) -> String {
    let name = match place {
        Place::Local(path) => escaped(&path.display().to_string()),
        // Its colons are meant; what is between them is escaped.
        Place::Volume { .. } => place.to_string().split(':').map(escaped).collect::<Vec<_>>().join(":"),
    };
    permission.map_or_else(|| name.clone(), |p| format!("{name}={p}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_branch_may_name_its_server_by_an_ipv6_address() {
        let found = branches("[fd00::1]:rep/c1/=rw:[::1]:24008:rep/:/no").expect("reads");
        let names: Vec<String> = found.iter().map(|branch| branch_text(&branch.place, None)).collect();
        assert_eq!(names, ["[fd00::1]:24007:rep/c1", "[::1]:24008:rep", "/no"]);
        assert!(branches("[fd00::1:rep").is_err());
    }
    use brickraft_fs::fuse::MountFlags;
    use brickraft_fs::union::{Access, CopyUpPolicy, CreatePolicy, Udba};

    fn parse(text: &str) -> Result<Options> {
        Options::parse(&[text.to_owned()])
    }

    fn shown(options: &Options) -> Vec<String> {
        let permission = |b: &BranchSpec| b.permission.map_or_else(|| "-".into(), |p| p.to_string());
        options.branches.iter().map(|b| format!("{} {}", b.place, permission(b))).collect()
    }

    #[test]
    fn the_lines_of_scripts_and_fstab_are_read() {
        for line in
            ["br:/no1=rw:/no2=ro:/no3=rr+wh", "br=/no1=rw:/no2=ro:/no3=rr+wh", "rw,dirs=/no1=rw:/no2=ro:/no3=rr+wh,xino=/x/.xino,noplink"]
        {
            assert_eq!(shown(&parse(line).expect(line)), ["/no1 rw", "/no2 ro", "/no3 rr+wh"], "{line}");
        }
        assert_eq!(shown(&parse("dirs=/no1:/no2").expect("plain")), ["/no1 -", "/no2 -"]);
        assert_eq!(shown(&parse(r"dirs=/no\:1:/n\,o").expect("escaped")), ["/no:1 -", "/n,o -"]);
        let o = parse("ro,noatime,nodev,create=pmfsrr:4096:5,cpup=bu,udba=none,sum,dirwh=3,dirperm1,trunc_xino,verbose").expect("many");
        let flags = o.generic.flags(MountFlags::default());
        assert!(flags.read_only && flags.no_atime && flags.no_dev && o.union.sum);
        assert_eq!(o.union.create, CreatePolicy::ParentMostFreeRoundRobin { low: 4096, every: Duration::from_secs(5) });
        assert_eq!((o.union.copyup, o.union.udba), (CopyUpPolicy::BottomUp, Udba::None));
    }

    #[test]
    fn the_lines_of_container_tools_are_read() {
        let o =
            parse(r#"nodev,redirect_dir=on,metacopy=on,lowerdir=/no=1:/no\:2,upperdir=/u,workdir=/w,,volatile,private,context="a:c1,c2""#);
        let o = o.expect("reads");
        assert_eq!(shown(&o), ["/u rw", "/no=1 ro+wh", "/no:2 ro+wh"]);
        assert!(o.union.dirren && o.overlay.is_some_and(|overlay| overlay.config.volatile));
    }

    #[test]
    fn branches_on_volumes_are_read() {
        let o = parse("dirs=nohost:vol/a/b=rw:/no2:127.0.0.1:24008:rep=ro").expect("volumes");
        assert_eq!(shown(&o), ["nohost:24007:vol/a/b rw", "/no2 -", "127.0.0.1:24008:rep ro"]);
    }

    #[test]
    fn changes_of_a_live_union_are_read() {
        // What mount(8) hands to a helper of a FUSE mount, and what was asked for.
        let o = parse(
            "rw,relatime,user_id=0,group_id=0,default_permissions,allow_other,remount,append:/no1=ro,add:1:/no2=rr,mod:/no1=rw,del:/no2",
        )
        .expect("remount");
        assert_eq!(o.changes.len(), 4);
        assert!(matches!(&o.changes[1], Change::Add(1, b) if b.place == Place::Local("/no2".into())), "{:?}", o.changes);
        assert!(matches!(&o.changes[2], Change::Modify(_, p) if p.access == Access::Rw));
        assert_eq!(o.changes[3], Change::Delete(Place::Local("/no2".into())));
    }

    #[test]
    fn sizes_of_lazy_copy_ups_are_read() {
        for (line, bytes) in
            [("lazy-cpup=1", Some(1)), ("lazy-cpup=64k", Some(64 << 10)), ("lazy-cpup=1G,nolazy-cpup", None), ("sum", None)]
        {
            assert_eq!(parse(line).expect(line).union.lazy.cpup, bytes, "{line}");
        }
        assert_eq!(parse("lazy-cpup=2T,remount").expect("remount").changes, [Change::LazyCopyUp(Some(2 << 40))]);
        assert_eq!(parse("remount,nolazy-cpup").expect("remount").changes, [Change::LazyCopyUp(None)]);
    }

    #[test]
    fn whatever_aufs_takes_is_taken() {
        let all =
            "diropq=w,diropq=a,noacl,clean_plink,nodlgt,coo=none,coo=all,trunc_xino_v=5:10,delete=all,debug=1,shwh,fhsm_sec=3,rdhash=def";
        let o = parse(&format!("br=/no1=rw+nolwh+unpin:/no2=ro+icex:/no3=rr+wh+coo_all,{all}")).expect("all");
        assert_eq!(shown(&o), ["/no1 rw+nolwh", "/no2 ro", "/no3 rr+wh"]);
        assert_eq!(o.notes.len(), 3, "{:?}", o.notes);
        for name in WORDS {
            let said = parse(name).map_or_else(|e| e.to_string(), |_| String::new());
            assert!(!said.starts_with("unknown"), "{said}");
        }
        Options::read(&["nonsense".to_owned()], true).expect("passed over");
    }

    #[test]
    fn odd_options_are_refused_in_words() {
        for (bad, said) in [
            ("nonsense", "unknown option nonsense"),
            ("dirs=", "no branches"),
            ("dirs=/no1::/no2", "empty branch"),
            ("dirs=nohost", "neither a directory nor HOST:VOLUME"),
            ("dirs=/no1=xx", "expected rw, ro or rr"),
            ("dirs=/no1=rw+wh", "expected rw, ro or rr"),
            ("dirs=h:vol/../x", "must not contain . or .."),
            ("append:/no1", "with remount"),
            ("remount,mod:/no1", "specify the new permission"),
            ("remount,add:x:/no1", "is not a position"),
            ("remount,del:/no1:/no2", "one branch"),
            ("create=mfsrr", "expected tdp"),
            ("cpup=best", "expected tdp, bup or bu"),
            ("udba=maybe", "expected none, reval or notify"),
            ("crate=mfs", "did you mean create?"),
            ("passthrough,writeback", "exclude each other"),
            ("lazy-cpup=much", "must be a size"),
            ("lazy-cpup=0", "must be a size"),
            ("lazy-cpup", "must be a size"),
            ("lazy-cpup=99999999T", "must be a size"),
            ("nolazy-cpup=1G", "invalid value"),
            ("lazy-cpup=1G,layout=overlay", "exclude each other"),
            ("lazy-cpup=1G,volatile", "exclude each other"),
            ("upperdir=/u,workdir=/w", "needs lowerdir"),
            ("lowerdir=/l,upperdir=/u", "needs workdir"),
            ("lowerdir=", "specify a directory"),
            ("lowerdir=/l::/data", "not supported yet"),
            ("lowerdir=/l,xattr_permissions=2", "not supported yet"),
            ("lowerdir=/l,br=/b", "exclude each other"),
            ("lowerdir=/l,uidmapping=0:1", "STORED:SHOWN:COUNT"),
            ("lowerdir=/l,gidmapping=0:4294967295:2", "STORED:SHOWN:COUNT"),
            ("volatile=yes", "invalid value"),
        ] {
            let why = format!("{:#}", parse(bad).expect_err(bad));
            assert!(why.contains(said), "{bad}: {why}");
        }
    }
}
