//! What a request does to what is known when it begins, and what is learnt from its answers.

use super::writes::written_by;
use super::{Link, MetadataCache, Name, Progress, far_object};
use crate::support::counts::count_down;
use brickraft_vocabulary::acl::{XATTR_ACCESS, XATTR_DEFAULT};
use brickraft_vocabulary::fop::{DirEntry, Errno, FileKind, Fop, Gfid, RENAME_EXCHANGE, Reply, SetAttr, TimeSpec};
use brickraft_vocabulary::internal::effects::NameChange;
use brickraft_vocabulary::leases::{LeaseReply, Parts};
use brickraft_vocabulary::pointer::parse_passing_name;
use brickraft_vocabulary::steps::{Outcome, Step};
use brickraft_vocabulary::stripe::{Layout, StripeOp};
use bytes::Bytes;
use std::ops::Range;

/// The kernel asks for this attribute before a file's first write. It is never inherited.
const XATTR_CAPABILITY: &[u8] = b"security.capability";
const DAY: i64 = 24 * 60 * 60;
/// Extended attributes of one object that are known not to be there.
const LACKS_MAX: usize = 8;
/// The longest link target or ACL that is cached.
const TEXT_BYTES_MAX: usize = 256;
/// Names whose objects are remembered without a lease.
const PASSING_MAX: usize = 4096;

/// A request that is under way.
#[derive(Debug, Default)]
pub(crate) struct Begun {
    /// When it was sent. No other event has the same time.
    asked: u64,
    /// What it changes, as far as it names that.
    named: Vec<Gfid>,
    /// What stands behind the names that it takes or moves. `None`: it may be anything.
    behind: Vec<Option<Gfid>>,
    /// The file, if it only writes to that.
    written: Option<Gfid>,
    /// What its renames move.
    moved: Vec<Option<Name>>,
    /// See [`MetadataCache::begin_transfer`].
    unleased: Vec<std::sync::Arc<()>>,
}

impl Begun {
    fn changes(&self) -> impl Iterator<Item = Gfid> {
        self.named.iter().chain(self.behind.iter().flatten()).copied()
    }
}

/// Whether `later` steps of its own request change names that a query has shown. The cache dropped those names when the request began.
fn is_outdated_by(query: &Fop, later: &[Step]) -> bool {
    let mut changed = later.iter().filter_map(Step::fop).filter(|fop| fop.effects().name_change().is_some()).flat_map(Fop::names);
    match query {
        Fop::Lookup { parent, name } => changed.any(|changed| changed == (*parent, name)),
        Fop::ReadDir { gfid, .. } => changed.any(|(dir, _)| dir == *gfid),
        _ => false,
    }
}

impl MetadataCache {
    /// A request begins. Changes are noted when they begin and when they end.
    pub(crate) fn begin(&mut self, steps: &[Step]) -> Begun {
        let mut begun = Begun { written: written_by(steps), ..Begun::default() };
        for step in steps {
            if let Step::DropSetId { gfid, .. } = step {
                begun.named.push(*gfid);
            }
            begun.unleased.extend(self.begin_transfer(step));
            let Some(fop) = step.fop() else { continue };
            begun.named.extend(fop.effects().change().map(|(gfid, _)| gfid).or(if let Fop::Leave { gfid, .. } = fop {
                Some(*gfid)
            } else {
                None
            }));
            match fop.effects().name_change() {
                Some(NameChange::Add((dir, name), gfid, _)) => {
                    begun.named.extend([dir, gfid]);
                    self.take_name(dir, name);
                    self.passing.remove(&(dir, name.clone()));
                    if let Fop::Point { parent: Gfid::FAR, to, kind, .. } = *fop
                        && parse_passing_name(name) == Some(gfid)
                    {
                        self.staged = Some((name.clone(), Name { link: Link::Pointer(Some(gfid)), ..Name::of(to, kind) }));
                    }
                }
                Some(NameChange::Remove((dir, name), expected)) => {
                    if let Some(gfid) = expected {
                        self.passes(dir, name, gfid);
                    }
                    self.disturb(dir, name, &mut begun);
                }
                Some(NameChange::Move((from, name), (to, new), _)) => {
                    let moved = self.disturb(from, name, &mut begun);
                    // Once it is installed, its name in `FAR` may be that of what it has replaced.
                    let staged = self.staged.take_if(|(staged, _)| from == Gfid::FAR && staged == name);
                    begun.moved.push(staged.map(|(_, pointer)| pointer).or(moved));
                    self.disturb(to, new, &mut begun);
                }
                None => {}
            }
        }
        if begun.behind.contains(&None) {
            self.forget();
        }
        for gfid in begun.changes() {
            if begun.written == Some(gfid) {
                self.touch_for_write(gfid);
                *self.writing.entry(gfid).or_default() += 1;
            } else {
                self.touch(gfid);
            }
            // Direct reads in flight may show a part of the change.
            self.vouch(gfid, None);
            *self.changing.entry(gfid).or_default() += 1;
        }
        (begun.asked, self.time) = (self.time + 1, self.time + 2);
        begun
    }

