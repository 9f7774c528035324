//! What a request does to what is known when it begins, and what is learnt from its answers.

use super::{MetadataCache, Name, Stands, Sure, far_object};
use crate::about::{Names, about, names_of};
use crate::write_behind::queue::count_down;
use brickraft_driver as driver;
use brickraft_vocabulary::acl::XATTR_DEFAULT;
use brickraft_vocabulary::fop::{Bucket, DirEntry, Errno, FileKind, Fop, Gfid, RENAME_EXCHANGE, Reply, SetAttr, TimeSpec};
use brickraft_vocabulary::steps::{Outcome, Step};
use brickraft_vocabulary::stripe::StripeOp;
use bytes::Bytes;

const DAY: i64 = 24 * 60 * 60;
/// Extended attributes of one object that are known not to be there.
const LACKS_MAX: usize = 8;
/// Names whose objects are remembered without a lease.
const PASSING_MAX: usize = 4096;
/// Objects of a listing whose order is remembered.
const LISTED_MAX: usize = 10_000;

/// When a request was sent.
#[derive(Debug, Default)]
struct Asked {
    time: u64,
    /// The leases that came with the answers, and their time in each bucket. A listing shows objects of others too.
    lent: Vec<(Bucket, u64)>,
}

impl Asked {
    fn of(&self, gfid: Gfid) -> u64 {
        self.lent.iter().find(|(bucket, _)| *bucket == gfid.bucket()).map_or(self.time, |(_, time)| *time)
    }
}

/// A request that is under way.
#[derive(Debug, Default)]
pub(in crate::write_behind) struct Begun {
    asked: Asked,
    /// What it changes, as far as it names that.
    named: Vec<Gfid>,
    /// What stands behind the names that it takes or moves. `None`: it may be anything.
    behind: Vec<Option<Gfid>>,
    /// What its renames move.
    moved: Vec<Option<Name>>,
    /// It removes or replaces a name that no lease covers, so `behind` may be wrong.
    removes_unleased_name: bool,
}

impl Begun {
    fn changes(&self) -> impl Iterator<Item = Gfid> {
        self.named.iter().chain(self.behind.iter().flatten()).copied()
    }
}

/// The object that a change is about, where it changes no names.
fn changed(fop: &Fop) -> Option<Gfid> {
    let looks = matches!(
        fop,
        Fop::GetAttr { .. }
            | Fop::ReadLink { .. }
            | Fop::Read { .. }
            | Fop::GetXattr { .. }
            | Fop::ListXattr { .. }
            | Fop::Lseek { .. }
            | Fop::Project { .. }
            | Fop::Open { .. }
    );
    about(fop).filter(|_| !looks && !matches!(fop, Fop::Stripe { op, .. } if op.is_query()))
}

impl MetadataCache {
    /// A request begins. Changes are noted when they begin and when they end.
    pub(in crate::write_behind) fn begin(&mut self, steps: &[Step]) -> Begun {
        let mut begun = Begun::default();
        for step in steps {
            if let Step::DropSetId { gfid, .. } = step {
                begun.named.push(*gfid);
            }
            let Some(fop) = step.fop() else { continue };
            begun.named.extend(changed(fop).or(if let Fop::Leave { gfid, .. } = fop { Some(*gfid) } else { None }));
            if let Some(gfid) = changed(fop) {
                self.scope.objects.remove_dir(gfid);
            }
            match names_of(fop) {
                Some(Names::Makes(dir, name, gfid)) => {
                    begun.named.extend([dir, gfid]);
                    self.take_name(dir, name);
                    self.passing.remove(&(dir, name.clone()));
                }
                Some(Names::Takes(dir, name)) => drop(self.disturb(dir, name, &mut begun)),
                Some(Names::Moves((from, name), (to, new), _)) => {
                    let moved = self.disturb(from, name, &mut begun);
                    begun.moved.push(moved);
                    self.disturb(to, new, &mut begun);
                }
                None => {}
            }
        }
        if begun.behind.contains(&None) {
            self.forget();
        }
        for gfid in begun.changes() {
            self.touch(gfid);
            *self.changing.entry(gfid).or_default() += 1;
        }
        begun.asked.time = self.time;
        begun
    }

    /// What stands behind a name changes too.
    fn disturb(&mut self, dir: Gfid, name: &Bytes, begun: &mut Begun) -> Option<Name> {
        begun.named.push(dir);
        let behind = self.take_name(dir, name);
        let passing = self.passing.remove(&(dir, name.clone()));
        let far = if dir.is_per_group() { far_object(name).or(Some(dir)) } else { None };
        if let Some(object) = far.and_then(|gfid| self.objects.get_mut(&gfid)) {
            object.far = None;
        }
        if behind.is_some() || !self.lacks_name(dir, name) {
            begun.behind.push(behind.map(|name| name.gfid).or(passing).or(far));
        }
        if self.since(dir).is_none() || (behind.is_none() && passing.is_some()) {
            begun.removes_unleased_name = true;
            self.forget_object_leases();
        }
        behind
    }

