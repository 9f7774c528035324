//! The clients of a volume's groups, each opened when it is first needed.

use crate::config::record::GROUPS_MAX;
use brickraft_vocabulary::fop::Errno;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};

/// See the module's text.
pub(crate) struct Clients<'a, V> {
    groups: Vec<OnceLock<V>>,
    /// No group from this number on is open, so periodic work need not visit those slots.
    end: AtomicUsize,
    open: Box<dyn Fn(usize) -> V + Send + Sync + 'a>,
}

impl<'a, V> Clients<'a, V> {
    pub(crate) fn new(open: impl Fn(usize) -> V + Send + Sync + 'a) -> Self {
        Self { groups: (0..GROUPS_MAX).map(|_| OnceLock::new()).collect(), end: AtomicUsize::new(0), open: Box::new(open) }
    }

    pub(crate) fn get(&self, group: usize) -> Result<&V, Errno> {
        Ok(self.groups.get(group).ok_or(Errno::EIO)?.get_or_init(|| {
            self.end.fetch_max(group + 1, SeqCst);
            (self.open)(group)
        }))
    }

    /// Those that there are by now.
    pub(crate) fn opened(&self) -> impl Iterator<Item = &V> {
        self.numbered().map(|(_, group)| group)
    }

    /// The same, with the number of each group.
    pub(crate) fn numbered(&self) -> impl Iterator<Item = (usize, &V)> {
        self.groups[..self.end.load(SeqCst)].iter().enumerate().filter_map(|(number, group)| Some((number, group.get()?)))
    }
}
