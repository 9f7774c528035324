//! Resolves the kernel's names and node ids, and reports those that have become stale.

use super::backend::Backend;
use super::export;
use super::failed_lookups::FailedLookups;
use super::filesystem::{Asker, Entry, Name, Res};
use super::kernel_cache::KernelCache;
use super::nodes::{Nodes, generation};
use super::racing_renames::RacingRenames;
use super::replies::Replies;
use super::retries::Retries;
use brickraft_vocabulary::caller::Caller;
use brickraft_vocabulary::fop::{Errno, Fop, Gfid};
use bytes::Bytes;
use fuser::INodeNo;
use std::sync::Arc;
use std::time::Duration;

/// Keeps what one step of a thread's path walk leaves for its next one.
pub(super) struct Lookups {
    backend: Arc<Backend>,
    nodes: Arc<Nodes>,
    cache: Arc<KernelCache>,
    replies: Arc<Replies>,
    pub(super) retries: Retries,
    pub(super) failed: FailedLookups,
    pub(super) renames: RacingRenames,
}

impl Lookups {
    pub(super) fn new(backend: Arc<Backend>, nodes: Arc<Nodes>, cache: Arc<KernelCache>, replies: Arc<Replies>) -> Self {
        let retries = Retries::new(Arc::clone(&backend.volume));
        Self { backend, nodes, cache, replies, retries, failed: FailedLookups::default(), renames: RacingRenames::default() }
    }

    pub(super) fn look_up(&self, asker: Asker, (ino, name): Name<'_>) -> Res<Entry> {
        let Self { backend, nodes, replies, .. } = self;
        let (caller, ticket) = (&asker.caller().walking_a_path(), replies.ticket());
        let parent = nodes.gfid(ino);
        match name {
            b"." => export::find(backend, nodes, caller, ino).map(|attr| replies.entry((caller, ticket), None, attr)),
            b".." => backend
                .call_attr(caller, &Fop::GetAttr { gfid: export::parent(backend, nodes, caller, ino, parent?)? })
                .map(|attr| replies.entry((caller, ticket), None, attr)),
            _ => {
                let parent = parent?;
                let fop = Fop::Lookup { parent, name: Bytes::copy_from_slice(name) };
                let found = self.retries.look_up(caller, || backend.call_attr(caller, &fop));
                self.renames
                    .check(backend, nodes, caller, (parent, name), found)
                    .map(|attr| replies.entry_at((caller, ticket), parent, name, attr))
                    .inspect(|entry| _ = self.failed.take(asker.pid, entry.ino))
                    .or_else(|e| self.keep_name(asker, parent, name, e))
            }
        }
    }

    /// The reply to a lookup that failed with `error`. See [`FailedLookups`].
    fn keep_name(&self, asker: Asker, parent: Gfid, name: &[u8], error: Errno) -> Res<Entry> {
        let may_pass = matches!(error, Errno::ENOTCONN | Errno::ETIMEDOUT | Errno::EINTR | Errno::EIO | Errno::EACCES);
        let (ino, attr) = may_pass.then(|| self.nodes.look_up_again(parent, name)).flatten().ok_or(error)?;
        // After this the kernel ignores the reply's attributes. An outdated size would truncate its pages.
        if self.cache.notifier.expire_attributes(ino).is_err() {
            self.nodes.forget(ino, 1);
            return Err(error);
        }
        self.failed.add(asker.pid, ino, error);
        Ok(Entry { ino, generation: generation(attr.gfid), name_ttl: Duration::ZERO, stat: self.replies.stat(attr, Duration::ZERO) })
    }

    /// Has something done to an object that the kernel names by its number.
    pub(super) fn on_object<T>(&self, caller: &Caller, ino: INodeNo, act: impl FnOnce(Gfid) -> Result<T, Errno>) -> Result<T, Errno> {
        self.failed.take(caller.thread(), ino)?;
        self.nodes.gfid(ino).and_then(act).map_err(|e| self.refusal(caller, ino, e))
    }

    /// What the kernel is to hear of an error with an object that it names by its number.
    pub(super) fn refusal(&self, caller: &Caller, ino: INodeNo, e: Errno) -> Errno {
        let e = if e == Errno::ENOENT { self.nodes.gone(ino) } else { e };
        if e == Errno::ESTALE {
            self.retries.expect(caller.thread());
        }
        e
    }
}
