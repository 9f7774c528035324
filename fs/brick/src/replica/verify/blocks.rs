//! The primary's comparisons of suspect blocks with the other bricks. A file is locked in the order for one window at a time.

use crate::checksums::FileBlocks;
use crate::checksums::calls::WINDOW_BLOCKS;
use crate::checksums::layout::REGION_BLOCKS;
use crate::heal::blocks::{Reconciled, Reconciler};
use crate::heal::{Side, Step};
use crate::replica::paths::{note_about, paths};
use crate::replica::protocol::{order::Mode::Exclusive, order::Ticket, pipeline::Pipeline, tasks::Task};
use crate::replica::recovery::heal_session::{HealReply, HealSession, Heals};
use crate::replica::{BrickId, ClientRequest, Cx, LocalCopy, PeerMsg};
use brickraft_engine::types::Time;
use brickraft_vocabulary::checksum::BLOCK_BYTES;
use brickraft_vocabulary::fop::{Gfid, Reply};
use std::collections::VecDeque;

/// Jobs that wait, of each of the two kinds.
pub const JOBS_MAX: usize = 256;
/// The blocks that background jobs read between two ticks. Each window counts as at least a sixteenth of a full one.
const TICK_BLOCKS_MAX: u64 = 2 * WINDOW_BLOCKS;
/// The id of the `QueryReply` in which a secondary reports its suspects, and a primary its recent regions. No query has it.
pub const SUSPECTS_ID: u64 = 0;

struct Job {
    gfid: Gfid,
    /// The bricks that are left, the current one last. This brick stands for a pass without another copy.
    peers: Vec<BrickId>,
    state: Reconciled,
    /// It runs again afterwards.
    request: Option<ClientRequest>,
}

struct Running {
    job: Job,
    ticket: Ticket,
    has_turn: bool,
    /// With the time of its last progress.
    session: Option<(HealSession<Reconciler>, Time)>,
}

#[derive(Default)]
pub struct BlockRepairs {
    /// Those for which a request waits.
    urgent: VecDeque<Job>,
    background: VecDeque<Job>,
    running: Option<Running>,
    read_blocks: u64,
    finished: Vec<ClientRequest>,
}

/// At a secondary: asks the primary for the comparisons that are due.
pub fn report_suspects(cx: &mut Cx) {
    let due = cx.checksums.take_due(&mut cx.store, cx.now, JOBS_MAX / 4);
    if !due.is_empty() {
        let result = Ok(Reply::Data(postcard::to_vec(&due).expect("plain data").into()));
        cx.send(cx.group.primary, PeerMsg::QueryReply { epoch: cx.group.epoch, id: SUSPECTS_ID, result });
    }
}

/// At the primary: tells the bricks that have just returned which of their regions may be in doubt.
pub fn send_recent_regions(cx: &mut Cx, last_in_sync: &[BrickId]) {
    let is_on = cx.checksums.is_on();
    for brick in cx.others().into_iter().filter(|brick| is_on && !last_in_sync.contains(brick)) {
        let result = Ok(Reply::Data(cx.checksums.recent.encode().into()));
        cx.send(brick, PeerMsg::QueryReply { epoch: cx.group.epoch, id: SUSPECTS_ID, result });
    }
}

impl BlockRepairs {
    fn jobs(&self) -> impl Iterator<Item = &Job> {
        self.urgent.iter().chain(&self.background).chain(self.running.as_ref().map(|running| &running.job))
    }

    pub fn is_idle(&self) -> bool {
        self.jobs().next().is_none()
    }

    /// The connections and requests that wait.
    pub fn clients(&self) -> impl Iterator<Item = (u64, u64)> {
        self.jobs().filter_map(|job| job.request.as_ref()).map(|r| (r.conn, r.request))
    }

    /// Since when `brick` owes an answer.
    pub fn waits_for(&self, brick: BrickId) -> Option<Time> {
        let (session, since) = self.running.as_ref()?.session.as_ref()?;
        (session.peer == brick && session.waits()).then_some(*since)
    }

    /// Repairs the blocks that a query needs.
    pub fn queue_request(&mut self, cx: &mut Cx, pipeline: &mut Pipeline, (gfid, blocks): FileBlocks, request: ClientRequest) {
        if self.urgent.len() >= JOBS_MAX {
            return pipeline.busy(cx, &request);
        }
        let peers = [vec![cx.brick], cx.others()].concat();
        self.urgent.push_back(Job { gfid, peers, state: Reconciled::new(blocks), request: Some(request) });
    }

    /// What finds no room is reported again later.
    pub fn queue_suspects(&mut self, cx: &Cx, suspects: Vec<FileBlocks>) {
        let peers = if cx.group.members.len() == 1 { vec![cx.brick] } else { cx.others() };
        for (gfid, blocks) in suspects.into_iter().filter(|_| !peers.is_empty()) {
            let is_valid = !blocks.is_empty() && blocks.end - blocks.start <= REGION_BLOCKS && blocks.end <= u64::MAX / BLOCK_BYTES;
            if is_valid && self.background.len() < JOBS_MAX && !self.jobs().any(|job| job.gfid == gfid && job.state.blocks == blocks) {
                self.background.push_back(Job { gfid, peers: peers.clone(), state: Reconciled::new(blocks), request: None });
            }
        }
    }

