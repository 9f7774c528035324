//! Who may ask for pages and the JSON gateway by a browser: etcd's `--cors` and `--host-whitelist`. gRPC is not concerned.

use super::front::{Front, FrontFuture, is_for_grpc};
use super::pages;
use super::unary::Reply;
use hyper::body::Incoming;
use std::convert::Infallible;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use tonic::codegen::http::{HeaderMap, HeaderValue, Request, Response, StatusCode, header};

/// The headers by which a browser lets a page of another origin read the answer.
const CORS: [header::HeaderName; 3] =
    [header::ACCESS_CONTROL_ALLOW_ORIGIN, header::ACCESS_CONTROL_ALLOW_METHODS, header::ACCESS_CONTROL_ALLOW_HEADERS];

/// What a port asks of those who speak plain HTTP.
#[derive(Clone, Debug, Default)]
pub struct Access {
    /// Origins whose pages a browser may let read the answers; `None`: all.
    pub origins: Option<Vec<String>>,
    /// Names by which the server may be asked without TLS, as a guard against names that somebody else points here; `None`: any.
    pub hosts: Option<Vec<String>>,
}

impl Access {
    /// The host that is asked for, where it is none of those allowed.
    fn stranger<B>(&self, request: &Request<B>) -> Option<String> {
        let allowed = self.hosts.as_ref()?;
        if is_for_grpc(request) {
            return None;
        }
        let asked = request.headers().get(header::HOST).and_then(|host| host.to_str().ok());
        let asked = asked.or_else(|| request.uri().authority().map(|a| a.as_str())).unwrap_or_default();
        // An IPv6 address has colons of its own.
        let host = asked.rsplit_once(':').filter(|(_, port)| port.parse::<u16>().is_ok()).map_or(asked, |(host, _)| host);
        let host = host.trim_matches(['[', ']']);
        (!allowed.iter().any(|a| a == host)).then(|| host.to_owned())
    }

    /// Leaves the permission to read only where `origin` has it.
    fn restrict(&self, headers: &mut HeaderMap, origin: Option<&HeaderValue>) {
        let Some(origins) = self.origins.as_ref().filter(|_| headers.contains_key(&CORS[0])) else { return };
        match origin.filter(|origin| origins.iter().any(|o| o.as_bytes() == origin.as_bytes())) {
            Some(origin) => drop(headers.insert(&CORS[0], origin.clone())),
            None => CORS.iter().for_each(|name| drop(headers.remove(name))),
        }
        headers.append(header::VARY, HeaderValue::from_static("origin"));
    }
}

/// The answer, or a refusal.
pub(super) enum GuardedFuture {
    Open(FrontFuture),
    Checked(FrontFuture, Arc<Access>, Option<HeaderValue>),
    Refused(String),
}

/// Passes a request to `front`, under the rules of `access` if there are any.
pub(super) fn guard(front: &Front, access: Option<&Arc<Access>>, request: Request<Incoming>) -> GuardedFuture {
    let Some(access) = access else { return GuardedFuture::Open(front.call(request)) };
    if let Some(host) = access.stranger(&request) {
        return GuardedFuture::Refused(host);
    }
    let origin = request.headers().get(header::ORIGIN).cloned();
    GuardedFuture::Checked(front.call(request), access.clone(), origin)
}

impl Future for GuardedFuture {
    type Output = Result<Response<Reply>, Infallible>;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        match self.get_mut() {
            Self::Open(answer) => Pin::new(answer).poll(cx),
            Self::Checked(answer, access, origin) => {
                let mut answer = ready!(Pin::new(answer).poll(cx))?;
                access.restrict(answer.headers_mut(), origin.as_ref());
                Poll::Ready(Ok(answer))
            }
            Self::Refused(host) => {
                let text =
                    format!("The host name {host:?} is not allowed on this server.\nAdd the name to its --host-whitelist, or use TLS.\n");
                let page = pages::response(StatusCode::MISDIRECTED_REQUEST, "text/plain; charset=utf-8", text);
                Poll::Ready(Ok(page.map(Reply::Other)))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hosts_and_origins_are_those_named() {
        let access = Access { origins: Some(vec!["http://a:1".into()]), hosts: Some(vec!["store".into(), "::1".into()]) };
        let asked = |host: &str, kind: &str| {
            let request = Request::builder().header(header::HOST, host).header(header::CONTENT_TYPE, kind).body(());
            access.stranger(&request.expect("a request"))
        };
        for good in ["store", "store:2379", "[::1]:2379", "[::1]"] {
            assert_eq!(asked(good, "application/json"), None, "{good}");
        }
        assert_eq!(asked("evil:2379", "application/json"), Some("evil".into()));
        assert_eq!(asked("evil:2379", "application/grpc"), None);
        let left = |origin: Option<&'static str>| {
            let mut headers = HeaderMap::from_iter([
                (CORS[0].clone(), HeaderValue::from_static("*")),
                (CORS[1].clone(), HeaderValue::from_static("GET")),
            ]);
            access.restrict(&mut headers, origin.map(HeaderValue::from_static).as_ref());
            headers.get(&CORS[0]).map(|v| v.to_str().expect("text").to_owned()).zip(headers.get(&CORS[1]).map(|_| ()))
        };
        assert_eq!(left(Some("http://a:1")), Some(("http://a:1".into(), ())));
        assert_eq!((left(Some("http://b:1")), left(None)), (None, None));
    }
}
