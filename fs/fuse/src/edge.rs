//! The parts of a mounted volume. `operations` dispatches the kernel's requests to them.

use super::MountOptions;
use super::attach::has_selinux;
use super::backend::Backend;
use super::contended_dirs::ContendedDirs;
use super::dirs::Dirs;
use super::files::Files;
use super::idmap::Idmap;
use super::kernel_cache::KernelCache;
use super::locks::Locks;
use super::lookups::Lookups;
use super::nodes::Nodes;
use super::pause::Pause;
use super::permissions::Permissions;
use super::replies::Replies;
use brickraft_vocabulary::journal::Journal;
use brickraft_vocabulary::translator::Translator;
use brickraft_vocabulary::wire::NoAtime;
use std::sync::Arc;

/// A volume at its mount. Each part uses only those before it.
pub(super) struct Edge {
    pub(super) backend: Arc<Backend>,
    pub(super) nodes: Arc<Nodes>,
    pub(super) cache: Arc<KernelCache>,
    pub(super) replies: Arc<Replies>,
    pub(super) lookups: Lookups,
    pub(super) permissions: Permissions,
    pub(super) contended: ContendedDirs,
    pub(super) dirs: Dirs,
    pub(super) files: Files,
    pub(super) idmap: Idmap,
    pub(super) has_selinux: bool,
}

impl std::fmt::Debug for Edge {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Edge").finish_non_exhaustive()
    }
}

impl Edge {
    pub(super) fn new(
        volume: Arc<dyn Translator>,
        options: &MountOptions,
        waiters_max: usize,
        journal: &Journal,
        pause: &Arc<Pause>,
    ) -> Self {
        let locks = Locks::new(Arc::clone(&volume), waiters_max).resumable(journal, pause);
        let nodes = Arc::new(Nodes::new(journal));
        let cache = KernelCache::new(&volume, &nodes, pause, options);
        let files = options.flags.no_atime || options.flags.read_only;
        volume.set_no_atime(NoAtime { files, dirs: files || options.flags.no_dir_atime });
        let (backend, replies) = (Arc::new(Backend::new(volume)), Arc::new(Replies::new(nodes.clone(), cache.clone(), options)));
        Self {
            lookups: Lookups::new(backend.clone(), nodes.clone(), cache.clone(), replies.clone()),
            permissions: Permissions::new(backend.clone(), nodes.clone()),
            contended: ContendedDirs::default(),
            dirs: Dirs::new(backend.clone(), nodes.clone(), cache.clone(), journal),
            files: Files::new(backend.clone(), nodes.clone(), cache.clone(), locks, journal, options.flags.sync),
            idmap: Idmap::default(),
            has_selinux: has_selinux(),
            backend,
            nodes,
            cache,
            replies,
        }
    }
}
