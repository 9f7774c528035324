//! Seals and held objects.

use super::*;
use crate::store::seals::{Digests, Evidence, FIRST_VERSION, NameCheck, Retention, Seal, SealCall, SealReturn, SealStore, Stamp};
use std::os::unix::fs::PermissionsExt;

fn evidence(b: &mut InDir, gfid: Gfid) -> Evidence {
    match b.store().execute(&SealCall::Inspect { gfid, lists: true }) {
        Ok(SealReturn::Evidence(evidence)) => evidence,
        other => panic!("{gfid}: {other:?}"),
    }
}

fn set_xattr(gfid: Gfid, key: &str) -> Fop {
    Fop::SetXattr { gfid, name: name(key), value: name("value"), flags: 0 }
}

fn chown(gfid: Gfid) -> Fop {
    Fop::SetAttr { gfid, set: SetAttr { uid: Some(5), ..SetAttr::default() } }
}

fn sealed() -> InDir {
    filled(true)
}

fn filled(has_seals: bool) -> InDir {
    let mut b = new();
    if has_seals {
        b.store().enable();
    }
    let dirs = [mkdir(Gfid::ROOT, "d", id(1)), mkdir(id(1), "sub", id(2))];
    for fop in dirs.into_iter().chain([create(id(1), "f", id(3)), create(Gfid::ROOT, "g", id(4)), set_xattr(id(3), "user.a")]) {
        b.store().apply(&fop, &CTX).unwrap();
    }
    b
}

#[test]
#[ignore = "needs root"]
fn a_change_keeps_the_seals_and_a_crash_breaks_none() {
    let changes = [
        create(id(1), "new", id(5)),
        create(id(1), "f", id(5)),
        mkdir(id(1), "new", id(5)),
        Fop::Link { gfid: id(4), parent: id(1), name: name("new") },
        Fop::Unlink { parent: id(1), name: name("f") },
        Fop::RmDir { parent: id(1), name: name("sub") },
        Fop::RmDir { parent: Gfid::ROOT, name: name("d") },
        rename(id(1), "f", id(1), "new", 0),
        rename(id(1), "f", Gfid::ROOT, "g", 0),
        rename(id(1), "sub", Gfid::ROOT, "g", RENAME_EXCHANGE),
        set_xattr(id(1), "user.b"),
        Fop::RemoveXattr { gfid: id(3), name: name("user.a") },
        chown(id(3)),
    ];
    for fop in changes {
        for n in 0.. {
            let mut b = sealed();
            crash::arm(Some(n));
            let is_killed = catch_unwind(AssertUnwindSafe(|| b.store().apply(&fop, &CTX))).is_err();
            crash::arm(None);
            b.reopen();
            b.store().enable();
            for gfid in tree(b.store()).into_values().map(|(attr, ..)| attr.gfid).chain([Gfid::ROOT]) {
                let found = evidence(&mut b, gfid);
                assert!(!found.is_broken() && (is_killed || found.is_verified()), "{fop:?} at {n}: {gfid} has {found:?}");
            }
            if !is_killed {
                break;
            }
        }
    }
}

#[test]
#[ignore = "needs root"]
fn later_changes_do_not_hide_damage() {
    type Damage = fn(&Path);
    let cases: [(Damage, Gfid, Fop); 4] = [
        (|file| std::fs::remove_file(file).unwrap(), id(1), create(id(1), "new", id(5))),
        (|file| std::fs::set_permissions(file, PermissionsExt::from_mode(0o666)).unwrap(), id(3), chown(id(3))),
        (|file| rustix::fs::removexattr(file, "user.a").unwrap(), id(3), set_xattr(id(3), "user.b")),
        (|file| rustix::fs::removexattr(file, crate::store::XATTR_GFID).unwrap(), id(3), chown(id(3))),
    ];
    for (damage, gfid, change) in cases {
        let mut b = sealed();
        damage(&b.path().join("d/f"));
        b.store().apply(&change, &CTX).unwrap();
        assert!(evidence(&mut b, gfid).is_broken(), "{change:?}");
    }
}

