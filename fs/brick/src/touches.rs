//! The effects of an operation on each object that it names, for the order on a disk, heals, checkpoints and the checks of answers.

use brickraft_vocabulary::fop::{Fop, Gfid};
use brickraft_vocabulary::internal::effects::{Change, Effects, NameChange, Named};

/// What an operation does to an object that it names.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Touch {
    /// Looks at it.
    Look,
    /// Waits for what came before it, and changes nothing.
    Sync,
    /// Changes names in the directory. Its mtime is the operation's time.
    Names,
    /// Makes it. Its mtime is the operation's time.
    Make,
    /// Changes attributes, extended attributes or how many names it has.
    Attributes,
    /// Writes the payload there. The mtime is the operation's time.
    Write { offset: u64 },
    /// Changes what is read in this range, or will be once the file is longer.
    Range { start: u64, end: u64 },
}

/// The objects that an operation names. What stands behind a name that it takes away or moves is found out when its turn comes.
pub(crate) fn touches(fop: &Fop) -> impl Iterator<Item = (Gfid, Touch)> + use<> {
    let one = |gfid, touch| [Some((gfid, touch)), None];
    let named = match fop.effects() {
        Effects::None | Effects::Close(_) | Effects::Lock(..) => [None, None],
        Effects::Lookup((gfid, _)) | Effects::Query(gfid, _) => one(gfid, Touch::Look),
        Effects::Sync(gfid) => one(gfid, Touch::Sync),
        Effects::Names(NameChange::Add((parent, _), gfid, named)) => {
            [Some((parent, Touch::Names)), Some((gfid, if named == Named::Existing { Touch::Attributes } else { Touch::Make }))]
        }
        Effects::Names(NameChange::Remove((parent, _), _)) => one(parent, Touch::Names),
        Effects::Names(NameChange::Move((from, _), (to, _), _)) => [Some((from, Touch::Names)), Some((to, Touch::Names))],
        Effects::Change(gfid, Change::Write(offset)) => one(gfid, Touch::Write { offset }),
        Effects::Change(gfid, change) => one(gfid, change.range(0).map_or(Touch::Attributes, |(start, end)| Touch::Range { start, end })),
    };
    named.into_iter().flatten()
}

/// The objects on a disk that an operation names, directories first.
pub fn named_objects(fop: &Fop) -> impl Iterator<Item = Gfid> + use<> {
    touches(fop).map(|(gfid, _)| gfid)
}

