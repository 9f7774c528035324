//! What the kernel would cache of a mount's answers: names and attributes, each for as long as its answer allows, and pages until the
//! file's size or mtime differs. A recall drops no pages, because a real mount cannot wait for that.

use super::syscalls::Result;
use crate::os::{chance, ms, pick};
use brickraft_driver::now;
use brickraft_vocabulary::caller::Caller;
use brickraft_vocabulary::fop::{Attr, Bucket, Fop, Gfid, TimeSpec};
use brickraft_vocabulary::invalidation::{Invalidation, UpperCache};
use bytes::Bytes;
use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard};
use std::time::{Duration, Instant};

/// A directory, and an entry of it.
pub type Name = (Gfid, Bytes);

/// See the module's text.
#[derive(Default)]
pub struct KernelCache(Mutex<State>);

#[derive(Default)]
struct State {
    /// Each with the time when it expires.
    names: BTreeMap<Name, (Gfid, Instant)>,
    inodes: BTreeMap<Gfid, Inode>,
    /// The mount's own changes in progress. Meanwhile the cache answers nothing.
    changing: usize,
    /// Counts the events that may have overtaken an answer about any object.
    version: u64,
    recalls: usize,
}

#[derive(Default)]
struct Inode {
    attr: Option<(Attr, Instant)>,
    /// The size and mtime in the last answer.
    stamp: (u64, TimeSpec),
    /// By offset and length.
    pages: BTreeMap<(u64, usize), Bytes>,
    pages_dropped: u64,
    /// The number of the last recall of this object.
    recalled: usize,
}

impl Inode {
    fn invalidate(&mut self, content: bool) {
        self.attr = None;
        if content {
            self.pages.clear();
            self.pages_dropped += 1;
        }
    }
}

impl State {
    fn inode(&mut self, gfid: Gfid) -> &mut Inode {
        self.inodes.entry(gfid).or_default()
    }

    /// Now and then their directory is locked. Then they stay, and this returns for how long.
    fn drop_names(&mut self, is_recalled: impl Fn(&Name, Gfid) -> bool) -> Duration {
        if chance(0.9) {
            self.names.retain(|name, (gfid, _)| !is_recalled(name, *gfid));
        }
        let kept = self.names.iter().filter(|(name, (gfid, _))| is_recalled(name, *gfid));
        kept.map(|(_, (_, expiry))| expiry.saturating_duration_since(now())).max().unwrap_or_default()
    }
}

impl KernelCache {
    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().expect("no panic holds it")
    }

    fn valid<T>(&self, entry: impl FnOnce(&mut State) -> Option<(T, Instant)>) -> Option<T> {
        let mut state = self.state();
        entry(&mut state).filter(|(_, expiry)| state.changing == 0 && now() < *expiry).map(|(value, _)| value)
    }

    /// How often the client has invalidated something.
    pub fn recalls(&self) -> usize {
        self.state().recalls
    }

    pub fn name(&self, name: &Name) -> Option<Gfid> {
        self.valid(|state| state.names.get(name).copied())
    }

    pub fn attr(&self, gfid: Gfid) -> Option<Attr> {
        self.valid(|state| state.inode(gfid).attr.clone())
    }

    /// Caches the attributes that `ask` gets for `caller`, and the name that led to them.
    pub fn fetch(&self, caller: &Caller, name: Option<Name>, ask: impl FnOnce(&Caller) -> Result<Attr>) -> Result<Attr> {
        let State { version, recalls, .. } = *self.state();
        let attr = ask(caller)?;
        let mut state = self.state();
        let is_overtaken = state.version != version || state.inode(attr.gfid).recalled > recalls;
        let (inode, stamp) = (state.inode(attr.gfid), (attr.size, attr.mtime));
        inode.invalidate(inode.stamp != stamp);
        inode.stamp = stamp;
        if !is_overtaken {
            // Most entries are evicted early, so that most calls still reach the client.
            let limit = ms(*pick(&[0, 50, 50, 1_000]));
            inode.attr = Some((attr.clone(), now() + caller.cache_timeout(limit)));
            state.names.extend(name.map(|name| (name, (attr.gfid, now() + caller.name_timeout(limit)))));
        }
        Ok(attr)
    }

    /// The cached pages at this offset and of this length, or else those that `ask` reads.
    pub fn pages(&self, gfid: Gfid, range: (u64, usize), ask: impl FnOnce() -> Result<Bytes>) -> Result<Bytes> {
        if let Some(data) = self.state().inode(gfid).pages.get(&range) {
            return Ok(data.clone());
        }
        let dropped = self.state().inode(gfid).pages_dropped;
        let data = ask()?;
        if self.state().inode(gfid).pages_dropped == dropped {
            self.state().inode(gfid).pages.insert(range, data.clone());
        }
        Ok(data)
    }

    /// Makes one of the mount's own changes, and drops what it may have changed.
    pub fn change<T>(&self, fop: &Fop, change: impl FnOnce() -> T) -> T {
        self.state().changing += 1;
        let result = change();
        let mut state = self.state();
        state.changing -= 1;
        state.version += 1;
        match fop {
            Fop::Write { gfid, .. } | Fop::Append { gfid } | Fop::Fallocate { gfid, .. } | Fop::SetAttr { gfid, .. } => {
                state.inode(*gfid).invalidate(true);
                return result;
            }
            Fop::Unlink { name, .. } | Fop::RmDir { name, .. } => state.names.retain(|(_, cached), _| cached != name),
            Fop::Rename { name, new_name, .. } => state.names.retain(|(_, cached), _| cached != name && cached != new_name),
            _ => {}
        }
        state.inodes.values_mut().for_each(|inode| inode.invalidate(false));
        result
    }
}

impl UpperCache for KernelCache {
    fn invalidate(&self, objects: &[Invalidation]) -> Vec<Duration> {
        let mut state = self.state();
        tracing::trace!(target: "sim", "{objects:?}");
        state.recalls += usize::from(!objects.is_empty());
        for object in objects {
            state.inode(object.gfid).recalled = state.recalls;
            state.inode(object.gfid).invalidate(false);
        }
        objects.iter().map(|object| state.drop_names(|_, gfid| object.names && object.gfid == gfid)).collect()
    }

    fn invalidate_buckets(&self, buckets: &[Bucket]) -> Duration {
        let mut state = self.state();
        tracing::trace!(target: "sim", "invalidation of {buckets:?}");
        state.recalls += usize::from(!buckets.is_empty());
        state.version += 1;
        state.inodes.iter_mut().filter(|(gfid, _)| buckets.contains(&gfid.bucket())).for_each(|(_, inode)| inode.invalidate(false));
        state.drop_names(|(parent, _), gfid| buckets.contains(&parent.bucket()) || buckets.contains(&gfid.bucket()))
    }
}
