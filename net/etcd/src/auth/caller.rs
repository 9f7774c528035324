//! A client, as far as authentication is concerned: what it brought to say who it is, and the store as it may use it.
//!
//! All of the users' keys are reached through a [`Caller`]. While authentication is off that costs one look at a number.
//! While it is on, a write carries the caller's name and is judged where it is applied; a read is judged at the state that
//! it reads from.

use super::super::pb::etcdserverpb as pb;
use super::super::peer_name::{ClientCertName, cert_name};
use super::super::status::ApiError;
use super::super::{Api, Pending, check, convert};
use brickraft_engine::kv::RangePages;
use brickraft_engine::kv::auth::{AuthError, AuthState, Grants, Identity};
use brickraft_engine::kv::types::{
    Applied, Command, CommandResponse, Keyspace, KvError, OpResponse, RangeRequest, RangeResponse, TxnRequest,
};
use brickraft_engine::member::MemberError;
use brickraft_engine::types::Revision;
use futures_util::future::Either;
use std::ops::Deref;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use tonic::Request;
use tonic::codegen::http::{HeaderMap, HeaderValue};

/// A write whose name was established just before permissions changed is sent again so often.
const OLD_REVISION_TRIES: u32 = 16;
/// Where clients put their token: gRPC's, and what comes by HTTP.
const TOKEN_KEYS: [&str; 2] = ["token", "authorization"];

/// Who may do something that has no keys.
type Fits = fn(&AuthState, Option<&Identity>) -> Result<(), AuthError>;

/// What somebody may do with keys.
type May = fn(&Grants, &[u8], &[u8]) -> Result<(), AuthError>;

/// What applying a command yields, and the revision after it.
type Outcome = (CommandResponse, Revision);

/// One request's client.
#[derive(Clone)]
pub(crate) struct Caller {
    api: Api,
    token: Option<HeaderValue>,
    /// It said `hasleader: true`: refuse rather than wait.
    leader_required: bool,
    cert: Option<ClientCertName>,
}

/// The token in a request's headers.
fn token(headers: &HeaderMap) -> Option<&HeaderValue> {
    TOKEN_KEYS.iter().find_map(|key| headers.get(*key))
}

impl Deref for Caller {
    type Target = Api;

    fn deref(&self) -> &Api {
        &self.api
    }
}

/// What a command must carry even while authentication is off: these are the members' own as well, which ask nobody.
fn is_always_named(command: &Command) -> bool {
    !matches!(command, Command::Put(..) | Command::DeleteRange(..) | Command::Txn(..))
}

impl Api {
    /// Takes a request apart.
    pub(crate) fn caller<T>(&self, request: Request<T>) -> (Caller, T) {
        let (metadata, mut extensions, message) = request.into_parts();
        (Caller::new(self.clone(), metadata.as_ref(), extensions.remove::<ClientCertName>()), message)
    }

    /// Who a request is from, by the auth store as it is here; `None`: it does not say. A token that means nothing here may
    /// be so new that this member has not heard of its user: then it waits until it has heard of everything.
    async fn identify(&self, token: Option<&HeaderValue>, cert: Option<&str>) -> Result<(Arc<AuthState>, Option<Identity>), ApiError> {
        let store = self.handle().store();
        let auth = store.auth();
        let Some(token) = token else {
            let who = cert.filter(|_| auth.enabled()).map(|name| Identity { user: name.to_owned(), revision: auth.revision() });
            return Ok((auth, who));
        };
        let token = token.to_str().map_err(|_| AuthError::InvalidToken)?;
        match self.0.tokens.identify(&auth, token) {
            Ok(who) => Ok((auth, Some(who))),
            Err(e) if self.0.tokens.are_dated() => Err(e.into()),
            Err(_) => {
                self.handle().read_index().await?;
                let auth = store.auth();
                if !auth.enabled() {
                    return Ok((auth, None));
                }
                let who = self.0.tokens.identify(&auth, token)?;
                Ok((auth, Some(who)))
            }
        }
    }

    /// Refuses, while authentication is on, everybody who does not fit. The future does not hold the request, which may
    /// be a stream that cannot be shared.
    fn admission<T>(&self, request: &Request<T>, fits: Fits) -> impl Future<Output = Result<(), ApiError>> + Send + use<T> {
        let on = self.handle().store().auth_mark() != 0;
        let token = token(request.metadata().as_ref());
        let brought = on.then(|| (self.clone(), token.cloned(), cert_name(request.extensions()).map(str::to_owned)));
        async move {
            let Some((api, token, cert)) = brought else { return Ok(()) };
            let (auth, who) = api.identify(token.as_ref(), cert.as_deref()).await?;
            Ok(fits(&auth, who.as_ref())?)
        }
    }

