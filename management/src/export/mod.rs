//! A volume's files out of its bricks' directories, without a server: a plain tree.
//!
//! A brick is a plain tree itself. What it lacks is what other groups have: there the name is a pointer, which is followed into
//! the brick of the other group. Where groups are missing, the rest is exported ([`lost`]).

mod copy;
mod held;
mod lost;
mod share;
mod stripes;

#[doc(hidden)]
pub use held::restore_held;
pub(crate) use share::Share;

use anyhow::{Context, Result, anyhow, bail, ensure};
use brickraft_brick::store::extents::Ranges;
use brickraft_brick::store::{PRIVATE_DIR, PlainBrick, gfid_of, pointer_of};
use brickraft_vocabulary::fop::Gfid;
use brickraft_vocabulary::gate::Passage;
use brickraft_vocabulary::stripe::Layout;
use serde::Serialize;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::{Metadata, Permissions};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};

/// Names that are told of what could not be copied; others are counted.
const TOLD_MAX: usize = 100;
/// The advice for a damaged object.
const ELSEWHERE: &str = "export it from another brick of its group";

/// How far it is, and at the end what came out.
#[derive(Clone, Debug, Default, Serialize)]
pub struct Exported {
    /// Files and other objects that were copied.
    pub files: u64,
    /// Directories that were copied.
    pub directories: u64,
    /// Data that was copied, holes left out.
    pub bytes: u64,
    /// What could not be found or copied.
    pub failed: u64,
    /// The first of them, and why.
    pub failures: Vec<String>,
    /// The groups of which no brick was given, each with the bricks that it had.
    pub missing_groups: Vec<String>,
    /// Files and directories that were found without a name, because their directory was in such a group.
    pub nameless: u64,
    /// Where they were put.
    pub lost_and_found: Option<String>,
}

/// One brick of each replica group of a volume, or of some.
#[derive(Debug)]
pub struct Bricks {
    all: Vec<PlainBrick>,
    /// The one that has the root directory; `None`: its group is missing.
    root: Option<usize>,
    /// The groups of which there is no brick, in words.
    pub missing: Vec<String>,
}

impl Bricks {
    /// Looks at the directories.
    ///
    /// # Errors
    /// One is no brick, they are of different volumes, or two hold the same.
    pub fn look(paths: &[PathBuf]) -> Result<Self> {
        let mut found: BTreeMap<usize, PlainBrick> = BTreeMap::new();
        let mut known: Option<Share> = None;
        for path in paths {
            let brick = PlainBrick::look(path).map_err(|e| anyhow!("{e}"))?;
            if let Some(other) = found.values().find(|b| b.meta().volume != brick.meta().volume) {
                bail!("{} and {} are bricks of different volumes", other.path().display(), path.display());
            }
            let share = Share::read(path)?;
            let group = share.as_ref().map_or(0, |share| share.group);
            if let Some(other) = found.get(&group) {
                bail!("{} and {} hold the same: name one of them", other.path().display(), path.display());
            }
            found.insert(group, brick);
            known = known.or(share);
        }
        let Some(share) = known else { return Ok(Self { all: found.into_values().collect(), root: Some(0), missing: Vec::new() }) };
        let missing: Vec<String> = (0..share.groups.len())
            .filter(|group| !share.groups[*group].is_empty() && !found.contains_key(group))
            .map(|group| format!("group {} of {}: name one of {}", group + 1, share.groups.len(), share.groups[group].join(", ")))
            .collect();
        // Directories move, and bricks were told of it when they last started, or by their gates.
        let has_root = |brick: &PlainBrick| brick.gate().map(|gate| gate.passage(0, Gfid::ROOT.bucket()) != Passage::Gone);
        let root = found.iter().position(|(group, brick)| has_root(brick).unwrap_or(*group == share.root));
        ensure!(root.is_some() || !missing.is_empty(), "no brick has the root directory");
        Ok(Self { all: found.into_values().collect(), root, missing })
    }

    /// The data of all files, holes left out; counted for as long as that is `wanted`.
    pub fn data_bytes(&self, wanted: impl Fn() -> bool) -> u64 {
        let below = |dir: PathBuf| std::fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path());
        // Each file stands once in its brick's index, two directories down.
        let objects = self.all.iter().flat_map(|brick| below(brick.path().join(".brickraft/index"))).flat_map(below).flat_map(below);
        let files = objects.take_while(|_| wanted()).filter_map(|path| path.symlink_metadata().ok()).filter(Metadata::is_file);
        files.map(|file| file.len().min(file.blocks() * 512)).sum()
    }

    /// The results of [`PlainBrick::verify`] for a file and its chunks.
    fn verify(&self, head: &Path, layout: &Layout) -> io::Result<BTreeSet<Option<bool>>> {
        let chunks = layout.live().flat_map(|extent| extent.chunks()).filter_map(|chunk| self.find(chunk));
        let brick_of = |path: &Path| self.all.iter().find(|brick| path.starts_with(brick.path())).ok_or(io::ErrorKind::NotFound);
        chunks.chain([head.to_owned()]).map(|path| brick_of(&path)?.verify(&copy::open(&path)?)).collect()
    }

    /// Where an object lies that another group names.
    fn find(&self, gfid: Gfid) -> Option<PathBuf> {
        self.all.iter().find_map(|brick| brick.find(gfid))
    }
}

