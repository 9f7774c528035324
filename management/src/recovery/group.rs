//! Chooses the copy from which one replica group continues.

use super::{Action, Examined};
use brickraft_brick::replica::{BrickId, GroupConfig};

/// A brick with data of the group.
#[derive(Clone, Copy)]
pub(super) struct Candidate<'a> {
    pub name: &'a str,
    pub disk: &'a Examined,
    /// The administrator named it as the source.
    pub chosen: bool,
}

/// What is known of a group.
pub(super) struct Group<'a> {
    pub number: usize,
    /// Its members by the newest record of the volume.
    pub members: &'a [BrickId],
    /// What the store has.
    pub config: Option<&'a GroupConfig>,
    pub candidates: Vec<Candidate<'a>>,
}

/// How a group continues.
pub(super) struct Decision<'a> {
    pub source: Candidate<'a>,
    pub members: Vec<BrickId>,
    /// `None`: the store's is right.
    pub config: Option<GroupConfig>,
    /// The store shows that the source has every acknowledged change.
    pub complete: bool,
    /// Members with changes that the source lacks.
    pub overwritten: Vec<Candidate<'a>>,
}

impl<'a> Group<'a> {
    /// The store's configuration, unless a brick has seen a later one.
    fn current(&self) -> Option<&'a GroupConfig> {
        self.config.filter(|config| config.members == self.members && self.candidates.iter().all(|c| c.disk.epoch <= config.epoch))
    }

    /// Whether current records say that this very disk is in sync.
    fn is_complete(&self, disk: &Examined) -> bool {
        self.current().is_some_and(|config| [disk.held, disk.offered].iter().any(|incarnation| config.holds(disk.brick, *incarnation)))
    }

    /// Whether `disk` may have served without `source`, and has no history to disprove it. A lost history is unknown, not old.
    fn may_hide_changes(&self, disk: &Examined, source: &Examined) -> bool {
        let is_unknown = disk.history.last().is_none() && !disk.history.is_healing() && source.history.last().is_some();
        is_unknown && (self.current().is_none() || self.is_complete(disk))
    }

    /// `None`: there is no copy, or the copies have diverged and none was chosen.
    pub fn decide(&self) -> Option<Decision<'a>> {
        // A brick whose first heal has not ended lacks old files, however many new changes it has.
        let is_partial = |disk: &Examined| disk.held == 0 && disk.history.is_healing() && !self.is_complete(disk);
        let has_whole = self.candidates.iter().any(|c| !is_partial(c.disk));
        let eligible = || self.candidates.iter().filter(|c| !has_whole || !is_partial(c.disk));
        let covers_all = |c: &&Candidate<'_>| eligible().all(|other| c.disk.history.covers(&other.disk.history));
        let rank = |c: &&Candidate<'_>| {
            let (disk, seq) = (c.disk, c.disk.history.last().map(|last| last.seq));
            (self.is_complete(disk), seq, !disk.history.is_healing(), disk.epoch, std::cmp::Reverse(disk.brick))
        };
        let source = *self.candidates.iter().find(|c| c.chosen).or_else(|| eligible().filter(covers_all).max_by_key(rank))?;
        let members = self.members_with(source.disk);
        let of_members = self.candidates.iter().filter(|c| members.contains(&c.disk.brick));
        let overwritten: Vec<_> = of_members.filter(|c| !source.disk.history.covers(&c.disk.history)).copied().collect();
        let complete = self.is_complete(source.disk) && !source.disk.outdated;
        let config = (!complete || !overwritten.is_empty()).then(|| self.promote(source.disk, &members, &overwritten));
        Some(Decision { source, members, config, complete, overwritten })
    }

    /// The brick that was in sync last knows best who belongs to the group.
    fn members_with(&self, source: &Examined) -> Vec<BrickId> {
        let labelled = source.label.as_ref().and_then(|label| label.volume.groups.get(self.number)).filter(|_| self.current().is_none());
        let mut members = labelled.filter(|members| members.contains(&source.brick)).map_or(self.members, Vec::as_slice).to_vec();
        if !members.contains(&source.brick) {
            match members.iter().position(|brick| self.candidate(*brick).is_none()) {
                Some(lost) => members[lost] = source.brick,
                None => members.push(source.brick),
            }
        }
        members
    }

    fn promote(&self, source: &Examined, members: &[BrickId], overwritten: &[Candidate<'_>]) -> GroupConfig {
        let seen = self.candidates.iter().map(|c| c.disk.epoch).chain(self.config.map(|config| config.epoch));
        // A brick whose incarnation is recorded is healed by its dirty bitmap. One that has diverged must be compared in full.
        let kept = self.candidates.iter().map(|c| c.disk).filter(|disk| overwritten.iter().all(|c| c.disk.brick != disk.brick));
        GroupConfig {
            epoch: seen.max().unwrap_or(0).saturating_add(1),
            primary: source.brick,
            in_sync: vec![source.brick],
            members: members.to_vec(),
            incarnations: kept.filter(|disk| members.contains(&disk.brick)).map(|disk| (disk.brick, disk.held)).collect(),
        }
    }

    pub fn candidate(&self, brick: BrickId) -> Option<&Candidate<'a>> {
        self.candidates.iter().find(|c| c.disk.brick == brick)
    }

    /// What becomes of a member.
    pub fn action(&self, decision: Option<&Decision<'_>>, brick: BrickId) -> Action {
        match decision.filter(|decision| decision.config.is_some()) {
            _ if self.candidate(brick).is_none() => Action::Missing,
            None => Action::Keep,
            Some(decision) if decision.source.disk.brick == brick => Action::Source,
            Some(decision) if decision.overwritten.iter().any(|c| c.disk.brick == brick) => Action::Overwrite,
            Some(_) => Action::Heal,
        }
    }

    /// What a decision gives up, as sentences. `missing`: the names of the members without data.
    pub fn losses(&self, decision: &Decision<'_>, missing: &[String]) -> Vec<String> {
        let (name, disk) = (decision.source.name, decision.source.disk);
        let overwritten = decision.overwritten.iter().map(|c| {
            format!(
                "{} has changes that {name} lacks ({}). They will be overwritten; `brickraft brick export` can save them first",
                c.name,
                last_change(c.disk)
            )
        });
        let mut losses: Vec<String> = overwritten.collect();
        if decision.complete {
            return losses;
        }
        losses.extend(self.candidates.iter().filter(|c| self.may_hide_changes(c.disk, disk)).map(|c| {
            format!(
                "the history of {0} is missing or damaged, so it may have synced changes that {name} lacks. They would be overwritten; to \
                 keep them, add `source-brick {0}`",
                c.name
            )
        }));
        let later = disk.history.changed_at().map_or_else(|| "later changes".into(), |at| format!("changes after {}", utc(at)));
        let is_stale = self.current().is_some() && !self.candidates.iter().any(|c| self.is_complete(c.disk));
        if is_stale {
            losses.push(format!("{name} is not the copy that was in sync last: all {later} are lost, including synced ones"));
        } else if !missing.is_empty() {
            losses.push(format!("if {} kept serving without {name}, all {later} are lost, including synced ones", missing.join(" or ")));
        } else if self.candidates.len() > 1 && disk.history.last().is_none() {
            let hint = "compare their directories, and name the right one with `source-brick`";
            losses.push(format!("no change is recorded on these bricks since release 0.3.0, so {name} is a guess; {hint}"));
        }
        if disk.history.is_healing() {
            losses.push(format!("{name} was being healed, so its files may mix older and newer data"));
        }
        losses
    }
}

/// `last change 2026-01-31 23:59:00 UTC`.
pub(super) fn last_change(disk: &Examined) -> String {
    disk.history.changed_at().map_or_else(|| "no change recorded".into(), |at| format!("last change {}", utc(at)))
}

fn utc(seconds: i64) -> String {
    let Ok(t) = time::OffsetDateTime::from_unix_timestamp(seconds) else { return format!("{seconds} s after 1970") };
    format!("{}-{:02}-{:02} {:02}:{:02}:{:02} UTC", t.year(), u8::from(t.month()), t.day(), t.hour(), t.minute(), t.second())
}
