//! etcd's flags about discovery: by a URL of the v2 API, or by endpoints and a token of the v3 API.

use super::endpoint::{duration, given, systems_trust};
use super::tls_flags::list;
use anyhow::{Context, Result, bail, ensure};
use brickraft_net::discovery::{List, Registry};
use brickraft_net::tls::{Connector, Trust};
use clap::Args;
use clap::builder::BoolishValueParser;
use std::time::Duration;

/// How long an answer may take where no flag says it.
const ANSWER: Duration = Duration::from_secs(5);

#[derive(Debug, Args)]
pub(super) struct DiscoveryArgs {
    /// Discovery URL used to bootstrap the cluster (etcd v2 discovery)
    #[arg(long, env = "ETCD_DISCOVERY", default_value = "", hide_default_value = true)]
    discovery: String,
    /// Comma-separated endpoints of the discovery service (etcd v3 discovery)
    #[arg(long, env = "ETCD_DISCOVERY_ENDPOINTS", default_value = "", hide_default_value = true)]
    discovery_endpoints: String,
    /// Discovery token of the cluster (etcd v3 discovery)
    #[arg(long, env = "ETCD_DISCOVERY_TOKEN", default_value = "", hide_default_value = true)]
    discovery_token: String,
    /// Timeout for requests to the discovery service
    #[arg(long, env = "ETCD_DISCOVERY_REQUEST_TIMEOUT", default_value = "5s", hide = true)]
    discovery_request_timeout: String,
    /// Disable TLS for discovery endpoints without a scheme
    #[arg(
        long, env = "ETCD_DISCOVERY_INSECURE_TRANSPORT", action = clap::ArgAction::Set, num_args = 0..=1, require_equals = true, hide = true,
        default_value = "true", default_missing_value = "true", value_parser = BoolishValueParser::new()
    )]
    discovery_insecure_transport: bool,
    /// Skip verification of the discovery service's certificate
    #[arg(
        long, env = "ETCD_DISCOVERY_INSECURE_SKIP_TLS_VERIFY", action = clap::ArgAction::Set, num_args = 0..=1, require_equals = true, hide = true,
        default_value = "false", default_missing_value = "true", value_parser = BoolishValueParser::new()
    )]
    discovery_insecure_skip_tls_verify: bool,
    /// CA bundle for verifying the discovery service
    #[arg(long, env = "ETCD_DISCOVERY_CACERT", default_value = "", hide = true)]
    discovery_cacert: String,
    /// Client certificate file for the discovery service
    #[arg(long, env = "ETCD_DISCOVERY_CERT", default_value = "", hide = true)]
    discovery_cert: String,
    /// Client key file for the discovery service
    #[arg(long, env = "ETCD_DISCOVERY_KEY", default_value = "", hide = true)]
    discovery_key: String,
}

/// A URL's `host:port`, its path, and whether it asks for TLS; `None` where it has no scheme.
fn take_apart(url: &str) -> Result<(String, String, Option<bool>)> {
    let (tls, rest) = match url.split_once("://") {
        None => (None, url),
        Some(("http", rest)) => (Some(false), rest),
        Some(("https", rest)) => (Some(true), rest),
        Some(_) => bail!("{url}: the scheme must be http or https"),
    };
    let (host, path) = rest.split_at(rest.find('/').unwrap_or(rest.len()));
    ensure!(!host.is_empty(), "{url} has no host");
    let has_port = host.rsplit_once(':').is_some_and(|(_, port)| port.parse::<u16>().is_ok());
    let port = if tls == Some(true) { 443 } else { 80 };
    Ok((if has_port { host.to_owned() } else { format!("{host}:{port}") }, path.trim_end_matches('/').to_owned(), tls))
}

impl DiscoveryArgs {
    /// True when the founders are to be found by a list.
    pub(super) fn is_given(&self) -> bool {
        !self.discovery.is_empty() || !self.discovery_endpoints.is_empty()
    }

    pub(super) fn registries(&self) -> Result<Vec<Registry>> {
        ensure!(
            self.discovery_token.is_empty() == self.discovery_endpoints.is_empty(),
            "both --discovery-token and --discovery-endpoints must be set"
        );
        ensure!(
            self.discovery.is_empty() || self.discovery_token.is_empty(),
            "--discovery and --discovery-token: only one of them can be used"
        );
        if !self.discovery.is_empty() {
            let (address, path, tls) = take_apart(&self.discovery).context("--discovery")?;
            ensure!(!path.is_empty(), "--discovery={}: the URL has no token; expected https://HOST/TOKEN", self.discovery);
            let tls = match tls {
                Some(true) => Some(Connector::for_protocol(b"http/1.1", &systems_trust()?, None).context("--discovery")?),
                _ => None,
            };
            return Ok(vec![Registry { address, tls, list: List::V2(path), timeout: ANSWER }]);
        }
        let timeout = duration("discovery-request-timeout", &self.discovery_request_timeout, ANSWER)?;
        list(&self.discovery_endpoints)
            .iter()
            .map(|endpoint| {
                let (address, _, tls) = take_apart(endpoint).context("--discovery-endpoints")?;
                let tls = tls.unwrap_or(!self.discovery_insecure_transport).then(|| self.connector()).transpose()?;
                Ok(Registry { address, tls, list: List::V3(self.discovery_token.clone()), timeout })
            })
            .collect()
    }

    fn connector(&self) -> Result<Connector> {
        let read = |flag: &str, path: &str| std::fs::read(path).with_context(|| format!("--discovery-{flag}: read {path}"));
        let trust = match given(&self.discovery_cacert) {
            _ if self.discovery_insecure_skip_tls_verify => Trust::Anybody,
            Some(path) => Trust::Pem(read("cacert", path)?),
            None => systems_trust()?,
        };
        let shown = match (given(&self.discovery_cert), given(&self.discovery_key)) {
            (Some(cert), Some(key)) => Some((read("cert", cert)?, read("key", key)?)),
            (None, None) => None,
            _ => bail!("--discovery-cert and --discovery-key must both be present"),
        };
        Connector::for_client(&trust, shown.as_ref().map(|(cert, key)| (cert.as_slice(), key.as_slice())))
            .context("TLS for the discovery service")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn urls_are_taken_apart() {
        let apart = |url| take_apart(url).expect(url);
        assert_eq!(apart("https://discovery.etcd.io/3e86"), ("discovery.etcd.io:443".into(), "/3e86".into(), Some(true)));
        assert_eq!(apart("http://a:1/v2/keys/x/"), ("a:1".into(), "/v2/keys/x".into(), Some(false)));
        assert_eq!(apart("a:1"), ("a:1".into(), String::new(), None));
        assert!(take_apart("ftp://a").is_err() && take_apart("http:///x").is_err());
    }
}
