//! The blocking interface to paths.

use crate::attributes::Object;
use crate::error::{Context, Result, ensure, retry_stale, stale_if_gone};
use crate::session::Session;
use crate::walk::{Follow, locate};
use crate::{Builder, File, Metadata, OpenOptions, ReadDir, dir, names};
use brickraft_vocabulary::fop::{Errno, FileKind, Fop, Reply, StatFs, if_any};
use brickraft_vocabulary::translator::Translator;
use std::ffi::{OsStr, OsString};
use std::fs::Permissions;
use std::io::{self, ErrorKind, Read};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::{Arc, mpsc};
use std::time::{Instant, SystemTime};

/// A connection to a volume. Its methods behave like the functions of [`std::fs`] with the same names.
///
/// Clones share the connection and its caches, and threads may use them at the same time. Dropping the last clone, [`File`] or
/// [`ReadDir`] delivers and syncs all changes. Like an unmount, that waits for unreachable servers without a time limit.
#[derive(Clone, Debug)]
pub struct Client(Arc<Session>);

impl Client {
    pub(crate) fn new(session: Session) -> Self {
        Self(Arc::new(session))
    }

    /// Connects to `HOST[,HOST...]:VOLUME[/DIRECTORY]` with the defaults of [`Builder`].
    pub fn connect(source: &str) -> io::Result<Self> {
        Builder::new(source).connect()
    }

    /// Makes all changes of this connection durable, like syncfs(2). It fails if one has failed since the last call.
    pub fn sync(&self) -> io::Result<()> {
        self.0.volume.sync_as(&self.0.caller()).describe(|| "sync the volume".into())
    }

    /// [Syncs](Self::sync) and drops the client. A plain drop can only log errors.
    ///
    /// Unlike a drop, it waits for unreachable servers only for [`Builder::timeout`]. After `NotConnected`, a thread keeps trying to
    /// deliver the changes for as long as the process lives.
    pub fn close(self) -> io::Result<()> {
        self.close_with(())
    }

    /// The same, and drops `other`, which may wait for the servers too.
    pub(crate) fn close_with(self, other: impl Send + 'static) -> io::Result<()> {
        let (began, timeout, synced) = (Instant::now(), self.0.timeout, self.sync());
        let (done, ended) = mpsc::channel::<()>();
        // If no thread can be started, the drop happens here.
        let _ = std::thread::Builder::new().name("brickraft-close".into()).spawn(move || drop((other, self, done)));
        let _ = ended.recv_timeout(if synced.is_ok() { timeout } else { timeout.saturating_sub(began.elapsed()) });
        synced
    }