/// Makes `to` an empty directory that is not in a brick, or leaves it one.
pub fn prepare(to: &Path) -> Result<()> {
    let whole = std::path::absolute(to).with_context(|| to.display().to_string())?;
    if let Some(brick) = whole.ancestors().find(|above| above.join(".brickraft/brick").exists()) {
        bail!("{} lies in the brick {}; name another directory with --to", to.display(), brick.display());
    }
    match std::fs::create_dir(to) {
        Err(e) if e.kind() == io::ErrorKind::AlreadyExists => {}
        made => made.with_context(|| format!("create {}", to.display()))?,
    }
    let mut names = std::fs::read_dir(to).with_context(|| format!("list {}", to.display()))?;
    ensure!(
        names.all(|e| e.is_ok_and(|e| e.file_name() == "lost+found")),
        "{} is not empty; name another directory with --to",
        to.display()
    );
    Ok(())
}

/// What is still to be done.
enum Step {
    Enter {
        from: PathBuf,
        to: PathBuf,
    },
    /// Its names are there: it gets its attributes.
    Leave {
        from: PathBuf,
        meta: Box<Metadata>,
        to: PathBuf,
    },
}

struct Export<'a> {
    bricks: &'a Bricks,
    done: Exported,
    /// Files of several names, by the first.
    links: BTreeMap<Gfid, PathBuf>,
    /// Only while groups are missing: the objects that were exported by way of a pointer, or without a name.
    reached: BTreeSet<Gfid>,
    /// Names of objects that none of the bricks has.
    missing: Vec<PathBuf>,
    /// Space that copies are still to reserve. It comes last, so that it never takes the room that data needs.
    reservations: Vec<(PathBuf, Ranges)>,
    steps: Vec<Step>,
    told: &'a mut dyn FnMut(&Exported),
}

/// Writes the volume into the empty directory `to`. `told` hears how far it is.
///
/// # Errors
/// Nothing more can be written there. What cannot be copied by itself is counted, and holds up nothing.
pub fn export(bricks: &Bricks, to: &Path, told: &mut dyn FnMut(&Exported)) -> Result<Exported> {
    let root = bricks.root.map(|root| bricks.all[root].path());
    let steps = root.map(|from| Step::Enter { from: from.to_owned(), to: to.to_owned() }).into_iter().collect();
    let done = Exported { missing_groups: bricks.missing.clone(), ..Exported::default() };
    let (links, reached, missing, reservations) = Default::default();
    let mut this = Export { bricks, done, links, reached, missing, reservations, steps, told };
    for brick in &bricks.all {
        let hint = |e| io::Error::other(format!("the last synced changes may be missing (a replay needs a writable brick): {e}"));
        this.check(brick.path(), brick.replay_redo_log().map_err(hint))?;
    }
    this.run()?;
    if !bricks.missing.is_empty() {
        this.salvage(to)?;
        root.into_iter().try_for_each(|from| this.restore_root(from, to))?;
    }
    for (path, ranges) in std::mem::take(&mut this.reservations) {
        let reserved = copy::reserve(&path, &ranges);
        this.check(&path, reserved.map_err(|e| io::Error::other(format!("the data is copied, but its space cannot be reserved: {e}"))))?;
    }
    Ok(this.done)
}