#[test]
#[ignore = "needs root"]
fn what_a_heal_removes_is_held_with_its_path_until_it_expires() {
    for (retention, expected) in [(Some(Retention::None), ["", ""]), (None, ["/d/f", ""]), (Some(Retention::Permanent), ["/d/f"; 2])] {
        let mut b = sealed();
        let (brick, store) = (PlainBrick::look(&b.path()).unwrap(), b.store());
        retention.map(|retention| store.execute(&SealCall::Retain { gfids: vec![id(1)], retention })).transpose().unwrap();
        store.heal_to_limbo(id(1)).unwrap();
        store.heal_unlink(id(1), b"f").and_then(|()| store.heal_remove(id(3))).unwrap();
        let held = [0, i64::MAX].map(|sec| {
            assert_eq!(store.expire_held(TimeSpec { sec, nsec: 0 }).is_some(), retention == Some(Retention::Permanent));
            brick.held().unwrap().into_iter().map(|object| object.path).collect::<String>()
        });
        assert_eq!(held, expected);
    }
}

#[test]
#[ignore = "needs root"]
fn a_restart_in_the_middle_of_a_removal_does_not_cancel_a_permanent_hold() {
    let mut b = sealed();
    b.store().execute(&SealCall::Retain { gfids: vec![id(1)], retention: Retention::Permanent }).unwrap();
    b.store().heal_to_limbo(id(1)).unwrap();
    b.reopen();
    b.store().heal_unlink(id(1), b"f").unwrap();
    b.reopen();
    b.store().execute(&SealCall::Retain { gfids: vec![id(3)], retention: Retention::None }).unwrap();
    b.store().heal_remove(id(3)).unwrap();
    let held = PlainBrick::look(&b.path()).unwrap().held().unwrap();
    assert_eq!(held.iter().map(|object| (&*object.path, object.is_permanent)).collect::<Vec<_>>(), [("/d/f", true)]);
    assert!(b.path().join(format!(".brickraft/held/pending/{}", id(3))).symlink_metadata().is_err());
}

#[test]
#[ignore = "needs root"]
fn an_index_entry_with_a_damaged_name_is_replaced() {
    let mut b = sealed();
    let entry = b.path().join(format!(".brickraft/index/00/03/{}", id(3)));
    std::fs::rename(&entry, entry.with_file_name("damaged")).unwrap();
    assert!(evidence(&mut b, id(1)).is_verified());
    assert_eq!(b.store().heal_stat(id(3)).map(|(attr, _)| attr.nlink), Ok(1));
}

#[test]
#[ignore = "needs root"]
fn a_listing_removes_an_index_entry_of_another_bucket_unless_it_is_the_only_one() {
    let mut b = sealed();
    let [own, misplaced, only, moved] =
        [(3, 3), (2, 3), (4, 4), (2, 4)].map(|(bucket, n)| b.path().join(format!(".brickraft/index/00/{bucket:02}/{}", id(n))));
    std::fs::hard_link(own, misplaced).and_then(|()| std::fs::rename(only, &moved)).unwrap();
    assert_eq!(b.store().heal_objects(id(2).bucket(), None, 10), Ok(vec![id(2)]));
    assert_eq!((b.store().heal_stat(id(3)).map(|(attr, _)| attr.nlink), moved.exists()), (Ok(1), true));
}

#[test]
#[ignore = "needs root"]
fn a_file_in_the_place_of_one_of_the_bricks_directories_gives_way() {
    let places = ["index/00/03", "index/00", "index", "tmp", "orphans", "limbo", "far", "sums", "sums/03", "held/permanent", "overflow/00"];
    for (place, is_link) in places.into_iter().flat_map(|place| [(place, true), (place, false)]).chain([("lost", true)]) {
        let mut b = sealed();
        let (path, file) = (b.path().join(".brickraft").join(place), b.path().join("g"));
        b.store = None;
        std::fs::create_dir_all(&path).and_then(|()| std::fs::remove_dir_all(&path)).unwrap();
        if is_link { std::fs::hard_link(&file, &path) } else { std::fs::write(&path, "only copy") }.unwrap();
        b.reopen();
        b.store().enable();
        assert!(!path.is_file(), "{place}");
        assert!(evidence(&mut b, Gfid::ROOT).is_verified() && evidence(&mut b, id(1)).is_verified(), "{place}");
        assert_eq!([3, 4].map(|n| b.store().heal_stat(id(n)).map(|(attr, _)| attr.nlink)), [Ok(1); 2], "{place}");
        let lost = std::fs::read_dir(b.path().join(".brickraft/lost")).unwrap().map(|entry| std::fs::read(entry.unwrap().path()).unwrap());
        assert_eq!(lost.collect::<Vec<_>>(), Vec::from_iter((!is_link).then(|| b"only copy".to_vec())), "{place}");
    }
}

