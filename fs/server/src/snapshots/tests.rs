//! Random changes on one brick. Each snapshot must read as the live tree did, and each diff must have every difference.
//! Steps and pages are tiny here. The simulator adds faults, groups and mounts.

use super::job::Job;
use super::{markers, trim};
use crate::tests::Fixture;
use brickraft_brick::replica::ReplicaError;
use brickraft_driver::task;
use brickraft_vocabulary::fop::{Bucket, Errno, FileKind, Fop, Gfid, Reply, SEEK_DATA, SetAttr, TimeSpec};
use brickraft_vocabulary::inspection::Inspection;
use brickraft_vocabulary::snapshot::layout::{BLOCK_BYTES, MARKERS, past_dir};
use brickraft_vocabulary::snapshot::query::{Answer, Answered, Answers, Query, Target};
use brickraft_vocabulary::snapshot::{Cut, Marker, MarkerState, NO_SNAPSHOT};
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};

const FILE_BYTES: u64 = 12 * BLOCK_BYTES;
const XATTR: &str = "user.note";

#[derive(Clone, PartialEq)]
struct Node {
    kind: FileKind,
    attributes: (u32, u32, TimeSpec, Result<Reply, Errno>),
    data: Bytes,
    names: BTreeMap<Bytes, Target>,
}

type Tree = BTreeMap<Gfid, Node>;

struct Test {
    brick: Fixture,
    random: u64,
    dirs: Vec<Gfid>,
    files: Vec<Gfid>,
}

impl Test {
    const fn below(&mut self, end: u64) -> u64 {
        self.random = self.random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        (self.random >> 33) % end
    }

    fn job(&self) -> Job {
        Job::new(&self.brick.server).expect("it is the primary")
    }

    async fn call(&mut self, fop: Fop, payload: Bytes) -> Result<(Reply, Bytes), Errno> {
        loop {
            match self.brick.exchange(fop.clone(), payload.clone()).await.expect("the connection is open") {
                (Ok(reply), data) => return Ok((reply, data)),
                (Err(ReplicaError::Errno(e)), _) => return Err(e),
                (Err(e), _) => assert_eq!(e, ReplicaError::Busy),
            }
        }
    }

    async fn query(&mut self, query: Query) -> Answered {
        let (fop, payload) = (Fop::Inspect { gfid: Gfid::FAR, query: Inspection::SNAPSHOTS }, postcard::to_vec(&[query][..]).unwrap());
        let (Reply::Data(answers), data) = self.call(fop, payload.into()).await? else { panic!("no answers") };
        postcard::from_bytes::<Answers>(&answers).unwrap().remove(0).map(|(answer, _)| (answer, data))
    }

    /// The live tree is read with ordinary requests.
    async fn at(&mut self, cut: Cut, fop: Fop) -> Result<(Reply, Bytes), Errno> {
        if cut == Cut::LIVE {
            return self.call(fop, Bytes::new()).await;
        }
        let (Answer::Reply(reply), data) = self.query(Query::At(cut, fop)).await? else { panic!("no reply") };
        Ok((reply, data))
    }

    async fn tree(&mut self, cut: Cut) -> Tree {
        let (mut tree, mut queue) = (Tree::new(), vec![Gfid::ROOT]);
        while let Some(gfid) = queue.pop() {
            let (Reply::Attr(attr), _) = self.at(cut, Fop::GetAttr { gfid }).await.unwrap() else { panic!("no attributes") };
            let xattr = self.at(cut, Fop::GetXattr { gfid, name: XATTR.into() }).await.map(|(reply, _)| reply);
            let (mut data, mut names, mut next) = (Bytes::new(), BTreeMap::new(), (attr.kind == FileKind::Dir).then_some(None));
            while let Some(cursor) = next {
                let Ok((Answer::Entries(page, cursor), _)) = self.query(Query::List { cut, dir: gfid, cursor }).await else {
                    panic!("no page")
                };
                names.extend(page.into_iter().map(|(name, target, _)| (name, target)));
                next = cursor.map(Some);
            }
            if attr.kind == FileKind::File {
                data = self.at(cut, Fop::Read { gfid, offset: 0, len: 1 << 20 }).await.unwrap().1;
                let first = self.at(cut, Fop::Lseek { gfid, offset: 0, whence: SEEK_DATA }).await;
                let hole = if let Ok((Reply::Offset(at), _)) = first { data.len().min(at as usize) } else { data.len() };
                assert!(data[..hole] == vec![0; hole], "a hole has data");
            }
            queue.extend(names.values().map(|(gfid, _)| *gfid));
            tree.insert(gfid, Node { kind: attr.kind, attributes: (attr.mode, attr.nlink, attr.mtime, xattr), data, names });
        }
        tree
    }