    pub fn tick(&mut self, cx: &mut Cx, heals: &Heals) {
        self.read_blocks = 0;
        // A short queue lets damage overtake routine work, and leaves room for the other bricks.
        if self.background.len() < JOBS_MAX / 8 && (cx.group.in_sync.len() > 1 || cx.group.members.len() == 1) {
            let due = cx.checksums.take_due(&mut cx.store, cx.now, JOBS_MAX / 8);
            self.queue_suspects(cx, due);
        }
        self.running.iter_mut().flat_map(|running| &mut running.session).for_each(|(session, _)| session.resend(cx, heals));
    }

    /// Returns whether the ticket is that of the running job.
    pub fn on_turn(&mut self, ticket: Ticket) -> bool {
        self.running.as_mut().filter(|running| running.ticket == ticket).map(|running| running.has_turn = true).is_some()
    }

    pub fn on_heal_reply(&mut self, now: Time, reply: &HealReply) {
        if let Some(Running { session: Some((session, since)), .. }) = &mut self.running
            && session.on_reply(reply)
        {
            *since = now;
        }
    }

    /// A brick may have crashed and returned, so each pass starts over.
    pub fn on_new_epoch(&mut self) {
        self.running.iter_mut().for_each(|running| running.session = None);
        let jobs = self.urgent.iter_mut().chain(&mut self.background).chain(self.running.as_mut().map(|running| &mut running.job));
        jobs.for_each(|job| job.state = Reconciled::new(job.state.blocks.clone()));
    }

    /// The requests whose repair has ended.
    pub fn take_finished(&mut self) -> Vec<ClientRequest> {
        std::mem::take(&mut self.finished)
    }

    /// Returns whether it made progress. No window begins unless the copies `are_equal` apart from damage and operations in flight.
    pub fn advance(&mut self, cx: &mut Cx, local: &mut LocalCopy, pipeline: &mut Pipeline, are_equal: bool) -> bool {
        let Some(Running { job, has_turn, session, .. }) = &mut self.running else { return are_equal && self.begin_next(cx) };
        if !*has_turn || pipeline.is_changing(job.gfid) {
            return false;
        }
        match (session.as_mut(), job.peers.last().copied().filter(|peer| cx.group.in_sync.contains(peer))) {
            (_, None) => job.end_pass(cx, false),
            (None, _) if !are_equal => {}
            (None, Some(peer)) => {
                job.state.has_more_copies = job.peers.iter().any(|other| ![peer, cx.brick].contains(other));
                let work = Reconciler::new(job.gfid, if peer == cx.brick { Side::Local } else { Side::Remote }, job.state.clone());
                *session = Some((pipeline.heals.open(peer, 0, work), cx.now));
                return true;
            }
            (Some((session, _)), _) => match (session.step(cx, local, &mut pipeline.heals), session.work.outcome()) {
                (Step::Finished, Some(state)) => {
                    self.read_blocks += state.read_blocks.max(WINDOW_BLOCKS / 16);
                    job.state = state;
                    job.state.is_done().then(|| job.end_pass(cx, true));
                }
                (Step::Finished, None) => job.end_pass(cx, false),
                (step, _) => return step == Step::More,
            },
        }
        let Some(Running { job, ticket, .. }) = self.running.take() else { return false };
        cx.order.done(ticket);
        match job.request {
            _ if job.peers.is_empty() => self.finished.extend(job.request),
            Some(_) => self.urgent.push_front(job),
            None => self.background.push_back(job),
        }
        true
    }

    fn begin_next(&mut self, cx: &mut Cx) -> bool {
        let job = self.urgent.pop_front().or_else(|| (self.read_blocks < TICK_BLOCKS_MAX).then(|| self.background.pop_front())?);
        let Some(job) = job else { return false };
        let ticket = cx.order.admit(&[(job.gfid, Exclusive)]);
        cx.tasks.insert(ticket, Task::Repair);
        self.running = Some(Running { job, ticket, has_turn: false, session: None });
        true
    }
}

impl Job {
    /// A doubtful block is accepted without another copy only if none could be asked.
    fn end_pass(&mut self, cx: &mut Cx, has_succeeded: bool) {
        self.peers.pop();
        self.peers.retain(|peer| !has_succeeded || *peer != cx.brick);
        if self.state.has_conflict {
            note_about(
                cx,
                self.gfid,
                "differs from another copy, and no block checksum shows which is correct; run `brickraft volume scrub`",
            );
        }
        if self.state.is_unconfirmed {
            let (path, blocks) = (paths(cx, &[self.gfid]).concat(), &self.state.blocks);
            tracing::warn!(path, ?blocks, "accepted blocks that were being written at a crash; no other copy confirms them");
        }
        self.state = Reconciled::new(self.state.blocks.clone());
    }
}
