//! The nodes in the journal. What is known of the kernel's caches is left out.

use super::{Content, Index, Node, Nodes, Place, identity};
use brickraft_vocabulary::fop::{Attr, Gfid};
use brickraft_vocabulary::journal::{Journal, Saved, Table};
use std::sync::RwLock;

/// The fields of [`Node`], by node id.
const NODES: Table<u64, (Gfid, u64, Option<Box<Attr>>, Option<Place>, Option<u32>)> = Table::new("node");

pub(super) fn save(journal: &Journal, number: u64, node: Option<&Node>) {
    journal.set(NODES, number, || node.map(|node| (node.gfid, node.lookups, node.dir.clone(), node.place.clone(), node.set_gid_group)));
}

impl Nodes {
    pub(crate) fn new(journal: &Journal) -> Self {
        let index = RwLock::new(Index { journal: journal.clone(), ..Index::default() });
        Self { live: Default::default(), index, journal: journal.clone() }
    }

    pub(crate) fn save(&self) {
        let numbers = self.live.collect(|number, _| Some(number));
        numbers.into_iter().for_each(|number| save(&self.journal, number, self.live.of(number).get(&number)));
    }

    pub(crate) fn restore(&self, saved: &Saved) -> std::io::Result<()> {
        let mut index = self.index_mut();
        for (number, (gfid, lookups, dir, place, set_gid_group)) in saved.rows(NODES)? {
            index.ids.insert(identity(gfid), number);
            index.dirs.extend(place.clone().map(|place| (place, number)));
            // The kernel may have any pages, even with writes that were lost.
            let content = Content { pages: Some(Box::default()), ..Content::default() };
            self.live.of(number).insert(
                number,
                Node {
                    gfid,
                    kind: None,
                    dir,
                    lookups,
                    relabelled: None,
                    content,
                    place,
                    set_gid_group,
                    owner: None,
                    access: None,
                    ctime: None,
                    acl: Some(Default::default()),
                    label: None,
                    listed: None,
                },
            );
        }
        Ok(())
    }

    /// The objects behind saved node ids.
    pub(crate) fn saved_gfids(saved: &Saved, numbers: &[u64]) -> std::io::Result<Vec<Gfid>> {
        let gfids: std::collections::HashMap<u64, Gfid> = saved.rows(NODES)?.into_iter().map(|(number, row)| (number, row.0)).collect();
        Ok(numbers.iter().filter_map(|number| gfids.get(number).copied()).collect())
    }
}