#[test]
#[ignore = "needs root"]
fn a_copy_that_has_lost_a_write_stays_behind_through_later_changes() {
    let mut b = sealed();
    let apply = |b: &mut InDir, seq, key| {
        *b.store().stamp() = Stamp::Operation(seq);
        b.store().apply(&set_xattr(id(3), key), &CTX).unwrap();
    };
    apply(&mut b, 1, "user.b");
    let (file, mut record) = (b.path().join("d/f"), [0; 64]);
    let len = rustix::fs::getxattr(&file, crate::store::XATTR_GFID, &mut record).unwrap();
    apply(&mut b, 2, "user.lost");
    assert!(!b.store().is_broken(id(3), true));
    rustix::fs::removexattr(&file, "user.lost").unwrap();
    rustix::fs::setxattr(&file, crate::store::XATTR_GFID, &record[..len], rustix::fs::XattrFlags::empty()).unwrap();
    apply(&mut b, 3, "user.c");
    *b.store().stamp() = Stamp::Unknown;
    b.store().heal_set_xattr(id(3), b"user.healed", Some(b"value")).unwrap();
    let found = evidence(&mut b, id(3));
    assert_eq!((found.is_verified(), found.recorded().version, found.has_lost_write), (true, 1, true));
    assert!(b.store().is_broken(id(3), false));
}

#[test]
#[ignore = "needs root"]
fn a_healed_directory_that_still_differs_loses_against_a_confirmed_source() {
    let cases = [(0, 0, true, 7), (1, 0, false, FIRST_VERSION), (0, 1, false, FIRST_VERSION), (1, 1, true, 0)];
    for (names, rights, is_unconfirmed, expected) in cases {
        let mut b = sealed();
        let own = evidence(&mut b, id(1)).recorded();
        let digests = own.digests.map(|digests| Digests { rights: digests.rights ^ rights, ..digests });
        let source = Seal { version: 7, is_unconfirmed, names: own.names.map(|sum| sum ^ names), digests, ..own };
        b.store().execute(&SealCall::TakeVersion { gfid: id(1), source }).unwrap();
        let found = evidence(&mut b, id(1));
        assert_eq!((found.is_verified(), found.recorded().version), (true, expected));
    }
}

#[test]
#[ignore = "needs root"]
fn a_name_that_is_lost_after_its_directory_was_verified_is_missed() {
    let mut b = sealed();
    assert_eq!(b.store().check_names(id(1)), NameCheck::Passed);
    b.store().apply(&create(id(1), "new", id(5)), &CTX).unwrap();
    std::fs::remove_file(b.path().join("d/f")).unwrap();
    assert_eq!(b.store().query(&Fop::Lookup { parent: id(1), name: name("f") }), Err(Errno::ENOENT));
    assert_eq!((b.store().take_broken(), b.store().check_names(id(1))), (vec![id(1)], NameCheck::Wrong));
}

fn forge_gfid(b: &InDir, path: &str, gfid: Gfid) {
    let (path, mut record) = (b.path().join(path), [0; 64]);
    let len = rustix::fs::getxattr(&path, crate::store::XATTR_GFID, &mut record).unwrap();
    record[..16].copy_from_slice(&gfid.0);
    rustix::fs::setxattr(&path, crate::store::XATTR_GFID, &record[..len], rustix::fs::XattrFlags::empty()).unwrap();
}

