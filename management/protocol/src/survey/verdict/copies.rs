//! Findings about volumes: how many good copies each group has, and what brings the others back.

use super::{count, list};
use crate::survey::{Brick, BrickState, Finding, Group, Heal, Kind, Remedy, Severity, Survey, Volume};
use brickraft_brick::replica::Conflict;
use brickraft_brick::store::no_good_copy::{IN_SYNC, OF_METADATA, ON_FULL_DISK};
use brickraft_brick::store::{HELD, NO_GOOD_COPY, SET_ASIDE};
use brickraft_vocabulary::level::UnsupportedLevel;
use brickraft_volume::rebalance::RebalanceState;

pub(super) fn findings(survey: &Survey) -> Vec<Finding> {
    let started = survey.volumes.iter().filter(|v| v.started);
    started
        .flat_map(|v| single(v).into_iter().chain(v.groups.iter().flat_map(|g| group(v, g))).chain(stalled_move(v)).chain(inconsistent(v)))
        .collect()
}

fn about(volume: &Volume, severity: Severity, kind: Kind, what: String, remedies: Vec<Remedy>) -> Finding {
    Finding { severity, kind, what, volumes: vec![volume.name.clone()], remedies }
}

/// A volume that was created with one copy is no fault.
fn single(volume: &Volume) -> Option<Finding> {
    let name = &volume.name;
    volume.groups.iter().any(|g| g.copies.len() == 1).then(|| {
        let more = Remedy::anywhere(format!("brickraft volume add-brick {name} replica 2 HOST:/DIR"));
        let what = format!("{name} keeps one copy of each file: if a disk fails, its files are lost");
        about(volume, Severity::Note, Kind::SingleCopy, what, vec![more])
    })
}

fn stalled_move(volume: &Volume) -> Option<Finding> {
    let why = volume.rebalance.as_ref().filter(|m| m.state == RebalanceState::Running)?.why.as_ref()?;
    let look = Remedy::anywhere(format!("brickraft volume rebalance {} status", volume.name));
    Some(about(volume, Severity::Degraded, Kind::MoveStalled, format!("{}: the rebalance is blocked: {why}", volume.name), vec![look]))
}

fn inconsistent(volume: &Volume) -> Option<Finding> {
    let (name, found) = (&volume.name, volume.check.as_ref()?.findings.as_ref()?);
    let (severity, remedies) = match (found.unrepaired(), found.leftovers) {
        (0, 0) => return None,
        (0, _) => (Severity::Note, Vec::new()),
        _ => (Severity::Degraded, vec![Remedy::anywhere(format!("brickraft volume check {name} --repair"))]),
    };
    Some(about(volume, severity, Kind::Inconsistent, format!("{name}: the last check found {found}"), remedies))
}

/// The files that a group has, for a sentence.
fn files_of(volume: &Volume, group: &Group) -> String {
    match volume.groups.len() {
        1 => volume.name.clone(),
        // The bricks say which part, as `volume info` does.
        n => format!("a part of {} (1 of {n}, on {})", volume.name, list(&names(&group.copies))),
    }
}

fn names<'a>(copies: impl IntoIterator<Item = &'a Brick>) -> Vec<String> {
    copies.into_iter().map(|c| c.name.clone()).collect()
}

fn group(volume: &Volume, group: &Group) -> Vec<Finding> {
    let good = group.copies.iter().filter(|c| c.state == BrickState::InSync).count();
    let mut found = Vec::new();
    if group.copies.iter().any(|c| needs_recovery(group, c)) {
        found.push(conflict(volume, group));
    } else if good == 0 {
        found.push(none(volume, group));
    } else {
        if good < group.copies.len() {
            found.push(fewer(volume, group, good));
        }
        if !group.serves {
            let what = format!("{}: failover is in progress; clients wait for a moment", files_of(volume, group));
            found.push(about(volume, Severity::Degraded, Kind::TakingOver, what, vec![Remedy::anywhere("brickraft status")]));
        }
    }
    found.extend(damage(volume, group, good));
    found
}

/// An empty disk or an earlier copy leaves the in-sync set by itself, unless it is the last one in it.
fn needs_recovery(group: &Group, copy: &Brick) -> bool {
    copy.conflict.is_some_and(|conflict| conflict != Conflict::Replaced || group.copies.iter().all(|c| !c.complete || c.id == copy.id))
}

fn recover(volume: &Volume) -> Remedy {
    Remedy::anywhere(format!("brickraft volume recover {}", volume.name))
}

