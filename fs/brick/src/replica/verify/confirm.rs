//! Checks the primary's answers with a second brick, in case somebody has altered a brick's directory.
//!
//! This covers negative answers, lookups in a directory whose names are not verified by its seal, and the attributes of a listed directory or an opened file. A mismatch is
//! [repaired](super::repair) before the request runs again. It also sends the comparisons of a [first use](super::first_use).

use super::first_use::{Compared, FirstUse};
use super::repair::Repairs;
use crate::hints::HintCache;
use crate::replica::protocol::pipeline::Pipeline;
use crate::replica::{BrickId, ClientRequest, Cx, PeerMsg};
use crate::touches::named_objects;
use brickraft_engine::types::Time;
use brickraft_vocabulary::fop::{Errno, FileKind, Fop, FopResult, Gfid, PAYLOAD_BYTES_MAX, Reply, StatFs};
use brickraft_vocabulary::internal::effects::{Effects, NameChange, Named};
use bytes::Bytes;
use std::collections::BTreeMap;

/// The objects of one answer that are repaired at a time.
pub const SUSPECTS_MAX: usize = 32;

/// An unanswered query to another brick.
struct Probe {
    peer: BrickId,
    began: Time,
    sent: Time,
    after: u64,
    fop: Fop,
    purpose: Purpose,
}

impl Probe {
    fn send(&self, cx: &mut Cx, id: u64) {
        let payload = match &self.purpose {
            Purpose::FirstUse { copies, .. } | Purpose::Confirm { names: Some(copies), .. } => copies.encode(),
            _ => Bytes::new(),
        };
        cx.send_with(self.peer, PeerMsg::Query { epoch: cx.group.epoch, id, after: self.after, fop: self.fop.clone() }, payload);
    }
}

#[allow(clippy::large_enum_variant, reason = "nearly all are of the large kind")]
pub enum Purpose {
    /// Compare with the local answer. `by_name`: the other brick looks the directory up in its parent.
    /// `names`: those of a directory without a seal are compared too.
    Confirm { request: ClientRequest, mine: FopResult, by_name: bool, names: Option<FirstUse> },
    /// Compare the objects that the request would show.
    FirstUse { request: ClientRequest, copies: FirstUse },
    /// Have the other brick read a cold directory while this one does, since a comparison follows.
    Prefetch,
    /// Find the brick with the least free space. Those in `left` are still to be asked.
    FreeSpace { request: ClientRequest, least: StatFs, left: Vec<BrickId> },
    /// The running repair compares again.
    Repair,
}

/// What a second brick has been asked for a query.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Asked {
    Nothing,
    Answer,
    /// That, or the objects in the answer.
    Objects,
}

/// How a request continues after its probe.
pub enum Resume {
    /// It runs again, without repeating what was asked.
    Admit(ClientRequest, Asked),
    /// It concerns a striped file that has a name only on the other brick.
    NamedElsewhere(ClientRequest, Gfid),
}

/// The query whose answer two bricks must agree on; `None`: this fop needs none.
fn probe_of(fop: &Fop) -> Option<Fop> {
    Some(match fop.effects() {
        Effects::Lookup((parent, name)) | Effects::Names(NameChange::Remove((parent, name), _) | NameChange::Move((parent, name), ..)) => {
            Fop::Lookup { parent, name: name.clone() }
        }
        Effects::Names(NameChange::Add(_, gfid, Named::Existing) | NameChange::Add((gfid, _), ..)) => Fop::GetAttr { gfid },
        Effects::Query(gfid, _) | Effects::Change(gfid, _) | Effects::Sync(gfid) => Fop::GetAttr { gfid },
        Effects::None | Effects::Close(_) | Effects::Lock(..) => return None,
    })
}

/// Whether two bricks' answers to a probe tell of the same object.
pub fn agree(mine: &FopResult, theirs: &FopResult) -> bool {
    match (mine, theirs) {
        (Ok(Reply::Attr(a)), Ok(Reply::Attr(b))) => {
            let same = a.gfid == b.gfid && a.kind == b.kind && !brickraft_copy::attr_differs(a, b);
            same && (a.kind != FileKind::File || a.size == b.size)
        }
        (Err(Errno::ENOENT), Ok(_)) | (Ok(_), Err(Errno::ENOENT)) => false,
        (Ok(Reply::Pointer { .. }), Ok(_)) | (Ok(_), Ok(Reply::Pointer { .. })) => mine == theirs,
        _ => true,
    }
}