    /// What stands behind a name changes too.
    fn disturb(&mut self, dir: Gfid, name: &Bytes, begun: &mut Begun) -> Option<Name> {
        begun.named.push(dir);
        let recalled = self.object(dir).and_then(|object| object.dir.names.get(name)).map(|name| name.gfid);
        let (behind, passing) = (self.take_name(dir, name), self.passing.remove(&(dir, name.clone())).or(recalled));
        let far = if dir.is_per_group() { far_object(name).or(Some(dir)) } else { None };
        if let Some(object) = far.and_then(|gfid| self.objects.get_mut(&gfid)) {
            object.far = None;
        }
        if behind.is_some() || !self.lacks_name(dir, name) {
            begun.behind.push(behind.map(|name| name.gfid).or(passing).or(far));
        }
        behind
    }

    /// A request has ended without a lease, so the cache is emptied.
    pub(crate) fn abandon(&mut self, begun: &Begun) {
        self.count_ended(begun);
        self.forget();
    }

    fn count_ended(&mut self, begun: &Begun) {
        for gfid in begun.changes() {
            count_down(&mut self.changing, gfid);
            if begun.written == Some(gfid) {
                count_down(&mut self.writing, gfid);
            }
        }
    }

    /// Takes the leases that came with a request's reply. To be called before [`Self::end`].
    ///
    /// Another mount may have put other objects behind the names that it has removed, so only the primary can tell which have changed.
    pub(crate) fn take_leases(&mut self, steps: &[Step], begun: &Begun, reply: Option<&LeaseReply>) {
        let removes = |fop: &Fop| fop.effects().removes_names();
        match reply {
            Some(reply) => {
                self.grant(&reply.granted, begun.asked);
                reply.unlinked.iter().for_each(|gfid| _ = self.touch(*gfid));
            }
            None if !self.leases.is_exclusive() && steps.iter().filter_map(Step::fop).any(removes) => self.forget(),
            None => {}
        }
    }

    /// Notes data that reaches the kernel's pages without a lease. `range` is that of the caller.
    pub(crate) fn check_pages(&mut self, steps: &[Step], range: Option<Range<u64>>, begun: &Begun) {
        for step in steps {
            let (gfid, range) = match (step.fop(), range.clone()) {
                (Some(&Fop::Read { gfid, offset, len }), _) => (gfid, Some(offset..offset.saturating_add(len.into()))),
                (Some(&Fop::Write { gfid, offset }), _) => (gfid, Some(offset..offset.saturating_add(step.bytes() as u64))),
                (Some(&Fop::Stripe { gfid, .. }), range @ Some(_)) => (gfid, range),
                (Some(&Fop::Append { gfid }), _) => (gfid, None),
                _ => continue,
            };
            if !range.is_some_and(|range| self.leases.covers(gfid, &Parts::bytes(range), begun.asked)) {
                self.expire_pages(gfid);
            }
        }
    }

