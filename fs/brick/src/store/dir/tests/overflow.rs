//! A directory [`Gfid::FAR`] whose names overflow into shards.

use super::*;
use brickraft_vocabulary::level::FormatLevel;
use brickraft_vocabulary::pointer::far_name;

const FAR: Gfid = Gfid::FAR;

impl InDir {
    pub(super) fn lower_threshold(&mut self) {
        self.far_bytes_max = 0;
        self.reopen();
    }

    pub(super) fn raise_level(&self) {
        DirStore::raise_format_level(&self.path(), conformance::meta(), FormatLevel::V4).unwrap();
    }

    fn must(&mut self, fops: impl IntoIterator<Item = Fop>) {
        fops.into_iter().for_each(|fop| drop(self.store().apply(&fop, &CTX).unwrap()));
    }

    fn in_shard(&self, n: u16) -> PathBuf {
        self.path().join(String::from_utf8(far_overflow_path(far(n).as_bytes()).unwrap()).unwrap())
    }
}

/// A brick that overflows after the changes `before`.
fn overflowing(before: impl IntoIterator<Item = Fop>) -> InDir {
    let mut b = new();
    b.lower_threshold();
    b.must(before);
    b.raise_level();
    b
}

/// Names of one bucket.
pub(super) fn far(n: u16) -> String {
    String::from_utf8(far_name(id(1), Gfid(u128::from(n).to_be_bytes())).into()).unwrap()
}

fn link(n: u16) -> Fop {
    Fop::Link { gfid: id(1), parent: FAR, name: far(n).into() }
}

fn unlink(n: u16) -> Fop {
    Fop::Unlink { parent: FAR, name: far(n).into() }
}

#[test]
#[ignore = "needs root"]
fn conforms() {
    conformance::run(&mut || overflowing([]));
}

#[test]
#[ignore = "needs root"]
fn only_a_large_directory_at_level_4_overflows_and_its_files_outlive_the_brick() {
    let (mut small, mut b) = (new(), overflowing([create(FAR, &far(1), id(1))]));
    small.raise_level();
    small.must([create(FAR, &far(1), id(1))]);
    assert!([&small, &b].iter().all(|b| !b.path().join(".brickraft/overflow").exists()));
    b.must([mkdir(FAR, &far(2), id(2)), mkdir(id(2), "sub", id(3)), mkdir(FAR, "intents", Gfid::INTENTS)]);
    assert!(b.path().join(".brickraft/far/intents").exists());
    let plain = PlainBrick::look(&b.path()).unwrap();
    assert_eq!((plain.find(id(3)), plain.far_objects().unwrap().map(Result::unwrap).count()), (Some(b.in_shard(2).join("sub")), 2));
    b.store = None;
    let mut store = open(&b.path());
    assert!(store.heal_stat(id(3)).is_ok() && !prefetch::Loader::new(store.index.root()).unwrap().may_be_nameless(id(3)));
    store.release().unwrap();
    // The shard's number is part of the format.
    assert!(b.path().join(format!("lost+found/brick-0000000000000007-overflow/ca/{}/sub", far(2))).exists());
}

#[test]
#[ignore = "needs root"]
fn a_listing_shows_each_name_once_across_changes_and_restarts() {
    let mut b = overflowing([create(FAR, &far(0), id(1))].into_iter().chain((1..50).map(link)));
    b.must((50..1500).map(link));
    let shards = b.path().join(".brickraft/overflow").read_dir().unwrap();
    assert!((6..20).contains(&shards.map(|shard| shard.unwrap().path().read_dir().unwrap().count()).max().unwrap()));
    assert!(matches!(conformance::data(b.store(), DataOp::Fsync { gfid: FAR, data_only: false }), DataDone::Synced(Ok(()))));
    let (mut seen, mut cookie) = (Vec::new(), 0);
    for page in 0..1000 {
        let (for_heal, next) = b.store().heal_entries(FAR, cookie, 7).unwrap();
        let list = Fop::ReadDir { gfid: FAR, cookie, bytes: 7 * 90, plus: false };
        let Ok(Reply::Entries { entries, end }) = b.store().query(&list) else { panic!("no listing") };
        assert!(entries.iter().map(|e| (&e.name, e.gfid)).eq(for_heal.iter().map(|e| (&e.name, e.gfid))));
        seen.extend(entries.iter().map(|entry| entry.name.clone()).filter(|name| *name < far(1500)));
        cookie = if end { 0 } else { entries[6].cookie };
        assert_eq!(cookie, next);
        if end {
            break;
        }
        b.must([Fop::Unlink { parent: FAR, name: entries[6].name.clone() }, link(1500 + page)]);
        if page % 64 == 0 {
            b.reopen();
        }
    }
    seen.sort();
    assert_eq!(seen, (0..1500).map(far).collect::<Vec<_>>());
}

