//! A request of a creation times out, and the rest of it is executed later, between two other requests of its mount.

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

/// Delays the first request of several steps that creates an object.
#[derive(Default)]
struct Delay {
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
        let creates = steps.iter().filter_map(Step::fop).any(|fop| matches!(fop, Fop::Create { .. } | Fop::MkDir { .. }));
        if delay.has_name.is_some() || !creates {
            return self.0.compound_as(caller, steps, payload);
        }
        let (prompt, late) = steps.split_at(delay.prompt_steps.min(steps.len()));
        self.0.compound_as(caller, prompt, payload);
        delay.has_name = Some(steps.iter().filter_map(Step::fop).any(|fop| matches!(fop, Fop::Point { .. })));
        delay.waiting = Some((Arc::clone(&self.0), late.to_vec()));
        vec![Err(Errno::ENOTCONN)]
    }
}

/// Runs a creation on a copy of the servers, and returns [`Delay::has_name`].
fn create_with_delay(servers: &Servers, op: &Op, prompt_steps: usize, overtakers: usize) -> Option<bool> {
    let context = format!("{op:?}: {prompt_steps} steps at once, the rest after {overtakers} requests");
    let (servers, delay) = (servers.copy(), Arc::new(Mutex::new(Delay { prompt_steps, overtakers, ..Delay::default() })));
    let before = dump(&servers.mount().volume);
    let (groups, life, shared) = (servers.clone(), Life::new(), Arc::clone(&delay));
    let volume = servers.spread(move |number| Delayed(Arc::new(groups.client(number, &life)), Arc::clone(&shared)));
    let result = act(&volume, op);
    volume.transactions.settle_all(Duration::ZERO);
    delay.lock().unwrap().deliver();
    servers.resolve_intents();
    let next = servers.mount();
    assert_eq!(check::check(&next.volume, false, &|| true), Ok(Findings::default()), "{context}");
    assert!(result.is_err() || dump(&next.volume).len() == before.len() + 1, "{context}");
    check_far(&servers, &next.volume);
    delay.lock().unwrap().has_name
}

#[test]
fn a_creation_that_times_out_leaves_both_name_and_object_or_neither() {
    let servers = Servers::new(2);
    for op in [Op::Mkdir("/wide".into()), Op::Widen("/wide".into())] {
        act(&servers.mount().volume, &op).expect("done");
    }
    // Directories in the root and files in a wide directory go to any group.
    for make in [|n| Op::Mkdir(format!("/{n}")), |n| Op::Create(format!("/wide/{n}"))] {
        for (prompt_steps, overtakers) in (0..4).flat_map(|steps| (0..12).map(move |requests| (steps, requests))) {
            for has_name in [false, true] {
                let is_covered = (0..200).any(|n| create_with_delay(&servers, &make(n), prompt_steps, overtakers) == Some(has_name));
                assert!(is_covered, "{:?}: no request with has_name = {has_name}", make(0));
            }
        }
    }
}