    /// It has ended; `now` is the servers' time, if reads update access times. Outcomes beyond `steps` have the attributes
    /// of the directories that it has changed.
    pub(crate) fn end(&mut self, steps: &[Step], outcomes: &[Outcome], begun: Begun, now: Option<TimeSpec>) {
        self.count_ended(&begun);
        let attrs =
            outcomes.iter().skip(steps.len()).filter_map(|outcome| if let Ok((Reply::Attr(dir), _)) = outcome { Some(dir) } else { None });
        let dirs: Vec<_> = attrs.filter(|dir| self.holds_for(dir.gfid, &Parts::PERMISSIONS, begun.asked)).collect();
        for behind in begun.behind {
            match behind {
                Some(gfid) => drop(self.touch(gfid)),
                None => self.forget(),
            }
        }
        if let [Step::Do { fop: Fop::GetAttr { gfid: dir }, .. }, _, Step::Do { fop: Fop::GetXattr { gfid, name }, .. }] = steps
            && (dir, &name[..]) == (gfid, XATTR_DEFAULT)
        {
            self.learn_dir(*dir, outcomes, begun.asked);
        }
        let mut moved = begun.moved.into_iter();
        // Steps without an outcome may have been carried out all the same.
        let unknown = Err(Errno::EIO);
        for (index, (step, outcome)) in steps.iter().zip(outcomes.iter().chain(std::iter::repeat(&unknown))).enumerate() {
            let Some(fop) = step.fop() else { continue };
            if let Some((gfid, _)) = fop.effects().change() {
                self.end_change(fop, gfid, outcome, begun.asked, begun.written == Some(gfid));
            } else if let Some(names) = fop.effects().name_change() {
                let moved = if matches!(names, NameChange::Move(..)) { moved.next().flatten() } else { None };
                self.end_names(fop, &names, outcome, moved, begun.asked);
            } else if !is_outdated_by(fop, &steps[index + 1..]) {
                self.learn(fop, outcome, begun.asked, now);
            }
        }
        dirs.into_iter().for_each(|dir| self.learn_attr(dir, self.time));
    }

    /// Whether no other mount has changed a name since the request ran that has shown it.
    fn covers_name(&self, dir: Gfid, target: Gfid, asked: u64) -> bool {
        let covers = |gfid, parts| self.leases.covers(gfid, &parts, asked);
        covers(dir, Parts::CONTENT) || (covers(dir, Parts::PERMISSIONS) && covers(target, Parts::LINKS))
    }

    /// A change has created a name.
    fn end_name(&mut self, dir: Gfid, name: &Bytes, to: Name, asked: u64) {
        if self.covers_name(dir, to.gfid, asked) {
            self.add_name(dir, name, to);
        } else {
            self.mark_incomplete(dir);
            self.passes(dir, name, to.gfid);
        }
    }

    /// A query has shown a name. False if it cannot be cached.
    fn learn_name(&mut self, dir: Gfid, name: &Bytes, to: Name, asked: u64) -> bool {
        let is_current = self.holds_for(dir, &Parts::NONE, asked) && self.covers_name(dir, to.gfid, asked);
        if is_current {
            self.add_name(dir, name, to);
        }
        is_current
    }

    fn end_change(&mut self, fop: &Fop, gfid: Gfid, outcome: &Outcome, began: u64, is_write: bool) {
        let alone = self.holds_for(gfid, &Parts::PERMISSIONS, began);
        let time = if is_write { self.touch_for_write(gfid) } else { self.touch(gfid) };
        let object = self.entry(gfid);
        object.layout.take_if(|(layout, _)| match fop {
            _ if outcome.is_err() => true,
            Fop::Stripe { op, .. } => !matches!(op, StripeOp::Commit { .. }),
            Fop::Append { .. } | Fop::SetAttr { set: SetAttr { size: Some(_), .. }, .. } => !layout.extents.is_empty(),
            _ => false,
        });
        match (fop, outcome) {
            (Fop::SetAttr { .. } | Fop::Stripe { .. }, Ok((Reply::Attr(attr), _))) | (_, Ok((Reply::Written { attr, .. }, _))) if alone => {
                self.learn_attr(attr, time);
            }
            (_, Ok((Reply::Attr(attr) | Reply::Written { attr, .. }, _))) if is_write => self.learn_permissions(attr, began),
            _ => {}
        }
        if matches!(fop, Fop::SetXattr { .. } | Fop::RemoveXattr { .. } | Fop::SetAttr { .. }) {
            // Modes and access lists are one thing.
            let object = self.entry(gfid);
            (object.lacks, object.text) = Default::default();
            object.is_bare &= matches!(fop, Fop::SetAttr { .. });
            let attr = object.attr.clone().filter(|_| matches!(fop, Fop::SetAttr { .. }));
            object.dir.plain = object.dir.plain.take().and(attr);
        }
    }

