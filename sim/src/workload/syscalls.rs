//! System calls on a mount, as the operations that the FUSE dispatcher makes of them.

use super::kernel_cache::KernelCache;
use crate::os::chance;
use crate::os::trace::note;
use crate::promises::Since;
use brickraft_vocabulary::caller::{Caller, User};
use brickraft_vocabulary::copy::CopyRange;
use brickraft_vocabulary::errseq::Cursor;
use brickraft_vocabulary::fop::{Attr, DirEntry, Errno, FileKind, Fop, Gfid, LockHow, Reply, SetAttr, TimeSpec, XATTR_SPREAD};
use brickraft_vocabulary::locks::{Lock, WHOLE_FILE};
use brickraft_vocabulary::steps::{Outcome, Step};
use brickraft_vocabulary::translator::Translator;
use brickraft_vocabulary::volume::{Locked, Through};
use brickraft_volume::VolumeClient;
use bytes::Bytes;
use std::sync::Arc;

/// The largest file that the workload reads.
const READ_BYTES_MAX: usize = 256 << 10;

pub type Result<T> = std::result::Result<T, Errno>;

/// A mounted volume.
pub struct Mount {
    pub client: VolumeClient,
    pub kernel: Arc<KernelCache>,
    pub since: Since,
}

/// An open file or directory.
#[derive(Clone)]
pub struct Descriptor {
    pub attr: Attr,
    errors: Cursor,
}

/// Root, in a new system call.
pub fn caller() -> Caller {
    Caller::new(0, User::default())
}

fn name(text: &str) -> Bytes {
    Bytes::copy_from_slice(text.as_bytes())
}

const fn whole_file(owner: u64) -> Lock {
    Lock { owner, flock: true, exclusive: true, start: 0, end: WHOLE_FILE, pid: 1 }
}

fn attr(outcome: Outcome) -> Result<Attr> {
    match outcome?.0 {
        Reply::Attr(attr) => Ok(attr),
        other => panic!("attributes were expected, not {other:?}"),
    }
}

impl Mount {
    pub fn new(client: VolumeClient) -> Self {
        let kernel = Arc::<KernelCache>::default();
        client.set_upper_cache(Arc::<KernelCache>::downgrade(&kernel));
        Self { client, kernel, since: Since::now() }
    }

    pub fn call(&self, fop: &Fop, payload: &[u8]) -> Outcome {
        self.call_as(&caller(), fop, payload)
    }

    fn call_as(&self, caller: &Caller, fop: &Fop, payload: &[u8]) -> Outcome {
        let (began, call) = (crate::os::elapsed(), || self.client.call_as(caller, fop, payload));
        let outcome = if brickraft_brick::replica::is_change(fop) { self.kernel.change(fop, call) } else { call() };
        let reply = outcome.as_ref().map(|(reply, data)| (data.first(), reply));
        tracing::trace!(target: "sim", "from {began:.6?}: {fop:?} {:?} -> {reply:?}", payload.first());
        outcome
    }

    fn cursor(&self, gfid: Gfid) -> Cursor {
        self.client.write_errors().expect("a client keeps them").open(gfid)
    }

    pub fn lookup(&self, parent: Gfid, entry: &str) -> Result<Attr> {
        let cached = self.kernel.name(&(parent, name(entry))).and_then(|gfid| self.kernel.attr(gfid));
        cached.map_or_else(|| self.fetch_name(&caller(), parent, entry), Ok)
    }

    /// One step of a path, for which the kernel needs only the name.
    pub fn follow(&self, parent: Gfid, entry: &str) -> Result<Gfid> {
        let cached = self.kernel.name(&(parent, name(entry)));
        cached.map_or_else(|| Ok(self.fetch_name(&caller().walking_a_path(), parent, entry)?.gfid), Ok)
    }

    fn fetch_name(&self, caller: &Caller, parent: Gfid, entry: &str) -> Result<Attr> {
        let fop = Fop::Lookup { parent, name: name(entry) };
        self.kernel.fetch(caller, Some((parent, name(entry))), |caller| attr(self.call_as(caller, &fop, &[])))
    }

    /// As [`Mount::fstat`], through the kernel's cache.
    pub fn stat(&self, gfid: Gfid) -> Result<Attr> {
        self.stat_as(&caller(), gfid)
    }

