//! Stores which objects have no good copy, and has them scrubbed after a restart or a new epoch, so that they stay reported.

use super::repair::Repairs;
use super::scrub::Scrubs;
use crate::heal::Pass;
use crate::replica::Cx;
use brickraft_vocabulary::fop::Gfid;
use brickraft_vocabulary::level::FormatLevel;
use std::collections::BTreeSet;

/// They share one block of extended attributes with the brick's other records.
const STORED_MAX: usize = 64;

/// It lives for one epoch.
#[derive(Default)]
pub struct KnownDamage {
    /// `None` until they are loaded.
    stored: Option<BTreeSet<Gfid>>,
}

impl KnownDamage {
    pub fn tick(&mut self, cx: &mut Cx, scrubs: &mut Scrubs, repairs: &Repairs) {
        if cx.format_level < FormatLevel::V5 {
            return;
        }
        let stored = self.stored.get_or_insert_with(|| {
            let stored: BTreeSet<Gfid> = postcard::from_bytes(&cx.store.heal_cursor(Pass::Damage)).unwrap_or_default();
            stored.iter().for_each(|gfid| scrubs.note_rotten(cx, *gfid));
            stored
        });
        let is_judged = !scrubs.is_due() && !scrubs.is_running() && !repairs.jobs_left();
        let suspects = &cx.checksums.suspects;
        let mut lost = suspects.damaged_files();
        lost.retain(|gfid| cx.group.in_sync.len() == 1 || suspects.is_lost(*gfid) || stored.contains(gfid));
        let pending = stored.iter().copied().filter(|_| !is_judged);
        let current: BTreeSet<_> = pending.chain(repairs.undecided.gfids()).chain(lost).take(STORED_MAX).collect();
        if current != *stored {
            cx.store.heal_set_cursor(Pass::Damage, &postcard::to_vec(&current).expect("plain data"));
            *stored = current;
        }
    }
}