    fn forget_object_leases(&mut self) {
        self.time += 1;
        self.scope.objects.clear(self.time);
    }

    /// The servers gave a lease with the answers to a request.
    pub(in crate::write_behind) fn lent(&mut self, bucket: Bucket, writes: bool, Begun { asked, .. }: &mut Begun) {
        self.time += 1;
        let time = self.scope.lent(bucket, writes, asked.time, self.time);
        asked.lent.extend((self.forgotten <= asked.time).then_some((bucket, time)));
    }

    /// It has ended, and nothing can be believed.
    pub(in crate::write_behind) fn abandon(&mut self, begun: &Begun) {
        begun.changes().for_each(|gfid| count_down(&mut self.changing, gfid));
        self.forget();
    }

    /// It has ended; `now` is the servers' time, if reads update access times.
    pub(in crate::write_behind) fn end(&mut self, steps: &[Step], outcomes: &[Outcome], begun: Begun, now: Option<TimeSpec>) {
        begun.changes().for_each(|gfid| count_down(&mut self.changing, gfid));
        if begun.removes_unleased_name {
            self.forget_object_leases();
        }
        for behind in begun.behind {
            match behind {
                Some(gfid) => drop(self.touch(gfid)),
                None => self.forget(),
            }
        }
        if let [Step::Do { fop: Fop::GetAttr { gfid: dir }, .. }, _, Step::Do { fop: Fop::GetXattr { gfid, name }, .. }] = steps
            && (dir, &name[..]) == (gfid, XATTR_DEFAULT)
        {
            self.learn_dir(*dir, outcomes, &begun.asked);
        }
        let mut moved = begun.moved.into_iter();
        // Steps without an outcome may have been carried out all the same.
        let unknown = Err(Errno::EIO);
        for (step, outcome) in steps.iter().zip(outcomes.iter().chain(std::iter::repeat(&unknown))) {
            let Some(fop) = step.fop() else { continue };
            if let Some(gfid) = changed(fop) {
                self.end_change(fop, gfid, outcome, begun.asked.time);
            } else if let Some(names) = names_of(fop) {
                let moved = if matches!(names, Names::Moves(..)) { moved.next().flatten() } else { None };
                if !self.goes_on(&names, begun.asked.time) {
                    continue;
                }
                self.end_names(fop, &names, outcome, moved, begun.asked.time);
            } else {
                self.learn(fop, outcome, &begun.asked, now);
            }
        }
    }

    /// Whether what has to do with names can be believed now that the change has ended: there was no other lease when it began.
    fn goes_on(&mut self, names: &Names<'_>, began: u64) -> bool {
        let touched = match names {
            Names::Makes(dir, _, gfid) => [*dir, *gfid],
            Names::Takes(dir, _) => [*dir, *dir],
            Names::Moves((from, _), (to, _), _) => [*from, *to],
        };
        let lent = touched.map(|gfid| self.scope.since(gfid).is_some_and(|since| since > began));
        if !lent.contains(&true) {
            return true;
        }
        self.time += 1;
        touched.into_iter().for_each(|gfid| self.scope.doubt(gfid, self.time));
        false
    }

    fn end_change(&mut self, fop: &Fop, gfid: Gfid, outcome: &Outcome, began: u64) {
        let alone = self.holds(gfid, began);
        self.touch(gfid);
        let object = self.entry(gfid);
        object.layout.take_if(|(layout, _)| match fop {
            _ if outcome.is_err() => true,
            Fop::Stripe { op, .. } => !matches!(op, StripeOp::Commit { .. }),
            Fop::Append { .. } | Fop::SetAttr { set: SetAttr { size: Some(_), .. }, .. } => !layout.extents.is_empty(),
            _ => false,
        });
        match (fop, outcome) {
            (Fop::SetAttr { .. } | Fop::Stripe { .. }, Ok((Reply::Attr(attr), _))) | (_, Ok((Reply::Written { attr, .. }, _))) if alone => {
                (object.attr, object.sure, object.seen) = (Some(attr.clone()), Sure::Exactly, Some(driver::now()));
            }
            _ => {}
        }
        if matches!(fop, Fop::SetXattr { .. } | Fop::RemoveXattr { .. } | Fop::SetAttr { .. }) {
            // Modes and access lists are one thing.
            object.lacks.clear();
            object.is_bare &= matches!(fop, Fop::SetAttr { .. });
            let attr = object.attr.clone().filter(|_| matches!(fop, Fop::SetAttr { .. }));
            object.dir.plain = object.dir.plain.take().and(attr);
        }
    }