    fn stat_as(&self, caller: &Caller, gfid: Gfid) -> Result<Attr> {
        let ask = |caller: &Caller| attr(self.call_as(caller, &Fop::GetAttr { gfid }, &[]));
        self.kernel.attr(gfid).map_or_else(|| self.kernel.fetch(caller, None, ask), Ok)
    }

    /// A lookup as part of a path, which the kernel does not cache.
    pub fn walk_to(&self, parent: Gfid, entry: &str) -> Result<Attr> {
        attr(self.client.call_as(&caller().walking_a_path(), &Fop::Lookup { parent, name: name(entry) }, &[]))
    }

    /// The attributes that the kernel gets for a permission check.
    pub fn permissions(&self, gfid: Gfid) -> Result<Attr> {
        attr(self.client.call_as(&caller().walking_a_path(), &Fop::GetAttr { gfid }, &[]))
    }

    pub fn fstat(&self, gfid: Gfid) -> Result<Attr> {
        attr(self.call(&Fop::GetAttr { gfid }, &[]))
    }

    /// What `..` in a directory leads to.
    pub fn parent(&self, dir: Gfid) -> Result<Gfid> {
        match self.call(&Fop::Lookup { parent: dir, name: name("..") }, &[])?.0 {
            Reply::Pointer { to, .. } => Ok(to),
            other => panic!("a pointer was expected, not {other:?}"),
        }
    }

    /// The object at `path`, whose names are separated by `/`.
    pub fn resolve(&self, path: &str) -> Result<Gfid> {
        path.split('/').filter(|entry| !entry.is_empty()).try_fold(Gfid::ROOT, |dir, entry| Ok(self.lookup(dir, entry)?.gfid))
    }

    fn make(&self, fop: Fop) -> Result<Attr> {
        attr(self.kernel.change(&fop.clone(), || self.client.in_order_as(&caller(), &[Step::Make { fop, umask: 0 }], &[])))
    }

    pub fn mkdir(&self, parent: Gfid, entry: &str) -> Result<Gfid> {
        let gfid = Gfid::in_bucket(Gfid::directory_bucket(parent, entry.as_bytes()), brickraft_driver::random());
        Ok(self.make(Fop::MkDir { parent, name: name(entry), gfid, mode: 0o755, uid: 0, gid: 0 })?.gfid)
    }

    pub fn symlink(&self, parent: Gfid, entry: &str, target: Bytes) -> Result<()> {
        let gfid = Gfid::in_bucket(parent.bucket(), brickraft_driver::random());
        self.make(Fop::Symlink { parent, name: name(entry), gfid, target, uid: 0, gid: 0 }).map(drop)
    }

    /// With mode 0. It fails if the name exists, but may be deferred like a creation without `O_EXCL`.
    pub fn create(&self, parent: Gfid, entry: &str) -> Result<Descriptor> {
        let gfid = Gfid::in_bucket(parent.bucket(), brickraft_driver::random());
        let errors = self.cursor(gfid);
        let made = self.make(Fop::Create { parent, name: name(entry), gfid, mode: 0, uid: 0, gid: 0, open: true });
        note!("create {entry} -> {:?}", made.as_ref().map(|attr| attr.gfid));
        Ok(Descriptor { attr: made?, errors })
    }

    pub fn open(&self, gfid: Gfid, flags: u32) -> Result<Descriptor> {
        let steps = [Step::plain(Fop::Open { gfid, flags }), Step::plain(Fop::GetAttr { gfid })];
        let mut outcomes = self.client.compound_as(&caller(), &steps, &[]).into_iter();
        outcomes.next().unwrap_or(Err(Errno::EIO))?;
        let attr = attr(outcomes.next().unwrap_or(Err(Errno::EIO))).inspect_err(|_| drop(self.call(&Fop::Release { gfid }, &[])))?;
        Ok(Descriptor { attr, errors: self.cursor(gfid) })
    }

    pub fn open_dir(&self, path: &str) -> Result<Descriptor> {
        let gfid = self.resolve(path)?;
        Ok(Descriptor { attr: attr(self.call(&Fop::GetAttr { gfid }, &[]))?, errors: self.cursor(gfid) })
    }

