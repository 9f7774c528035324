//! The clients of a volume's groups, each opened when it is first needed.

use crate::config::record::GROUPS_MAX;
use brickraft_vocabulary::fop::Errno;
use std::sync::OnceLock;

/// See the module's text.
pub(crate) struct Clients<'a, V> {
    groups: Vec<OnceLock<V>>,
    open: Box<dyn Fn(usize) -> V + Send + Sync + 'a>,
}

impl<'a, V> Clients<'a, V> {
    pub(crate) fn new(open: impl Fn(usize) -> V + Send + Sync + 'a) -> Self {
        Self { groups: (0..GROUPS_MAX).map(|_| OnceLock::new()).collect(), open: Box::new(open) }
    }

    pub(crate) fn get(&self, group: usize) -> Result<&V, Errno> {
        Ok(self.groups.get(group).ok_or(Errno::EIO)?.get_or_init(|| (self.open)(group)))
    }

    /// Those that there are by now.
    pub(crate) fn opened(&self) -> impl Iterator<Item = &V> {
        self.groups.iter().filter_map(OnceLock::get)
    }

    /// The same, with the number of each group.
    pub(crate) fn numbered(&self) -> impl Iterator<Item = (usize, &V)> {
        self.groups.iter().enumerate().filter_map(|(number, group)| Some((number, group.get()?)))
    }
}
