//! A request of an operation on several buckets times out, and the rest of it is executed later, between two other requests of its mount.

use super::groups::{Client, Life, Servers};
use super::model::check_far;
use super::tree::{Op, act, dump};
use crate::config::check_record::Findings;
use crate::jobs::check;
use brickraft_vocabulary::caller::Caller;
use brickraft_vocabulary::fop::{Errno, Fop};
use brickraft_vocabulary::steps::{Outcome, Step};
use brickraft_vocabulary::translator::Translator;
use brickraft_vocabulary::volume::Through;
use std::sync::{Arc, Mutex};
use std::time::Duration;

/// Delays one request of several steps.
struct Delay {
    /// It is the first that has such a step.
    is_chosen: fn(&Fop) -> bool,
    /// Steps of it that are executed at once.
    prompt_steps: usize,
    /// Requests that overtake the other steps.
    overtakers: usize,
    /// Once a request has timed out: whether it creates the name too.
    has_name: Option<bool>,
    waiting: Option<(Arc<Client>, Vec<Step>)>,
}

impl Delay {
    fn deliver(&mut self) {
        if let Some((client, steps)) = self.waiting.take() {
            client.compound_as(&Caller::process(), &steps, &[]);
        }
    }

    fn before_request(&mut self) {
        if self.waiting.is_some() {
            match self.overtakers.checked_sub(1) {
                Some(left) => self.overtakers = left,
                None => self.deliver(),
            }
        }
    }
}

/// A group's client behind the mount's [`Delay`].
struct Delayed(Arc<Client>, Arc<Mutex<Delay>>);

impl Translator for Delayed {
    fn call_through_as(&self, caller: &Caller, fop: &Fop, payload: &[u8], through: Through) -> Outcome {
        self.1.lock().unwrap().before_request();
        self.0.call_through_as(caller, fop, payload, through)
    }

    fn compound_as(&self, caller: &Caller, steps: &[Step], payload: &[u8]) -> Vec<Outcome> {
        let mut delay = self.1.lock().unwrap();
        delay.before_request();
        if delay.has_name.is_some() || !steps.iter().filter_map(Step::fop).any(delay.is_chosen) {
            return self.0.compound_as(caller, steps, payload);
        }
        let (prompt, late) = steps.split_at(delay.prompt_steps.min(steps.len()));
        self.0.compound_as(caller, prompt, payload);
        delay.has_name = Some(steps.iter().filter_map(Step::fop).any(|fop| matches!(fop, Fop::Point { .. })));
        delay.waiting = Some((Arc::clone(&self.0), late.to_vec()));
        vec![Err(Errno::ENOTCONN)]
    }
}

/// Pairs of [`Delay::prompt_steps`] and [`Delay::overtakers`].
fn timings() -> impl Iterator<Item = (usize, usize)> {
    (0..4).flat_map(|steps| (0..14).map(move |requests| (steps, requests)))
}

fn paths(servers: &Servers) -> Vec<String> {
    dump(&servers.mount().volume).into_keys().collect()
}

/// Runs `op` on a copy of the servers, and returns [`Delay::has_name`].
fn run_with_delay(servers: &Servers, op: &Op, is_chosen: fn(&Fop) -> bool, (prompt_steps, overtakers): (usize, usize)) -> Option<bool> {
    let context = format!("{op:?}: {prompt_steps} steps at once, the rest after {overtakers} requests");
    let (before, undisturbed, servers) = (paths(servers), servers.copy(), servers.copy());
    act(&undisturbed.mount().volume, op).expect("done");
    let delay = Arc::new(Mutex::new(Delay { is_chosen, prompt_steps, overtakers, has_name: None, waiting: None }));
    let (groups, life, shared) = (servers.clone(), Life::new(), Arc::clone(&delay));
    let volume = servers.spread(move |number| Delayed(Arc::new(groups.client(number, &life)), Arc::clone(&shared)));
    let result = act(&volume, op);
    volume.transactions.settle_all(Duration::ZERO);
    delay.lock().unwrap().deliver();
    servers.resolve_intents();
    let next = servers.mount();
    assert_eq!(check::check(&next.volume, false, &|| true), Ok(Findings::default()), "{context}");
    let found = paths(&servers);
    assert!(found == paths(&undisturbed) || (result.is_err() && found == before), "{context}: {found:?}");
    check_far(&servers, &next.volume);
    delay.lock().unwrap().has_name
}

#[test]
fn a_creation_that_times_out_leaves_both_name_and_object_or_neither() {
    let servers = Servers::new(2);
    for op in [Op::Mkdir("/wide".into()), Op::Widen("/wide".into())] {
        act(&servers.mount().volume, &op).expect("done");
    }
    let creates = |fop: &Fop| matches!(fop, Fop::Create { .. } | Fop::MkDir { .. });
    // Directories in the root and files in a wide directory go to any group.
    for make in [|n| Op::Mkdir(format!("/{n}")), |n| Op::Create(format!("/wide/{n}"))] {
        for timing in timings() {
            for has_name in [false, true] {
                let is_covered = (0..200).any(|n| run_with_delay(&servers, &make(n), creates, timing) == Some(has_name));
                assert!(is_covered, "{:?}: no request with has_name = {has_name}", make(0));
            }
        }
    }
}

#[test]
fn a_rename_link_or_removal_that_times_out_happens_wholly_or_not_at_all() {
    let records_intent = |fop: &Fop| matches!(fop, Fop::Symlink { .. });
    // Placement is random, and decides whether an operation is one request.
    for _ in 0..6 {
        let servers = Servers::new(2);
        let (dirs, files) = (["/a", "/b", "/e"].map(|path| Op::Mkdir(path.into())), ["/a/f", "/b/g"].map(|path| Op::Create(path.into())));
        for op in dirs.into_iter().chain(files).chain([Op::Link("/b/g".into(), "/a/l".into())]) {
            act(&servers.mount().volume, &op).expect("done");
        }
        let renames = ["/b/f", "/b/g"].map(|target| Op::Rename("/a/f".into(), target.into(), 0));
        for op in renames.into_iter().chain([Op::Link("/a/f".into(), "/b/f".into()), Op::Unlink("/a/l".into()), Op::Rmdir("/e".into())]) {
            assert!(timings().all(|timing| run_with_delay(&servers, &op, records_intent, timing).is_some()), "{op:?} was not delayed");
        }
    }
}
