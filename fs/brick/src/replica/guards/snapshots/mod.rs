//! The part of [snapshots](brickraft_vocabulary::snapshot) that needs a request's turn in the order. The brick's server saves the versions
//! before a request arrives here, and gets what it needs to know from a [`view`].
//!
//! - A new object is labelled with the newest cut, and keeps that.
//! - A deleted file that has a version is *retired* instead of destroyed, and cut to the size that snapshots show. Requests for it get `ENOENT`.
//! - Writes leave a reserve on the disk, so that files and snapshots can still be deleted.

mod index;
pub mod markers;
mod name_filter;
mod reserve;
pub mod view;

use super::{Admission, Event, Guard};
use crate::replica::protocol::pipeline::Pipeline;
use crate::replica::{ClientRequest, Cx, ReplicaError};
use crate::touches::{Touch, named_objects, touches};
use brickraft_driver::mutation::SnapshotMutation;
use brickraft_vocabulary::fop::{Attr, Errno, FileKind, Fop, FopResult, Gfid, Reply, SetAttr, TimeSpec, if_any};
use brickraft_vocabulary::project::XATTR_LABEL;
use brickraft_vocabulary::snapshot::layout::{self, Version, is_hidden, is_hidden_name, is_marker};
use brickraft_vocabulary::snapshot::{Cut, Label, Object, record};
use brickraft_vocabulary::stripe::XATTR_LAYOUT;
use index::CutIndex;
use markers::Markers;
use name_filter::NameFilter;
use reserve::Reserve;

/// The time of a server's own request that saves a version for the mover. It passes the gate as the mover does.
pub const FOR_MOVER: TimeSpec = TimeSpec { sec: -2, nsec: 0 };
/// The time of a server's own request that merges versions. It may use the reserve.
pub const FOR_TRIM: TimeSpec = TimeSpec { sec: -3, nsec: 0 };

/// Whether an operation names a marker or a part of a version.
#[must_use]
pub fn names_hidden(fop: &Fop) -> bool {
    named_objects(fop).any(is_hidden) || fop.names().any(|(dir, name)| dir == Gfid::FAR && is_hidden_name(name))
}

/// Whether an operation names a marker. Those are in no bucket.
pub fn names_marker(fop: &Fop) -> bool {
    named_objects(fop).any(is_marker)
}

/// Whether it is the server's own request with one of the times above.
pub fn is_own(r: &ClientRequest, purpose: TimeSpec) -> bool {
    r.session == 0 && r.time == Some(purpose) && names_hidden(&r.fop)
}

/// The markers are being repaired.
const AWAITS_REPAIR: Errno = Errno::EBUSY;

#[derive(Default)]
pub struct Snapshots {
    /// Loaded on first use.
    markers: Option<Markers>,
    /// What has to be judged before they are used: a lost or altered marker would have its snapshot's versions deleted from all copies.
    pub damaged_markers: Vec<Gfid>,
    /// They are about to be compared with another brick's.
    pub awaits_comparison: bool,
    index: CutIndex,
    names: NameFilter,
    reserve: Reserve,
    /// Counts the events after which versions may have come or gone: heals, and moves of buckets.
    generation: u64,
}

impl Guard for Snapshots {
    fn admit(&mut self, cx: &mut Cx, pipeline: &mut Pipeline, r: &mut ClientRequest, behind: &[Attr]) -> Admission {
        let refusal = |error| if error == AWAITS_REPAIR { ReplicaError::Busy } else { ReplicaError::Errno(error) };
        self.prepare(cx, pipeline, r, behind).map_err(refusal)
    }

    fn answer(&mut self, cx: &mut Cx, r: &ClientRequest) -> Option<FopResult> {
        match r.fop {
            Fop::StatFs if self.markers(cx).ok()?.newest().is_some() => Some(reserve::stat_fs(cx).map(Reply::StatFs)),
            _ => None,
        }
    }

    fn observe(&mut self, cx: &mut Cx, _: &mut Pipeline, event: Event<'_>) {
        match event {
            Event::Applied { request, .. } if names_hidden(&request.fop) => {
                self.index.note(&request.fop);
                self.names.note(&request.fop);
                self.markers.take_if(|markers| markers.note(cx, &request.fop).is_err());
            }
            Event::GateChanged(old) => self.generation += u64::from(cx.gate().gone != old.gone),
            Event::Healed => *self = Self { generation: self.generation + 1, ..Self::default() },
            Event::Tick => self.reserve = Reserve::default(),
            _ => {}
        }
    }
}