#[test]
#[ignore = "needs root"]
fn an_fsync_covers_the_shards_that_have_changed() {
    let mut b = overflowing([]);
    b.must([create(FAR, &far(1), id(1)), mkdir(FAR, &far(2), id(2)), create(id(2), "f", id(3))]);
    let shards = [1, 2].map(|n| b.in_shard(n).parent().unwrap().metadata().unwrap().ino());
    let covered = |b: &mut InDir, gfid| {
        let DirStore { durability, index, .. } = b.store();
        let fsyncs = durability.syncs.prepare(index, 0, gfid, false).unwrap().unwrap();
        shards.map(|shard| fsyncs.iter().any(|(_, file, _)| file.metadata().unwrap().ino() == shard))
    };
    assert_eq!([id(1), id(3), FAR, FAR].map(|gfid| covered(&mut b, gfid)), [[true, false], [false, true], [true; 2], [false; 2]]);
    b.must([unlink(1)]);
    assert_eq!(covered(&mut b, FAR), [true, false]);
    b.reopen();
    assert_eq!(covered(&mut b, FAR), [true; 2]);
}

#[test]
#[ignore = "needs root"]
fn a_heal_changes_names_in_shards() {
    let mut b = overflowing([create(FAR, &far(1), id(1))]);
    let (names, paths, store) = ([2, 3, 4].map(|n| name(&far(n))), [2, 3, 4].map(|n| b.in_shard(n)), b.store());
    store.heal_link(FAR, &names[0], id(1)).unwrap();
    store.heal_place_dir(id(2), FAR, &names[1]).unwrap();
    store.heal_place_dir(id(2), FAR, &names[2]).unwrap();
    assert_eq!(paths.each_ref().map(|path| gfid_of(path)), [Some(id(1)), None, Some(id(2))]);
    std::fs::write(&paths[1], "foreign").unwrap();
    assert_eq!(names.each_ref().map(|name| store.heal_lookup(FAR, name).unwrap().unwrap().gfid), [id(1), STRANGER, id(2)]);
    names[..2].iter().for_each(|name| store.heal_unlink(FAR, name).unwrap());
    store.heal_remove(id(2)).unwrap();
    assert!(paths.iter().all(|path| !path.exists()) && b.path().join(format!(".brickraft/lost/0-{}", far(3))).exists());
}

#[test]
#[ignore = "needs root"]
fn a_change_that_is_cut_happened_wholly_or_not_at_all() {
    let (new_path, old) = (far_overflow_path(far(9).as_bytes()).unwrap(), || [create(FAR, &far(1), id(1)), mkdir(FAR, &far(2), id(2))]);
    let moved = |from, to, flags| rename(FAR, &far(from), FAR, &far(to), flags);
    // These create `overflow` itself.
    cut_everywhere([create(FAR, &far(9), id(9)), mkdir(FAR, &far(9), id(9)), moved(2, 9, 0)], &new_path, || overflowing(old()));
    let rmdir = Fop::RmDir { parent: FAR, name: far(4).into() };
    cut_everywhere([link(9), unlink(3), rmdir, moved(1, 3, 0), moved(3, 1, 0), moved(2, 4, RENAME_EXCHANGE)], &new_path, || {
        let mut b = overflowing(old());
        b.must([create(FAR, &far(3), id(3)), mkdir(FAR, &far(4), id(4))]);
        b
    });
}
