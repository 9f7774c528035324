//! Brings intents to their end. A mount does that with its own, and a server with those that were abandoned; both may at once.

use super::Transactions;
use super::pending::Stage;
use crate::distribute::CHANGED;
use crate::distribute::pointers::{At, Pointer};
use crate::distribute::routing::requests::{Fenced, erase, sync};
use crate::support::timeouts::OPTIONAL;
use brickraft_driver::mutation::Mutation;
use brickraft_vocabulary::caller::Caller;
use brickraft_vocabulary::errseq::Cursor;
use brickraft_vocabulary::fop::{Errno, FileKind, Fop, FopResult, Gfid, Reply, if_any};
use brickraft_vocabulary::intent::{Intent, Link, Part, UNCACHED, intent_name, primary_of, token};
use brickraft_vocabulary::translator::Translator;
use std::collections::{BTreeMap, BTreeSet};

/// What must be durable before an applied intent can go: a query to another group, and whether it finds something.
struct Evidence {
    of: Gfid,
    query: Fop,
    found: bool,
    /// The directory whose sync covers it.
    dir: Gfid,
}

fn evidence(intent: &Intent) -> Vec<Evidence> {
    let is_there = |gfid, found| Evidence { of: gfid, query: Fop::GetAttr { gfid }, found, dir: Gfid::INTENTS };
    let linked = |link: &Link, found| Evidence {
        of: link.object,
        query: Fop::Lookup { parent: Gfid::FAR, name: link.far_name(intent.pointer) },
        found,
        dir: Gfid::FAR,
    };
    match &intent.part {
        Part::Create(link) => vec![is_there(intent.pointer, true), linked(link, true)],
        Part::Remove(link) => vec![linked(link, false)],
        Part::Rename { others, .. } => others.iter().map(|other| is_there(*other, false)).collect(),
        Part::Permit(_) | Part::Lock(_) => Vec::new(),
    }
}

impl<V: Translator> Transactions<V> {
    /// Resolves intents that their mounts have abandoned. How many are left for another attempt.
    pub(crate) fn resolve_abandoned(&self, caller: &Caller, abandoned: &[Gfid]) -> usize {
        let (mut intents, mut left) = (Vec::new(), 0);
        for &gfid in abandoned {
            match self.read_intent(caller, gfid) {
                Ok(Some((_, stage))) if Mutation::DropIntent.is_on() => {
                    drop(self.router.send(caller, gfid, erase(gfid, stage == Stage::Applied)))
                }
                Ok(found) => intents.extend(found),
                // It is no symbolic link, but the head of a deleted file.
                Err(Errno::EINVAL) => left += usize::from(self.chunks.reclaim(caller, gfid).is_err()),
                Err(_) => left += 1,
            }
        }
        // Most creations only wait for a sync, which they can share.
        let creations: Vec<&Intent> = intents.iter().map(|(intent, _)| intent).filter(|i| matches!(i.part, Part::Create(_))).collect();
        let named = creations.iter().zip(self.evidence_holds(caller, &creations)).filter(|(_, holds)| *holds == Ok(true));
        let named: BTreeSet<Gfid> = named.map(|(intent, _)| intent.gfid).collect();
        for (intent, stage) in intents.iter_mut().filter(|(intent, _)| named.contains(&intent.gfid)) {
            // The sync of the pointer relies on this change after it.
            if if_any(self.router.send(caller, intent.pointer, erase(primary_of(intent.pointer), false))).is_ok() {
                *stage = Stage::Applied;
            }
        }
        left + self.resolve_all(caller, &intents).iter().filter(|result| result.is_err()).count()
    }

    pub(super) fn read_intent(&self, caller: &Caller, gfid: Gfid) -> Result<Option<(Intent, Stage)>, Errno> {
        let Some(Reply::Data(text)) = if_any(self.router.send(caller, gfid, (Fop::ReadLink { gfid }, UNCACHED)))? else { return Ok(None) };
        let intent = Intent::parse(&text).filter(|intent| intent.gfid == gfid).ok_or(Errno::EIO)?;
        let may_be_done = matches!(intent.part, Part::Rename { .. }) && gfid == primary_of(intent.pointer);
        let is_done = may_be_done && self.router.holder(caller, gfid, (Gfid::INTENTS, intent_name(gfid, true)), UNCACHED)?.is_some();
        Ok(Some((intent, if is_done { Stage::Applied } else { Stage::InDoubt })))
    }

