//! `/ui`: the web page's way in. What the page is made of, and what it tells of the cluster, comes from the server as a [`Site`]; who may
//! see it is decided here.
//!
//! | below `/ui/` | for whom, while authentication is on |
//! |---|---|
//! | `GET` the page's files | all: they are the same on every server |
//! | `POST api/login`, `api/logout` | all |
//! | `GET api/cluster`, `api/load` | users, by what this member knows of them: no majority is needed |
//! | `POST api/keys`, `api/value` | users, by the rights that they have now. A key may be too long for a URL |
//!
//! Nothing here proposes anything. No answer has headers of CORS, and no cookie is set: pages of other origins read nothing.

mod keys;
mod logins;

use super::auth::Caller;
use super::peer_name::cert_name;
use super::{Api, ApiError, gateway, pages};
use brickraft_engine::member::MemberError;
use bytes::Bytes;
use http_body_util::{BodyExt, Limited};
use logins::Logins;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::json;
use std::time::{Duration, Instant};
use tokio::sync::{mpsc, oneshot};
use tonic::Code;
use tonic::body::Body;
use tonic::codegen::http::request::Parts;
use tonic::codegen::http::{HeaderValue, Request, Response, StatusCode, header};

const JSON: &str = "application/json";
/// Nothing from elsewhere, nothing inline, and no way from a string to markup.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; base-uri 'none'; \
                      form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'; trusted-types 'none'";
/// A name and a password, in JSON.
const LOGIN_BYTES_MAX: usize = 4096;
/// How long a request's body may take.
const BODY: Duration = Duration::from_secs(30);
/// How long a login waits to hear of the latest passwords, before those must do that this member knows.
const CATCH_UP: Duration = Duration::from_secs(1);
/// How long a look at keys waits for a majority: less than the page waits for its answer.
const MAJORITY: Duration = Duration::from_secs(5);

/// What a server shows at `/ui`.
#[derive(Clone, Debug)]
pub struct Site {
    /// What the page is made of.
    pub files: &'static [File],
    /// Where reports are asked for. The answer is JSON.
    pub reports: mpsc::Sender<(Report, oneshot::Sender<Bytes>)>,
}

/// A file of the page.
#[derive(Debug)]
pub struct File {
    /// Its name below `/ui/`; that of the page itself is empty.
    pub name: &'static str,
    /// Its media type.
    pub kind: &'static str,
    /// Its content.
    pub text: &'static str,
}

/// What the page asks the server again and again.
#[derive(Clone, Copy, Debug)]
pub enum Report {
    /// How everything is.
    Cluster,
    /// What was done in the last hour.
    Load,
}

/// Why there is no answer, for the page and for its reader.
struct Refusal(StatusCode, String);

impl Refusal {
    fn new(status: StatusCode, why: &str) -> Self {
        Self(status, why.to_owned())
    }
}

impl From<ApiError> for Refusal {
    fn from(e: ApiError) -> Self {
        Self(gateway::http_status(e.code()), e.to_string())
    }
}

type Answer = Result<Response<Body>, Refusal>;

/// The page of one port.
pub(super) struct Web {
    api: Api,
    site: Site,
    logins: Logins,
}

impl Web {
    pub(super) fn new(api: Api, site: Site) -> Self {
        Self { api, site, logins: Logins::default() }
    }

    /// True for a path of the page's, known or not.
    pub(super) fn serves(path: &str) -> bool {
        path == "/ui" || path.starts_with("/ui/")
    }

