//! Answers the requests of other members.

use super::Checks;
use super::protocol::{Peers, Reply, Request, SILENCE_MAX, Subject, encode, within};
use crate::kv::SnapshotReader;
use crate::kv::types::{Command, Keyspace, TxnRequest};
use crate::member::MemberHandle;
use crate::raft::Membership;
use crate::types::Index;
use brickraft_driver::task::{blocking, sleep};
use bytes::Bytes;
use std::io;
use std::time::Duration;

/// How long a member that is behind the asker waits to catch up.
const CATCH_UP_MAX: Duration = Duration::from_secs(2);
const POLL: Duration = Duration::from_millis(20);

async fn wait_for_entry(member: &MemberHandle, index: Index) -> io::Result<()> {
    let applied = async {
        while member.store().applied().0 < index {
            sleep(POLL).await;
        }
        Ok(())
    };
    within(CATCH_UP_MAX, applied).await.map_err(|_| io::Error::other(format!("it has not applied entry {index}")))
}

/// It fails if the member does not have the subject yet, or no longer.
pub(super) async fn digest(member: &MemberHandle, subject: &Subject) -> io::Result<u64> {
    match *subject {
        Subject::Outcomes(ref entries) => {
            wait_for_entry(member, *entries.end()).await?;
            member.store().hash_outcomes(entries).ok_or_else(|| io::Error::other("it does not remember these entries"))
        }
        Subject::Content(index, revisions) => {
            wait_for_entry(member, index).await?;
            member.read_store(move |store| store.hash_content(revisions)).await.map_err(io::Error::other)?.map_err(io::Error::other)
        }
    }
}

impl<P: Peers> Checks<P> {
    /// Answers one request of [`Peers::call`] through `send`. The caller has made sure that it is from a member.
    ///
    /// # Errors
    /// When `send` fails, or a snapshot cannot be read to its end.
    pub async fn serve(&self, request: &[u8], mut send: impl AsyncFnMut(Bytes) -> io::Result<()>) -> io::Result<()> {
        let (reply, snapshot) = self.answer(request).await.unwrap_or_else(|e| (Reply::Refused(e.to_string()), None));
        within(SILENCE_MAX, send(encode(&reply))).await?;
        let Some(mut reader) = snapshot else { return Ok(()) };
        loop {
            let (chunk, rest) = blocking(move || (reader.next_chunk(), reader)).await.map_err(io::Error::other)?;
            let chunk = chunk.map_err(io::Error::other)?.unwrap_or_default();
            within(SILENCE_MAX, send(chunk.clone())).await?;
            if chunk.is_empty() {
                return Ok(());
            }
            reader = rest;
        }
    }

    async fn answer(&self, request: &[u8]) -> io::Result<(Reply, Option<SnapshotReader>)> {
        let member = &self.member;
        if let Some(damage) = member.store().damage() {
            return Err(io::Error::other(damage.clone()));
        }
        Ok(match postcard::from_bytes(request).map_err(|_| io::Error::other("it does not know this request"))? {
            Request::Term => (Reply::Term(member.status().await.map_err(io::Error::other)?.term), None),
            Request::Digest(subject) => (Reply::Digest(digest(member, &subject).await?), None),
            Request::Snapshot(entry) => self.snapshot(entry).await.map(|(members, reader)| (Reply::Snapshot(members), Some(reader)))?,
        })
    }

    async fn snapshot(&self, entry: Option<Index>) -> io::Result<(Membership, SnapshotReader)> {
        if !self.may_be_copied().await {
            return Err(io::Error::other("its store differs from another member's, and has no majority"));
        }
        match entry {
            Some(entry) => wait_for_entry(&self.member, entry).await?,
            None => {
                let barrier = self.member.propose(Command::Txn(Keyspace::System, TxnRequest::default())).await;
                barrier.map_err(|e| io::Error::other(format!("the other members cannot commit an entry ({e})")))?;
            }
        }
        let reader = self.member.read_store(|store| store.snapshot()).await.map_err(io::Error::other)?.map_err(io::Error::other)?;
        let members = postcard::from_bytes(reader.header().membership.as_deref().unwrap_or_default()).map_err(io::Error::other)?;
        Ok((members, reader))
    }
}