    /// Errors are left to fsync.
    pub fn close(&self, file: Descriptor) {
        if file.attr.kind == FileKind::Dir {
            return;
        }
        let _ = self.client.prepare_close_as(&caller(), file.attr.gfid);
        let _ = self.call(&Fop::Release { gfid: file.attr.gfid }, &[]);
    }

    /// All of a file, in one read.
    pub fn read(&self, file: &Descriptor) -> Result<Bytes> {
        self.read_uncached(file, 0, usize::try_from(file.attr.size).unwrap_or(0).next_multiple_of(4096).clamp(4096, READ_BYTES_MAX))
    }

    /// Through the kernel's page cache, or at random past it.
    pub fn pread(&self, file: &Descriptor, offset: u64, len: usize) -> Result<Bytes> {
        let (gfid, read) = (file.attr.gfid, || self.read_uncached(file, offset, len));
        if chance(0.4) {
            return read();
        }
        let left = self.stat_as(&caller().reading(), gfid)?.size.saturating_sub(offset);
        self.kernel.pages(gfid, (offset, len), read).map(|data| data.slice(..data.len().min(left as usize)))
    }

    /// A read that reaches the FUSE dispatcher.
    pub fn read_uncached(&self, file: &Descriptor, offset: u64, len: usize) -> Result<Bytes> {
        let mut buffer = vec![0; len];
        let Some(len) = self.client.read_direct_as(&caller(), file.attr.gfid, offset, &mut buffer) else {
            return self.read_at(file, offset, len as u32);
        };
        tracing::trace!(target: "sim", "direct read of {} at {offset} -> {len} bytes, {:?}", file.attr.gfid, buffer.first());
        Ok(Bytes::from(buffer).slice(..len))
    }

    /// Past the mount's caches, as with `O_DIRECT`.
    pub fn read_at(&self, file: &Descriptor, offset: u64, len: u32) -> Result<Bytes> {
        Ok(self.call(&Fop::Read { gfid: file.attr.gfid, offset, len }, &[])?.1)
    }

    /// At `offset`, or else at the end. A short write counts as `ENOSPC`.
    pub fn write(&self, file: &Descriptor, offset: Option<u64>, data: &[u8]) -> Result<()> {
        let gfid = file.attr.gfid;
        match self.call(&offset.map_or(Fop::Append { gfid }, |offset| Fop::Write { gfid, offset }), data)?.0 {
            Reply::Written { len, .. } if len as usize == data.len() => Ok(()),
            _ => Err(Errno::ENOSPC),
        }
    }

    /// copy_file_range(2) to the same offset. The source must reach to `end`.
    pub fn copy(&self, from: &Descriptor, to: &Descriptor, mut offset: u64, end: u64) -> Result<()> {
        let gfid = to.attr.gfid;
        while offset < end {
            let range = CopyRange::new((from.attr.gfid, offset), (gfid, offset), end - offset);
            let copied = self.kernel.change(&Fop::Write { gfid, offset }, || self.client.copy_range_as(&caller(), range));
            note!("copy to {gfid} at {offset} -> {copied:?}");
            offset += Some(copied?).filter(|copied| *copied > 0).ok_or(Errno::ENODATA)?;
        }
        Ok(())
    }

    /// An exclusive flock(2) that does not wait. The hold that writes name.
    pub fn lock(&self, file: &Descriptor, owner: u64) -> Result<u64> {
        let result = self.client.lock_as(&caller(), file.attr.gfid, whole_file(owner), LockHow::Try);
        note!("lock {} for {owner} -> {result:?}", file.attr.gfid);
        if let Locked::In(hold) = result? { Ok(hold) } else { Err(Errno::EIO) }
    }

    pub fn unlock(&self, file: &Descriptor, owner: u64) {
        let result = self.client.lock_as(&caller(), file.attr.gfid, whole_file(owner), LockHow::GiveUp);
        note!("unlock {} for {owner} -> {result:?}", file.attr.gfid);
    }

    pub fn write_locked(&self, file: &Descriptor, hold: u64, offset: u64) -> Result<()> {
        let (gfid, through) = (file.attr.gfid, Through { fence: 0, hold });
        let result = self.client.call_through_as(&caller(), &Fop::Write { gfid, offset }, b"locked", through).map(drop);
        note!("write {gfid} under a lock -> {result:?}");
        result
    }