    /// Runs `work` on the object at `path`, and again if another client has replaced it meanwhile.
    fn on_object<T>(&self, action: &str, path: &Path, follow: Follow, work: impl Fn(Object<'_>) -> Result<T>) -> io::Result<T> {
        let session = &self.0;
        retry_stale(|| work(Object { session, attr: locate(session, path, follow)?.existing()? }).map_err(stale_if_gone)).at(action, path)
    }

    /// Opens a file for reading, or a directory for syncing and locking.
    pub fn open(&self, path: impl AsRef<Path>) -> io::Result<File> {
        self.open_with(path, OpenOptions::new().read(true))
    }

    /// Creates or truncates a file, and opens it for writing.
    pub fn create(&self, path: impl AsRef<Path>) -> io::Result<File> {
        self.open_with(path, OpenOptions::new().write(true).create(true).truncate(true))
    }

    /// Opens a file as `options` say. Devices, FIFOs and sockets fail with `ENXIO`.
    pub fn open_with(&self, path: impl AsRef<Path>, options: OpenOptions) -> io::Result<File> {
        options.open(&self.0, path.as_ref()).at("open", path.as_ref())
    }

    /// Reads a whole file.
    pub fn read(&self, path: impl AsRef<Path>) -> io::Result<Vec<u8>> {
        let mut data = Vec::new();
        self.open(path)?.read_to_end(&mut data)?;
        Ok(data)
    }

    /// Reads a whole file, which must be UTF-8.
    pub fn read_to_string(&self, path: impl AsRef<Path>) -> io::Result<String> {
        String::from_utf8(self.read(&path)?).map_err(|e| io::Error::new(ErrorKind::InvalidData, format!("read {:?}: {e}", path.as_ref())))
    }

    /// Creates or truncates a file, and writes `data`. It does not sync.
    pub fn write(&self, path: impl AsRef<Path>, data: impl AsRef<[u8]>) -> io::Result<()> {
        let file = self.create(path)?;
        file.write_all_at(data.as_ref(), 0)?;
        file.close()
    }

    /// Copies a file's content and permissions, and returns the number of bytes. The servers copy large files themselves.
    /// Copying a file onto itself fails with `InvalidInput`.
    pub fn copy(&self, from: impl AsRef<Path>, to: impl AsRef<Path>) -> io::Result<u64> {
        let (from, to) = (from.as_ref(), to.as_ref());
        let source = self.open(from)?;
        let original = source.metadata()?;
        ensure(original.is_file(), Errno::EINVAL).between("copy", from, to)?;
        let target = self.open_with(to, OpenOptions::new().write(true).create(true).mode(original.0.mode))?;
        ensure(target.metadata()?.id() != original.id(), Errno::EINVAL).between("copy", from, to)?;
        target.set_len(0)?;
        target.set_permissions(original.permissions())?;
        let copied = source.copy_range(0, &target, 0, original.len())?;
        target.close().map(|()| copied)
    }

    /// The attributes of the object that `path` leads to.
    pub fn metadata(&self, path: impl AsRef<Path>) -> io::Result<Metadata> {
        self.on_object("stat", path.as_ref(), Follow::Always, |object| Ok(Metadata(object.attr)))
    }

    /// The same without following a symbolic link at the end.
    pub fn symlink_metadata(&self, path: impl AsRef<Path>) -> io::Result<Metadata> {
        self.on_object("stat", path.as_ref(), Follow::BeforeSlash, |object| Ok(Metadata(object.attr)))
    }

    /// Whether `path` leads to an object.
    pub fn exists(&self, path: impl AsRef<Path>) -> io::Result<bool> {
        Ok(if_any(locate(&self.0, path.as_ref(), Follow::Always).and_then(|at| at.existing())).at("stat", path.as_ref())?.is_some())
    }

    /// The path from the client's root, without symbolic links, `.` and `..`.
    pub fn canonicalize(&self, path: impl AsRef<Path>) -> io::Result<PathBuf> {
        locate(&self.0, path.as_ref(), Follow::Always)
            .and_then(|at| at.existing().map(|_| at.canonical_path()))
            .at("resolve", path.as_ref())
    }

    /// The size and free space of the volume, within the quotas that apply to `path`.
    pub fn statfs(&self, path: impl AsRef<Path>) -> io::Result<StatFs> {
        self.on_object("statfs", path.as_ref(), Follow::Always, |object| {
            match self.0.volume.stat_fs_as(&self.0.caller(), object.attr.gfid)?.0 {
                Reply::StatFs(space) => Ok(space),
                _ => Err(Errno::EIO),
            }
        })
    }

    /// Lists a directory.
    pub fn read_dir(&self, path: impl AsRef<Path>) -> io::Result<ReadDir> {
        self.on_object("list", path.as_ref(), Follow::Always, |dir| ReadDir::open(&self.0, path.as_ref(), dir.attr))
    }

    /// Creates a directory.
    pub fn create_dir(&self, path: impl AsRef<Path>) -> io::Result<()> {
        self.create_dir_with_mode(path, 0o777)
    }

    /// Creates a directory with `mode`, less the umask.
    pub fn create_dir_with_mode(&self, path: impl AsRef<Path>, mode: u32) -> io::Result<()> {
        names::create_dir(&self.0, path.as_ref(), mode).at("create the directory", path.as_ref())
    }

    /// Creates a directory and its missing parents. Others may do the same at the same time.
    pub fn create_dir_all(&self, path: impl AsRef<Path>) -> io::Result<()> {
        let create = |dir| match self.create_dir(dir) {
            Err(e) if e.kind() == ErrorKind::AlreadyExists && self.metadata(dir).is_ok_and(|found| found.is_dir()) => Ok(()),
            created => created,
        };
        let mut missing = Vec::new();
        for dir in path.as_ref().components().as_path().ancestors().filter(|dir| !dir.as_os_str().is_empty()) {
            match create(dir) {
                Ok(()) => break,
                Err(e) if e.kind() == ErrorKind::NotFound => missing.push(dir),
                Err(e) => return Err(e),
            }
        }
        missing.into_iter().rev().try_for_each(create)
    }

    /// Removes a name of anything but a directory. Open files stay usable.
    pub fn remove_file(&self, path: impl AsRef<Path>) -> io::Result<()> {
        names::remove(&self.0, path.as_ref(), false).at("remove", path.as_ref())
    }

    /// Removes an empty directory.
    pub fn remove_dir(&self, path: impl AsRef<Path>) -> io::Result<()> {
        names::remove(&self.0, path.as_ref(), true).at("remove", path.as_ref())
    }

    /// Removes a directory with its contents, without following symbolic links. It refuses the root.
    pub fn remove_dir_all(&self, path: impl AsRef<Path>) -> io::Result<()> {
        let mut current = path.as_ref().to_owned();
        dir::remove_tree(&self.0, &mut current).at("remove", &current)
    }

    /// Renames an object, and replaces the one at `to`.
    pub fn rename(&self, from: impl AsRef<Path>, to: impl AsRef<Path>) -> io::Result<()> {
        names::rename(&self.0, from.as_ref(), to.as_ref()).between("rename", from.as_ref(), to.as_ref())
    }

    /// Gives a file another name.
    pub fn hard_link(&self, original: impl AsRef<Path>, link: impl AsRef<Path>) -> io::Result<()> {
        names::hard_link(&self.0, original.as_ref(), link.as_ref()).between("link", link.as_ref(), original.as_ref())
    }

    /// Creates a symbolic link.
    pub fn symlink(&self, target: impl AsRef<Path>, link: impl AsRef<Path>) -> io::Result<()> {
        names::symlink(&self.0, target.as_ref(), link.as_ref()).between("link", link.as_ref(), target.as_ref())
    }

    /// The target of a symbolic link.
    pub fn read_link(&self, path: impl AsRef<Path>) -> io::Result<PathBuf> {
        self.on_object("read the link", path.as_ref(), Follow::BeforeSlash, |link| {
            ensure(link.attr.kind == FileKind::Symlink, Errno::EINVAL)?;
            Ok(OsStr::from_bytes(&self.0.data(&Fop::ReadLink { gfid: link.attr.gfid })?).into())
        })
    }

    /// Changes the mode.
    pub fn set_permissions(&self, path: impl AsRef<Path>, permissions: Permissions) -> io::Result<()> {
        self.on_object("chmod", path.as_ref(), Follow::Always, |object| object.set_mode(permissions.mode()))
    }

    /// Changes the owner and the group. `None` leaves one unchanged.
    pub fn chown(&self, path: impl AsRef<Path>, uid: Option<u32>, gid: Option<u32>) -> io::Result<()> {
        self.on_object("chown", path.as_ref(), Follow::Always, |object| object.set_owner(uid, gid))
    }

    /// The same without following a symbolic link at the end.
    pub fn lchown(&self, path: impl AsRef<Path>, uid: Option<u32>, gid: Option<u32>) -> io::Result<()> {
        self.on_object("chown", path.as_ref(), Follow::BeforeSlash, |object| object.set_owner(uid, gid))
    }

    /// Changes the atime and the mtime. `None` leaves one unchanged.
    pub fn set_times(&self, path: impl AsRef<Path>, accessed: Option<SystemTime>, modified: Option<SystemTime>) -> io::Result<()> {
        self.on_object("set the times of", path.as_ref(), Follow::Always, |object| object.set_times(accessed, modified))
    }

    /// The value of an extended attribute, if it exists.
    pub fn get_xattr(&self, path: impl AsRef<Path>, name: impl AsRef<OsStr>) -> io::Result<Option<Vec<u8>>> {
        self.on_object("read an attribute of", path.as_ref(), Follow::Always, |object| object.get_xattr(name.as_ref()))
    }

    /// The names of the extended attributes.
    pub fn list_xattrs(&self, path: impl AsRef<Path>) -> io::Result<Vec<OsString>> {
        self.on_object("list the attributes of", path.as_ref(), Follow::Always, |object| object.list_xattrs())
    }

    /// Creates or replaces an extended attribute.
    pub fn set_xattr(&self, path: impl AsRef<Path>, name: impl AsRef<OsStr>, value: impl AsRef<[u8]>) -> io::Result<()> {
        self.on_object("set an attribute of", path.as_ref(), Follow::Always, |object| object.set_xattr(name.as_ref(), value.as_ref()))
    }

    /// Removes an extended attribute.
    pub fn remove_xattr(&self, path: impl AsRef<Path>, name: impl AsRef<OsStr>) -> io::Result<()> {
        self.on_object("remove an attribute of", path.as_ref(), Follow::Always, |object| object.remove_xattr(name.as_ref()))
    }
}