    fn place(&mut self) -> (Gfid, Bytes) {
        let index = self.below(2) * self.below(self.dirs.len() as u64);
        (self.dirs[index as usize], self.below(12).to_string().into())
    }

    /// Many of them fail, which must do no harm either.
    async fn change(&mut self) {
        let ((parent, name), (new_parent, new_name), index) = (self.place(), self.place(), self.below(self.files.len() as u64));
        let new = Gfid::in_bucket(Bucket(self.below(2) as u16), std::array::from_fn(|_| self.below(256) as u8));
        let (gfid, offset, mode, uid, gid) = (self.files[index as usize], self.below(FILE_BYTES), self.below(0o777) as u32, 0, 0);
        let data = Bytes::from(vec![self.below(256) as u8; 1 + self.below(3 * BLOCK_BYTES) as usize]);
        let (fop, len) = match self.below(20) {
            0 | 1 => (Fop::Create { parent, name, gfid: new, mode, uid, gid, open: false }, 0),
            2 => (Fop::MkDir { parent, name, gfid: new, mode, uid, gid }, 0),
            3 | 4 => (Fop::Unlink { parent, name }, 0),
            5 => (Fop::RmDir { parent, name }, 0),
            6 | 7 => (Fop::Rename { parent, name, new_parent, new_name, flags: self.below(3) as u32 }, 0),
            8 => (Fop::Link { gfid, parent, name }, 0),
            9 => (Fop::SetXattr { gfid, name: XATTR.into(), value: data.slice(..data.len() % 2500), flags: 0 }, 0),
            10 | 11 => {
                (Fop::SetAttr { gfid, set: SetAttr { size: Some(offset * self.below(2)), mode: Some(mode), ..SetAttr::default() } }, 0)
            }
            12 => (Fop::Fallocate { gfid, offset, len: data.len() as u64, mode: 3 }, 0),
            13 | 14 => (Fop::Append { gfid }, data.len() % 5000),
            _ => (Fop::Write { gfid, offset }, data.len()),
        };
        match (self.call(fop.clone(), data.slice(..len)).await, &fop) {
            (Ok(_), Fop::Create { .. }) => self.files.push(new),
            (Ok(_), Fop::MkDir { .. }) => self.dirs.push(new),
            (Err(Errno::ENOENT), Fop::Write { .. }) => _ = self.files.remove(index as usize),
            (result, _) => assert!(!result.is_err_and(Errno::is_trouble), "{fop:?}"),
        }
    }

    async fn changed_objects(&mut self, from: Cut, to: Cut) -> BTreeSet<Gfid> {
        let buckets = self.query(Query::ChangedBuckets { cuts: from..to, first: Bucket(0), last: Bucket(u16::MAX) }).await;
        let (Ok((Answer::Buckets(buckets, None), _)), mut all) = (buckets, BTreeSet::new()) else { panic!("no buckets") };
        let mut pages = Vec::from_iter(buckets.into_iter().map(|bucket| (bucket, None)));
        while let Some((bucket, cursor)) = pages.pop() {
            let Ok((Answer::Objects(page, next), _)) = self.query(Query::ChangedObjects { cuts: from..to, bucket, cursor }).await else {
                panic!("no page")
            };
            all.extend(page);
            pages.extend(next.map(|next| (bucket, Some(next))));
        }
        all
    }