    /// The result for each intent, which come in the order of their creation. Those that are applied share their syncs.
    pub(super) fn resolve_all(&self, caller: &Caller, intents: &[(Intent, Stage)]) -> Vec<Result<(), Errno>> {
        let applied: Vec<&Intent> = intents.iter().filter(|(_, stage)| *stage == Stage::Applied).map(|(intent, _)| intent).collect();
        let mut durable = self.make_durable(caller, &applied).into_iter();
        let (mut results, mut erased, mut unnamed_trees) = (Vec::new(), Vec::new(), BTreeMap::new());
        for (intent, stage) in intents {
            let is_rename = matches!(intent.part, Part::Rename { .. });
            let above = if let Part::Create(link) = &intent.part { unnamed_trees.get(&link.parent.bucket()).copied() } else { None };
            let result = match (*stage == Stage::Applied).then(|| durable.next()).flatten() {
                Some(Ok(true)) => above.map_or(Ok(()), Err).inspect(|()| erased.push((results.len(), intent.gfid, is_rename))),
                // The other intents of a rename are resolved by themselves, and need this one until then.
                Some(Ok(false)) if is_rename => Err(Errno::EAGAIN),
                Some(Err(e)) => Err(e),
                Some(Ok(false)) => {
                    self.report_lost_creation(intent);
                    self.resolve(caller, intent, *stage)
                }
                None => self.resolve(caller, intent, *stage),
            };
            if let (Part::Create(Link { kind: FileKind::Dir, object, .. }), Err(e)) = (&intent.part, result) {
                unnamed_trees.insert(object.bucket(), e);
            }
            results.push(result);
        }
        let answers = self.router.send_each(caller, erased.iter().map(|(_, gfid, done)| (*gfid, erase(*gfid, *done))).collect());
        erased.into_iter().zip(answers).for_each(|((index, ..), answer)| results[index] = if_any(answer).map(drop));
        results
    }

    /// An acknowledged name is gone. If that is because the object's group lost it, the sync of that group has recorded an error for the
    /// object. The fsync of its directory must fail too, although the directory's own group may have lost nothing.
    fn report_lost_creation(&self, intent: &Intent) {
        if let Part::Create(link) = &intent.part
            && self.errors.at_close(link.object, Cursor::default()).is_err()
        {
            self.errors.record(link.parent, Errno::EIO);
        }
    }

    /// Syncs the groups of the intents' evidence, and tells of each whether it holds afterwards.
    fn make_durable(&self, caller: &Caller, intents: &[&Intent]) -> Vec<Result<bool, Errno>> {
        // A done intent does not imply that the others were applied before the sync.
        let renames: Vec<&Intent> = intents.iter().copied().filter(|intent| matches!(intent.part, Part::Rename { .. })).collect();
        let before: BTreeMap<Gfid, _> = renames.iter().map(|intent| intent.gfid).zip(self.evidence_holds(caller, &renames)).collect();
        let mut syncs: BTreeMap<(usize, Gfid), Result<(), Errno>> = BTreeMap::new();
        let mut sync_all = |intent: &&Intent| {
            if let Some(early @ (Ok(false) | Err(_))) = before.get(&intent.gfid) {
                return *early;
            }
            let mut synced = |e: &Evidence| {
                *syncs
                    .entry((self.router.home(e.of), e.dir))
                    .or_insert_with(|| if_any(self.router.send(caller, e.of, sync(e.dir))).map(drop))
            };
            evidence(intent).iter().try_for_each(&mut synced).map(|()| true)
        };
        let synced: Vec<Result<bool, Errno>> = intents.iter().map(&mut sync_all).collect();
        let ready: Vec<&Intent> =
            intents.iter().zip(&synced).filter(|(_, synced)| **synced == Ok(true)).map(|(intent, _)| *intent).collect();
        let mut after = self.evidence_holds(caller, &ready).into_iter();
        synced.into_iter().map(|synced| if synced == Ok(true) { after.next().unwrap_or(Err(Errno::EIO)) } else { synced }).collect()
    }

