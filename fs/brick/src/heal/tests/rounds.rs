//! Heals while the source goes on changing: rounds over the change set, then the last one under freeze.

use super::world::World;
use super::*;
use std::collections::BTreeSet;

/// Changes the source, and notes only the names that differ afterwards.
fn change(w: &mut World, set: &mut ChangeSet) {
    let names = |model: &Model| -> BTreeSet<_> {
        model.objs.iter().flat_map(|(dir, o)| o.entries.iter().map(|(name, gfid)| (*dir, name.clone(), *gfid))).collect()
    };
    let (before, changed) = (names(&w.model), w.change());
    before.symmetric_difference(&names(&w.model)).for_each(|(dir, name, _)| set.note_name(*dir, name));
    changed.dirs.iter().chain(&changed.objects).for_each(|g| set.note_object(*g));
    changed.data.iter().for_each(|(g, start, end)| set.note_data(*g, *start, end - start));
}

/// One round over `set`; the source changes between the steps while `changes` are left. Returns how many the heal could not resolve.
fn round(w: &mut World, target: &mut Model, set: &mut ChangeSet, mut changes: usize) -> u64 {
    let (plan, names) = set.take_with_names();
    let mut healer = Healer::with_names(Direction::Push, plan, names, Peers::default());
    loop {
        let step = healer.step(NOW, &mut |c| execute(&mut w.model, c));
        if changes > 0 {
            changes -= 1;
            change(w, set);
        }
        while let Some((id, call)) = healer.poll_call() {
            healer.on_return(id, execute(target, &call));
        }
        if step == Step::Finished {
            assert_eq!(healer.finished(), Some(Ok(())));
            return healer.progress(NOW).unresolved;
        }
    }
}

#[test]
fn rounds_and_a_last_one_under_freeze_make_a_changing_source_and_its_target_equal() {
    for seed in 0..repeats(120) {
        let mut w = world(seed, 60);
        let mut target = if seed % 3 == 0 { Model::new() } else { w.model.clone() };
        let mut set =
            if seed % 4 == 0 { ChangeSet::new(ChangeLimits { objects_max: 12, ..ChangeLimits::default() }) } else { ChangeSet::chunked() };
        if seed % 3 == 0 {
            set.note_plan(buckets());
        }
        (0..40).for_each(|_| change(&mut w, &mut set));
        for changes in [60, 10, 10, 10] {
            round(&mut w, &mut target, &mut set, changes);
        }
        let unresolved = round(&mut w, &mut target, &mut set, 0);
        assert_equal(&w.model, &target, seed);
        assert_eq!(unresolved, 0, "seed {seed}");
    }
}

#[test]
fn the_same_seed_heals_by_the_same_calls() {
    let trace = |seed| {
        let (mut w, mut target) = (world(seed, 80), world(seed + 1, 50).model);
        let mut healer = Healer::new(Direction::Push, buckets());
        let mut calls = Vec::new();
        while healer.step(NOW, &mut |c| execute(&mut w.model, c)) != Step::Finished {
            while let Some((id, call)) = healer.poll_call() {
                healer.on_return(id, execute(&mut target, &call));
                calls.push(call);
            }
        }
        calls
    };
    assert_eq!(trace(5), trace(5));
}

/// Runs a heal to its end, and counts how often it waits for the target.
fn count_round_trips(mut healer: Healer, source: &mut Model, target: &mut Model) -> usize {
    let mut round_trips = 0;
    while healer.finished().is_none() {
        while healer.step(NOW, &mut |c| execute(source, c)) == Step::More {}
        while let Some((id, call)) = healer.poll_call() {
            healer.on_return(id, execute(target, &call));
        }
        round_trips += 1;
    }
    assert_eq!(healer.finished(), Some(Ok(())));
    round_trips
}

#[test]
fn temporary_files_do_not_cost_a_round_trip_each() {
    let healer = Healer::new(Direction::Push, HealPlan::objects((1000..2000u128).map(|number| Gfid(number.to_be_bytes()))));
    let round_trips = count_round_trips(healer, &mut Model::new(), &mut Model::new());
    assert!(round_trips < 200, "{round_trips}");
}

/// Otherwise a few hosts that create directories outrun the heal.
#[test]
fn new_directories_are_placed_in_turn_but_filled_concurrently() {
    const DIRS: usize = 1000;
    let (mut source, mut target, mut set) = (Model::new(), Model::new(), ChangeSet::chunked());
    for number in 1000..1000 + DIRS as u128 {
        let (gfid, name) = (Gfid(number.to_be_bytes()), number.to_string().leak());
        mkdir(&mut source, Gfid::ROOT, name, gfid);
        set.note_name(Gfid::ROOT, name.as_bytes());
        set.note_whole(gfid);
    }
    let (plan, names) = set.take_with_names();
    let round_trips = count_round_trips(Healer::with_names(Direction::Push, plan, names, Peers::default()), &mut source, &mut target);
    assert_equal(&source, &target, 0);
    assert!(round_trips < DIRS * 5 / 2, "{round_trips}");
}
