//! Paging through a bucket that is too large to be sorted in memory.

use super::*;
use std::collections::BTreeSet;

pub(super) const BUCKET: Bucket = Bucket(7);

/// Creates files in the root, named after their gfids.
pub(super) fn add_files(store: &mut DirStore, rng: &mut SmallRng, count: usize) -> BTreeSet<Gfid> {
    let gfids = (0..count).map(|_| Gfid::in_bucket(BUCKET, rng.random()));
    gfids.inspect(|gfid| drop(store.apply(&create(Gfid::ROOT, &gfid.to_string(), *gfid), &CTX).unwrap())).collect()
}

#[test]
#[ignore = "needs root"]
fn pages_follow_a_changing_bucket_also_without_temporary_files() {
    let (mut b, rng) = (new(), &mut SmallRng::seed_from_u64(1));
    let (mut all, mut after) = (add_files(b.store(), rng, 900), None);
    for round in 0..60 {
        let page = b.store().heal_objects(BUCKET, after, 100).unwrap();
        assert!(page.iter().eq(all.iter().filter(|gfid| Some(**gfid) > after).take(100)), "round {round}");
        after = page.last().copied();
        all.extend(add_files(b.store(), rng, 20));
        for gfid in all.iter().copied().step_by(50).collect::<Vec<_>>() {
            b.store().apply(&Fop::Unlink { parent: Gfid::ROOT, name: gfid.to_string().into() }, &CTX).unwrap();
            all.remove(&gfid);
        }
    }
    b.reopen();
    std::fs::remove_dir(b.path().join(".brickraft/tmp")).unwrap();
    assert_eq!(b.store().heal_objects(BUCKET, None, usize::MAX), Ok(all.into_iter().collect()));
}

#[test]
#[ignore = "needs root"]
fn file_handles_search_the_listing_that_a_worker_has_read() {
    let mut b = new();
    let all = add_files(b.store(), &mut SmallRng::seed_from_u64(2), 700);
    let half = |gfid: Gfid| Gfid((u128::from_be_bytes(gfid.0) >> 64 << 64).to_be_bytes());
    let handle = |gfid| Fop::Objects { first: BUCKET.0, last: BUCKET.0, after: Some(half(gfid)) };
    assert!(b.store().prefetch(1, Access::Fop(&handle(*all.last().unwrap()))));
    cold::wait(b.store(), 1);
    // Only another read of the directory would find it.
    let planted = Gfid::in_bucket(BUCKET, [0xff; 14]);
    sys::create_file(b.store().index.private(), &crate::store::dir::namespace::index::leaf_path(planted), 0o600).unwrap();
    for gfid in all.into_iter().rev() {
        assert_eq!(b.store().query(&handle(gfid)), Ok(Reply::Objects(vec![(gfid, FileKind::File, false)])));
    }
    assert_eq!(b.store().query(&handle(planted)), Ok(Reply::Objects(Vec::new())));
}
