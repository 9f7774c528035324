//! What lies in neighbouring buckets, for who moves them to another group.

use crate::heal::HealStore;
use brickraft_vocabulary::fop::{Bucket, Errno, FopResult, Gfid, Reply};

/// Most objects of one answer.
const ANSWER_MAX: usize = 1024;

/// The objects that fill an answer. A file handle has only the first half of a gfid, and asks for the one object that follows it.
pub(super) fn answer_len(after: Option<Gfid>) -> usize {
    if after.is_some_and(|gfid| gfid.0[2..8] != [0; 6] && gfid.0[8..] == [0; 8]) { 1 } else { ANSWER_MAX }
}

/// The objects of the buckets `first..=last` after `after`. Whether they are open the store does not know.
pub(super) fn objects(store: &mut impl HealStore, (first, last): (u16, u16), after: Option<Gfid>) -> FopResult {
    let (mut found, max) = (Vec::new(), answer_len(after));
    let begin = after.map_or(first, |gfid| gfid.bucket().0.max(first));
    for part in begin.to_be_bytes()[0]..=last.to_be_bytes()[0] {
        let mut buckets = if first == last { vec![Bucket(first)] } else { store.heal_filled(part)? };
        buckets.sort_unstable();
        for bucket in buckets.into_iter().filter(|Bucket(b)| (begin..=last).contains(b)) {
            let mut after = after.filter(|gfid| gfid.bucket() == bucket);
            loop {
                let objects = store.heal_objects(bucket, after, max)?;
                after = objects.last().copied();
                let is_end = objects.len() < max;
                for gfid in objects {
                    match store.heal_stat(gfid) {
                        Ok((attr, _)) if !gfid.is_top() && gfid != Gfid::INTENTS => found.push((gfid, attr.kind, false)),
                        // A directory that was taken away behind the brick's back.
                        Ok(_) | Err(Errno::ENOENT) => {}
                        Err(e) => return Err(e),
                    }
                }
                if found.len() >= max {
                    return Ok(Reply::Objects(found));
                }
                if is_end {
                    break;
                }
            }
        }
    }
    Ok(Reply::Objects(found))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::{BrickMeta, BrickStore, DirStore, OpCtx, SimStore};
    use brickraft_vocabulary::fop::{FileKind, Fop};

    const COUNT: u16 = 1500;

    fn list(store: &mut impl BrickStore) {
        let gfid = |n: u16| {
            let mut rest = [1; 14];
            rest[12..].copy_from_slice(&n.to_be_bytes());
            Gfid::in_bucket(Bucket(if n < 1200 { 0x1234 } else { n }), rest)
        };
        for n in 0..COUNT {
            let name = format!("f{n}").into();
            let (parent, mode, uid, gid) = (Gfid::ROOT, 0o644, 0, 0);
            let fop = Fop::Create { parent, name, gfid: gfid(n), mode, uid, gid, open: false };
            store.apply(&fop, &OpCtx::default()).expect("made");
        }
        let mut all = |first, last| {
            let (mut all, mut after) = (Vec::new(), None);
            loop {
                match store.query(&Fop::Objects { first, last, after }) {
                    Ok(Reply::Objects(objects)) if objects.is_empty() => return all,
                    Ok(Reply::Objects(objects)) => all.extend(objects),
                    other => panic!("{other:?}"),
                }
                after = all.last().map(|(gfid, ..)| *gfid);
            }
        };
        let mut expected: Vec<_> = (0..COUNT).map(|n| (gfid(n), FileKind::File, false)).collect();
        expected.sort_unstable_by_key(|(gfid, ..)| *gfid);
        assert_eq!(all(0, u16::MAX), expected);
        expected.retain(|(gfid, ..)| (1210..=0x1234).contains(&gfid.bucket().0));
        assert_eq!(all(1210, 0x1234), expected);
        assert_eq!(all(5, 6), []);
    }

    #[test]
    #[ignore = "needs root"]
    fn buckets_tell_what_they_hold() {
        list(&mut SimStore::new(BrickMeta::default()));
        let dir = tempfile::tempdir().expect("temporary directory");
        DirStore::create(dir.path(), BrickMeta::default()).expect("create");
        list(&mut DirStore::open(dir.path()).expect("open"));
    }
}
