//! Opens and creates files.

use super::File;
use crate::error::{Result, ensure, retry_stale, stale_if_gone};
use crate::names::create_file;
use crate::permissions::{may_access, may_trust};
use crate::session::Session;
use crate::walk::{Follow, locate};
use brickraft_vocabulary::acl::{READ, WRITE};
use brickraft_vocabulary::fop::{Attr, Errno, FileKind, Fop, Gfid};
use brickraft_vocabulary::steps::Step;
use brickraft_vocabulary::translator::Translator;
use rustix::fs::OFlags;
use std::path::Path;
use std::sync::Arc;

/// The options of [`Client::open_with`](crate::Client::open_with), like [`std::fs::OpenOptions`].
///
/// ```no_run
/// # use std::io::Write;
/// # let client = brickraft_client::Client::connect("server1:volume")?;
/// let mut log = client.open_with("events.log", brickraft_client::OpenOptions::new().append(true).create(true))?;
/// log.write_all(b"started\n")?;
/// # Ok::<(), std::io::Error>(())
/// ```
#[derive(Clone, Copy, Debug, Default)]
#[must_use]
pub struct OpenOptions {
    pub(super) read: bool,
    write: bool,
    pub(super) append: bool,
    truncate: bool,
    create: bool,
    create_new: bool,
    mode: Option<u32>,
}

impl OpenOptions {
    /// All options are off.
    pub fn new() -> Self {
        Self::default()
    }

    /// Allows reading.
    pub const fn read(self, read: bool) -> Self {
        Self { read, ..self }
    }

    /// Allows writing.
    pub const fn write(self, write: bool) -> Self {
        Self { write, ..self }
    }

    /// Every write goes to the end of the file, even one with an offset. Writes of up to 1 MiB do not mix with those of other clients.
    pub const fn append(self, append: bool) -> Self {
        Self { append, ..self }
    }

    /// Empties an existing file.
    pub const fn truncate(self, truncate: bool) -> Self {
        Self { truncate, ..self }
    }

    /// Creates the file if it does not exist.
    pub const fn create(self, create: bool) -> Self {
        Self { create, ..self }
    }

    /// Creates the file, and fails if its name exists. Of several clients only one succeeds.
    pub const fn create_new(self, create_new: bool) -> Self {
        Self { create_new, ..self }
    }

    /// The mode of a new file, before the umask. The default is `0o666`.
    pub const fn mode(self, mode: u32) -> Self {
        Self { mode: Some(mode), ..self }
    }

    pub(super) const fn writes(self) -> bool {
        self.write || self.append
    }

    pub(crate) fn open(self, session: &Arc<Session>, path: &Path) -> Result<File> {
        let creates = self.create || self.create_new;
        ensure(self.writes() || (self.read && !creates && !self.truncate), Errno::EINVAL)?;
        ensure(!(self.append && self.truncate) || self.create_new, Errno::EINVAL)?;
        retry_stale(|| {
            let at = locate(session, path, if self.create_new { Follow::Never } else { Follow::Always })?;
            ensure(!(creates && at.ends_with_slash), Errno::EISDIR)?;
            if self.create_new || (self.create && at.object.is_none()) {
                let gfid = Gfid::in_bucket(at.dir().gfid.bucket(), brickraft_driver::random());
                // Taken first, so that the file reports a failure of its deferred creation.
                let errors = session.errors().open(gfid);
                return match create_file(session, &at, gfid, self.mode.unwrap_or(0o666), self.create_new) {
                    Err(Errno::EEXIST) if !self.create_new => Err(Errno::ESTALE),
                    created => Ok(File::new(session, path, created?, self, errors)),
                };
            }
            let object = at.existing()?;
            ensure(object.kind != FileKind::Dir || !self.writes(), Errno::EISDIR)?;
            if creates {
                may_trust(session, at.dir(), &object)?;
            }
            self.open_existing(session, path, object).map_err(stale_if_gone)
        })
    }

    fn open_existing(self, session: &Arc<Session>, path: &Path, object: Attr) -> Result<File> {
        let (rights, mut flags) = match (self.read, self.writes()) {
            (true, true) => (READ | WRITE, OFlags::RDWR),
            (true, false) => (READ, OFlags::RDONLY),
            (false, _) => (WRITE, OFlags::WRONLY),
        };
        flags.set(OFlags::APPEND, self.append);
        may_access(session, &object, rights)?;
        let gfid = object.gfid;
        if object.kind != FileKind::Dir {
            ensure(object.kind == FileKind::File, Errno::ENXIO)?;
            // The volume client answers this pair from its cache, and prefetches small files with it.
            let steps = [Fop::Open { gfid, flags: flags.bits() }, Fop::GetAttr { gfid }].map(Step::plain);
            session.volume.compound_as(&session.caller(), &steps, &[]).into_iter().next().ok_or(Errno::EIO)??;
        }
        let file = File::new(session, path, object, self, session.errors().open(gfid));
        if self.truncate {
            file.truncate(0)?;
        }
        Ok(file)
    }
}