/// The bricks contradict the records or each other. Nothing changes until an administrator acts.
fn conflict(volume: &Volume, group: &Group) -> Finding {
    let states: Vec<String> = group.copies.iter().map(state).collect();
    let effect = if group.serves { "needs recovery" } else { "cannot be used until it is recovered" };
    let what = format!("{} {effect}: {}. No copy is overwritten meanwhile", files_of(volume, group), states.join("; "));
    let away = remedies(volume, group.copies.iter().filter(|c| c.state == BrickState::Away));
    about(
        volume,
        Severity::Danger,
        Kind::Conflict,
        what,
        away.into_iter().chain([recover(volume)]).chain(drop_group(volume, group)).collect(),
    )
}

/// The way out for a group that may have no data left, if the volume has others.
fn drop_group(volume: &Volume, group: &Group) -> Option<Remedy> {
    let may_be_lost = |c: &Brick| c.state != BrickState::Healing && c.conflict.is_none_or(|conflict| conflict == Conflict::Replaced);
    (volume.groups.len() > 1 && !group.serves && group.copies.iter().all(may_be_lost)).then(|| {
        let line = format!("brickraft volume remove-brick {} {} force", volume.name, names(&group.copies).join(" "));
        Remedy::anywhere(line).when("all these bricks are lost for good, to give up their files")
    })
}

/// No copy can be used.
fn none(volume: &Volume, group: &Group) -> Finding {
    let complete: Vec<&Brick> = group.copies.iter().filter(|c| c.complete).collect();
    let all = match (&names(complete.iter().copied())[..], complete.iter().any(|c| c.state == BrickState::Stopped)) {
        ([], _) => "It is not known which copy is complete".into(),
        (names, true) => format!("Last in sync: {}", list(names)),
        ([one], false) => format!("{one} has everything"),
        (names, false) => format!("{} have everything", list(names)),
    };
    let states: Vec<String> = group.copies.iter().map(state).collect();
    let look = || Remedy::anywhere(format!("brickraft volume status {}", volume.name));
    if complete.iter().any(|c| c.state == BrickState::Unknown) {
        let what = format!("{}: it is not known whether it can be used; {}", files_of(volume, group), list(&states));
        return about(volume, Severity::Degraded, Kind::Unknown, what, vec![look()]);
    }
    let what = match &states[..] {
        [only] => format!("{} cannot be used: {only}", files_of(volume, group)),
        _ => format!("{} cannot be used: no good copy is available. {all}; {}", files_of(volume, group), list(&states)),
    };
    // `reset-brick` would refuse: these disks are needed with their data.
    let mut lines = remedies(volume, complete.iter().copied().filter(|c| c.state == BrickState::Away));
    let stopped = complete.iter().filter(|c| c.state == BrickState::Stopped);
    lines.extend(stopped.map(|c| Remedy::on(&c.host, "mount -a").when("the brick's disk is not mounted")));
    if complete.iter().any(|c| c.state == BrickState::Healing) {
        lines.push(look());
    } else {
        lines.push(recover(volume).when("the disk has moved or is lost for good, to see what is left"));
    }
    lines.extend(drop_group(volume, group));
    about(volume, Severity::Danger, Kind::NoCopy, what, lines)
}

/// Some copies are good, but not all.
fn fewer(volume: &Volume, group: &Group, good: usize) -> Finding {
    let bad: Vec<&Brick> = group.copies.iter().filter(|c| c.state != BrickState::InSync).collect();
    let states: Vec<String> = bad.iter().map(|c| state(c)).collect();
    // A volume of two copies is made for one that is away, or is being healed. Without another that comes back by itself, or after a
    // second failure, what is left is all that there is.
    let returns = |c: &Brick| c.state == BrickState::Healing || (c.state == BrickState::Away && !c.server_removed) || c.conflict.is_some();
    let comes_back = bad.len() == 1 && returns(bad[0]);
    let (severity, kind) =
        if good == 1 && !comes_back { (Severity::Danger, Kind::LastCopy) } else { (Severity::Degraded, Kind::FewerCopies) };
    let last = group.copies.iter().find(|c| c.state == BrickState::InSync).map_or("", |c| &c.name);
    let left =
        if good == 1 { format!("one good copy is left, {last}") } else { format!("{good} of {} copies are good", group.copies.len()) };
    let what = format!("{}: {left}; {}", files_of(volume, group), list(&states));
    about(volume, severity, kind, what, remedies(volume, bad.into_iter()))
}

/// The state of a copy, for a sentence.
fn state(copy: &Brick) -> String {
    let name = &copy.name;
    if let Some(conflict) = copy.conflict {
        return format!("{name} {}", crate::survey::describe(conflict));
    }
    let why = copy.why.as_deref().map_or_else(String::new, |why| format!(" ({why})"));
    match copy.state {
        BrickState::InSync => format!("{name} is in sync"),
        BrickState::Healing if copy.waiting && copy.complete => format!("{name} has restarted and is not serving yet"),
        BrickState::Healing if copy.waiting => format!("{name} is out of date and waits for a good copy"),
        BrickState::Healing => format!("{name} {}", progress(copy.heal.as_ref())),
        BrickState::Stopped => format!("{name} is not running{why}"),
        BrickState::Away if copy.server_removed => format!("{name} is on a server that is no longer in the cluster"),
        BrickState::Away => format!("{name} is offline"),
        BrickState::Unknown => format!("{name} does not report its state"),
    }
}

