//! A directory with a few names for small files, and a subdirectory that is renamed.

use super::{Mtimes, O_RDWR, Shared, User};
use crate::checks::changes_are_visible::{Moment, Tracked};
use crate::os::{chance, random};
use crate::workload::syscalls::{Descriptor, Mount, Result};
use brickraft_vocabulary::fop::{Attr, Errno, Gfid};
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;

const DIR: &str = "shared";
const NAMES: usize = 6;
/// The subdirectory has one of these names.
const SUBDIRECTORY: [&str; 2] = ["left", "right"];
/// No file grows to this size.
const READ_BYTES: usize = 4096;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    Write,
    Chmod,
    ChmodDirectory,
    /// Creates a file, under a temporary name if the name is taken.
    Create,
    Rename,
    Link,
    Unlink,
    MoveSubdirectory,
    Stat,
    Read,
    List,
    StatDirectory,
    Walk,
}

struct File {
    content: Tracked<Vec<u8>>,
    mode: Tracked<u32>,
    links: Tracked<u32>,
}

pub struct Directory {
    gfid: Gfid,
    mode: Tracked<u32>,
    mtimes: Mtimes,
    names: [Tracked<Option<Gfid>>; NAMES],
    subdirectory: Tracked<usize>,
    files: RefCell<BTreeMap<Gfid, Rc<File>>>,
}

fn entry(name: usize) -> String {
    format!("f{name}")
}

fn if_exists<T>(result: Result<T>) -> Result<Option<T>> {
    result.map(Some).or_else(|errno| if errno == Errno::ENOENT { Ok(None) } else { Err(errno) })
}

fn chmod(user: &User<'_>, open: &Descriptor, mode: &Tracked<u32>) -> Result<()> {
    let Some(mut mode) = mode.change() else { return Ok(()) };
    *mode = (*mode + 1) % 0o1000;
    user.mount.chmod(open, *mode).and_then(|()| user.complete(open))
}

impl File {
    fn write(&self, user: &User<'_>, open: &Descriptor) -> Result<()> {
        let Some(mut content) = self.content.change() else { return Ok(()) };
        if chance(0.2) {
            content.clear();
            user.mount.truncate(open, 0)?;
        }
        let (at, byte) = (random(0..=content.len()), random(1..=255));
        let appends = at == content.len();
        if appends {
            content.push(byte)
        } else {
            content[at] = byte
        }
        user.mount.write(open, (!appends || chance(0.5)).then_some(at as u64), &[byte]).and_then(|()| user.complete(open))
    }

    fn read(&self, mount: &Mount, open: &Descriptor) -> Result<()> {
        let (began, found) = (Moment::now(), mount.pread(open, 0, READ_BYTES)?);
        self.content.check_data(format_args!("the content of {}", open.attr.gfid), began, &found);
        Ok(())
    }
}

impl Directory {
    fn file(&self, gfid: Gfid) -> Option<Rc<File>> {
        self.files.borrow().get(&gfid).cloned()
    }

    fn check_attr(&self, began: Moment, &Attr { gfid, size, mode, nlink, .. }: &Attr) {
        let Some(file) = self.file(gfid) else { return };
        file.content.check_part(format_args!("the size of {gfid}"), began, &size, |content| content.len() as u64);
        file.mode.check(format_args!("the mode of {gfid}"), began, &mode);
        file.links.check(format_args!("the link count of {gfid}"), began, &nlink);
    }

    /// Runs `work` on the file that has this name, if any.
    fn at(&self, mount: &Mount, name: usize, work: impl FnOnce(Gfid, &File) -> Result<()>) -> Result<()> {
        let (began, found) = (Moment::now(), if_exists(mount.follow(self.gfid, &entry(name)))?);
        self.names[name].check(entry(name), began, &found);
        let Some((gfid, file)) = found.and_then(|gfid| Some((gfid, self.file(gfid)?))) else { return Ok(()) };
        match work(gfid, &file) {
            // It was removed meanwhile. What the failed call left of it is unknown.
            Err(Errno::ENOENT | Errno::ESTALE) if file.links.stable_since(began).is_none() => Ok(()),
            result => result,
        }
    }

    fn with_open(&self, mount: &Mount, name: usize, work: impl FnOnce(&File, &Descriptor) -> Result<()>) -> Result<()> {
        self.at(mount, name, |gfid, file| {
            let open = mount.open(gfid, O_RDWR)?;
            let result = work(file, &open);
            mount.close(open);
            result
        })
    }

    fn list(&self, mount: &Mount) -> Result<()> {
        let (began, entries) = (Moment::now(), mount.list(self.gfid)?);
        for (name, tracked) in self.names.iter().enumerate() {
            let name = entry(name);
            let found = entries.iter().find(|listed| listed.name == name).map(|listed| listed.gfid);
            tracked.check(format_args!("{name} in the listing"), began, &found);
        }
        Ok(())
    }

    fn create_file(&self, user: &User<'_>, name: &str) -> Result<Gfid> {
        let (open, content) = (user.mount.create(self.gfid, name)?, vec![random(1..=255)]);
        let gfid = open.attr.gfid;
        user.mount.write(&open, Some(0), &content).and_then(|()| user.complete(&open))?;
        user.mount.close(open);
        let file = File { content: Tracked::new(content), mode: Tracked::new(0), links: Tracked::new(1) };
        self.files.borrow_mut().insert(gfid, Rc::new(file));
        Ok(gfid)
    }