    fn evidence_holds(&self, caller: &Caller, intents: &[&Intent]) -> Vec<Result<bool, Errno>> {
        let all: Vec<Vec<Evidence>> = intents.iter().map(|intent| evidence(intent)).collect();
        let queries = all.iter().flatten().map(|e| (e.of, e.query.clone()));
        let mut answers = self.router.query_each(caller, queries).into_iter();
        let holds = |(e, answer): (&Evidence, FopResult)| if_any(answer).map(|reply| reply.is_some() == e.found);
        let each = |evidence: &Vec<Evidence>| {
            let checked: Vec<_> = evidence.iter().zip(&mut answers).map(holds).collect();
            checked.into_iter().try_fold(true, |all, one| Ok(all & one?))
        };
        all.iter().map(each).collect()
    }

    /// Resolves one intent without relying on what its mount has done.
    pub(super) fn resolve(&self, caller: &Caller, intent: &Intent, stage: Stage) -> Result<(), Errno> {
        let (mut orphan, mut named) = (None, None);
        match &intent.part {
            Part::Permit(_) | Part::Lock(_) => {}
            Part::Create(link) => {
                // Only an intent that existed before the name was checked may be undone. A request that timed out can still record the
                // permit and the intent, and create the name. A server resolves that intent later.
                let is_recorded = self.router.exists(caller, intent.gfid)?;
                match self.is_named(caller, intent.pointer)? {
                    true => named = Some(link),
                    false if is_recorded => orphan = self.undo_creation(caller, intent, link)?,
                    false => return Ok(()),
                }
            }
            Part::Remove(link) if link.kind == FileKind::Dir => {
                orphan = self.finish_rmdir(caller, intent, link, stage)?;
                named = Some(link);
            }
            Part::Remove(link) => self.finish_unlink(caller, intent, link)?,
            Part::Rename { .. } => {
                let committed = if let Stage::Decided(committed) = stage { committed } else { self.decide(caller, intent.pointer)? };
                self.apply(caller, intent, committed)?;
                if !committed || intent.gfid != primary_of(intent.pointer) {
                    return Ok(());
                }
                // `EAGAIN` while other intents are left.
                return self.resolve_all(caller, &[(intent.clone(), Stage::Applied)]).remove(0);
            }
        }
        if_any(self.router.send(caller, intent.gfid, erase(intent.gfid, false)))?;
        if let Some(link) = named {
            // The lookup removes the name if a power cut has taken the object, or an rmdir that had timed out. Any later lookup would do
            // the same.
            let _ = caller.within(OPTIONAL, || self.namespace()?.look_for(caller, At { parent: link.parent, name: &link.name }));
        }
        orphan.map_or(Ok(()), |link| self.namespace()?.adopt(caller, link.object, link.kind, &link.far_name(intent.pointer)).map(drop))
    }

    /// Whether the pointer of a creation exists. If not, it never will. The answer is durable.
    fn is_named(&self, caller: &Caller, pointer: Gfid) -> Result<bool, Errno> {
        self.retry(caller, || {
            if_any(self.router.send(caller, pointer, erase(primary_of(pointer), false)))?;
            let before = self.router.exists(caller, pointer)?;
            if_any(self.router.send(caller, pointer, sync(Gfid::INTENTS)))?;
            // A power cut before the sync may have brought the permit back.
            if self.router.exists(caller, primary_of(pointer))? || self.router.exists(caller, pointer)? != before {
                Err(CHANGED)
            } else {
                Ok(before)
            }
        })
    }

