//! The KV service.
//!
//! Reached by [`super::unary`]; by tonic where a request is an unusual one, or the gateway's.

use super::answers::{Answers, Outlet};
use super::auth::Caller;
use super::offload::Offload;
use super::pb::etcdserverpb as pb;
use super::status::ApiError;
use super::{Api, check, convert};
use brickraft_engine::kv::types::{Command, CommandResponse, Keyspace, KvError, OpResponse};
use brickraft_engine::kv::{RangeEnd, RangePage, RangePages};
use brickraft_engine::member::MemberError;
use brickraft_engine::types::Revision;
use futures_util::future::Either;
use pb::kv_server::Kv;
use pb::range_request::{SortOrder, SortTarget};
use prost::Message;
use tonic::{Request, Response, Status};

const MISMATCH: ApiError = ApiError::Internal("the response does not match the request");

impl Caller {
    pub(super) async fn kv_range(self, request: pb::RangeRequest) -> Result<pb::RangeResponse, Status> {
        self.require_a_leader()?;
        let (response, revision) = self.checked_range(request).await?;
        Ok(convert::range_response(response, self.header(revision)))
    }

    /// Begins a change of keys, so that its future need not hold the request.
    fn change<Q, F>(
        &self,
        request: Q,
        command: F,
    ) -> Result<impl Future<Output = Result<(CommandResponse, Revision), ApiError>> + Send + use<Q, F>, ApiError>
    where
        Q: Message,
        F: FnOnce(Q) -> Result<Command, ApiError>,
    {
        self.require_a_leader()?;
        self.settings().limits.size(&request)?;
        Ok(self.propose(command(request)?))
    }

    pub(super) fn kv_put(self, request: pb::PutRequest) -> impl Future<Output = Result<pb::PutResponse, Status>> + Send {
        let begun = self.change(request, |request| Ok(Command::Put(Keyspace::User, convert::put(request))));
        async move {
            match begun?.await? {
                (CommandResponse::Op(OpResponse::Put { prev_kv }), revision) => {
                    Ok(pb::PutResponse { header: Some(self.header(revision)), prev_kv: prev_kv.map(|kv| convert::key_value(*kv)) })
                }
                _ => Err(MISMATCH.into()),
            }
        }
    }

    pub(super) fn kv_delete_range(
        self,
        request: pb::DeleteRangeRequest,
    ) -> impl Future<Output = Result<pb::DeleteRangeResponse, Status>> + Send {
        let begun = self.change(request, |request| Ok(Command::DeleteRange(Keyspace::User, convert::delete_range(request))));
        async move {
            match begun?.await? {
                (CommandResponse::Op(OpResponse::DeleteRange { deleted, prev_kvs }), revision) => Ok(pb::DeleteRangeResponse {
                    header: Some(self.header(revision)),
                    deleted: convert::signed(deleted),
                    prev_kvs: prev_kvs.into_iter().map(convert::key_value).collect(),
                }),
                _ => Err(MISMATCH.into()),
            }
        }
    }

    pub(super) fn kv_txn(self, request: pb::TxnRequest) -> impl Future<Output = Result<pb::TxnResponse, Status>> + Send {
        if let Some(serializable) = convert::only_reads(&request) {
            return Either::Left(Box::pin(self.kv_read_txn(request, serializable)));
        }
        let begun = self.change(request, |request| Ok(Command::Txn(Keyspace::User, convert::txn(request)?)));
        Either::Right(async move {
            match begun?.await? {
                (CommandResponse::Op(response), revision) => self.txn_response(response, revision),
                _ => Err(MISMATCH.into()),
            }
        })
    }

    fn txn_response(&self, response: OpResponse, revision: Revision) -> Result<pb::TxnResponse, Status> {
        let OpResponse::Txn { succeeded, responses } = response else { return Err(MISMATCH.into()) };
        Ok(pb::TxnResponse { header: Some(self.header(revision)), succeeded, responses: convert::txn_responses(responses, revision) })
    }

    /// One that only reads needs no place in the log, and neither space nor, if it is serializable, a leader.
    async fn kv_read_txn(self, request: pb::TxnRequest, serializable: bool) -> Result<pb::TxnResponse, Status> {
        self.require_a_leader()?;
        let txn = convert::txn(request)?;
        let command = Command::Txn(Keyspace::User, txn);
        self.settings().limits.command(&command)?;
        let Command::Txn(_, txn) = command else { return Err(MISMATCH.into()) };
        let (response, revision) = self.read_txn(txn, serializable).await?;
        self.txn_response(response, revision)
    }