    /// Changes what `name` leads to. `None`: the action is not possible now.
    fn bind(&self, user: &User<'_>, name: usize, action: Action) -> Option<Result<()>> {
        let (mount, dir, to, other) = (user.mount, self.gfid, entry(name), user.choose(NAMES));
        let mut target = self.names[name].change()?;
        let replaced = target.and_then(|gfid| self.file(gfid));
        let links = if let Some(file) = &replaced { Some(file.links.change()?) } else { None };
        let bound = match (action, *target) {
            (Action::Create, None) => self.mtimes.change(user, || self.create_file(user, &to).map(Some)),
            (Action::Create, Some(_)) => self.mtimes.change(user, || {
                let temporary = format!(".{to}");
                let gfid = self.create_file(user, &temporary)?;
                mount.rename((dir, &temporary), (dir, &to), 0).and(Ok(Some(gfid)))
            }),
            (Action::Unlink, Some(_)) => self.mtimes.change(user, || mount.unlink(dir, &to).and(Ok(None))),
            (Action::Rename, _) => {
                let mut source = self.names[other].change().filter(|source| source.is_some() && **source != *target)?;
                self.mtimes.change(user, || mount.rename((dir, &entry(other)), (dir, &to), 0).and(Ok(source.take())))
            }
            (Action::Link, None) => {
                let gfid = self.names[other].stable_since(Moment::now())??;
                let file = self.file(gfid)?;
                let mut links = file.links.change()?;
                *links += 1;
                self.mtimes.change(user, || mount.link(gfid, dir, &to).and(Ok(Some(gfid))))
            }
            _ => return None,
        };
        links.into_iter().for_each(|mut links| *links -= 1);
        Some(bound.map(|gfid| *target = gfid))
    }

    fn move_subdirectory(&self, user: &User<'_>) -> Result<()> {
        let Some(mut side) = self.subdirectory.change() else { return Ok(()) };
        *side = 1 - *side;
        self.mtimes.change(user, || user.mount.rename((self.gfid, SUBDIRECTORY[1 - *side]), (self.gfid, SUBDIRECTORY[*side]), 0))
    }

    fn walk(&self, mount: &Mount) -> Result<()> {
        let (began, side) = (Moment::now(), random(0..2));
        let dir = if chance(0.5) { mount.walk_to(Gfid::ROOT, DIR)? } else { mount.permissions(self.gfid)? };
        self.mode.check("the directory's mode in a path", began, &dir.mode);
        let exists = if_exists(mount.follow(self.gfid, SUBDIRECTORY[side]))?.is_some();
        self.subdirectory.check_part(format_args!("the existence of {}", SUBDIRECTORY[side]), began, &exists, |now| now == side);
        Ok(())
    }

    fn stat(&self, mount: &Mount, name: usize) -> Result<()> {
        let began = Moment::now();
        self.at(mount, name, |gfid, _| mount.stat(gfid).map(|attr| self.check_attr(began, &attr)))
    }
}

impl Shared for Directory {
    type Action = Action;
    const CHANGES: &[Action] = {
        use Action::*;
        &[Create, Write, Write, Write, Chmod, ChmodDirectory, Rename, Link, Link, Unlink, MoveSubdirectory]
    };
    const READS: &[Action] = &[Action::Stat, Action::Read, Action::Read, Action::List, Action::StatDirectory, Action::Walk];

    fn create(mount: &Mount) -> Result<Self> {
        let gfid = mount.mkdir(Gfid::ROOT, DIR)?;
        mount.mkdir(gfid, SUBDIRECTORY[0])?;
        chance(0.2).then(|| mount.spread(gfid)).transpose()?;
        let (mtimes, names, subdirectory, files) = Default::default();
        Ok(Self { gfid, mode: Tracked::new(0o755), mtimes, names, subdirectory, files })
    }

    fn open(&self, mount: &Mount) -> Result<Descriptor> {
        mount.open_dir(DIR)
    }

    fn act(&self, user: &User<'_>, action: Action) -> Result<()> {
        let (mount, name, began) = (user.mount, user.choose(NAMES), Moment::now());
        match action {
            Action::Stat => self.stat(mount, name),
            Action::Read => self.with_open(mount, name, |file, open| file.read(mount, open)),
            Action::List => self.list(mount),
            Action::Walk => self.walk(mount),
            Action::StatDirectory => mount.stat(self.gfid).map(|attr| {
                self.mode.check("the directory's mode", began, &attr.mode);
                self.mtimes.check(began, attr.mtime);
            }),
            Action::Write => self.with_open(mount, name, |file, open| file.write(user, open)),
            Action::Chmod => self.with_open(mount, name, |file, open| chmod(user, open, &file.mode)),
            // The kernel lets one thread at a time change a directory.
            _ if user.thread > 0 => Ok(()),
            Action::ChmodDirectory => chmod(user, &user.open, &self.mode),
            Action::MoveSubdirectory => self.move_subdirectory(user),
            Action::Create | Action::Rename | Action::Link | Action::Unlink => self.bind(user, name, action).unwrap_or(Ok(())),
        }
    }

    fn verify(&self, mount: &Mount, _: &Descriptor) -> Result<()> {
        for name in 0..NAMES {
            self.stat(mount, name)?;
            self.with_open(mount, name, |file, open| file.read(mount, open))?;
        }
        self.walk(mount).and(self.list(mount))
    }
}