    pub fn chmod(&self, file: &Descriptor, mode: u32) -> Result<()> {
        self.call(&Fop::SetAttr { gfid: file.attr.gfid, set: SetAttr { mode: Some(mode), ..SetAttr::default() } }, &[]).map(drop)
    }

    pub fn truncate(&self, file: &Descriptor, size: u64) -> Result<()> {
        self.call(&Fop::SetAttr { gfid: file.attr.gfid, set: SetAttr { size: Some(size), ..SetAttr::default() } }, &[]).map(drop)
    }

    pub fn set_mtime(&self, file: &Descriptor, mtime: TimeSpec) -> Result<()> {
        self.call(&Fop::SetAttr { gfid: file.attr.gfid, set: SetAttr { mtime: Some(mtime), ..SetAttr::default() } }, &[]).map(drop)
    }

    pub fn fsync(&self, file: &mut Descriptor) -> Result<()> {
        let gfid = file.attr.gfid;
        let synced = self.call(&Fop::Fsync { gfid, data_only: false }, &[]).map(drop);
        let result = self.client.write_errors().expect("a client keeps them").at_fsync(gfid, &mut file.errors).and(synced);
        note!("fsync {gfid} -> {result:?}");
        result
    }

    pub fn unlink(&self, parent: Gfid, entry: &str) -> Result<()> {
        let result = self.call(&Fop::Unlink { parent, name: name(entry) }, &[]).map(drop);
        note!("unlink {entry} -> {result:?}");
        result
    }

    pub fn rmdir(&self, parent: Gfid, entry: &str) -> Result<()> {
        let result = self.call(&Fop::RmDir { parent, name: name(entry) }, &[]).map(drop);
        note!("rmdir {entry} -> {result:?}");
        result
    }

    pub fn link(&self, gfid: Gfid, parent: Gfid, entry: &str) -> Result<()> {
        let result = self.call(&Fop::Link { gfid, parent, name: name(entry) }, &[]).map(drop);
        note!("link {parent}/{entry} -> {result:?}");
        result
    }

    /// Has the new files of a directory spread over all groups.
    pub fn spread(&self, gfid: Gfid) -> Result<()> {
        self.call(&Fop::SetXattr { gfid, name: Bytes::from_static(XATTR_SPREAD), value: name("1"), flags: 0 }, &[]).map(drop)
    }

    pub fn rename(&self, (parent, entry): (Gfid, &str), (new_parent, new_entry): (Gfid, &str), flags: u32) -> Result<()> {
        let result = self.call(&Fop::Rename { parent, name: name(entry), new_parent, new_name: name(new_entry), flags }, &[]).map(drop);
        note!("rename {entry} to {new_parent}/{new_entry} -> {result:?}");
        result
    }

    /// The entries of a directory, sorted by name. It begins again when another brick answers, whose cookies differ.
    pub fn list(&self, gfid: Gfid) -> Result<Vec<DirEntry>> {
        let (mut all, mut order): (Vec<DirEntry>, _) = (Vec::new(), self.client.order_of(gfid));
        loop {
            let cookie = all.last().map_or(0, |entry| entry.cookie);
            let (reply, _) = self.call(&Fop::ReadDir { gfid, cookie, bytes: 32 << 10, plus: true }, &[])?;
            let Reply::Entries { entries, end } = reply else { panic!("a listing was expected, not {reply:?}") };
            if std::mem::replace(&mut order, self.client.order_of(gfid)) != order && cookie != 0 {
                all.clear();
                continue;
            }
            all.extend(entries);
            if end {
                all.sort_by(|a, b| a.name.cmp(&b.name));
                return Ok(all);
            }
        }
    }

    /// The path and the entry of everything below `path`, at most `max`.
    pub fn walk(&self, path: &str, max: usize) -> Result<Vec<(String, DirEntry)>> {
        let (mut found, mut dirs) = (Vec::new(), vec![(path.to_owned(), self.resolve(path)?)]);
        while let Some((path, dir)) = dirs.pop().filter(|_| found.len() < max) {
            for entry in self.list(dir)? {
                let path = format!("{path}/{}", String::from_utf8_lossy(&entry.name));
                if entry.kind == FileKind::Dir {
                    dirs.push((path.clone(), entry.gfid));
                }
                found.push((path, entry));
            }
        }
        Ok(found)
    }
}