impl Snapshots {
    fn markers(&mut self, cx: &mut Cx) -> Result<&Markers, Errno> {
        let markers = match &mut self.markers {
            _ if self.awaits_comparison => return Err(AWAITS_REPAIR),
            Some(markers) => markers,
            empty => {
                let markers = empty.insert(Markers::load(cx)?);
                self.damaged_markers = markers.damaged(cx);
                markers
            }
        };
        if self.damaged_markers.is_empty() { Ok(markers) } else { Err(AWAITS_REPAIR) }
    }

    /// Has the unreadable markers judged again, since a brick with a good copy may have joined.
    pub fn on_new_epoch(&mut self) {
        self.markers.take_if(|markers| markers.has_unreadable());
    }

    /// Whether changes may need versions.
    pub fn is_active(&mut self, cx: &mut Cx) -> bool {
        !self.markers(cx).is_ok_and(|markers| markers.newest().is_none())
    }

    fn prepare(&mut self, cx: &mut Cx, pipeline: &mut Pipeline, r: &mut ClientRequest, behind: &[Attr]) -> Result<(), Errno> {
        if let Some(gfid) = layout::revived_by(&r.fop).filter(|gfid| matches!(behind, [only] if only.gfid == *gfid) && !cx.has_left(*gfid))
        {
            let label = Label { is_retired: false, ..read_label(cx, gfid)? };
            return pipeline.replicate(cx, gfid, set_label(gfid, label));
        }
        let Some(newest) = self.markers(cx)?.newest() else { return Ok(()) };
        self.reserve.admit(cx, r)?;
        // The mover copies labels as they are.
        if let Some((_, gfid)) = r.fop.creates().filter(|(dir, gfid)| *dir != Gfid::INTENTS && !gfid.is_per_group() && !is_hidden(*gfid))
            && !cx.has_left(gfid)
        {
            r.payload = Label { born: newest, ..Label::decode(&r.payload) }.encode();
        }
        let (gfid, project) = match &r.fop {
            Fop::SetXattr { gfid, name, value, .. } if name == XATTR_LABEL => (*gfid, Label::decode(value).project),
            Fop::RemoveXattr { gfid, name } if name == XATTR_LABEL => (*gfid, Default::default()),
            _ => return Ok(()),
        };
        if !cx.has_left(gfid) {
            r.fop = set_label(gfid, Label { project, ..read_label(cx, gfid)? });
        }
        Ok(())
    }

    /// Whether a client's request names a retired file.
    pub fn names_retired(&mut self, cx: &mut Cx, r: &ClientRequest) -> bool {
        let is_exempt = r.session == 0 || matches!(r.fop, Fop::Lookup { .. }) || cx.is_mover(r);
        if is_exempt || self.markers(cx).is_ok_and(Markers::is_empty) {
            return false;
        }
        touches(&r.fop).filter(|(_, touch)| *touch != Touch::Names).any(|(gfid, touch)| {
            let gives_name = touch == Touch::Make || matches!(r.fop, Fop::Link { .. });
            !self.index.cuts(cx, gfid.bucket()).is_ok_and(<[_]>::is_empty)
                && !cx.has_left(gfid)
                && ((touch != Touch::Make && cx.store.query(&layout::find_retired(gfid)).is_ok())
                    || (gives_name && has_lost_hidden_name(cx, gfid)))
        })
    }

    /// Whether a file must outlive its last name. In doubt it must.
    pub fn keeps(&mut self, cx: &mut Cx, gfid: Gfid) -> bool {
        if !self.is_active(cx) || SnapshotMutation::DestroyDeletedFile.is_on() {
            return false;
        }
        self.newest_version(cx, gfid) != Ok(None) || cx.has_wrong_names(layout::past_dir(gfid.bucket()))
    }

    /// The newest snapshot that can have an object.
    fn covering(&mut self, cx: &mut Cx, gfid: Gfid) -> Option<Cut> {
        let label = read_label(cx, gfid).ok()?;
        self.markers(cx).ok()?.newest_covering(label.project, Cut::LIVE).filter(|cut| label.born < *cut)
    }

    /// The newest version that an object has, or that this disk may have lost.
    fn newest_version(&mut self, cx: &mut Cx, gfid: Gfid) -> Result<Option<Version>, Errno> {
        let covering = self.covering(cx, gfid);
        let cuts = self.index.cuts(cx, gfid.bucket())?;
        let may_have = |version: &Version| {
            // Only a seal shows that this disk has not lost the version, which another copy would bring back.
            let is_sealed = |cx: &mut Cx| cx.store.seals().is_some() && !cx.lacks_seal(version.dir());
            cx.store.query(&version.find()) != Err(Errno::ENOENT)
                || cx.has_wrong_names(version.dir())
                || (covering == Some(version.cut) && cx.group.members.len() > 1 && !is_sealed(cx))
        };
        Ok(cuts.iter().rev().map(|&cut| Version { gfid, cut }).find(may_have))
    }