#[test]
#[ignore = "needs root"]
fn a_wrong_gfid_is_reported_and_replaced_from_the_index() {
    // The index is searched in the directory's bucket.
    let [file, dir] = [7, 8].map(|byte| Gfid::in_bucket(id(1).bucket(), [byte; 14]));
    let listing = |plus| Fop::ReadDir { gfid: id(1), cookie: 0, bytes: 4096, plus };
    let cases = [("a", file, id(4)), ("a", file, id(9)), ("b", dir, id(1)), ("b", dir, id(9)), ("f", id(3), id(4))];
    for (has_seals, (entry, right, forged)) in [false, true].into_iter().flat_map(|has_seals| cases.map(|case| (has_seals, case))) {
        for query in [Fop::Lookup { parent: id(1), name: name(entry) }, listing(false), listing(true)] {
            let mut b = filled(has_seals);
            [create(id(1), "a", file), mkdir(id(1), "b", dir)].iter().for_each(|fop| _ = b.store().apply(fop, &CTX).unwrap());
            let ask = |b: &mut InDir| {
                let shown = match b.store().query(&query) {
                    Ok(Reply::Entries { entries, .. }) => entries.iter().find(|found| found.name == entry).map(|found| found.gfid),
                    other => other.ok().as_ref().and_then(Reply::object),
                };
                (shown, b.store().take_broken().contains(&id(1)))
            };
            assert_eq!(ask(&mut b), (Some(right), false));
            forge_gfid(&b, &format!("d/{entry}"), forged);
            // Without a seal, it may be the index that is wrong about a gfid of no object.
            let expected = if forged == id(9) && !has_seals { Some(forged) } else { (entry != "f").then_some(right) };
            assert_eq!(ask(&mut b), (expected, true), "{entry} as {forged}, seals: {has_seals}, {query:?}");
        }
    }
}

#[test]
#[ignore = "needs root"]
fn a_change_of_an_entry_with_a_wrong_gfid_leaves_that_object_alone() {
    let changes = [Fop::Unlink { parent: id(1), name: name("f") }, rename(id(1), "new", id(1), "f", 0)];
    for (has_seals, change) in [false, true].into_iter().flat_map(|has_seals| changes.each_ref().map(|change| (has_seals, change))) {
        let mut b = filled(has_seals);
        b.store().apply(&create(id(1), "new", id(5)), &CTX).unwrap();
        forge_gfid(&b, "d/f", id(4));
        let _ = b.store().apply(change, &CTX);
        assert_eq!(b.store().heal_stat(id(4)).map(|(attr, _)| attr.nlink), Ok(1), "{change:?}, seals: {has_seals}");
    }
}

#[test]
#[ignore = "needs root"]
fn an_open_directory_does_not_hide_that_the_index_has_lost_it() {
    let mut b = sealed();
    assert!(b.store().query(&Fop::Open { gfid: id(2), flags: 0 }).is_ok() && !b.store().is_broken(id(2), true));
    std::fs::remove_file(b.path().join(format!(".brickraft/index/00/02/{}.dir", id(2)))).unwrap();
    assert!(b.store().query(&Fop::GetAttr { gfid: id(2) }).is_ok() && b.store().is_broken(id(2), true));
    assert!(b.store().heal_stat(id(2)).is_ok());
}

#[test]
#[ignore = "needs root"]
fn an_emptied_index_is_noticed_and_rebuilt_from_the_seals() {
    let mut b = sealed();
    assert!(b.store().intact());
    std::fs::remove_dir_all(b.path().join(".brickraft/index/00")).unwrap();
    // Btrfs does not count subdirectories.
    let is_counted = std::os::unix::fs::MetadataExt::nlink(&b.path().metadata().unwrap()) > 1;
    assert_eq!(b.store().intact(), !is_counted);
    if is_counted {
        // This enters one file again, so the index is not empty.
        b.store().query(&Fop::Lookup { parent: Gfid::ROOT, name: name("g") }).unwrap();
    }
    b.reopen();
    assert!(b.store().intact() && (1..=4).all(|number| b.store().heal_stat(id(number)).is_ok()));
}

#[test]
#[ignore = "needs root"]
fn directories_that_were_found_by_name_return_to_the_index() {
    let mut b = sealed();
    b.reopen();
    b.store().enable();
    std::fs::remove_dir_all(b.path().join(".brickraft/index/00")).unwrap();
    for (parent, entry) in [(Gfid::ROOT, "d"), (id(1), "sub")] {
        b.store().query(&Fop::Lookup { parent, name: name(entry) }).unwrap();
    }
    b.store().apply(&create(id(2), "new", id(5)), &CTX).unwrap();
    assert!(b.path().join("d/sub/new").exists() && b.store().heal_stat(id(1)).is_ok());
}