impl Export<'_> {
    fn run(&mut self) -> Result<()> {
        while let Some(step) = self.steps.pop() {
            match step {
                Step::Enter { from, to } => self.enter(from, to)?,
                Step::Leave { from, meta, to } => self.check(&to, copy_attributes(&from, &meta, &to))?,
            }
        }
        Ok(())
    }

    /// Notes a failure; one of the whole target ends the export.
    fn check(&mut self, path: &Path, done: io::Result<()>) -> Result<()> {
        let Err(e) = done else { return Ok(()) };
        let is_over = matches!(e.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded | io::ErrorKind::ReadOnlyFilesystem);
        if is_over {
            return Err(anyhow!(e).context(format!("write {}", path.display())));
        }
        self.done.failed += 1;
        if self.done.failures.len() < TOLD_MAX {
            self.done.failures.push(format!("{}: {e}", path.display()));
        }
        Ok(())
    }

    fn enter(&mut self, from: PathBuf, to: PathBuf) -> Result<()> {
        let (meta, names) = match from.symlink_metadata().and_then(|meta| Ok((meta, std::fs::read_dir(&from)?))) {
            Ok(found) => found,
            Err(e) => return self.check(&to, Err(e)),
        };
        self.done.directories += 1;
        self.steps.push(Step::Leave { from: from.clone(), meta: Box::new(meta), to: to.clone() });
        for name in names {
            let name = match name {
                Ok(entry) => entry.file_name(),
                Err(e) => return self.check(&to, Err(e)),
            };
            if name.as_bytes() == PRIVATE_DIR && gfid_of(&from) == Some(Gfid::ROOT) {
                continue;
            }
            let (from, to) = (from.join(&name), to.join(&name));
            let done = self.entry(from, &to);
            self.check(&to, done)?;
            (self.told)(&self.done);
        }
        let names = match PlainBrick::has_wrong_names(&from) {
            Ok(true) => Err(io::Error::other(format!("the directory has lost or gained a name: {ELSEWHERE}"))),
            checked => checked.map(drop),
        };
        self.check(&to, names)
    }

    fn entry(&mut self, mut from: PathBuf, to: &Path) -> io::Result<()> {
        // What is not ours is not in the volume.
        let Some(mut gfid) = gfid_of(&from) else { return Ok(()) };
        let mut meta = from.symlink_metadata()?;
        if let Some(pointer) = pointer_of(&from, &meta) {
            gfid = pointer.to;
            let Some(found) = self.bricks.find(gfid) else {
                self.missing.push(to.to_owned());
                return Err(io::Error::other("not found on any of the given bricks"));
            };
            from = found;
            meta = from.symlink_metadata()?;
            if !self.bricks.missing.is_empty() && !self.reached.insert(gfid) && meta.is_dir() {
                return Err(io::Error::other(format!("the directory was already exported, perhaps to lost+found as {gfid}")));
            }
        }
        if meta.is_dir() {
            std::fs::create_dir(to)?;
            self.steps.push(Step::Enter { from, to: to.to_owned() });
            return Ok(());
        }
        self.done.files += 1;
        if let Some(first) = self.links.get(&gfid) {
            return std::fs::hard_link(first, to);
        }
        let (done, told) = (&mut self.done, &mut self.told);
        let copied = &mut |bytes| {
            done.bytes += bytes;
            told(done);
        };
        let layout = stripes::layout(&from, &meta)?;
        let mut unreserved = copy::make(&from, &meta, to, copied)?;
        let joined = stripes::join(self.bricks, &layout, to, &mut unreserved, copied);
        if !matches!(joined, Ok(true)) {
            // Under its own name it would pass for the whole file.
            let partial = to.with_file_name(format!("{gfid}.partial"));
            std::fs::rename(to, &partial)?;
            self.missing.push(to.to_owned());
            joined?;
            return Err(io::Error::other(format!("a chunk or the head is missing or too short; the rest is in {}", partial.display())));
        }
        let verdicts = if meta.is_file() { self.bricks.verify(&from, &layout.0)? } else { BTreeSet::new() };
        if verdicts.contains(&Some(false)) {
            let damaged = to.with_file_name(format!("{gfid}.damaged"));
            std::fs::rename(to, &damaged)?;
            return Err(io::Error::other(format!("it does not match its checksum: {ELSEWHERE}. This copy is in {}", damaged.display())));
        }
        if verdicts.contains(&None) {
            tracing::warn!("{}: it was written recently, and its checksums differ; compare it with another brick's copy", to.display());
        }
        if !unreserved.is_empty() {
            self.reservations.push((to.to_owned(), unreserved));
        }
        // One of its links is the brick's own.
        if meta.nlink() > 2 {
            self.links.insert(gfid, to.to_owned());
        }
        copy_attributes(&from, &meta, to)
    }
}

/// A damaged mode or owner could let others in, so such an object is left to the exporting user alone.
fn copy_attributes(from: &Path, meta: &Metadata, to: &Path) -> io::Result<()> {
    if !PlainBrick::has_wrong_attributes(from)? {
        return copy::dress(from, meta, to);
    }
    if meta.is_dir() {
        std::fs::set_permissions(to, Permissions::from_mode(0o700))?;
    }
    Err(io::Error::other(format!("its attributes or link text do not match its seal, so it is exported without attributes: {ELSEWHERE}")))
}