    fn end_names(&mut self, fop: &Fop, names: &Names<'_>, outcome: &Outcome, moved: Option<Name>, began: u64) {
        // A file that gets another name may have been written meanwhile.
        let alone = matches!(names, Names::Makes(.., gfid) if self.holds(*gfid, began));
        if let Names::Makes(.., gfid) = names {
            self.touch(*gfid);
        }
        match (names, outcome) {
            (Names::Makes(dir, name, gfid), Ok((Reply::Attr(attr), _))) if attr.gfid == *gfid => {
                let time = self.touch(*dir);
                if alone {
                    self.learn_attr(attr, time);
                }
                self.add_name(*dir, name, Name::of(*gfid, attr.kind));
                self.learn_far(*dir, name, *gfid);
                if matches!(fop, Fop::MkDir { .. }) {
                    self.new_dirs = Some((attr.size, attr.blocks, attr.nlink));
                    let is_plain = self.plain_dir(*dir).is_some();
                    let new = &mut self.entry(*gfid).dir;
                    (new.is_whole, new.order, new.plain) = (true, Some(Vec::new()), is_plain.then(|| attr.clone()));
                }
            }
            (Names::Makes(dir, name, _), Ok(_)) => {
                self.touch(*dir);
                match *fop {
                    Fop::Point { gfid, to, kind, .. } => {
                        self.add_name(*dir, name, Name { gfid: to, kind, stands: Stands::Pointing(Some(gfid)) })
                    }
                    _ => self.doubt(*dir),
                }
            }
            (Names::Takes(dir, _), Ok(_)) => drop(self.touch(*dir)),
            (Names::Makes(dir, ..) | Names::Takes(dir, _), _) => {
                self.touch(*dir);
                self.doubt(*dir);
            }
            (Names::Moves((from, _), (to, new), flags), outcome) => {
                self.touch(*from);
                self.touch(*to);
                // Once the lease was given back, somebody may have put something else there.
                match moved.filter(|_| outcome.is_ok() && self.since(*from).is_some() && flags & RENAME_EXCHANGE == 0) {
                    Some(name) => self.add_name(*to, new, name),
                    None => {
                        self.doubt(*from);
                        self.doubt(*to);
                    }
                }
            }
        }
    }

    /// A file was read. Its time of the last access changes as bricks have it that are mounted with `relatime`, the default.
    pub(super) fn accessed(&mut self, gfid: Gfid, now: Option<TimeSpec>) {
        let Some(object) = self.objects.get_mut(&gfid) else { return };
        object.was_read = true;
        let (Some(attr), Some(now)) = (&mut object.attr, now) else { return };
        if attr.atime <= attr.mtime.max(attr.ctime) || attr.atime.sec + DAY < now.sec {
            attr.atime = now;
        }
    }

    fn learn_far(&mut self, dir: Gfid, name: &Bytes, gfid: Gfid) {
        if dir == Gfid::FAR && far_object(name) == Some(gfid) {
            self.entry(gfid).far = Some(name.clone());
        }
    }

    fn still_holds(&self, gfid: Gfid, asked: &Asked) -> bool {
        self.holds(gfid, asked.of(gfid))
    }

    /// A name was looked up of which no more can be believed than what it stood for; the directory itself, if for nothing.
    fn passes(&mut self, dir: Gfid, name: &Bytes, gfid: Gfid) {
        if self.passing.len() >= PASSING_MAX {
            self.passing.clear();
        }
        self.passing.insert((dir, name.clone()), gfid);
    }