#[derive(Default)]
pub struct Confirmer {
    probes: BTreeMap<u64, Probe>,
    /// The last answer to `StatFs`, and the bytes that were free on this brick then.
    last_statfs: Option<(StatFs, u64)>,
    pub hints: HintCache,
    pub compared: Compared,
}

impl Confirmer {
    pub fn pending(&self) -> usize {
        self.probes.len()
    }

    /// Since when `brick` owes an answer.
    pub fn waits_for(&self, brick: BrickId) -> Option<Time> {
        self.probes.values().filter(|probe| probe.peer == brick).map(|probe| probe.began).min()
    }

    /// Asks a second brick, if there is one. Returns whether it has taken charge of the request.
    pub fn confirm(&mut self, cx: &mut Cx, pipeline: &mut Pipeline, r: &ClientRequest) -> bool {
        let second = cx.others().first().copied();
        // The probe covers the whole answer of these, so if both bricks agree it is right even if this brick was emptied.
        // A listing cannot have changed without the mtime that is compared.
        let shows_all = second.is_some()
            && matches!(r.fop, Fop::ReadDir { .. } | Fop::Lookup { .. } | Fop::GetAttr { .. } | Fop::Open { .. } | Fop::Inspect { .. });
        if !shows_all && !cx.check_intact() {
            pipeline.busy(cx, r);
            return true;
        }
        let (Some(of), Some(probe)) = (second, probe_of(&r.fop)) else { return false };
        let mine = cx.store.query(&probe);
        let lookup = self.hints.take_lookup(&r.fop);
        let names = FirstUse::of_names(cx, &mut self.compared, &r.fop, lookup.as_ref());
        let purpose = Purpose::Confirm { request: r.clone(), mine, by_name: lookup.is_some(), names };
        self.probe(cx, pipeline, of, lookup.unwrap_or(probe), purpose);
        true
    }

    pub fn probe(&mut self, cx: &mut Cx, pipeline: &mut Pipeline, peer: BrickId, fop: Fop, purpose: Purpose) {
        let (id, after) = (pipeline.next_id(), pipeline.last_seq());
        self.probes.entry(id).or_insert(Probe { peer, began: cx.now, sent: cx.now, after, fop, purpose }).send(cx, id);
    }

    pub fn resend(&mut self, cx: &mut Cx) {
        for (&id, probe) in &mut self.probes {
            if cx.now.since(probe.sent) >= cx.timing.retransmit {
                probe.sent = cx.now;
                probe.send(cx, id);
            }
        }
    }

    pub fn expects(&self, from: BrickId, id: u64) -> bool {
        self.probes.get(&id).is_some_and(|probe| probe.peer == from)
    }

