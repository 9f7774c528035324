//! Finds the lease of a file's pages in its group's cache.

use super::Groups;
use brickraft_vocabulary::fop::Gfid;
use brickraft_vocabulary::invalidation::{PageLease, PageLeases};

impl PageLeases for Groups {
    fn page_lease(&self, file: Gfid) -> Option<PageLease> {
        let group = self.router.group(self.router.home(file)).ok()?;
        let since = group.scope()?.time().since;
        let (number, coverage) = group.leased_state()?.cache_mut().page_epoch(file)?;
        Some(PageLease::new((since, number), coverage))
    }
}