    pub(super) async fn serve(&self, request: Request<Body>) -> Response<Body> {
        let refused = |Refusal(status, why)| pages::response(status, JSON, json!({ "error": why }).to_string());
        let mut response = self.route(request).await.unwrap_or_else(refused);
        for (name, value) in [
            (header::CONTENT_SECURITY_POLICY, POLICY),
            (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
            (header::REFERRER_POLICY, "no-referrer"),
            (header::CACHE_CONTROL, "no-store"),
        ] {
            response.headers_mut().insert(name, HeaderValue::from_static(value));
        }
        response
    }

    async fn route(&self, request: Request<Body>) -> Answer {
        let (head, body) = request.into_parts();
        let Some(name) = head.uri.path().strip_prefix("/ui/") else {
            // Relative, as all that the page names: a proxy may put it below any path.
            let mut moved = pages::response(StatusCode::FOUND, pages::TEXT, "ui/\n");
            moved.headers_mut().insert(header::LOCATION, HeaderValue::from_static("ui/"));
            return Ok(moved);
        };
        // Two keys, in hexadecimal digits.
        let keys_bytes_max = self.api.settings().limits.request_bytes_max.saturating_mul(4);
        match (head.method.as_str(), name) {
            ("GET", "api/cluster") => self.report(&head, Report::Cluster).await,
            ("GET", "api/load") => self.report(&head, Report::Load).await,
            ("POST", "api/keys") => Ok(told(&keys::list(&self.reader(&head).await?, read(body, keys_bytes_max).await?).await?)),
            ("POST", "api/value") => {
                let value = keys::value(&self.reader(&head).await?, read(body, keys_bytes_max).await?).await?;
                value.as_ref().map(told).ok_or_else(|| Refusal::new(StatusCode::NOT_FOUND, "Key not found"))
            }
            ("POST", "api/login") => self.log_in(read(body, LOGIN_BYTES_MAX).await?).await,
            ("POST", "api/logout") => {
                self.logins.end(ticket(&head));
                Ok(told(&json!({})))
            }
            ("GET" | "HEAD", _) => match self.site.files.iter().find(|file| file.name == name) {
                Some(file) => Ok(pages::response(StatusCode::OK, file.kind, file.text)),
                None => Err(Refusal::new(StatusCode::NOT_FOUND, "Page not found")),
            },
            _ => Err(Refusal::new(StatusCode::METHOD_NOT_ALLOWED, "This page is read-only")),
        }
    }

    /// The user who asks, by a login or by the connection's certificate; `None` while authentication is off.
    fn admit(&self, head: &Parts) -> Result<Option<String>, Refusal> {
        let auth = self.api.handle().store().auth();
        if !auth.enabled() {
            return Ok(None);
        }
        let certified = || cert_name(&head.extensions).filter(|name| auth.user(name).is_some()).map(str::to_owned);
        let login = self.logins.find(ticket(head), Instant::now()).filter(|login| login.holds(&auth));
        let user = login.map(|login| login.user).or_else(certified);
        user.map(Some).ok_or_else(|| Refusal::new(StatusCode::UNAUTHORIZED, "Log in first"))
    }

    /// The same, once this member has heard of all changes: a password or a right that was taken away opens no key.
    async fn reader(&self, head: &Parts) -> Result<Caller, Refusal> {
        self.admit(head)?;
        let behind = |e| Refusal(StatusCode::SERVICE_UNAVAILABLE, format!("Keys are shown only while the store has a majority ({e})"));
        let caught_up = tokio::time::timeout(MAJORITY, self.api.handle().read_index()).await;
        caught_up.unwrap_or(Err(MemberError::Timeout)).map_err(behind)?;
        Ok(Caller::proven(self.api.clone(), self.admit(head)?))
    }

    async fn report(&self, head: &Parts, report: Report) -> Answer {
        self.admit(head)?;
        let (to, answer) = oneshot::channel();
        // What is not sent is not answered either.
        let _ = self.site.reports.send((report, to)).await;
        let text = answer.await.map_err(|_| ApiError::from(MemberError::Stopped))?;
        Ok(pages::response(StatusCode::OK, JSON, text))
    }

    async fn log_in(&self, Password { name, password }: Password) -> Answer {
        let _ = tokio::time::timeout(CATCH_UP, self.api.handle().read_index()).await;
        let wrong = || Refusal::new(StatusCode::UNAUTHORIZED, "Invalid user name or password");
        let auth = match self.api.check_password(&name, &password).await {
            Ok(auth) => auth,
            Err(e) if e.code() == Code::ResourceExhausted => return Err(e.into()),
            Err(_) => return Err(wrong()),
        };
        let login = logins::Login::of(name, &auth).ok_or_else(wrong)?;
        Ok(told(&json!({ "ticket": self.logins.begin(login, Instant::now()) })))
    }
}

#[derive(Deserialize)]
struct Password {
    name: String,
    password: String,
}

/// What a login gave; empty where there is none. `Authorization` is left to proxies.
fn ticket(head: &Parts) -> &str {
    head.headers.get("brickraft-ticket").and_then(|value| value.to_str().ok()).unwrap_or_default()
}

fn told(what: &impl Serialize) -> Response<Body> {
    pages::response(StatusCode::OK, JSON, serde_json::to_vec(what).expect("plain data"))
}

async fn read<T: DeserializeOwned>(body: Body, bytes_max: usize) -> Result<T, Refusal> {
    let bad = |why: String| Refusal(StatusCode::BAD_REQUEST, format!("read the request: {why}"));
    let whole = tokio::time::timeout(BODY, Limited::new(body, bytes_max).collect()).await.map_err(|e| bad(e.to_string()))?;
    serde_json::from_slice(&whole.map_err(|e| bad(e.to_string()))?.to_bytes()).map_err(|e| bad(e.to_string()))
}