    /// Refuses everybody but those with the root role.
    pub(crate) fn admit_root<T>(&self, request: &Request<T>) -> impl Future<Output = Result<(), ApiError>> + Send + use<T> {
        self.admission(request, AuthState::check_admin)
    }

    /// Refuses who does not say a name; a certificate's need not be a user's.
    pub(crate) fn admit_named<T>(&self, request: &Request<T>) -> impl Future<Output = Result<(), ApiError>> + Send + use<T> {
        self.admission(request, AuthState::check_named)
    }
}

impl Caller {
    pub(crate) fn new(api: Api, headers: &HeaderMap, cert: Option<ClientCertName>) -> Self {
        let leader_required = headers.get("hasleader").is_some_and(|value| value == "true");
        Self { api, token: token(headers).cloned(), leader_required, cert }
    }

    /// A user whose name is established already, as a certificate's is; or nobody.
    pub(crate) fn proven(api: Api, user: Option<String>) -> Self {
        Self { api, token: None, leader_required: false, cert: user.map(ClientCertName) }
    }

    /// Refuses where the request asked for a leader, and there is none.
    pub(crate) fn require_a_leader(&self) -> Result<(), ApiError> {
        if self.leader_required && !self.has_leader() {
            return Err(MemberError::NoLeader.into());
        }
        Ok(())
    }

    /// Whether the request asked for a leader.
    pub(crate) fn leader_required(&self) -> bool {
        self.leader_required
    }

    /// The auth store as it is here, and who this is by it; no state while authentication is off.
    pub(crate) async fn identity(&self) -> Result<Option<(Arc<AuthState>, Option<Identity>)>, ApiError> {
        if self.handle().store().auth_mark() == 0 {
            return Ok(None);
        }
        let cert = self.cert.as_ref().map(|name| name.0.as_str()).filter(|name| !name.is_empty());
        let (auth, who) = self.api.identify(self.token.as_ref(), cert).await?;
        Ok(auth.enabled().then_some((auth, who)))
    }

    /// What this caller may do with keys.
    pub(crate) async fn grants(&self) -> Result<Grants, ApiError> {
        let mut tries = OLD_REVISION_TRIES;
        loop {
            let Some((auth, who)) = self.identity().await? else { return Ok(Grants::everything()) };
            tries -= 1;
            match auth.grants(who.as_ref()) {
                Err(AuthError::OldRevision) if tries > 0 && !self.is_dated() => {}
                grants => return Ok(grants?),
            }
        }
    }

    /// Refuses, while authentication is on, who does not fit.
    async fn check(&self, fits: Fits) -> Result<(), ApiError> {
        match self.identity().await? {
            None => Ok(()),
            Some((auth, who)) => Ok(fits(&auth, who.as_ref())?),
        }
    }

    /// Refuses all but users, while authentication is on.
    pub(crate) async fn check_user(&self) -> Result<(), ApiError> {
        self.check(AuthState::check_user).await
    }

    /// The same for who does not say a name.
    pub(crate) async fn check_named(&self) -> Result<(), ApiError> {
        self.check(AuthState::check_named).await
    }

    /// The same for all but those with the root role.
    pub(crate) async fn check_root(&self) -> Result<(), ApiError> {
        self.check(AuthState::check_admin).await
    }

    /// Refuses who may not do something, [`Grants::read`] or [`Grants::write`], with every key that is attached to a lease.
    pub(crate) async fn check_lease(&self, id: i64, may: May) -> Result<(), ApiError> {
        if self.handle().store().auth_mark() == 0 {
            return Ok(());
        }
        let grants = self.grants().await?;
        if grants.is_everything() {
            return Ok(());
        }
        let keys = self.handle().read_store(move |store| store.lease_keys(id)).await?.map_err(MemberError::from)?;
        Ok(keys.iter().try_for_each(|key| may(&grants, key, b""))?)
    }

    /// Proposes in this caller's name, and takes apart what applying it yields. The future is small where nothing is to be asked first: there
    /// are thousands of them.
    pub(crate) fn propose(&self, command: Command) -> impl Future<Output = Result<Outcome, ApiError>> + Send + use<> {
        let plain = self.settings().limits.command(&command).is_ok()
            && self.has_room(&command)
            && self.handle().store().auth_mark() == 0
            && !is_always_named(&command)
            && !self.says_a_name();
        if plain {
            return Either::Left(self.outcome(command));
        }
        let caller = self.clone();
        Either::Right(Box::pin(async move { caller.propose_checked(command).await }))
    }

