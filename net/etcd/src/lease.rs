//! The Lease service.

use super::Api;
use super::answers::{Answers, Outlet};
use super::auth::Caller;
use super::metrics::StreamApi;
use super::pb::etcdserverpb as pb;
use super::status::ApiError;
use brickraft_engine::kv::Store;
use brickraft_engine::kv::auth::Grants;
use brickraft_engine::kv::types::{Command, KvError};
use brickraft_engine::member::MemberError;
use futures_util::stream::{FuturesOrdered, StreamExt as _};
use pb::lease_server::Lease;
use std::time::Duration;
use tonic::{Request, Response, Status, Streaming};

/// Random ids tried; two in a row being taken does not happen by chance.
const RANDOM_ID_TRIES: u32 = 4;
/// Renewals that one stream may have in flight.
const RENEWALS_MAX: usize = 128;
/// Many streams together can fill the member's queue of requests for a moment. A renewal then waits so often, and so long each time.
const BUSY_RETRIES: u32 = 250;
const BUSY_PAUSE: Duration = Duration::from_millis(20);

impl Caller {
    /// Grants a lease; `id` 0 picks one. Returns the id and the time granted, in seconds.
    pub(super) async fn lease_grant(&self, id: i64, ttl_s: i64) -> Result<(i64, i64), ApiError> {
        let ttl_s = ttl_s.max(self.settings().lease_ttl_s_min);
        let mut tries = if id == 0 { RANDOM_ID_TRIES } else { 1 };
        loop {
            // Positive, as etcd's: clients print ids as hexadecimal numbers.
            let chosen = if id == 0 { rand::random_range(1..=i64::MAX) } else { id };
            tries -= 1;
            match self.propose(Command::LeaseGrant { id: chosen, ttl_s }).await {
                Ok(_) => return Ok((chosen, ttl_s)),
                Err(ApiError::Kv(KvError::LeaseExists)) if tries > 0 => {}
                Err(e) => return Err(e),
            }
        }
    }

    /// Time to live after the renewal in seconds; 0 when there is no such lease.
    async fn lease_renew(&self, id: i64) -> Result<i64, ApiError> {
        self.check_user().await?;
        // Whoever may not write a lease's keys may not keep them either.
        self.check_lease(id, Grants::write).await?;
        let mut retries = 0..BUSY_RETRIES;
        loop {
            match self.handle().lease_keep_alive(id).await {
                Err(MemberError::TooManyRequests) if retries.next().is_some() => tokio::time::sleep(BUSY_PAUSE).await,
                Err(MemberError::Kv(KvError::LeaseNotFound)) => return Ok(0),
                other => return Ok(other?),
            }
        }
    }

    async fn keep_alive(&self, id: i64) -> Answer {
        // Taken before, so that it never claims a revision later than the renewal.
        let header = Some(self.header_now());
        Ok(pb::LeaseKeepAliveResponse { header, id, ttl: self.lease_renew(id).await? })
    }

    /// Renewals are pipelined, since each waits for a round trip between the members. The answers keep their order.
    async fn keep_alives(self, mut requests: Streaming<pb::LeaseKeepAliveRequest>, answers: Outlet<Answer>) {
        let end = self.stream_end(self.leader_required());
        tokio::pin!(end);
        let (mut renewals, mut is_open) = (FuturesOrdered::new(), true);
        while is_open || !renewals.is_empty() {
            tokio::select! {
                request = requests.message(), if is_open && renewals.len() < RENEWALS_MAX => match request {
                    Ok(Some(request)) => renewals.push_back(self.keep_alive(request.id)),
                    Ok(None) => is_open = false,
                    // The client is gone; there is nobody to tell.
                    Err(_) => return self.settings().metrics.stream_failed(StreamApi::LeaseKeepAlive),
                },
                Some(answer) = renewals.next() => {
                    let failed = answer.is_err();
                    answers.send(answer).await;
                    if failed {
                        return;
                    }
                }
                e = &mut end => return answers.send(Err(e.into())).await,
            }
        }
    }
}

type Answer = Result<pb::LeaseKeepAliveResponse, Status>;

#[tonic::async_trait]
impl Lease for Api {
    async fn lease_grant(&self, request: Request<pb::LeaseGrantRequest>) -> Result<Response<pb::LeaseGrantResponse>, Status> {
        let (caller, request) = self.caller(request);
        caller.require_a_leader()?;
        let (id, ttl) = caller.lease_grant(request.id, request.ttl).await?;
        Ok(Response::new(pb::LeaseGrantResponse { header: Some(self.header_now()), id, ttl, error: String::new() }))
    }

    async fn lease_revoke(&self, request: Request<pb::LeaseRevokeRequest>) -> Result<Response<pb::LeaseRevokeResponse>, Status> {
        let (caller, request) = self.caller(request);
        caller.require_a_leader()?;
        let (_, revision) = caller.propose(Command::LeaseRevoke { id: request.id }).await?;
        Ok(Response::new(pb::LeaseRevokeResponse { header: Some(self.header(revision)) }))
    }

    type LeaseKeepAliveStream = Answers<Answer>;

    async fn lease_keep_alive(
        &self,
        request: Request<Streaming<pb::LeaseKeepAliveRequest>>,
    ) -> Result<Response<Self::LeaseKeepAliveStream>, Status> {
        let (caller, requests) = self.caller(request);
        caller.require_a_leader()?;
        Ok(Response::new(Answers::of(|answers| caller.keep_alives(requests, answers))))
    }

    async fn lease_time_to_live(
        &self,
        request: Request<pb::LeaseTimeToLiveRequest>,
    ) -> Result<Response<pb::LeaseTimeToLiveResponse>, Status> {
        let (caller, request) = self.caller(request);
        caller.require_a_leader()?;
        let left = match self.handle().lease_ttl(request.id, request.keys).await {
            Err(MemberError::Kv(KvError::LeaseNotFound)) => Default::default(),
            other => other.map_err(ApiError::from)?,
        };
        caller.check_user().await?;
        if !left.keys.is_empty() {
            let grants = caller.grants().await?;
            left.keys.iter().try_for_each(|key| grants.read(key, b"")).map_err(ApiError::from)?;
        }
        // A lease that was never granted has no time left either; etcd says -1 for both.
        let known = left.granted_s > 0;
        Ok(Response::new(pb::LeaseTimeToLiveResponse {
            header: Some(self.header_now()),
            id: request.id,
            ttl: if known { left.remaining_s } else { -1 },
            granted_ttl: left.granted_s,
            keys: left.keys,
        }))
    }

    async fn lease_leases(&self, request: Request<pb::LeaseLeasesRequest>) -> Result<Response<pb::LeaseLeasesResponse>, Status> {
        let (caller, _) = self.caller(request);
        caller.check_user().await?;
        let leases = self.handle().read_store(Store::leases).await.map_err(ApiError::from)?;
        let leases = leases.map_err(MemberError::from).map_err(ApiError::from)?;
        for lease in &leases {
            caller.check_lease(lease.id, Grants::read).await?;
        }
        Ok(Response::new(pb::LeaseLeasesResponse {
            header: Some(self.header_now()),
            leases: leases.into_iter().map(|l| pb::LeaseStatus { id: l.id }).collect(),
        }))
    }
}
