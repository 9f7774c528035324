//! The primary's copy of its group's list of snapshots.

use super::index::list_cuts;
use crate::replica::Cx;
use brickraft_vocabulary::fop::{Errno, Fop, Gfid, Reply, if_any};
use brickraft_vocabulary::project::ProjectId;
use brickraft_vocabulary::snapshot::layout::{MARKERS, cut_name, is_marker, parse_cut_name};
use brickraft_vocabulary::snapshot::{Cut, Marker, MarkerState, record};
use std::collections::{BTreeMap, BTreeSet};

/// A group's markers.
#[derive(Default)]
pub struct Markers {
    /// Each with the gfid of its link.
    all: BTreeMap<Cut, (Gfid, MarkerState, Marker)>,
    /// The snapshots that are not deleted.
    kept: BTreeSet<Cut>,
    /// The same by the projects that they cover; `None`: all.
    by_project: BTreeSet<(Option<ProjectId>, Cut)>,
    /// The links of the markers that could not be read. Without seals, nothing else shows that they are damaged.
    unreadable: BTreeSet<Gfid>,
}

fn scopes(marker: &Marker) -> impl Iterator<Item = Option<ProjectId>> {
    marker.projects.iter().copied().map(Some).chain(marker.projects.is_empty().then_some(None))
}

/// Whether the index has a marker that has lost its name.
fn has_nameless_marker(cx: &mut Cx) -> bool {
    let (bucket, after) = (MARKERS.bucket().0, Some(MARKERS));
    cx.attr(MARKERS).is_ok()
        && matches!(cx.store.query(&Fop::Objects { first: bucket, last: bucket, after }), Ok(Reply::Objects(page))
            if page.iter().any(|&(gfid, ..)| is_marker(gfid) && cx.store.heal_lost(gfid, false) == Ok(true)))
}

/// The links whose state on this disk would have a snapshot deleted.
pub(in crate::replica) fn deleted_markers(cx: &mut Cx) -> Vec<Gfid> {
    let all = Markers::load(cx).unwrap_or_default().all;
    all.into_values().filter(|(_, state, _)| *state == MarkerState::Deleted).map(|(link, ..)| link).collect()
}

impl Markers {
    pub(super) fn load(cx: &mut Cx) -> Result<Self, Errno> {
        let mut markers = Self::default();
        list_cuts(cx, MARKERS)?.into_iter().try_for_each(|cut| markers.reload(cx, cut)).map(|()| markers)
    }

    /// The links that contradict their seals or checksums, and their directory if it is lost, has wrong names, or has an unreadable marker.
    pub(super) fn damaged(&self, cx: &mut Cx) -> Vec<Gfid> {
        if self.all.is_empty() && (cx.has_wrong_names(Gfid::FAR) || cx.store.heal_lost(MARKERS, false) == Ok(true)) {
            return vec![Gfid::FAR, MARKERS];
        }
        let has_wrong_names = cx.has_wrong_names(MARKERS) || (cx.lacks_seal(MARKERS) && has_nameless_marker(cx));
        let links = self.all.values().map(|(link, ..)| *link).filter(|link| cx.has_broken_seal(*link, false));
        let links: BTreeSet<_> = links.chain(self.unreadable.iter().copied()).collect();
        links.into_iter().chain((has_wrong_names || self.has_unreadable()).then_some(MARKERS)).collect()
    }

    /// Whether one of them could not be read.
    pub(super) fn has_unreadable(&self) -> bool {
        !self.unreadable.is_empty()
    }

    /// This disk has applied a change.
    pub(super) fn note(&mut self, cx: &mut Cx, fop: &Fop) -> Result<(), Errno> {
        let cut = match fop {
            _ if !super::names_marker(fop) => None,
            Fop::SetAttr { gfid, .. } => self.all.iter().find(|(_, (link, ..))| link == gfid).map(|(cut, _)| *cut),
            _ => fop.names().find_map(|(_, name)| parse_cut_name(name)),
        };
        cut.map_or(Ok(()), |cut| self.reload(cx, cut))
    }

    fn reload(&mut self, cx: &mut Cx, cut: Cut) -> Result<(), Errno> {
        self.kept.remove(&cut);
        self.all.remove(&cut).iter().flat_map(|(.., old)| scopes(old)).for_each(|scope| _ = self.by_project.remove(&(scope, cut)));
        let Some(Reply::Attr(link)) = if_any(cx.store.query(&Fop::Lookup { parent: MARKERS, name: cut_name(cut) }))? else { return Ok(()) };
        let mut links = vec![link.gfid];
        let query = |fop: &Fop| cx.store.query(fop).inspect(|reply| links.extend(reply.object()));
        let value = record::read(query, MARKERS, &cut_name(cut));
        // Saving too much is safe, so a damaged marker covers the whole volume.
        let marker = value.ok().flatten().and_then(|value| postcard::from_bytes(&value).ok()).unwrap_or_else(|| {
            self.unreadable.extend(links);
            cx.note_damage(format!("the marker of snapshot number {} is damaged", cut.0));
            Marker { name: format!("damaged-{}", cut.0), ..Marker::default() }
        });
        let state = MarkerState::of(link.uid);
        if state != MarkerState::Deleted {
            self.kept.insert(cut);
            self.by_project.extend(scopes(&marker).map(|scope| (scope, cut)));
        }
        self.all.insert(cut, (link.gfid, state, marker));
        Ok(())
    }

    /// Whether the volume never had a snapshot.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.all.is_empty()
    }

    /// All markers, oldest first.
    pub fn iter(&self) -> impl DoubleEndedIterator<Item = (Cut, MarkerState, &Marker)> {
        self.all.iter().map(|(cut, (_, state, marker))| (*cut, *state, marker))
    }

    /// One marker's state.
    #[must_use]
    pub fn state(&self, cut: Cut) -> Option<MarkerState> {
        self.all.get(&cut).map(|(_, state, _)| *state)
    }

    /// The marker of a snapshot that is not deleted.
    #[must_use]
    pub fn get(&self, cut: Cut) -> Option<&Marker> {
        self.all.get(&cut).filter(|_| self.kept.contains(&cut)).map(|(.., marker)| marker)
    }

    /// The oldest snapshot that is not deleted.
    #[must_use]
    pub fn oldest(&self) -> Option<Cut> {
        self.kept.first().copied()
    }

    /// The newest snapshot that is not deleted.
    #[must_use]
    pub fn newest(&self) -> Option<Cut> {
        self.kept.last().copied()
    }

    /// The newest such snapshot that is older than `before` and covers `project`.
    #[must_use]
    pub fn newest_covering(&self, project: ProjectId, before: Cut) -> Option<Cut> {
        let newest = |scope| self.by_project.range((scope, Cut(0))..(scope, before)).next_back().map(|(_, cut)| *cut);
        newest(None).max(newest(Some(project)))
    }
}