    pub fn on_reply(
        &mut self,
        cx: &mut Cx,
        pipeline: &mut Pipeline,
        repairs: &mut Repairs,
        id: u64,
        (theirs, payload): (FopResult, &[u8]),
    ) -> Option<Resume> {
        let probe = self.probes.remove(&id)?;
        if let Purpose::FirstUse { request, copies } | Purpose::Confirm { request, names: Some(copies), .. } = &probe.purpose {
            let mut suspects = copies.conclude(cx, &mut self.compared, payload, |gfid| pipeline.is_changing(gfid));
            suspects.retain(|gfid| repairs.undecided.is_worth_repairing(*gfid));
            if !suspects.is_empty() {
                if repairs.has_room() && cx.check_intact() {
                    // The other brick may lack the name, so the directory goes first.
                    let entries = suspects.into_iter().filter(|gfid| *gfid != copies.object).take(SUSPECTS_MAX);
                    let objects: Vec<_> = [copies.object].into_iter().chain(entries).collect();
                    repairs.queue_suspects(cx, &objects, false, Some(request.clone()));
                } else {
                    pipeline.busy(cx, request);
                }
                return None;
            }
        }
        match probe.purpose {
            Purpose::Prefetch => {}
            Purpose::FirstUse { request, .. } => return Some(Resume::Admit(request, Asked::Objects)),
            Purpose::Repair => repairs.on_probe_reply(theirs),
            Purpose::FreeSpace { request, least, left } => {
                let bytes = |s: &StatFs| u128::from(s.bavail) * u128::from(s.frsize);
                let least = match theirs {
                    Ok(Reply::StatFs(theirs)) if bytes(&theirs) < bytes(&least) => theirs,
                    _ => least,
                };
                self.ask_free_space(cx, pipeline, request, least, left);
            }
            Purpose::Confirm { request, mine, by_name: true, .. } => {
                let is_unchanged = probe_of(&request.fop).is_some_and(|probe| cx.store.query(&probe) == mine);
                let agrees = is_unchanged && mine.is_ok() && theirs.is_ok() && agree(&mine, &theirs);
                return Some(Resume::Admit(request, if agrees { Asked::Answer } else { Asked::Nothing }));
            }
            Purpose::Confirm { request, mine, by_name: false, .. } => {
                if let (Fop::Stripe { .. }, Ok(Reply::Attr(ours)), Ok(Reply::Attr(theirs))) = (&request.fop, &mine, &theirs)
                    && ours.nlink < theirs.nlink
                {
                    return Some(Resume::NamedElsewhere(request, ours.gfid));
                }
                let (has_changed, agrees) = (cx.store.query(&probe.fop) != mine, agree(&mine, &theirs));
                // Directories of versions are seldom idle, and a repair compares again under its lock.
                let is_own_lookup = request.session == 0 && matches!(request.fop, Fop::Lookup { .. });
                // The other brick answers after the removals that this one had applied, so no change explains an absence here.
                let is_absent = mine == Err(Errno::ENOENT);
                let found = mine.as_ref().ok().and_then(Reply::object);
                let is_same_object = found.is_some() && found == theirs.as_ref().ok().and_then(Reply::object);
                let is_changing = (is_same_object
                    && found.is_some_and(|gfid| pipeline.is_changing(gfid) || repairs.undecided.contains(gfid)))
                    || (!is_own_lookup && !is_absent && named_objects(&request.fop).any(|gfid| pipeline.is_changing(gfid)));
                if (has_changed || !agrees || matches!(theirs, Err(e) if e != Errno::ENOENT)) && !cx.check_intact() {
                    pipeline.busy(cx, &request);
                } else if agrees || has_changed || is_changing || named_objects(&probe.fop).any(|gfid| repairs.undecided.contains(gfid)) {
                    // An object that is being changed differs for a moment, which is no damage.
                    return Some(Resume::Admit(request, Asked::Answer));
                } else {
                    repairs.queue_mismatch(cx, pipeline, probe.peer, probe.fop, request);
                }
            }
        }
        None
    }

    /// Asks the next brick, or answers with the free space of the fullest one.
    fn ask_free_space(&mut self, cx: &mut Cx, pipeline: &mut Pipeline, request: ClientRequest, least: StatFs, mut left: Vec<BrickId>) {
        match left.pop() {
            Some(of) => self.probe(cx, pipeline, of, Fop::StatFs, Purpose::FreeSpace { request, least, left }),
            None => {
                if let Ok(Reply::StatFs(mine)) = cx.store.query(&Fop::StatFs) {
                    self.last_statfs = Some((least, mine.bavail.saturating_mul(mine.frsize.into())));
                }
                pipeline.show(cx, &request, Ok(Reply::StatFs(least)), Bytes::new());
            }
        }
    }

    /// Mounts renew their leases with this request, so it must not queue behind data on the way to the other bricks. It then gets the
    /// last answer less what has been written since, and the others are asked for the next one.
    pub fn answer_statfs(&mut self, cx: &mut Cx, pipeline: &mut Pipeline, mut request: ClientRequest, mine: StatFs) {
        if let Some((last, free_then)) = self.last_statfs.filter(|_| pipeline.bytes() >= PAYLOAD_BYTES_MAX) {
            let used = free_then.saturating_sub(mine.bavail.saturating_mul(mine.frsize.into())) / u64::from(last.frsize.max(1));
            let estimate = StatFs { bavail: last.bavail.saturating_sub(used), bfree: last.bfree.saturating_sub(used), ..last };
            pipeline.show(cx, &request, Ok(Reply::StatFs(estimate)), Bytes::new());
            if self.probes.values().any(|probe| matches!(probe.purpose, Purpose::FreeSpace { .. })) {
                return;
            }
            // No connection has this number.
            request.conn = 0;
        }
        let others = cx.others();
        self.ask_free_space(cx, pipeline, request, mine, others);
    }

    /// Cancels all probes, and returns the requests that waited for them.
    pub fn cancel(&mut self) -> impl Iterator<Item = ClientRequest> {
        std::mem::take(&mut self.probes).into_values().filter_map(|probe| match probe.purpose {
            Purpose::Confirm { request, .. } | Purpose::FirstUse { request, .. } | Purpose::FreeSpace { request, .. } => Some(request),
            Purpose::Repair | Purpose::Prefetch => None,
        })
    }
}
