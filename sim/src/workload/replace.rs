//! A file that is replaced the usual way: write a temporary file, sync it, rename it over the name.

use super::files::{decode_block, encode_block, sync_dir};
use super::register::Register;
use super::syscalls::{Mount, Result};
use crate::checks::acknowledged_or_error::check_error;
use crate::checks::operations_are_atomic::check_replacement;
use crate::os::chance;
use crate::os::trace::note;
use crate::promises::Since;
use brickraft_vocabulary::fop::Errno;
use std::rc::Rc;

/// The model of one such name. Version 0: it is absent.
pub struct Replaced {
    number: u64,
    dir: String,
    name: String,
    content: Rc<Register>,
}

impl Replaced {
    /// A name in `dir` that the running thread will replace.
    pub fn new(number: u64, dir: &str) -> Rc<Self> {
        let name = format!("r{number}");
        Rc::new(Self { number, dir: dir.to_owned(), content: Register::new(format!("{dir}/{name}")), name })
    }

    /// Writes the next version as a file in `scratch`, and renames it.
    pub fn replace(&self, mount: &Mount, scratch: &str) {
        let since = Since::now();
        if let Err(errno) = self.try_replace(mount, scratch) {
            check_error(&format!("the replacement of {}", self.name), errno, since);
        }
    }

    fn try_replace(&self, mount: &Mount, scratch: &str) -> Result<()> {
        let mark = self.content.attempt(self.content.attempted() + 1);
        let (from, temporary) = (mount.resolve(scratch)?, format!("{}.{}", self.name, mark.version));
        let mut file = mount.create(from, &temporary)?;
        let written = mount.write(&file, Some(0), &encode_block(self.number, mark.version)).and_then(|()| mount.fsync(&mut file));
        mount.close(file);
        written?;
        let mut dir = mount.open_dir(&self.dir)?;
        mount.rename((from, &temporary), (dir.attr.gfid, &self.name), 0)?;
        self.content.acknowledge(mark);
        if chance(0.3) && sync_dir(mount, &mut dir) {
            self.content.sync(mark.version);
        }
        Ok(())
    }

    /// Reads it, and checks the version.
    pub fn verify(&self, mount: &Mount) -> Result<()> {
        let since = Since::now();
        self.try_verify(mount).inspect_err(|errno| check_error(&format!("a read of {}", self.name), *errno, since))
    }

    fn try_verify(&self, mount: &Mount) -> Result<()> {
        let (dir, read) = (mount.resolve(&self.dir)?, self.content.begin_read());
        let gfid = match mount.lookup(dir, &self.name) {
            Err(Errno::ENOENT) => {
                read.end(0);
                return Ok(());
            }
            other => other?.gfid,
        };
        let file = match mount.open(gfid, 0) {
            // It was replaced since the lookup. The kernel would look again.
            Err(Errno::ENOENT | Errno::ESTALE) if self.content.attempted() > read.floor() => return Ok(()),
            other => other?,
        };
        let content = mount.read(&file);
        mount.close(file);
        let version = decode_block(&self.name, self.number, &content?, 0);
        note!("read {} -> {version}", self.name);
        check_replacement(&self.name, version != 0);
        read.end(version);
        Ok(())
    }
}