    /// The length of what snapshots can read of a deleted file: its size in the newest one. `None` in any doubt.
    fn needed_size(&mut self, cx: &mut Cx, gfid: Gfid) -> Option<u64> {
        let covering = self.covering(cx, gfid);
        let version = self.newest_version(cx, gfid).ok()?.filter(|version| Some(version.cut) >= covering)?;
        let value = record::read(|query| cx.store.query(query), version.dir(), &layout::object_name(gfid)).ok()??;
        let object: Object = postcard::from_bytes(&[&gfid.0[..], &value].concat()).ok()?;
        // The size of a striped file's head has to fit its layout.
        let is_plain = cx.store.query(&Fop::GetXattr { gfid, name: XATTR_LAYOUT.into() }) == Err(Errno::ENODATA);
        (is_plain && object.attr.kind == FileKind::File && !cx.has_wrong_names(layout::past_dir(gfid.bucket()))).then_some(object.attr.size)
    }

    /// Frees what a file has gained since the last snapshot, once it is retired.
    pub fn shorten_retired(&mut self, cx: &mut Cx, pipeline: &mut Pipeline, gfid: Gfid) {
        let size = self.needed_size(cx, gfid).and_then(|size| size.checked_next_multiple_of(layout::BLOCK_BYTES));
        if cx.attr(gfid).is_ok_and(|attr| size.is_some_and(|size| size < attr.size)) {
            // After an error it only keeps its space.
            let _ = pipeline.replicate(cx, gfid, Fop::SetAttr { gfid, set: SetAttr { size, ..SetAttr::default() } });
        }
    }
}

/// Whether a file is retired by its label, and has a hidden name only on other bricks. A new name would leave it both retired and in use.
fn has_lost_hidden_name(cx: &mut Cx, gfid: Gfid) -> bool {
    cx.group.members.len() > 1 && cx.attr(gfid).is_ok_and(|attr| attr.nlink == 0) && read_label(cx, gfid).is_ok_and(|it| it.is_retired)
}

/// Gives an orphan its hidden name, and moves its charge from the project to the project's snapshots.
pub fn retire(cx: &mut Cx, pipeline: &mut Pipeline, gfid: Gfid) -> Result<(), Errno> {
    let Some(label) = if_any(read_label(cx, gfid))? else { return Ok(()) };
    // A file whose attributes leave no room for the label only stays charged to its project.
    let _ = pipeline.replicate(cx, gfid, set_label(gfid, Label { is_retired: true, ..label }));
    pipeline.replicate(cx, gfid, Fop::Link { gfid, parent: layout::retired_dir(gfid.bucket()), name: layout::object_name(gfid) })?;
    cx.store.keep_orphan(gfid, false)
}

/// Answers [`Fop::Objects`] without the markers. Only the mover sees versions.
pub fn objects(cx: &mut Cx, r: &ClientRequest) -> Option<FopResult> {
    let Fop::Objects { first, last, mut after } = r.fop else { return None };
    let is_left_out = if cx.is_mover(r) { is_marker } else { is_hidden };
    loop {
        let mut result = cx.store.query(&Fop::Objects { first, last, after });
        let Ok(Reply::Objects(page)) = &mut result else { return Some(result) };
        let left_out = page.extract_if(.., |(gfid, ..)| is_left_out(*gfid)).last();
        // An empty page would end the list. Hidden gfids of one kind and bucket differ only in their second half.
        let Some((mut gfid, ..)) = left_out.filter(|_| page.is_empty()) else { return Some(result) };
        gfid.0[8..].fill(u8::MAX);
        after = Some(gfid);
    }
}

pub fn read_label(cx: &mut Cx, gfid: Gfid) -> Result<Label, Errno> {
    match cx.store.query(&Fop::GetXattr { gfid, name: XATTR_LABEL.into() }) {
        Ok(Reply::Data(label)) => Ok(Label::decode(&label)),
        Ok(_) | Err(Errno::ENODATA) => Ok(Label::default()),
        Err(e) => Err(e),
    }
}

fn set_label(gfid: Gfid, label: Label) -> Fop {
    Fop::SetXattr { gfid, name: XATTR_LABEL.into(), value: label.encode(), flags: 0 }
}