    /// Takes in the answer to a question.
    fn learn(&mut self, fop: &Fop, outcome: &Outcome, asked: &Asked, now: Option<TimeSpec>) {
        match (fop, outcome) {
            (Fop::Lookup { parent, name }, Ok((Reply::Attr(attr), _))) => {
                self.learn_attr(attr, asked.of(attr.gfid));
                if self.still_holds(attr.gfid, asked) {
                    self.learn_far(*parent, name, attr.gfid);
                }
                if self.still_holds(*parent, asked) {
                    self.add_name(*parent, name, Name::of(attr.gfid, attr.kind));
                } else {
                    self.passes(*parent, name, attr.gfid);
                }
            }
            (Fop::Lookup { parent, name }, Err(Errno::ENOENT)) => self.passes(*parent, name, *parent),
            (Fop::GetAttr { .. }, Ok((Reply::Attr(attr), _))) => self.learn_attr(attr, asked.of(attr.gfid)),
            (_, Ok((Reply::Head(head), sizes))) if self.still_holds(head.attr.gfid, asked) => {
                self.learn_attr(&head.attr, asked.of(head.attr.gfid));
                self.learn_layout(head.attr.gfid, head.layout.clone());
                self.learn_chunk_sizes(head.attr.gfid, sizes);
            }
            (Fop::Project { gfid, .. }, Ok((Reply::Project(id), _))) if self.still_holds(*gfid, asked) => self.learn_project(*gfid, *id),
            (Fop::Open { gfid, .. }, Ok((reply, _))) => {
                if let Reply::Attr(attr) = reply {
                    self.learn_attr(attr, asked.of(*gfid));
                }
                self.objects.entry(*gfid).and_modify(|object| object.was_opened = true);
            }
            (Fop::Read { gfid, .. }, _) => self.accessed(*gfid, now),
            (Fop::ReadDir { gfid, cookie, plus, .. }, Ok((Reply::Entries { entries, end }, bare))) => {
                self.learn_page(*gfid, (*cookie, *plus), entries, *end, asked);
                self.learn_bare(entries, bare, asked);
            }
            (Fop::Lookup { parent, name }, Ok((Reply::Pointer { pointer, to, kind }, _))) if &name[..] != b".." => {
                if self.still_holds(*parent, asked) {
                    self.add_name(*parent, name, Name { gfid: *to, kind: *kind, stands: Stands::Pointing(Some(*pointer)) });
                } else {
                    self.passes(*parent, name, *to);
                }
            }
            (Fop::GetXattr { gfid, name }, Err(Errno::ENODATA)) if self.still_holds(*gfid, asked) => {
                let object = self.entry(*gfid);
                if object.lacks.len() < LACKS_MAX {
                    object.lacks.push(name.clone());
                }
            }
            _ => {}
        }
    }

    /// The servers have answered the questions of [`MetadataCache::questions`].
    fn learn_dir(&mut self, dir: Gfid, outcomes: &[Outcome], asked: &Asked) {
        if let [Ok((Reply::Attr(attr), _)), Ok(_), Err(Errno::ENODATA | Errno::EOPNOTSUPP)] = outcomes
            && self.still_holds(dir, asked)
        {
            self.entry(dir).dir.plain = Some(attr.clone());
        }
    }

    /// Notes what a page shows, because a process may need that next.
    pub(in crate::write_behind) fn note_listed(&mut self, dir: Gfid, cookie: u64, entries: &[DirEntry]) {
        self.walk.note_page(dir, entries);
        // The process is still working on another directory.
        if self.walk.is_in_background(dir) {
            return;
        }
        if cookie == 0 {
            self.listed.clear();
        }
        let room = LISTED_MAX.saturating_sub(self.listed.len());
        self.listed.extend(entries.iter().filter(|entry| entry.attr.is_some()).take(room).map(|entry| entry.gfid));
    }

    /// A page of a listing.
    fn learn_page(&mut self, dir: Gfid, (cookie, plus): (u64, bool), entries: &[DirEntry], end: bool, asked: &Asked) {
        for entry in entries {
            if let Some(attr) = &entry.attr {
                self.learn_attr(attr, asked.of(attr.gfid));
            }
        }
        self.note_listed(dir, cookie, entries);
        if !self.still_holds(dir, asked) {
            return;
        }
        let cache = &mut self.entry(dir).dir;
        // Who reads on may have taken a part of the last page only.
        let known_to = cache.order.as_ref().and_then(|order| order.iter().rposition(|(cache, _)| *cache == cookie));
        let goes_on = cookie == 0 || cache.next == Some(cookie) || known_to.is_some();
        let mut before = if cookie == 0 { Some(Vec::new()) } else { cache.order.take_if(|_| goes_on) };
        if let (Some(order), Some(last)) = (&mut before, known_to) {
            order.truncate(last + 1);
        }
        for entry in entries {
            let stands = match &entry.attr {
                Some(_) => Stands::Plainly,
                None if plus => Stands::Pointing(None),
                None if entry.kind != FileKind::Dir && entry.gfid.bucket() == dir.bucket() => Stands::Plainly,
                None => Stands::Somehow,
            };
            self.add_name(dir, &entry.name, Name { gfid: entry.gfid, kind: entry.kind, stands });
        }
        if let Some(order) = &before {
            self.note_positions(dir, order.len(), entries);
        }
        if goes_on {
            let dir = &mut self.entry(dir).dir;
            dir.next = entries.last().map(|last| last.cookie).filter(|_| !end);
            dir.is_whole |= end;
            dir.order = before;
            if let Some(order) = &mut dir.order {
                order.extend(entries.iter().map(|entry| (entry.cookie, entry.name.clone())));
            }
        }
    }

