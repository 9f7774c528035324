//! Keeps the kernel from reporting success for a rename that another mount has won.
//!
//! The kernel looks up the source, and then the target. If another mount has made the same rename in between, both lead to one inode, and
//! rename(2) returns 0 without a request. The source may come from the kernel's cache, unseen. So a lookup for a rename fails with `ESTALE`
//! if it finds an object that the kernel may have under another name. The kernel then tries once more, and asks for both names. If that
//! try loses such a race too, it is told that the target does not exist. So the kernel sends the rename, and the servers decide.

use super::backend::Backend;
use super::filesystem::Res;
use super::kernel_stack::KernelStack;
use super::nodes::{Nodes, Place};
use super::retries::{LASTS, THREADS_MAX};
use super::sharded::Sharded;
use brickraft_vocabulary::caller::{Caller, ELSEWHERE};
use brickraft_vocabulary::fop::{Attr, Errno, FileKind, Fop, Gfid};
use bytes::Bytes;
use std::time::{Duration, Instant};

/// A thread that has sent a request goes to sleep as soon as it gets a processor.
const SLEEP_POLL: Duration = Duration::from_micros(50);

/// A rename that has been refused once.
#[derive(Clone)]
struct SecondTry {
    refused: Instant,
    /// Its first name, and the object that was found there.
    source: Option<(Place, Gfid)>,
    /// Its second name, once that has been revalidated.
    target: Option<Place>,
}

/// The second tries, by thread.
#[derive(Default)]
pub(super) struct RacingRenames(Sharded<SecondTry>);

fn stack_of(caller: &Caller) -> Res<KernelStack> {
    let began = Instant::now();
    while began.elapsed() < LASTS {
        if let Some(stack) = KernelStack::of(caller.thread()) {
            return Ok(stack);
        }
        caller.waits()?;
        std::thread::sleep(SLEEP_POLL);
    }
    Ok(KernelStack::default())
}

/// The error for a target at which a second try has found its source's `object`. `None`: both are names of one file.
fn refuse_target(backend: &Backend, caller: &Caller, (parent, name): Place, object: &Attr) -> Res<Option<Errno>> {
    match backend.call_attr(caller, &Fop::Lookup { parent, name }) {
        // This may be an exchange, which the kernel would not send without a target.
        Ok(source) if source.gfid != object.gfid => Ok(Some(Errno::ESTALE)),
        Ok(_) if object.kind != FileKind::Dir && object.nlink > 1 => Ok(None),
        Ok(_) | Err(Errno::ENOENT | Errno::ESTALE) => Ok(Some(Errno::ENOENT)),
        Err(e) => Err(e),
    }
}

impl RacingRenames {
    /// Returns the result of a lookup of this name, or an error in its place. The kernel has not been told it yet.
    pub(super) fn check(&self, backend: &Backend, nodes: &Nodes, caller: &Caller, name: (Gfid, &[u8]), found: Res<Attr>) -> Res<Attr> {
        let thread = caller.thread().into();
        let second_try = self.0.of(thread).get(&thread).filter(|try_| try_.refused.elapsed() < LASTS).cloned();
        let is_suspect = found.as_ref().is_ok_and(|attr| nodes.may_have_other_name(attr.gfid, name, LASTS));
        if (second_try.is_none() && !is_suspect) || found == Err(ELSEWHERE) {
            return found;
        }
        let (stack, place) = (stack_of(caller)?, (name.0, Bytes::copy_from_slice(name.1)));
        if !stack.looks_up_for_rename() {
            return found;
        }
        // The kernel may end a try without a request, as with EEXIST. Only the target's own lookup can follow its revalidation.
        let goes_on = |try_: &SecondTry| try_.target.as_ref().is_none_or(|target| *target == place && !stack.revalidates());
        let (next, refusal) = match second_try.filter(goes_on) {
            None => {
                let is_repeated = is_suspect && !stack.revalidates();
                (
                    is_repeated.then(|| SecondTry { refused: Instant::now(), source: None, target: None }),
                    is_suspect.then_some(Errno::ESTALE),
                )
            }
            Some(try_) => match (try_.source.clone().filter(|(source, _)| *source != place), &found) {
                (None, Ok(attr)) => (Some(SecondTry { source: Some((place, attr.gfid)), ..try_ }), None),
                (None, Err(_)) => (stack.revalidates().then_some(try_), None),
                (Some((source, object)), _) => {
                    let same = found.as_ref().ok().filter(|attr| attr.gfid == object);
                    let refusal = same.map_or(Ok(None), |object| refuse_target(backend, caller, source, object))?;
                    (stack.revalidates().then_some(SecondTry { target: Some(place), ..try_ }), refusal)
                }
            },
        };
        let mut tries = self.0.of(thread);
        tries.retain(|other, try_| *other != thread && try_.refused.elapsed() < LASTS);
        if tries.len() < THREADS_MAX {
            tries.extend(next.map(|next| (thread, next)));
        }
        refusal.map_or(found, Err)
    }

    /// The kernel has sent the thread's rename.
    pub(super) fn end(&self, thread: u32) {
        self.0.of(thread.into()).remove(&thread.into());
    }
}