    /// No fsync of the object has succeeded under this name, since the intent delays them. A directory that has been filled gets its name
    /// back all the same; it is returned if that is not possible.
    fn undo_creation<'a>(&self, caller: &Caller, intent: &Intent, link: &'a Link) -> Result<Option<&'a Link>, Errno> {
        let (parent, name, own) = (Gfid::FAR, link.far_name(intent.pointer), token(intent.gfid));
        let remove = if link.kind == FileKind::Dir { Fop::RmDir { parent, name } } else { Fop::Unlink { parent, name } };
        match self.router.send(caller, link.object, (remove, own)) {
            Ok(_) | Err(Errno::ENOENT | Errno::ESTALE) => Ok(None),
            Err(Errno::ENOTEMPTY) => self.restore_name(caller, intent, link),
            Err(e) => Err(e),
        }
    }

    /// Creates the intent's pointer. The link is returned if its name is taken, or its parent is gone or lies below it by now.
    fn restore_name<'a>(&self, caller: &Caller, intent: &Intent, link: &'a Link) -> Result<Option<&'a Link>, Errno> {
        // The group that accepted the intent could not check that its mount may use the parent.
        if matches!(intent.part, Part::Create(_)) {
            match self.router.check_same_project(caller, link.object, link.parent) {
                Err(Errno::EXDEV) => return Ok(Some(link)),
                same => if_any(same)?,
            };
        }
        match self.pointers.check_outside(caller, link.object, link.parent, UNCACHED) {
            Err(Errno::EINVAL | Errno::EMLINK) => return Ok(Some(link)),
            outside => if_any(outside)?,
        };
        let point = Pointer { own: intent.pointer, to: link.object, kind: link.kind }.create(At { parent: link.parent, name: &link.name });
        let steps: [Fenced; 2] = [(point, UNCACHED), (Fop::Fsync { gfid: link.parent, data_only: false }, token(intent.gfid))];
        match self.router.send_all(caller, link.parent, &steps) {
            Ok(_) => Ok(None),
            Err(Errno::EEXIST | Errno::ENOENT) => Ok(Some(link)),
            Err(e) => Err(e),
        }
    }

    /// Whether a removal has not taken its pointer yet. The lookup does so if the object is gone.
    fn keeps_pointer(&self, caller: &Caller, intent: &Intent, link: &Link) -> Result<bool, Errno> {
        let exists = self.router.exists(caller, intent.pointer)?;
        exists.then(|| self.namespace()?.look_for(caller, At { parent: link.parent, name: &link.name })).transpose().map(|_| exists)
    }

    fn finish_unlink(&self, caller: &Caller, intent: &Intent, link: &Link) -> Result<(), Errno> {
        if self.keeps_pointer(caller, intent, link)? {
            return Ok(());
        }
        let stand = (Gfid::FAR, link.far_name(intent.pointer));
        if_any(self.router.send(caller, intent.pointer, sync(Gfid::INTENTS)))?;
        self.retry(caller, || {
            if_any(self.router.send(caller, link.object, (Fop::Unlink { parent: stand.0, name: stand.1.clone() }, UNCACHED)))?;
            self.router.send(caller, link.object, sync(Gfid::FAR))?;
            self.router.holder(caller, link.object, stand.clone(), UNCACHED)?.map_or(Ok(()), |_| Err(CHANGED))
        })
    }

    /// The directory is returned if it has to go to `lost+found`.
    fn finish_rmdir<'a>(&self, caller: &Caller, intent: &Intent, link: &'a Link, stage: Stage) -> Result<Option<&'a Link>, Errno> {
        let name = link.far_name(intent.pointer);
        let is_there = || self.router.holder(caller, link.object, (Gfid::FAR, name.clone()), UNCACHED).map(|found| found.is_some());
        let orphan = self.retry(caller, || {
            if self.keeps_pointer(caller, intent, link)? {
                return Ok(None);
            }
            if !is_there()? {
                self.router.send(caller, link.object, sync(Gfid::FAR))?;
                return if is_there()? { Err(CHANGED) } else { Ok(None) };
            }
            // The rmdir may have failed, and a rename may have given the directory another pointer since.
            if self.pointers.has_pointer(caller, &name, FileKind::Dir)? {
                return Ok(None);
            }
            match self.router.send(caller, link.object, (Fop::RmDir { parent: Gfid::FAR, name: name.clone() }, UNCACHED)) {
                Ok(_) | Err(Errno::ENOENT) => Err(CHANGED),
                Err(Errno::ENOTEMPTY) => self.restore_name(caller, intent, link),
                Err(e) => Err(e),
            }
        })?;
        if stage == Stage::Applied && orphan.is_none() && is_there()? {
            tracing::error!(dir = %link.object, "a power cut has undone an rmdir; the next fsync of its parent will report EIO");
            self.errors.record(link.parent, Errno::EIO);
        }
        Ok(orphan)
    }
}