/// True for what goes to every brick: it changes something, or makes it durable.
#[must_use]
pub fn is_change(fop: &Fop) -> bool {
    touches(fop).any(|(_, touch)| touch != Touch::Look)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::heal::{ExactAttr, HealStore};
    use crate::store::{BrickMeta, BrickStore, DataDone, DataOp, OpCtx, SimStore};
    use brickraft_vocabulary::fop::{FALLOC_KEEP_SIZE, FALLOC_PUNCH_HOLE, FileKind, LockHow, SetAttr, TimeSpec};
    use brickraft_vocabulary::locks::Lock;
    use bytes::Bytes;
    use std::collections::BTreeMap;

    const DIR: Gfid = Gfid([3; 16]);
    const FILE: Gfid = Gfid([4; 16]);
    const NEW: Gfid = Gfid([5; 16]);
    const PAYLOAD: &[u8] = b"payload";

    fn early() -> OpCtx {
        OpCtx { time: TimeSpec { sec: 1, nsec: 0 } }
    }

    fn name(text: &'static str) -> Bytes {
        Bytes::from_static(text.as_bytes())
    }

    /// Every operation, with names and objects that [`store`] has.
    fn all() -> Vec<Fop> {
        let (parent, gfid) = (DIR, FILE);
        let (mode, uid, gid) = (0o644, 0, 0);
        let lock = Lock { owner: 1, flock: false, exclusive: true, start: 0, end: 1, pid: 1 };
        vec![
            Fop::Lookup { parent, name: name("file") },
            Fop::GetAttr { gfid },
            Fop::ReadLink { gfid },
            Fop::Read { gfid, offset: 0, len: 4 },
            Fop::ReadDir { gfid: DIR, cookie: 0, bytes: 4096, plus: true },
            Fop::StatFs,
            Fop::GetXattr { gfid, name: name("user.a") },
            Fop::ListXattr { gfid },
            Fop::Lseek { gfid, offset: 0, whence: 3 },
            Fop::Open { gfid, flags: 0 },
            Fop::Release { gfid },
            Fop::Create { parent, name: name("new"), gfid: NEW, mode, uid, gid, open: false },
            Fop::MkNod { parent, name: name("new"), gfid: NEW, kind: FileKind::Fifo, mode, rdev: 0, uid, gid },
            Fop::MkDir { parent, name: name("new"), gfid: NEW, mode, uid, gid },
            Fop::Symlink { parent, name: name("new"), gfid: NEW, target: name("file"), uid, gid },
            Fop::Link { gfid, parent, name: name("new") },
            Fop::Unlink { parent, name: name("file") },
            Fop::RmDir { parent, name: name("empty") },
            Fop::Rename { parent, name: name("file"), new_parent: Gfid::ROOT, new_name: name("moved"), flags: 0 },
            Fop::SetAttr { gfid, set: SetAttr { size: Some(4), ..SetAttr::default() } },
            Fop::Write { gfid, offset: 2 },
            Fop::Fallocate { gfid, offset: 1, len: 3, mode: FALLOC_KEEP_SIZE | FALLOC_PUNCH_HOLE },
            Fop::SetXattr { gfid, name: name("user.b"), value: name("b"), flags: 0 },
            Fop::RemoveXattr { gfid, name: name("user.a") },
            Fop::Fsync { gfid, data_only: false },
            Fop::Append { gfid },
            Fop::Lock { gfid, hold: 1, lock, how: LockHow::Test },
            Fop::KeepLocks { hold: 1 },
            Fop::Point { parent, name: name("new"), gfid: NEW, to: Gfid([7; 16]), kind: FileKind::Dir },
            Fop::Leave { parent, name: name("file"), gfid },
            Fop::Objects { first: 0, last: u16::MAX, after: None },
            Fop::Changes { first: 0, last: u16::MAX, since: 0 },
            Fop::Inspect { gfid, query: brickraft_vocabulary::inspection::Inspection::Stat },
            brickraft_vocabulary::stripe::StripeOp::Get.on(gfid),
            brickraft_vocabulary::project::ProjectOp::Get.on(gfid),
        ]
    }

    /// `/dir` with `file` and `empty`, all of the first second.
    fn store() -> SimStore {
        let mut s = SimStore::new(BrickMeta::default());
        let (uid, gid) = (0, 0);
        let made = [
            Fop::MkDir { parent: Gfid::ROOT, name: name("dir"), gfid: DIR, mode: 0o755, uid, gid },
            Fop::MkDir { parent: DIR, name: name("empty"), gfid: Gfid([6; 16]), mode: 0o755, uid, gid },
            Fop::Create { parent: DIR, name: name("file"), gfid: FILE, mode: 0o600, uid, gid, open: false },
            Fop::SetXattr { gfid: FILE, name: name("user.a"), value: name("a"), flags: 0 },
        ];
        for fop in made {
            s.apply(&fop, &early()).unwrap_or_else(|e| panic!("{fop:?}: {e}"));
        }
        s.heal_write(FILE, 0, &Bytes::from_static(b"0123456789")).expect("write");
        let (attr, _) = s.heal_stat(FILE).expect("stat");
        s.heal_set_attr(FILE, &ExactAttr { mtime: early().time, ..ExactAttr::from(&attr) }).expect("set the time");
        s
    }

    type Seen = (TimeSpec, u32, u32, Vec<(Bytes, Bytes)>, Vec<Bytes>, Bytes);

    /// What there is, by object.
    fn picture(s: &mut SimStore) -> BTreeMap<Gfid, Seen> {
        let mut all = BTreeMap::new();
        for gfid in [Gfid::ROOT, DIR, FILE, NEW] {
            let Ok((attr, _)) = s.heal_stat(gfid) else { continue };
            let names = s.heal_entries(gfid, 0, 100).map(|(e, _)| e.into_iter().map(|e| e.name).collect()).unwrap_or_default();
            let data = if attr.kind == FileKind::File { s.heal_read(gfid, 0, 100).expect("read") } else { Bytes::new() };
            all.insert(gfid, (attr.mtime, attr.mode, attr.nlink, s.heal_xattrs(gfid).expect("attributes"), names, data));
        }
        all
    }

    #[test]
    fn every_operation_is_listed() {
        let numbers: Vec<u8> = all().iter().map(|fop| postcard::to_vec(fop).expect("encode")[0]).collect();
        let count = u8::try_from(numbers.len()).expect("few");
        assert_eq!(numbers, (0..count).collect::<Vec<_>>());
        // Zeros decode as any operation that there is.
        let next = [&[count][..], &[0; 256]].concat();
        assert!(postcard::take_from_bytes::<Fop>(&next).is_err(), "operation {count} is missing above, and perhaps in the table");
    }

    /// Each is done to a store: what differs then is what the table says, and nothing else.
    #[test]
    fn the_table_says_what_happens() {
        let time = TimeSpec { sec: 9, nsec: 0 };
        for fop in all() {
            let mut s = store();
            let before = picture(&mut s);
            match &fop {
                Fop::Write { gfid, offset } => {
                    s.submit(1, DataOp::Write { gfid: *gfid, offset: *offset, data: Bytes::from_static(PAYLOAD), time });
                    let mut done = Vec::new();
                    while done.is_empty() {
                        s.reap(&mut done);
                    }
                    assert!(matches!(done[..], [(1, DataDone::Write(Ok(_)))]), "{done:?}");
                }
                Fop::Fsync { .. } | Fop::Read { .. } | Fop::Append { .. } => continue,
                _ if is_change(&fop) => drop(s.apply(&fop, &OpCtx { time }).unwrap_or_else(|e| panic!("{fop:?}: {e}"))),
                _ => drop(s.query(&fop)),
            }
            let after = picture(&mut s);
            let told: BTreeMap<Gfid, Touch> = touches(&fop).collect();
            for gfid in [Gfid::ROOT, DIR, FILE, NEW] {
                let (was, is) = (before.get(&gfid), after.get(&gfid));
                // What stands behind a name is not named by the operation.
                let behind = gfid == FILE && matches!(fop, Fop::Unlink { .. } | Fop::Leave { .. } | Fop::Rename { .. });
                match told.get(&gfid) {
                    None | Some(Touch::Look | Touch::Sync) => assert!(was == is || behind, "{fop:?} changes {gfid}"),
                    Some(touch) => {
                        assert_ne!(was, is, "{fop:?} leaves {gfid}");
                        let is = is.expect("it is there");
                        assert!(
                            !matches!(touch, Touch::Names | Touch::Make | Touch::Write { .. }) || is.0 == time,
                            "{fop:?}: mtime of {gfid}"
                        );
                        let data = (was.map(|w| &w.5), &is.5);
                        match touch {
                            Touch::Names => assert_ne!(was.map(|w| &w.4), Some(&is.4), "{fop:?}"),
                            Touch::Make => assert!(was.is_none(), "{fop:?}"),
                            Touch::Attributes => assert_eq!(data.0, Some(data.1), "{fop:?}"),
                            Touch::Write { offset } => assert_eq!(&data.1[*offset as usize..][..PAYLOAD.len()], PAYLOAD),
                            Touch::Range { start, .. } => {
                                assert_eq!(data.0.expect("was there")[..*start as usize], data.1[..*start as usize])
                            }
                            Touch::Look | Touch::Sync => {}
                        }
                    }
                }
            }
        }
    }
}