    fn end_names(&mut self, fop: &Fop, names: &NameChange<'_>, outcome: &Outcome, moved: Option<Name>, began: u64) {
        // A file that gets another name may have been written meanwhile.
        let alone = matches!(names, NameChange::Add(_, gfid, _) if self.holds_for(*gfid, &Parts::PERMISSIONS, began));
        if let NameChange::Add(_, gfid, _) = names {
            self.touch(*gfid);
        }
        match (names, outcome) {
            (NameChange::Add((dir, name), gfid, _), Ok((Reply::Attr(attr), _))) if attr.gfid == *gfid => {
                let time = self.touch(*dir);
                if alone {
                    self.learn_attr(attr, time);
                }
                self.end_name(*dir, name, Name::of(*gfid, attr.kind), began);
                if !alone || !self.leases.reads(*gfid, &Parts::ALL) {
                    return;
                }
                self.learn_far(*dir, name, *gfid);
                if matches!(fop, Fop::Create { .. }) && attr.size == 0 {
                    self.learn_layout(*gfid, Layout::default());
                    self.entry(*gfid).lacks.push(Bytes::from_static(XATTR_CAPABILITY));
                }
                if matches!(fop, Fop::MkDir { .. }) {
                    self.new_dirs = Some((attr.size, attr.blocks, attr.nlink));
                    let is_plain = self.plain_dir(*dir).is_some() && self.leases.covers(*dir, &Parts::PERMISSIONS, began);
                    let is_private = self.leases.has(*gfid, &brickraft_vocabulary::leases::Rights::ALL);
                    let new = &mut self.entry(*gfid).dir;
                    new.is_private = is_private;
                    (new.is_whole, new.order, new.plain) = (true, Some(Vec::new()), is_plain.then(|| attr.clone()));
                }
            }
            (NameChange::Add((dir, name), ..), Ok(_)) => {
                self.touch(*dir);
                match *fop {
                    Fop::Point { gfid, to, kind, .. } => {
                        self.end_name(*dir, name, Name { link: Link::Pointer(Some(gfid)), ..Name::of(to, kind) }, began);
                    }
                    _ => self.mark_incomplete(*dir),
                }
            }
            (NameChange::Remove((dir, _), _), Ok(_)) => drop(self.touch(*dir)),
            (NameChange::Add((dir, _), ..) | NameChange::Remove((dir, _), _), _) => {
                self.touch(*dir);
                self.mark_incomplete(*dir);
            }
            (NameChange::Move((from, _), (to, new), flags), outcome) => {
                self.touch(*from);
                self.touch(*to);
                // Only its transaction renames a staged pointer, so that needs no lease.
                let is_known =
                    |name: &Name| (*from == Gfid::FAR && matches!(name.link, Link::Pointer(Some(_)))) || self.is_valid(*from, name);
                match moved.filter(|name| outcome.is_ok() && is_known(name) && flags & RENAME_EXCHANGE == 0) {
                    Some(name) => self.end_name(*to, new, name, began),
                    None => {
                        self.mark_incomplete(*from);
                        self.mark_incomplete(*to);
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

    /// Remembers the target of a name that cannot be cached, or the directory if the name is missing.
    fn passes(&mut self, dir: Gfid, name: &Bytes, gfid: Gfid) {
        if self.passing.len() >= PASSING_MAX {
            self.passing.clear();
        }
        self.passing.insert((dir, name.clone()), gfid);
    }

    /// Takes in the answer to a question.
    fn learn(&mut self, fop: &Fop, outcome: &Outcome, asked: u64, now: Option<TimeSpec>) {
        match (fop, outcome) {
            (Fop::Lookup { parent, name }, Ok((Reply::Attr(attr), _))) => {
                self.learn_attr(attr, asked);
                if self.holds_for(attr.gfid, &Parts::LINKS, asked) {
                    self.learn_far(*parent, name, attr.gfid);
                }
                if !self.learn_name(*parent, name, Name::of(attr.gfid, attr.kind), asked) {
                    self.passes(*parent, name, attr.gfid);
                }
            }
            (Fop::Lookup { parent, name }, Err(Errno::ENOENT)) => self.passes(*parent, name, *parent),
            (Fop::GetAttr { .. }, Ok((Reply::Attr(attr), _))) => self.learn_attr(attr, asked),
            (_, Ok((Reply::Head(head), sizes))) if self.holds_for(head.attr.gfid, &Parts::PERMISSIONS, asked) => {
                self.learn_attr(&head.attr, asked);
                self.learn_layout(head.attr.gfid, head.layout.clone());
                self.learn_chunk_sizes(head.attr.gfid, sizes);
            }
            (Fop::Project { gfid, .. }, Ok((Reply::Project(id), _))) if self.holds_for(*gfid, &Parts::PERMISSIONS, asked) => {
                self.learn_project(*gfid, *id)
            }
            (Fop::Open { gfid, .. }, Ok((reply, _))) => {
                if let Reply::Attr(attr) = reply {
                    self.learn_attr(attr, asked);
                }
                self.objects.entry(*gfid).and_modify(|object| object.was_opened = true);
            }
            (Fop::GetXattr { name, .. }, Ok(_)) if name != XATTR_ACCESS => {}
            (Fop::GetXattr { gfid, .. } | Fop::ReadLink { gfid }, Ok((Reply::Data(text), _)))
                if text.len() <= TEXT_BYTES_MAX && self.holds_for(*gfid, &Parts::PERMISSIONS, asked) =>
            {
                self.entry(*gfid).text = Some(text[..].into());
            }
            (Fop::Read { gfid, .. }, _) => self.accessed(*gfid, now),
            (Fop::ReadDir { gfid, cookie, plus, .. }, Ok((Reply::Entries { entries, end }, bare))) => {
                self.learn_page(*gfid, (*cookie, *plus), entries, *end, asked);
                self.learn_bare(entries, bare, asked);
            }
            (Fop::Lookup { parent, name }, Ok((Reply::Pointer { pointer, to, kind }, _))) if &name[..] != b".." => {
                let found = Name { link: Link::Pointer(Some(*pointer)), ..Name::of(*to, *kind) };
                if !self.learn_name(*parent, name, found, asked) {
                    self.passes(*parent, name, *to);
                }
            }
            (Fop::GetXattr { gfid, name }, Err(Errno::ENODATA)) if self.holds_for(*gfid, &Parts::PERMISSIONS, asked) => {
                let object = self.entry(*gfid);
                if object.lacks.len() < LACKS_MAX {
                    object.lacks.push(name.clone());
                }
            }
            _ => {}
        }
    }

    /// The servers have answered the questions of [`MetadataCache::questions`].
    fn learn_dir(&mut self, dir: Gfid, outcomes: &[Outcome], asked: u64) {
        if let [Ok((Reply::Attr(attr), _)), Ok(_), Err(Errno::ENODATA | Errno::EOPNOTSUPP)] = outcomes
            && self.holds_for(dir, &Parts::PERMISSIONS, asked)
        {
            self.entry(dir).dir.plain = Some(attr.clone());
        }
    }

    /// A page of a listing.
    fn learn_page(&mut self, dir: Gfid, (cookie, plus): (u64, bool), entries: &[DirEntry], end: bool, asked: u64) {
        for entry in entries {
            if let Some(attr) = &entry.attr {
                self.learn_attr(attr, asked);
            }
        }
        let progress = &mut self.entry(dir).dir.with_attrs;
        if plus && *progress == if cookie == 0 { Progress::Start } else { Progress::After(cookie) } {
            *progress = entries.last().filter(|_| !end).map_or(Progress::End, |last| Progress::After(last.cookie));
        }
        let learn_names = |cache: &mut Self| {
            for entry in entries {
                let link = match &entry.attr {
                    Some(_) => Link::Direct,
                    None if plus => Link::Pointer(None),
                    None if entry.kind != FileKind::Dir && entry.gfid.bucket() == dir.bucket() => Link::Direct,
                    None => Link::Unknown,
                };
                cache.learn_name(dir, &entry.name, Name { link, ..Name::of(entry.gfid, entry.kind) }, asked);
            }
        };
        if !self.holds_for(dir, &Parts::CONTENT, asked) {
            return learn_names(self);
        }
        let cache = &mut self.entry(dir).dir;
        // Who reads on may have taken a part of the last page only.
        let known_to = cache.order.as_ref().and_then(|order| order.iter().rposition(|(cache, _)| *cache == cookie));
        let goes_on = cookie == 0 || cache.next == Some(cookie) || known_to.is_some();
        let mut before = if cookie == 0 { Some(Vec::new()) } else { cache.order.take_if(|_| goes_on) };
        if let (Some(order), Some(last)) = (&mut before, known_to) {
            order.truncate(last + 1);
        }
        learn_names(self);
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
    fn learn_bare(&mut self, entries: &[DirEntry], bits: &[u8], asked: u64) {
        for (number, entry) in entries.iter().enumerate() {
            let is_bare = bits.get(number / 8).is_some_and(|byte| byte >> (number % 8) & 1 == 1);
            if is_bare && self.holds_for(entry.gfid, &Parts::PERMISSIONS, asked) {
                self.entry(entry.gfid).is_bare = true;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::Accuracy;
    use super::*;
    use crate::cache::leases::holdings::LeaseScope;
    use crate::cache::writeback::plain;
    use brickraft_vocabulary::caller::Alone;
    use brickraft_vocabulary::fop::Attr;
    use brickraft_vocabulary::leases::Rights;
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
    fn a_reply_is_cached_under_its_lease_unless_a_change_or_a_recall_has_overtaken_it() {
        let append: fn(&mut MetadataCache) = |cache| ask(cache, Fop::Append { gfid: FILE }, Reply::Done, |_, _| {});
        for (meanwhile, is_cached) in [(append, false), (|cache| cache.recall(FILE, &Rights::ALL), false), (|_| {}, true)] {
            let mut cache = MetadataCache::default();
            cache.validate(LeaseScope::Objects(Alone { since: Instant::now(), until: Instant::now() }), (1, 1));
            look_up(&mut cache, |cache, begun| {
                meanwhile(cache);
                cache.grant(&[DIR, FILE].map(|gfid| (gfid, Rights::read(Parts::ALL))), begun.asked);
            });
            assert_eq!(cache.attr(FILE, Accuracy::Exact).is_some(), is_cached);
            assert!(cache.name(DIR, &NAME).is_some());
        }
    }

    #[test]
    fn a_write_that_only_other_writes_overlap_tells_the_permissions() {
        let write = Fop::Write { gfid: FILE, offset: 0 };
        let truncate = Fop::SetAttr { gfid: FILE, set: SetAttr { size: Some(0), ..SetAttr::default() } };
        for (other, is_known) in [(write.clone(), true), (truncate, false)] {
            for has_ended in [false, true] {
                let (mut cache, other) = (MetadataCache::default(), [Step::plain(other.clone())]);
                let mut running = Some(cache.begin(&other));
                ask(&mut cache, write.clone(), Reply::Written { len: 1, attr: file(1) }, |cache, _| {
                    running.take_if(|_| has_ended).into_iter().for_each(|begun| cache.end(&other, &[plain(Reply::Done)], begun, None));
                });
                assert_eq!(cache.attr(FILE, Accuracy::Permissions).is_some(), is_known, "{other:?}");
                assert!(cache.attr(FILE, Accuracy::Approximate).is_none() && !cache.leases_content(FILE, 0..2), "its size may be outdated");
            }
        }
    }

    #[test]
    fn a_name_that_is_seen_while_it_goes_is_not_remembered() {
        let mut cache = MetadataCache::default();
        look_up(&mut cache, |_, _| {});
        assert!(cache.name(DIR, &NAME).is_some());
        ask(&mut cache, Fop::Unlink { parent: DIR, name: NAME.clone() }, Reply::Done, |cache, _| look_up(cache, |_, _| {}));
        assert!(cache.name(DIR, &NAME).is_none() && cache.attr(FILE, Accuracy::Approximate).is_none());
    }
}