/// How far a heal is, to follow its copy's name.
fn progress(heal: Option<&Heal>) -> String {
    let Some(heal) = heal.filter(|heal| heal.state != "waiting") else { return "is out of date, and its heal has not started".into() };
    if heal.is_blocked() {
        return format!("is out of date, and its heal is blocked: {}", heal.state);
    }
    let more = if heal.at_least { " or more" } else { "" };
    let left = heal.left_s.map_or_else(String::new, |s| format!(", about {s} s"));
    format!("is being healed: {}{more} to go{left}", count(heal.entries, "object"))
}

/// What brings these copies back.
fn remedies<'a>(volume: &Volume, copies: impl Iterator<Item = &'a Brick>) -> Vec<Remedy> {
    let name = &volume.name;
    let mut lines: Vec<Remedy> = Vec::new();
    for copy in copies {
        let more = match copy.state {
            BrickState::Away if copy.server_removed => super::members::rejoin(&copy.host),
            BrickState::Away => vec![Remedy::on(&copy.host, "brickraft server")],
            // Another finding says to upgrade its server.
            BrickState::Stopped if copy.why.as_deref().is_some_and(UnsupportedLevel::is_in) => Vec::new(),
            BrickState::Stopped if copy.conflict.is_none() => {
                let reset = Remedy::anywhere(format!("brickraft volume reset-brick {name} {} commit force", copy.name));
                vec![reset.when("its disk is mounted again, or a new one is")]
            }
            BrickState::Healing => vec![Remedy::anywhere(format!("brickraft volume heal {name} info"))],
            BrickState::InSync | BrickState::Stopped | BrickState::Unknown => {
                vec![Remedy::anywhere(format!("brickraft volume status {name}"))]
            }
        };
        for line in more {
            if !lines.contains(&line) {
                lines.push(line);
            }
        }
    }
    lines
}

/// Files whose content no longer matches its checksum.
fn damage(volume: &Volume, group: &Group, good: usize) -> Vec<Finding> {
    let look = || vec![Remedy::anywhere(format!("brickraft volume heal {} info", volume.name))];
    let mut found = Vec::new();
    let all_damaged = group.copies.iter().filter(|c| c.state == BrickState::InSync).all(|c| c.rotten.unwrap_or(0) > 0);
    for copy in &group.copies {
        let rotten = copy.rotten.unwrap_or(0);
        if rotten == 0 {
            continue;
        }
        let others = good - usize::from(copy.state == BrickState::InSync && good > 0);
        let (severity, then) = match others {
            0 => (Severity::Danger, "there is no other good copy to repair them from"),
            _ if all_damaged => (Severity::Danger, "the other copies have damaged files too, so some may be beyond repair"),
            _ => (Severity::Degraded, "they will be repaired from another copy"),
        };
        let what = format!("{}: {} of {} changed on the disk; {then}", volume.name, count(rotten, "file"), copy.name);
        found.push(about(volume, severity, Kind::Damage, what, look()));
    }
    let (set_aside, recent): (Vec<_>, Vec<_>) = group.damage.iter().partition(|line| line.starts_with(SET_ASIDE) || line.starts_with(HELD));
    let (lost, recent): (Vec<_>, Vec<_>) = recent.into_iter().partition(|line| line.starts_with(NO_GOOD_COPY));
    for line in lost {
        let advice = match line[NO_GOOD_COPY.len()..].split(':').next() {
            Some(OF_METADATA) => &format!(
                "Look at its copies in the bricks' directories, and choose one: brickraft volume heal {} split-brain source-brick \
                 HOST:/DIR PATH",
                volume.name
            ),
            Some(IN_SYNC) => "It cannot be used until another brick of its group returns, or is replaced or removed",
            Some(ON_FULL_DISK) => "Another brick has a good one. Free 5% of that disk, and scrub the volume",
            _ => "Reads of its damaged blocks fail. If all bricks are in sync, restore or remove it",
        };
        let what = format!("{}: {line}. {advice}", volume.name);
        found.push(about(volume, Severity::Danger, Kind::Damage, what, look()));
    }
    for line in set_aside {
        let what = format!("{}: {line}. Move or delete them", volume.name);
        found.push(about(volume, Severity::Note, Kind::PastDamage, what, look()));
    }
    if let Some(last) = recent.last() {
        let what = format!("{}: damage was found recently: {last}", files_of(volume, group));
        found.push(about(volume, Severity::Note, Kind::PastDamage, what, look()));
    }
    found
}