#[test]
#[ignore = "needs root"]
fn a_pointer_with_another_text_is_not_followed_and_can_be_removed() {
    let (mut b, parent, kind) = (sealed(), Gfid::ROOT, FileKind::File);
    for (text, byte, to) in [("p", 5, id(6)), ("q", 7, id(8))] {
        let gfid = Gfid::in_bucket(parent.bucket(), [byte; 14]);
        b.store().apply(&Fop::Point { parent, name: name(text), gfid, to, kind }, &CTX).unwrap();
    }
    // The link with the text of `q` gets the seal of `p`.
    let (root, mut seal) = (b.path().to_owned(), [0; 256]);
    let len = rustix::fs::lgetxattr(root.join("p"), crate::store::XATTR_GFID, &mut seal).unwrap();
    rustix::fs::lsetxattr(root.join("q"), crate::store::XATTR_GFID, &seal[..len], rustix::fs::XattrFlags::empty()).unwrap();
    let mut lookup = |text| b.store().query(&Fop::Lookup { parent, name: name(text) }).unwrap();
    assert!(matches!((lookup("p"), lookup("q")), (Reply::Pointer { .. }, Reply::Attr(link)) if link.kind == FileKind::Symlink));
    b.store().apply(&Fop::Unlink { parent, name: name("q") }, &CTX).unwrap();
}

#[test]
#[ignore = "needs root"]
fn the_loss_of_far_is_noticed_while_the_brick_runs_and_after_a_restart() {
    let mut b = sealed();
    assert!(b.store().intact() && evidence(&mut b, Gfid::FAR).is_verified());
    let private = b.path().join(".brickraft");
    std::fs::rename(private.join("far"), private.join("fas")).unwrap();
    assert!(!b.store().intact());
    b.reopen();
    b.store().enable();
    assert!(b.store().is_incomplete() && evidence(&mut b, Gfid::FAR).has_wrong_names());
}

#[test]
#[ignore = "needs root"]
fn a_root_with_a_damaged_gfid_gets_it_back_under_a_broken_seal() {
    let damages: [fn(&Path); 2] = [
        |root| rustix::fs::removexattr(root, crate::store::XATTR_GFID).unwrap(),
        |root| rustix::fs::setxattr(root, crate::store::XATTR_GFID, &[0; 16], rustix::fs::XattrFlags::empty()).unwrap(),
    ];
    for damage in damages {
        let mut b = sealed();
        damage(&b.path());
        assert!(!b.store().intact());
        b.reopen();
        assert!(b.store().intact() && evidence(&mut b, Gfid::ROOT).is_broken());
    }
}

#[test]
#[ignore = "needs root"]
fn an_open_directory_whose_index_entry_names_no_parent_gets_its_place_back() {
    let mut b = sealed();
    let entry = b.path().join(format!(".brickraft/{}", String::from_utf8(crate::store::dir::namespace::index::place_path(id(2))).unwrap()));
    std::fs::remove_file(&entry).and_then(|()| std::os::unix::fs::symlink(format!("{}/sub", id(9)), &entry)).unwrap();
    assert_eq!(b.store().heal_place_dir(id(2), id(1), b"sub"), Ok(None));
    assert!(b.store().heal_stat(id(2)).is_ok());
}

#[test]
#[ignore = "needs root"]
fn an_inode_that_has_become_a_deleted_file_again_gets_no_name() {
    let mut b = sealed();
    let mut record = [0; 64];
    let len = rustix::fs::getxattr(b.path().join("g"), crate::store::XATTR_GFID, &mut record).unwrap();
    b.store().apply(&Fop::Unlink { parent: Gfid::ROOT, name: name("g") }, &CTX).unwrap();
    b.store().apply(&create(Gfid::ROOT, "new", id(5)), &CTX).unwrap();
    rustix::fs::setxattr(b.path().join("new"), crate::store::XATTR_GFID, &record[..len], rustix::fs::XattrFlags::empty()).unwrap();
    assert_eq!(b.store().heal_link(id(1), b"new", id(5)), Err(Errno::ENOENT));
}
