//! Carries the queries of the target's applier over connections that the source has opened.
//!
//! Each connection is a *lane*. The source's request has the answers to one batch of queries, and the response has the next batch.

use anyhow::{Context as _, Result, ensure};
use brickraft_driver::sync::mpsc as blocking;
use brickraft_driver::task;
use brickraft_net::frame::HEAD_BYTES_MAX;
use brickraft_vocabulary::fop::{Errno, Fop};
use brickraft_vocabulary::snapshot::Cut;
use brickraft_vocabulary::snapshot::query::{Answered, QUERIES_MAX, Query};
use brickraft_volume::apply::Source;
use brickraft_volume::network::WATCH;
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use tokio::sync::{Mutex, mpsc};

/// With reads of 1 MiB, they fill 5 Gbit/s at a round trip of 50 ms.
pub const LANES: usize = 32;
/// No further answer is added to a message of this size.
const ANSWERS_BYTES_MAX: usize = HEAD_BYTES_MAX / 2;

/// Encoded queries, and the thread that waits for their answers. The applier's threads bound their number.
type Batch = (Vec<u8>, blocking::Sender<Vec<u8>>);

/// The applier's end. Its calls fail once the [`Tunnel`] is dropped.
#[derive(Clone)]
pub struct RemoteSource {
    batches: mpsc::UnboundedSender<Batch>,
    /// In a comparing round: whether reads are to be hashed. It precedes each batch.
    hashes: Option<bool>,
}

impl RemoteSource {
    /// The two ends of a comparing round: for data, and for hashes.
    pub fn split(self) -> [Self; 2] {
        [false, true].map(|hashes| Self { batches: self.batches.clone(), hashes: Some(hashes) })
    }
}

impl Source for RemoteSource {
    fn ask(&self, queries: &[Query]) -> Result<Vec<Answered>, Errno> {
        let mut answers = Vec::new();
        while let Some(batch) = queries[answers.len()..].chunks(QUERIES_MAX).next() {
            let (done, result) = blocking::channel();
            let encoded = brickraft_vocabulary::wire::append(batch, Vec::from_iter(self.hashes.map(u8::from)));
            self.batches.send((encoded, done)).map_err(|_| Errno::ENOTCONN)?;
            let message = result.recv().map_err(|_| Errno::ENOTCONN)?;
            let mut rest = &message[..];
            for _ in batch {
                let answer;
                (answer, rest) = postcard::take_from_bytes(rest).map_err(|_| Errno::EIO)?;
                answers.push(answer);
                if rest.is_empty() {
                    break;
                }
            }
        }
        Ok(answers)
    }
}

/// The end at which the lanes arrive.
pub struct Tunnel {
    queue: Mutex<mpsc::UnboundedReceiver<Batch>>,
    sent: RefCell<BTreeMap<u64, blocking::Sender<Vec<u8>>>>,
    last: Cell<u64>,
    /// Received, and not yet counted in the record.
    pub bytes: Cell<u64>,
}

impl Tunnel {
    pub fn new() -> (Self, RemoteSource) {
        let (batches, queue) = mpsc::unbounded_channel();
        (
            Self { queue: Mutex::new(queue), sent: RefCell::default(), last: Cell::new(0), bytes: Cell::new(0) },
            RemoteSource { batches, hashes: None },
        )
    }

    pub fn deliver(&self, number: u64, answers: Vec<u8>) {
        if let Some(waiter) = self.sent.borrow_mut().remove(&number) {
            self.bytes.update(|bytes| bytes + answers.len() as u64);
            let _ = waiter.send(answers);
        }
    }

    /// The next batch with its number, unless none comes for a while.
    pub async fn next(&self) -> Option<(u64, Vec<u8>)> {
        let next = async {
            let Some(batch) = self.queue.lock().await.recv().await else { return std::future::pending().await };
            batch
        };
        let (queries, waiter): Batch = task::timeout(WATCH, next).await.ok()?;
        self.last.update(|last| last + 1);
        self.sent.borrow_mut().insert(self.last.get(), waiter);
        Some((self.last.get(), queries))
    }
}

/// At the source: answers one or more of the first queries of a batch. The target may ask only about the `offered` snapshots.
pub fn answer(source: &dyn Source, offered: [Cut; 2], batch: &[u8]) -> Result<Vec<u8>> {
    let queries: Vec<Query> = postcard::from_bytes(batch).context("decode the target's queries")?;
    let is_offered = |query: &Query| match query {
        Query::At(cut, _) | Query::List { cut, .. } | Query::Describe(cut, _) => offered.contains(cut),
        Query::ChangedBuckets { cuts, .. }
        | Query::ChangedObjects { cuts, .. }
        | Query::ChangedNames { cuts, .. }
        | Query::ChangedRanges { cuts, .. } => [cuts.start, cuts.end] == offered,
        _ => false,
    };
    ensure!(queries.iter().all(is_offered), "the target asks about a snapshot that it was not offered");
    let mut reading = 0;
    let fits = |query: &&Query| {
        let before = reading;
        reading += if let Query::At(_, Fop::Read { len, .. }) = query { *len as usize } else { 0 };
        before < ANSWERS_BYTES_MAX
    };
    let (count, mut message) = (queries.iter().take(QUERIES_MAX).take_while(fits).count(), Vec::new());
    for answer in source.ask(&queries[..count]).context("read the source's snapshot")? {
        if message.len() < ANSWERS_BYTES_MAX {
            message.extend_from_slice(&postcard::to_vec(&answer)?);
        }
    }
    Ok(message)
}

#[cfg(test)]
mod tests {
    use super::*;
    use brickraft_vocabulary::fop::{Gfid, Reply};
    use brickraft_vocabulary::snapshot::query::Answer;

    /// Each read is filled with its offset.
    struct Filled;

    impl Source for Filled {
        fn ask(&self, queries: &[Query]) -> Result<Vec<Answered>, Errno> {
            let answer = |query: &Query| match *query {
                Query::At(_, Fop::Read { offset, len, .. }) => Ok((Answer::Reply(Reply::Payload), vec![offset as u8; len as usize].into())),
                _ => Err(Errno::ENOENT),
            };
            Ok(queries.iter().map(answer).collect())
        }
    }

    #[tokio::test]
    async fn answers_that_exceed_a_frame_arrive_in_order() {
        let queries: Vec<_> = (0..20).map(|offset| Query::At(Cut(2), Fop::Read { gfid: Gfid::ROOT, offset, len: 1 << 20 })).collect();
        let ((tunnel, remote), expected) = (Tunnel::new(), Filled.ask(&queries));
        let applier = std::thread::spawn(move || remote.ask(&queries));
        while tunnel.bytes.get() < 20 << 20 {
            let Some((number, batch)) = tunnel.next().await else { continue };
            let answers = answer(&Filled, [Cut(1), Cut(2)], &batch).expect("answers");
            assert!(answers.len() < HEAD_BYTES_MAX);
            tunnel.deliver(number, answers);
        }
        assert!(applier.join().expect("no panic") == expected);
    }

    #[test]
    fn a_target_reads_only_the_snapshots_that_it_was_offered() {
        for (cut, is_offered) in [(Cut(1), true), (Cut(2), false), (Cut(3), true), (Cut::LIVE, false)] {
            let batch = postcard::to_vec(&vec![Query::Describe(cut, Gfid::ROOT)]).expect("plain data");
            assert_eq!(answer(&Filled, [Cut(1), Cut(3)], &batch).is_ok(), is_offered);
        }
    }
}