    async fn propose_checked(&self, command: Command) -> Result<Outcome, ApiError> {
        self.settings().limits.command(&command)?;
        self.check_quota(&command).await?;
        if self.handle().store().auth_mark() == 0 && !is_always_named(&command) {
            if !self.says_a_name() {
                return self.outcome(command).await;
            }
            // Authentication may be on already, and this member not know it yet.
            match self.outcome(command.clone()).await {
                Err(ApiError::Kv(KvError::Auth(AuthError::UserEmpty))) => {}
                other => return other,
            }
        }
        let mut tries = OLD_REVISION_TRIES;
        loop {
            let who = self.identity().await?.and_then(|(_, who)| who);
            tries -= 1;
            match self.outcome(Command::As { who, command: Box::new(command.clone()) }).await {
                // What changed is applied here by now. A token that carries its date itself will not get any younger.
                Err(ApiError::Kv(KvError::Auth(AuthError::OldRevision))) if tries > 0 && !self.is_dated() => {}
                Err(ApiError::Kv(KvError::Auth(AuthError::UserEmpty))) if tries > 0 && self.says_a_name() => {}
                other => return other,
            }
        }
    }

    fn says_a_name(&self) -> bool {
        self.cert.is_some() || self.token.is_some()
    }

    /// Whether what it says is good for one auth revision only.
    fn is_dated(&self) -> bool {
        self.0.tokens.are_dated() && self.token.is_some()
    }

    fn outcome(&self, command: Command) -> impl Future<Output = Result<Outcome, ApiError>> + Send + use<> {
        self.settings().metrics.proposals_pending.fetch_add(1, Ordering::Relaxed);
        let pending = Pending(self.api.clone());
        let proposed = self.handle().propose(command);
        async move {
            let proposed = proposed.await;
            if proposed.is_err() {
                pending.0.settings().metrics.proposals_failed.fetch_add(1, Ordering::Relaxed);
            }
            let Applied { revision, result } = proposed?;
            Ok((result?, revision))
        }
    }

    /// Reads a range. One key is read in place unless the store is busy; a range may hold any number of them, and must not stall the thread
    /// that serves everybody else.
    pub(crate) async fn range(&self, request: RangeRequest, serializable: bool) -> Result<(RangeResponse, Revision), ApiError> {
        if !serializable {
            self.handle().read_index().await?;
        }
        let store = self.handle().store();
        let mark = store.auth_mark();
        let named = if mark == 0 { None } else { Some((request.key.clone(), request.range_end.clone())) };
        if let Some((key, end)) = &named {
            self.grants().await?.read(key, end)?;
        }
        let answer = if request.range_end.is_empty() && !store.may_block() {
            store.range(Keyspace::User, &request)
        } else {
            let store = store.clone();
            let read = tokio::task::spawn_blocking(move || store.range(Keyspace::User, &request));
            read.await.map_err(|_| ApiError::Internal("the read was cancelled"))?
        };
        // What was read may be newer than what was asked.
        if let Some((key, end)) = named.filter(|_| store.auth_mark() != mark) {
            self.grants().await?.read(&key, &end)?;
        }
        Ok(answer.map_err(MemberError::from)?)
    }

    /// Answers a transaction that only reads.
    pub(crate) async fn read_txn(&self, txn: TxnRequest, serializable: bool) -> Result<(OpResponse, Revision), ApiError> {
        if !serializable {
            self.handle().read_index().await?;
        }
        let store = self.handle().store().clone();
        let mark = store.auth_mark();
        if mark != 0 {
            self.grants().await?.reads(&txn)?;
        }
        let txn = Arc::new(txn);
        let read = tokio::task::spawn_blocking({
            let (store, txn) = (store.clone(), txn.clone());
            move || store.read_txn(Keyspace::User, &txn)
        });
        let answer = read.await.map_err(|_| ApiError::Internal("the read was cancelled"))?;
        // What was read may be newer than what was asked.
        if store.auth_mark() != mark {
            self.grants().await?.reads(&txn)?;
        }
        Ok(answer.map_err(MemberError::from)?)
    }

    /// Begins to read a range that is to be sent in portions.
    pub(crate) async fn range_pages(&self, request: pb::RangeRequest) -> Result<RangePages, ApiError> {
        if !request.serializable {
            self.handle().read_index().await?;
        }
        let store = self.handle().store();
        loop {
            let mark = store.auth_mark();
            if mark != 0 {
                self.grants().await?.read(&request.key, &request.range_end)?;
            }
            let pages = store.range_pages(Keyspace::User, convert::range(request.clone()))?;
            // What is read may be newer than what was asked.
            if store.auth_mark() == mark {
                return Ok(pages);
            }
        }
    }

    /// As [`Self::range`] for a request as it came.
    pub(crate) async fn checked_range(&self, request: pb::RangeRequest) -> Result<(RangeResponse, Revision), ApiError> {
        check::range(&request)?;
        let serializable = request.serializable;
        self.range(convert::range(request), serializable).await
    }
}

/// The name in a request's certificate, for tests of who a request is from.
#[cfg(test)]
pub(crate) fn with_cert<T>(mut request: Request<T>, name: &str) -> Request<T> {
    request.extensions_mut().insert(ClientCertName(name.to_owned()));
    request
}
