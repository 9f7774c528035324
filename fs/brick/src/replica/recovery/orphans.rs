//! Carries a list of orphans that is too long for a `TookOver` or a `JoinReady`.
//!
//! The message then has the root, which is never an orphan, and the list's hash. Its receiver holds it back, fetches the list page by
//! page, and handles the message as if it had arrived whole. The primary repeats both messages, which also replaces lost pages.

use crate::replica::message::{Message, Paging};
use crate::replica::{BrickId, Cx, PeerMsg};
use brickraft_engine::types::Time;
use brickraft_vocabulary::fop::Gfid;
use bytes::Bytes;
use xxhash_rust::xxh3::Xxh3;

/// The feature bit of a brick that fetches pages.
pub const ORPHAN_PAGES: u64 = 4;
/// Orphans in one message.
pub const PAGE_MAX: usize = 4096;

/// A message with its payload.
type Whole = (PeerMsg, Bytes);

struct List {
    hash: Gfid,
    gfids: Vec<Gfid>,
    /// When a message last referred to it.
    used: Time,
}

/// The long lists in transit.
#[derive(Default)]
pub struct OrphanLists {
    /// With the epoch and the last operation at which it was read.
    offered: Option<(List, (u64, u64))>,
    /// The pages so far, and the message that waits for the rest.
    fetched: Option<(List, Whole)>,
}

/// The `orphans` of a message to `to`. `seq` is the last operation, and none is in flight.
pub fn offer(cx: &mut Cx, to: BrickId, seq: u64) -> Vec<Gfid> {
    let (version, fetches) = ((cx.group.epoch, seq), cx.peers.get(&to).is_some_and(|peer| peer.features & ORPHAN_PAGES != 0));
    if let Some((list, _)) = cx.orphan_lists.offered.as_mut().filter(|(_, read_at)| fetches && *read_at == version) {
        list.used = cx.now;
        return vec![Gfid::ROOT, list.hash];
    }
    let gfids = cx.store.orphans().unwrap_or_default();
    if gfids.len() <= PAGE_MAX || !fetches {
        return gfids;
    }
    let mut hasher = Xxh3::new();
    gfids.iter().for_each(|gfid| hasher.update(&gfid.0));
    let hash = Gfid(hasher.digest128().to_be_bytes());
    cx.orphan_lists.offered = Some((List { hash, gfids, used: cx.now }, version));
    vec![Gfid::ROOT, hash]
}

/// Returns the message unless its list must be fetched first.
pub fn receive(cx: &mut Cx, from: BrickId, mut msg: PeerMsg, payload: Bytes) -> Option<Whole> {
    let Some(&[Gfid::ROOT, hash]) = orphans_of(&mut msg).map(|orphans| &orphans[..]) else { return Some((msg, payload)) };
    let gfids = cx.orphan_lists.fetched.take().filter(|(list, _)| list.hash == hash).map(|(list, _)| list.gfids).unwrap_or_default();
    Message::Orphans(Paging::Request { hash, at: gfids.len() }).send(cx, from);
    cx.orphan_lists.fetched = Some((List { hash, gfids, used: cx.now }, (msg, payload)));
    None
}

/// Returns the message that has waited for this page, if it is the last.
pub fn on_paging(cx: &mut Cx, from: BrickId, paging: Paging) -> Option<Whole> {
    let answer = match paging {
        Paging::Request { hash, at } => {
            let rest = cx.orphan_lists.offered.as_ref().filter(|(list, _)| list.hash == hash)?.0.gfids.get(at..)?;
            Paging::Page { hash, at, gfids: rest.chunks(PAGE_MAX).next()?.to_vec(), is_last: rest.len() <= PAGE_MAX }
        }
        Paging::Page { hash, at, gfids, is_last } => {
            let (list, _) = cx.orphan_lists.fetched.as_mut().filter(|(list, _)| (list.hash, list.gfids.len()) == (hash, at))?;
            list.gfids.extend(gfids);
            if is_last {
                let (list, (mut msg, payload)) = cx.orphan_lists.fetched.take()?;
                *orphans_of(&mut msg)? = list.gfids;
                return Some((msg, payload));
            }
            Paging::Request { hash, at: list.gfids.len() }
        }
    };
    Message::Orphans(answer).send(cx, from);
    None
}

const fn orphans_of(msg: &mut PeerMsg) -> Option<&mut Vec<Gfid>> {
    if let PeerMsg::TookOver { orphans, .. } | PeerMsg::JoinReady { orphans, .. } = msg { Some(orphans) } else { None }
}

/// Frees the lists whose message is no longer repeated.
pub fn expire(cx: &mut Cx) {
    let is_stale = |list: &List| cx.now.since(list.used) >= cx.timing.grace;
    cx.orphan_lists.offered.take_if(|(list, _)| is_stale(list));
    cx.orphan_lists.fetched.take_if(|(list, _)| is_stale(list));
}
