//! The servers refuse a confined client whatever it asks about objects outside its directory.

use super::require;
use crate::server::network::Network;
use brickraft_vocabulary::fop::Attr;
use brickraft_vocabulary::fop::{Errno, FileKind, Fop, Gfid, Reply, SetAttr, TimeSpec};
use brickraft_vocabulary::group::ReplicaError;
use brickraft_vocabulary::inspection::Inspection;
use brickraft_vocabulary::intent::{Intent, Link, Part};
use brickraft_vocabulary::pointer::far_name;
use brickraft_vocabulary::project::{ProjectId, ProjectOp};
use brickraft_vocabulary::steps::Step;
use brickraft_vocabulary::wire::{Behind, ClientHello, ClientMessage, DirectRead, NoticeHello, ServerMessage, SeveralAnswer};
use brickraft_volume::network::Network as _;
use brickraft_volume::record::VolumeView;
use bytes::Bytes;
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(5);

/// Operations on the file `secret` in `dir`, and on what all tenants share.
fn forbidden(own: Gfid, dir: Gfid, gfid: Gfid) -> Vec<Fop> {
    let (name, new, far) = (|| Bytes::from_static(b"secret"), Gfid::in_bucket(dir.bucket(), [7; 14]), || far_name(dir, Gfid::ROOT));
    let create = |parent, name, gfid| Fop::Create { parent, name, gfid, mode: 0o644, uid: 0, gid: 0, open: false };
    let link = Link { parent: dir, name: name(), object: gfid, kind: FileKind::File };
    let mut all = vec![
        Fop::GetAttr { gfid },
        Fop::Read { gfid, offset: 0, len: 1 },
        Fop::Write { gfid, offset: 0 },
        Fop::SetAttr { gfid, set: SetAttr { size: Some(0), ..SetAttr::default() } },
        Fop::Lookup { parent: dir, name: name() },
        Fop::Unlink { parent: dir, name: name() },
        Fop::Link { gfid, parent: own, name: name() },
        Fop::Point { parent: own, name: name(), gfid: new, to: gfid, kind: FileKind::File },
        Fop::Rename { parent: dir, name: name(), new_parent: own, new_name: name(), flags: 0 },
        Fop::Rename { parent: own, name: name(), new_parent: dir, new_name: name(), flags: 0 },
        Fop::Rename { parent: Gfid::FAR, name: far(), new_parent: own, new_name: name(), flags: 0 },
        Fop::Unlink { parent: Gfid::FAR, name: "gate".into() },
        Fop::Lookup { parent: Gfid::FAR, name: far() },
        Fop::Lookup { parent: Gfid::FAR, name: far_name(gfid, new) },
        Fop::Inspect { gfid, query: Inspection::Allocated { offset: 0, end: 4096 } },
        Fop::Inspect { gfid: own, query: Inspection::ORPHANS },
        create(dir, "new".into(), new),
        create(own, name(), gfid),
        create(Gfid::FAR, far_name(new, own), new),
        Intent { gfid: new, pointer: new, part: Part::Remove(link) }.record(),
        ProjectOp::Relabel { from: ProjectId::ROOT, to: ProjectId::of(own) }.on(gfid),
        Fop::Objects { first: 0, last: u16::MAX, after: None },
    ];
    all.extend([dir, Gfid::ROOT, Gfid::FAR, Gfid::INTENTS].map(|gfid| Fop::ReadDir { gfid, cookie: 0, bytes: 4096, plus: true }));
    all
}

/// Speaks the protocol itself, from a host that is confined to `own`. `secret` lies in `dir`, in the same bucket.
pub fn check(view: &VolumeView, own: Gfid, dir: Gfid, secret: &Attr) {
    let group = &view.groups[view.volume.buckets.group_of(dir.bucket())];
    let (epoch, session, gfid, bucket) = (group.epoch, 7, secret.gfid, dir.bucket().0);
    let hello = ClientHello { brick: group.primary, session, silence_ms: None, key: None, was_alone: None, reclaims: None };
    let mut connection = Network.connect(&view.bricks[&group.primary], &hello, TIMEOUT).expect("nothing has failed");
    let mut call = |message: ClientMessage| connection.call(&message.encode(Behind::default()), &[], &mut |_| true).expect("an answer").0;
    let listing = Fop::Objects { first: bucket, last: bucket, after: None };
    for (op, fop) in (1..).step_by(2).zip(forbidden(own, dir, gfid).into_iter().chain([listing.clone()])) {
        let single = call(ClientMessage::Op { op, acked: 0, retry: false, epoch, fence: 0, fop: fop.clone() });
        let steps = vec![Step::Late { fop: fop.clone(), bytes: 0, time: TimeSpec::default() }];
        let deferred = call(ClientMessage::Several { first: op + 1, acked: 0, retry: false, epoch, steps });
        let deferred = postcard::from_bytes::<SeveralAnswer>(&deferred)
            .expect("an answer")
            .and_then(|mut all| all.remove(0).0.map_err(ReplicaError::Errno));
        for answer in [postcard::from_bytes::<ServerMessage>(&single).expect("an answer"), deferred] {
            let is_safe = match &answer {
                Ok(Reply::Objects(found)) if fop == listing => found.iter().all(|(object, ..)| ![dir, gfid].contains(object)),
                other => *other == Err(ReplicaError::Errno(Errno::EACCES)),
            };
            require!(is_safe, "{fop:?} of a confined client was answered with {answer:?}");
        }
    }
    let read =
        postcard::to_vec(&DirectRead { epoch, gfid, offset: 0, len: 1, size: secret.size, mtime: secret.mtime }).expect("plain data");
    for &brick in &group.in_sync {
        let mut direct =
            Network.connect_to_read(&view.bricks[&brick], &NoticeHello { brick, session, key: None }, TIMEOUT).expect("it runs");
        require!(direct.call(&read, &[], &mut |_| true).is_err(), "a direct read of a confined client was answered");
    }
}