    async fn check_diff(&mut self, (&from, old): (&Cut, &Tree), (to, new): (Cut, &Tree)) {
        let changed = self.changed_objects(from, to).await;
        for (&gfid, before) in old.iter().filter(|(gfid, node)| new.get(*gfid) != Some(node)) {
            assert!(changed.contains(&gfid), "{gfid} is not in the diff");
            let Some(after) = new.get(&gfid) else { continue };
            let (mut names, mut next) = (before.names.clone(), (before.kind == FileKind::Dir).then_some(None));
            while let Some(cursor) = next {
                let Ok((Answer::Names(page, cursor), _)) = self.query(Query::ChangedNames { cuts: from..to, dir: gfid, cursor }).await
                else {
                    panic!("no page")
                };
                for (name, was, is) in page {
                    assert_eq!(before.names.get(&name).copied(), was);
                    names.remove(&name);
                    names.extend(is.map(|target| (name, target)));
                }
                next = cursor.map(Some);
            }
            let (mut data, mut next) = (before.data.to_vec(), Some(0));
            data.resize(after.data.len(), 0);
            while let Some(offset) = next {
                let Ok((Answer::Ranges(page, offset), _)) = self.query(Query::ChangedRanges { cuts: from..to, gfid, offset }).await else {
                    panic!("no page")
                };
                for [start, end] in page.iter().map(|range| [range.start, range.end].map(|at| after.data.len().min(at as usize))) {
                    data[start..end].copy_from_slice(&after.data[start..end]);
                }
                next = offset;
            }
            assert!(names == after.names && data == after.data, "the diff of {gfid} from {from:?} to {to:?} is incomplete");
        }
    }

    async fn run(&mut self) {
        let mut snapshots = BTreeMap::new();
        for cut in (1..=12).map(Cut) {
            for _ in 0..self.below(120) {
                self.change().await;
            }
            markers::add(&self.job(), &[(cut, Marker::default())], MarkerState::Pending).await.unwrap();
            let now = self.tree(Cut::LIVE).await;
            for (old, tree) in &snapshots {
                assert!(self.tree(*old).await == *tree, "{old:?} has changed before {cut:?}");
                self.check_diff((old, tree), (cut, &now)).await;
            }
            snapshots.insert(cut, now);
            while let Some(&victim) = snapshots.keys().nth(self.below(6) as usize) {
                markers::advance(&self.job(), &[victim], MarkerState::Deleted).await.unwrap();
                snapshots.remove(&victim);
                assert_eq!(self.at(victim, Fop::GetAttr { gfid: Gfid::ROOT }).await, Err(NO_SNAPSHOT));
                // It runs beside the next changes and reads.
                let job = self.job();
                task::spawn(async move { trim::pass(&job).await });
            }
        }
        assert_eq!(self.call(Fop::Unlink { parent: MARKERS, name: "12".into() }, Bytes::new()).await, Err(Errno::EPERM));
        for cut in snapshots.into_keys() {
            markers::advance(&self.job(), &[cut], MarkerState::Deleted).await.unwrap();
        }
        let (job, mut results) = (self.job(), Vec::new());
        while let Err(e) = trim::pass(&job).await {
            results.push(e);
            assert!(results.len() < 100, "{results:?}");
        }
        assert_eq!((job.exists(past_dir(Bucket(0))).await, job.exists(past_dir(Bucket(1))).await), (Ok(false), Ok(false)));
    }
}

#[test]
fn snapshots_and_diffs_match_the_live_tree() {
    for random in 0..if std::env::var_os("BRICKRAFT_SOAK").is_some() { 200 } else { 6 } {
        println!("seed {random}");
        let run = async { Test { brick: Fixture::new().await, random, dirs: vec![Gfid::ROOT], files: vec![Gfid::ROOT] }.run().await };
        task::run_event_loop(Box::pin(run)).unwrap();
    }
}

#[test]
fn a_write_goes_on_after_its_version_was_merged_into_a_shorter_one() {
    let run = async {
        let (mut test, gfid) = (Test { brick: Fixture::new().await, random: 0, dirs: Vec::new(), files: Vec::new() }, Gfid([7; 16]));
        let create = Fop::Create { parent: Gfid::ROOT, name: "f".into(), gfid, mode: 0o600, uid: 0, gid: 0, open: false };
        test.call(create, Bytes::new()).await.unwrap();
        for cut in [Cut(1), Cut(2)] {
            markers::add(&test.job(), &[(cut, Marker::default())], MarkerState::Ready).await.unwrap();
            test.call(Fop::Append { gfid }, "more".into()).await.unwrap();
        }
        markers::advance(&test.job(), &[Cut(2)], MarkerState::Deleted).await.unwrap();
        trim::pass(&test.job()).await.unwrap();
        let write = test.call(Fop::Write { gfid, offset: 1 }, "x".into());
        assert!(matches!(task::timeout(std::time::Duration::from_secs(30), write).await, Ok(Ok(_))));
    };
    task::run_event_loop(Box::pin(run)).unwrap();
}