    /// Which objects of a listing have no extended attributes.
    fn learn_bare(&mut self, entries: &[DirEntry], bits: &[u8], asked: &Asked) {
        for (number, entry) in entries.iter().enumerate() {
            let is_bare = bits.get(number / 8).is_some_and(|byte| byte >> (number % 8) & 1 == 1);
            if is_bare && self.still_holds(entry.gfid, asked) {
                self.entry(entry.gfid).is_bare = true;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::write_behind::foresee::plain;
    use crate::write_behind::scope::Basis;
    use brickraft_vocabulary::caller::Alone;
    use brickraft_vocabulary::fop::Attr;
    use std::time::Instant;

    const DIR: Gfid = Gfid([1; 16]);
    /// It was moved there, and has kept its bucket.
    const FILE: Gfid = Gfid([2; 16]);
    static NAME: Bytes = Bytes::from_static(b"file");

    fn file(size: u64) -> Attr {
        let (atime, mtime, ctime) = Default::default();
        Attr { gfid: FILE, kind: FileKind::File, mode: 0o644, nlink: 1, uid: 0, gid: 0, rdev: 0, size, blocks: 0, atime, mtime, ctime }
    }

    /// A request, and what happens before its answer comes.
    fn ask(cache: &mut MetadataCache, fop: Fop, reply: Reply, meanwhile: impl FnOnce(&mut MetadataCache, &mut Begun)) {
        let steps = [Step::plain(fop)];
        let mut begun = cache.begin(&steps);
        meanwhile(cache, &mut begun);
        cache.end(&steps, &[plain(reply)], begun, None);
    }

    fn look_up(cache: &mut MetadataCache, meanwhile: impl FnOnce(&mut MetadataCache, &mut Begun)) {
        ask(cache, Fop::Lookup { parent: DIR, name: NAME.clone() }, Reply::Attr(file(0)), meanwhile);
    }

    #[test]
    fn a_new_lease_vouches_for_its_own_bucket_alone() {
        let mut cache = MetadataCache::default();
        cache.keep(Basis::Leases(Alone { since: Instant::now(), until: Instant::now() }), (1, 1));
        look_up(&mut cache, |cache, begun| cache.lent(FILE.bucket(), false, begun));
        look_up(&mut cache, |cache, begun| {
            ask(cache, Fop::Append { gfid: FILE }, Reply::Written { len: 5, attr: file(5) }, |_, _| {});
            cache.lent(DIR.bucket(), false, begun);
        });
        assert_eq!(cache.attr(FILE, Sure::Exactly), Some(&file(5)));
        assert!(cache.name(DIR, &NAME).is_some());
    }

    #[test]
    fn content_that_comes_with_a_lookup_is_dropped_only_if_a_change_of_its_file_may_have_overtaken_it() {
        let other = DIR.moved_to(FILE.bucket());
        for (changed, is_kept) in [(vec![other], true), (vec![FILE], false), ([vec![FILE], vec![other; 1000]].concat(), false)] {
            let mut cache = MetadataCache::default();
            cache.keep(Basis::Leases(Alone { since: Instant::now(), until: Instant::now() }), (1, 1));
            let (steps, asked) = ([Step::plain(Fop::Lookup { parent: DIR, name: NAME.clone() })], cache.now());
            changed.into_iter().for_each(|gfid| ask(&mut cache, Fop::Append { gfid }, Reply::Done, |_, _| {}));
            let appended = [plain(Reply::Leased), Ok((Reply::Payload, "old".into()))];
            let grant = cache.grant(&steps, &[plain(Reply::Attr(file(3)))], &appended, asked).expect("a lease");
            assert_eq!((cache.add_object_lease(grant, None).is_some(), cache.attr(FILE, Sure::Roughly).is_some()), (is_kept, is_kept));
        }
    }

    #[test]
    fn a_name_that_is_seen_while_it_goes_is_not_remembered() {
        let mut cache = MetadataCache::default();
        look_up(&mut cache, |_, _| {});
        assert!(cache.name(DIR, &NAME).is_some());
        ask(&mut cache, Fop::Unlink { parent: DIR, name: NAME.clone() }, Reply::Done, |cache, _| look_up(cache, |_, _| {}));
        assert!(cache.name(DIR, &NAME).is_none() && cache.attr(FILE, Sure::Roughly).is_none());
    }
}