    /// Sends a range in portions; the last one says what [`pb::RangeResponse`] says besides pairs.
    async fn stream_range(self, mut pages: RangePages, answers: Outlet<RangeAnswer>) {
        let bytes_max = self.settings().limits.request_bytes_max;
        loop {
            let read = tokio::task::spawn_blocking(move || {
                let page = pages.next_page(bytes_max);
                (pages, page)
            });
            let Ok((next, page)) = read.await else {
                return answers.send(Err(ApiError::Internal("the read was cancelled").into())).await;
            };
            pages = next;
            let RangePage { kvs, end } = match page.map_err(MemberError::from) {
                Ok(page) => page,
                Err(e) => return answers.send(Err(ApiError::from(e).into())).await,
            };
            let mut response = pb::RangeResponse { kvs: kvs.into_iter().map(convert::key_value).collect(), ..Default::default() };
            if let Some(RangeEnd { more, count, revision }) = end {
                response = pb::RangeResponse { header: Some(self.header(revision)), more, count: convert::signed(count), ..response };
            }
            answers.send(Ok(pb::RangeStreamResponse { range_response: Some(response) })).await;
            if end.is_some() {
                return;
            }
        }
    }

    pub(super) async fn kv_compact(self, request: pb::CompactionRequest) -> Result<pb::CompactionResponse, Status> {
        // Here, not where it is applied: members of a release that let any user compact apply the same entries.
        self.check_root().await?;
        if request.revision < 0 {
            return Err(ApiError::from(KvError::Compacted).into());
        }
        let command = Command::Compact { keyspace: Keyspace::User, revision: convert::revision(request.revision) };
        let (_, revision) = self.propose(command).await?;
        // History below the revision is out of reach as soon as the command is applied; `physical` asks to wait until it
        // is out of this member's tables as well.
        while request.physical && self.handle().store().collected_revision(Keyspace::User) < convert::revision(request.revision) {
            if self.handle().last_status().stopped.is_some() {
                return Err(ApiError::from(MemberError::Stopped).into());
            }
            tokio::time::sleep(std::time::Duration::from_millis(10)).await;
        }
        Ok(pb::CompactionResponse { header: Some(self.header(revision)) })
    }
}

type RangeAnswer = Result<pb::RangeStreamResponse, Status>;

/// A stream has keys in their order, and all of them.
fn check_stream(request: &pb::RangeRequest) -> Result<(), Status> {
    check::range(request)?;
    if request.sort_target() != SortTarget::Key || request.sort_order() == SortOrder::Descend {
        return Err(Status::unimplemented("RangeStream does not support custom sort orders"));
    }
    let bounds = [request.min_mod_revision, request.max_mod_revision, request.min_create_revision, request.max_create_revision];
    if bounds.iter().any(|bound| *bound != 0) {
        return Err(Status::unimplemented("RangeStream does not support revision filters"));
    }
    Ok(())
}

#[tonic::async_trait]
impl Kv for Api {
    type RangeStreamStream = Answers<RangeAnswer>;

    async fn range_stream(&self, request: Request<pb::RangeRequest>) -> Result<Response<Self::RangeStreamStream>, Status> {
        let (caller, message) = self.caller(request);
        check_stream(&message)?;
        caller.require_a_leader()?;
        if message.count_only {
            let range_response = Some(caller.kv_range(message).await?);
            let only = Ok(pb::RangeStreamResponse { range_response });
            return Ok(Response::new(Answers::of(|answers| async move { answers.send(only).await })));
        }
        let pages = caller.range_pages(message).await?;
        Ok(Response::new(Answers::of(|answers| caller.stream_range(pages, answers))))
    }

    async fn range(&self, request: Request<pb::RangeRequest>) -> Result<Response<pb::RangeResponse>, Status> {
        let (caller, message) = self.caller(request);
        caller.kv_range(message).await.map(Offload::response)
    }

    async fn put(&self, request: Request<pb::PutRequest>) -> Result<Response<pb::PutResponse>, Status> {
        let (caller, message) = self.caller(request);
        caller.kv_put(message).await.map(Response::new)
    }

    async fn delete_range(&self, request: Request<pb::DeleteRangeRequest>) -> Result<Response<pb::DeleteRangeResponse>, Status> {
        let (caller, message) = self.caller(request);
        caller.kv_delete_range(message).await.map(Offload::response)
    }

    async fn txn(&self, request: Request<pb::TxnRequest>) -> Result<Response<pb::TxnResponse>, Status> {
        let (caller, message) = self.caller(request);
        caller.kv_txn(message).await.map(Offload::response)
    }

    async fn compact(&self, request: Request<pb::CompactionRequest>) -> Result<Response<pb::CompactionResponse>, Status> {
        let (caller, message) = self.caller(request);
        caller.kv_compact(message).await.map(Response::new)
    }
}
