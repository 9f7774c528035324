//! TLS: certificates and keys as bytes in, acceptors and connectors out. No files.

use crate::stream::Stream;
use crate::trust::{Allowed, Anybody, Clients, Rules, Servers};
use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::ServerCertVerifier;
use rustls::crypto::{CryptoProvider, ring};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, CertificateRevocationListDer, PrivateKeyDer, ServerName};
use rustls::server::WebPkiClientVerifier;
use rustls::{ClientConfig, ClientConnection, RootCertStore, ServerConfig, SupportedCipherSuite, SupportedProtocolVersion};
use std::fmt;
use std::io;
use std::sync::{Arc, PoisonError, RwLock};
use std::time::Duration;
use thiserror::Error;
use tokio_rustls::{TlsAcceptor, TlsConnector};

/// A handshake that takes longer is given up.
pub const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

/// ring's cryptography, which needs only a C compiler, and which signs the store's tokens too.
#[expect(deprecated, reason = "rustls prefers providers with post-quantum key exchange")]
pub(crate) fn crypto_provider() -> CryptoProvider {
    ring::default_provider()
}

/// Why TLS cannot be set up.
#[derive(Debug, Error)]
pub enum TlsError {
    /// A file does not hold what it should.
    #[error("{what}: {why}")]
    Pem {
        /// Which.
        what: &'static str,
        /// What is wrong.
        why: String,
    },
    /// The parts do not fit together.
    #[error("TLS: {0}")]
    Setup(String),
    /// A name that no cipher suite has.
    #[error("unexpected TLS cipher suite \"{0}\"")]
    Suite(String),
    /// Names of cipher suites, none of which is offered.
    #[error("none of the cipher suites {0} is supported; supported are: {1}")]
    NoSuite(String, String),
    /// A version that there is not.
    #[error("unexpected TLS version \"{0}\", must be one of TLS1.2, TLS1.3")]
    Version(String),
}

/// Who we are and whom we trust, in PEM.
#[derive(Clone, Default)]
pub struct Credentials {
    /// The certificate, and those between it and the authority.
    pub certificate: Vec<u8>,
    /// Its key.
    pub key: Vec<u8>,
    /// Certificates that the others' must be signed by; none: the others are not looked at.
    pub authorities: Option<Vec<u8>>,
    /// Certificates of others that have been revoked.
    pub revoked: Option<Vec<u8>>,
    /// Whom the others' certificates must name.
    pub allowed: Allowed,
}

impl fmt::Debug for Credentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Credentials").field("authorities", &self.authorities.is_some()).finish_non_exhaustive()
    }
}

/// By what a client checks servers' certificates.
#[derive(Clone, Debug)]
pub enum Trust {
    /// Authorities' certificates, in PEM.
    Pem(Vec<u8>),
    /// The same in DER, one each; those that cannot be used are passed over, as there are such in what systems come with.
    Der(Vec<Vec<u8>>),
    /// Not at all.
    Anybody,
}

/// Cipher suites that Go has beside ours: those without forward secrecy, or with CBC, RC4 or 3DES.
const NOT_OFFERED: [&str; 16] = [
    "TLS_RSA_WITH_RC4_128_SHA",
    "TLS_RSA_WITH_3DES_EDE_CBC_SHA",
    "TLS_RSA_WITH_AES_128_CBC_SHA",
    "TLS_RSA_WITH_AES_256_CBC_SHA",
    "TLS_RSA_WITH_AES_128_CBC_SHA256",
    "TLS_RSA_WITH_AES_128_GCM_SHA256",
    "TLS_RSA_WITH_AES_256_GCM_SHA384",
    "TLS_ECDHE_ECDSA_WITH_RC4_128_SHA",
    "TLS_ECDHE_ECDSA_WITH_AES_128_CBC_SHA",
    "TLS_ECDHE_ECDSA_WITH_AES_256_CBC_SHA",
    "TLS_ECDHE_ECDSA_WITH_AES_128_CBC_SHA256",
    "TLS_ECDHE_RSA_WITH_RC4_128_SHA",
    "TLS_ECDHE_RSA_WITH_3DES_EDE_CBC_SHA",
    "TLS_ECDHE_RSA_WITH_AES_128_CBC_SHA",
    "TLS_ECDHE_RSA_WITH_AES_256_CBC_SHA",
    "TLS_ECDHE_RSA_WITH_AES_128_CBC_SHA256",
];

/// Which versions and suites may be spoken.
#[derive(Clone, Debug, Default)]
pub struct Policy {
    /// `TLS1.2` or `TLS1.3`; empty: TLS 1.2.
    pub version_min: String,
    /// The same; empty: TLS 1.3.
    pub version_max: String,
    /// By the names that Go gives them; empty: all that are safe. TLS 1.3 has its own, which are always there.
    pub suites: Vec<String>,
}

impl Policy {
    fn versions(&self) -> Result<Vec<&'static SupportedProtocolVersion>, TlsError> {
        let rank = |text: &str, default: u8| match text {
            "" => Ok(default),
            "TLS1.2" => Ok(2),
            "TLS1.3" => Ok(3),
            other => Err(TlsError::Version(other.into())),
        };
        let (min, max) = (rank(&self.version_min, 2)?, rank(&self.version_max, 3)?);
        if min > max {
            return Err(TlsError::Setup(format!("min version ({}) is greater than max version ({})", self.version_min, self.version_max)));
        }
        let all = [(2, &rustls::version::TLS12), (3, &rustls::version::TLS13)];
        Ok(all.into_iter().filter(|(rank, _)| (min..=max).contains(rank)).map(|(_, version)| version).collect())
    }

    fn provider(&self) -> Result<Arc<CryptoProvider>, TlsError> {
        let mut provider = crypto_provider();
        if self.suites.is_empty() {
            return Ok(Arc::new(provider));
        }
        // As IANA, and Go, names them.
        let name = |s: &SupportedCipherSuite| format!("{:?}", s.suite()).replace("TLS13_", "TLS_");
        let (mut chosen, mut missing) = (Vec::new(), Vec::new());
        for wanted in &self.suites {
            // Go knows one family without its hash, too.
            let full = if wanted.ends_with("CHACHA20_POLY1305") { format!("{wanted}_SHA256") } else { wanted.clone() };
            match provider.cipher_suites.iter().find(|s| name(s) == full) {
                Some(suite) => chosen.push(*suite),
                None if NOT_OFFERED.contains(&full.as_str()) => missing.push(wanted.as_str()),
                None => return Err(TlsError::Suite(wanted.clone())),
            }
        }
        if chosen.is_empty() {
            let offered: Vec<String> = provider.cipher_suites.iter().map(name).collect();
            return Err(TlsError::NoSuite(missing.join(","), offered.join(",")));
        }
        if !missing.is_empty() {
            tracing::warn!("ignoring weak cipher suites: {}", missing.join(","));
        }
        let always = provider.cipher_suites.iter().filter(|s| s.tls13().is_some() && !chosen.contains(s)).copied().collect::<Vec<_>>();
        chosen.extend(always);
        provider.cipher_suites = chosen;
        Ok(Arc::new(provider))
    }
}

pub(crate) type Chain = (Vec<CertificateDer<'static>>, PrivateKeyDer<'static>);

pub(crate) fn setup(e: impl fmt::Display) -> TlsError {
    TlsError::Setup(e.to_string())
}

impl Credentials {
    fn chain(&self) -> Result<Chain, TlsError> {
        chain(&self.certificate, &self.key)
    }

    /// Those who are trusted, and what is asked of them.
    fn trust(&self) -> Result<Option<(RootCertStore, Rules)>, TlsError> {
        let Some(pem) = &self.authorities else { return Ok(None) };
        let trusted = certificates("trusted CA file", pem)?;
        Ok(Some((roots(&trusted)?, Rules { trusted, revoked: self.revocations()?, allowed: self.allowed.clone() })))
    }

    fn revocations(&self) -> Result<Vec<CertificateRevocationListDer<'static>>, TlsError> {
        let Some(bytes) = &self.revoked else { return Ok(Vec::new()) };
        if !bytes.starts_with(b"-----") {
            return Ok(vec![CertificateRevocationListDer::from(bytes.clone())]);
        }
        CertificateRevocationListDer::pem_slice_iter(bytes)
            .collect::<Result<_, _>>()
            .map_err(|e| TlsError::Pem { what: "revocation list", why: e.to_string() })
    }

    /// What takes connections in. Where there are authorities, clients must show a certificate.
    ///
    /// # Errors
    /// When certificate, key, authorities or policy cannot be used.
    pub fn acceptor(&self, policy: &Policy) -> Result<Acceptor, TlsError> {
        let provider = policy.provider()?;
        let builder = ServerConfig::builder_with_provider(provider.clone()).with_protocol_versions(&policy.versions()?).map_err(setup)?;
        let builder = match self.trust()? {
            None => builder.with_no_client_auth(),
            Some((roots, rules)) => {
                let signed = WebPkiClientVerifier::builder_with_provider(Arc::new(roots), provider)
                    .with_crls(rules.revoked.clone())
                    // As etcd: a certificate that the list does not name is good.
                    .allow_unknown_revocation_status()
                    .build()
                    .map_err(setup)?;
                builder.with_client_cert_verifier(Arc::new(Clients { signed, rules }))
            }
        };
        let (chain, key) = self.chain()?;
        let mut config = builder.with_single_cert(chain, key).map_err(setup)?;
        config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
        Ok(Acceptor::new(config))
    }

    /// What connects to others, showing our certificate. Without authorities any certificate of theirs will do.
    ///
    /// # Errors
    /// When certificate, key, authorities or policy cannot be used.
    pub fn connector(&self, policy: &Policy) -> Result<Connector, TlsError> {
        let config = client_config(policy, self.trust()?, Some(self.chain()?))?;
        Ok(Connector::new(config))
    }
}

pub(crate) fn roots(trusted: &[CertificateDer<'static>]) -> Result<RootCertStore, TlsError> {
    let mut roots = RootCertStore::empty();
    for certificate in trusted {
        roots.add(certificate.clone()).map_err(|e| TlsError::Pem { what: "trusted CA file", why: e.to_string() })?;
    }
    Ok(roots)
}

pub(crate) fn chain(certificate: &[u8], key: &[u8]) -> Result<Chain, TlsError> {
    let chain = certificates("certificate file", certificate)?;
    let key = PrivateKeyDer::from_pem_slice(key).map_err(|e| TlsError::Pem { what: "key file", why: e.to_string() })?;
    Ok((chain, key))
}

/// Without trust any certificate will do.
fn client_config(policy: &Policy, trust: Option<(RootCertStore, Rules)>, shown: Option<Chain>) -> Result<ClientConfig, TlsError> {
    let provider = policy.provider()?;
    let builder = ClientConfig::builder_with_provider(provider.clone()).with_protocol_versions(&policy.versions()?).map_err(setup)?;
    let verifier: Arc<dyn ServerCertVerifier> = match trust {
        Some((roots, rules)) => {
            let signed = WebPkiServerVerifier::builder_with_provider(Arc::new(roots), provider).build().map_err(setup)?;
            Arc::new(Servers { signed, rules })
        }
        None => Arc::new(Anybody),
    };
    let builder = builder.dangerous().with_custom_certificate_verifier(verifier);
    match shown {
        Some((chain, key)) => builder.with_client_auth_cert(chain, key).map_err(setup),
        None => Ok(builder.with_no_client_auth()),
    }
}

pub(crate) fn certificates(what: &'static str, pem: &[u8]) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    let found: Vec<_> =
        CertificateDer::pem_slice_iter(pem).collect::<Result<_, _>>().map_err(|e| TlsError::Pem { what, why: e.to_string() })?;
    if found.is_empty() {
        return Err(TlsError::Pem { what, why: "no PEM certificate found".into() });
    }
    Ok(found)
}

/// The accepting side. Clones are one, also after [`Acceptor::renew`].
#[derive(Clone)]
pub struct Acceptor(Arc<RwLock<TlsAcceptor>>);

impl fmt::Debug for Acceptor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Acceptor")
    }
}

/// What there is now, of an acceptor or a connector.
fn current<T: Clone>(shared: &RwLock<T>) -> T {
    shared.read().unwrap_or_else(PoisonError::into_inner).clone()
}

fn replace<T: Clone>(shared: &RwLock<T>, by: &RwLock<T>) {
    let by = current(by);
    *shared.write().unwrap_or_else(PoisonError::into_inner) = by;
}

impl Acceptor {
    pub(crate) fn new(config: ServerConfig) -> Self {
        Self(Arc::new(RwLock::new(TlsAcceptor::from(Arc::new(config)))))
    }

    /// Whoever connects from now on is met with what `fresh` has; connections that there are stay as they are.
    pub fn renew(&self, fresh: &Self) {
        replace(&self.0, &fresh.0);
    }

    /// Shakes hands with a client that has just connected.
    ///
    /// # Errors
    /// What the client says is no TLS, or it has no certificate that will do; `TimedOut`.
    pub async fn accept(&self, stream: Stream) -> io::Result<Stream> {
        let hands = tokio::time::timeout(HANDSHAKE_TIMEOUT, current(&self.0).accept(Box::new(stream)));
        let stream = hands.await.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()))?;
        Ok(Stream::Tls(Box::new(stream.into())))
    }
}

/// The connecting side. Clones are one, also after [`Connector::renew`].
#[derive(Clone)]
pub struct Connector {
    config: Arc<RwLock<Arc<ClientConfig>>>,
    /// Whom the other side's certificate must name; `None`: the host that was connected to.
    expected: Option<ServerName<'static>>,
}

impl fmt::Debug for Connector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Connector")
    }
}

impl Connector {
    pub(crate) fn new(config: ClientConfig) -> Self {
        Self { config: Arc::new(RwLock::new(Arc::new(config))), expected: None }
    }

    /// The same, for who must show a certificate for `name`, wherever he is.
    ///
    /// # Panics
    /// When that is nothing that a certificate can name, which is the caller's mistake.
    #[must_use]
    pub fn expecting(&self, name: &str) -> Self {
        let name = ServerName::try_from(name.to_owned()).expect("a name in certificates");
        Self { config: self.config.clone(), expected: Some(name) }
    }

    /// Connections from now on are made with what `fresh` has.
    pub fn renew(&self, fresh: &Self) {
        replace(&self.config, &fresh.config);
    }

    /// What a client of the client port connects with. `shown` is its certificate and key, in PEM.
    ///
    /// # Errors
    /// When authorities, certificate or key cannot be used.
    pub fn for_client(trust: &Trust, shown: Option<(&[u8], &[u8])>) -> Result<Self, TlsError> {
        // gRPC servers insist on it.
        Self::for_protocol(b"h2", trust, shown)
    }

    /// The same for who speaks the protocol of that name.
    ///
    /// # Errors
    /// As [`Self::for_client`].
    pub fn for_protocol(name: &[u8], trust: &Trust, shown: Option<(&[u8], &[u8])>) -> Result<Self, TlsError> {
        let trusted = match trust {
            Trust::Pem(pem) => Some(certificates("trusted CA file", pem)?),
            Trust::Der(all) => Some(all.iter().map(|der| CertificateDer::from(der.clone())).collect()),
            Trust::Anybody => None,
        };
        let trust = match (trust, trusted) {
            (_, None) => None,
            (Trust::Pem(_), Some(trusted)) => Some((roots(&trusted)?, trusted)),
            (_, Some(trusted)) => {
                let mut roots = RootCertStore::empty();
                roots.add_parsable_certificates(trusted.clone());
                Some((roots, trusted))
            }
        };
        let trust = trust.map(|(roots, trusted)| (roots, Rules { trusted, revoked: Vec::new(), allowed: Allowed::default() }));
        let shown = shown.map(|(certificate, key)| chain(certificate, key)).transpose()?;
        let mut config = client_config(&Policy::default(), trust, shown)?;
        config.alpn_protocols = vec![name.to_vec()];
        Ok(Self::new(config))
    }

    /// Shakes hands with the server at `address`, `host:port`.
    ///
    /// # Errors
    /// A certificate that is not for that host or not from our authority, or no TLS at all.
    pub async fn connect(&self, address: &str, stream: Stream) -> io::Result<Stream> {
        let stream = TlsConnector::from(current(&self.config)).connect(self.name(address)?, Box::new(stream)).await?;
        Ok(Stream::Tls(Box::new(stream.into())))
    }

    /// The same for who reads and writes by himself: the connection before its first byte.
    pub(crate) fn begin(&self, address: &str) -> io::Result<ClientConnection> {
        ClientConnection::new(current(&self.config), self.name(address)?).map_err(io::Error::other)
    }

    fn name(&self, address: &str) -> io::Result<ServerName<'static>> {
        if let Some(name) = &self.expected {
            return Ok(name.clone());
        }
        let host = address.rsplit_once(':').map_or(address, |(host, _)| host).trim_matches(['[', ']']);
        ServerName::try_from(host.to_owned()).map_err(|e| io::Error::new(io::ErrorKind::InvalidInput, e))
    }
}

/// The common name in a certificate.
#[must_use]
pub fn common_name(certificate: &[u8]) -> Option<String> {
    let (_, certificate) = x509_parser::parse_x509_certificate(certificate).ok()?;
    certificate.subject().iter_common_name().next().and_then(|name| name.as_str().ok()).map(str::to_owned)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn versions_and_suites_are_named_as_in_go() {
        let policy = |min: &str, max: &str, suites: &[&str]| Policy {
            version_min: min.into(),
            version_max: max.into(),
            suites: suites.iter().map(|s| (*s).to_owned()).collect(),
        };
        assert_eq!(policy("", "", &[]).versions().expect("all").len(), 2);
        assert_eq!(policy("TLS1.3", "", &[]).versions().expect("one").len(), 1);
        assert!(policy("TLS1.3", "TLS1.2", &[]).versions().is_err());
        assert!(matches!(policy("TLS1.1", "", &[]).versions(), Err(TlsError::Version(_))));
        let suites = ["TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256", "TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305", "TLS_AES_128_GCM_SHA256"];
        let provider = policy("", "", &suites).provider().expect("known");
        assert_eq!(provider.cipher_suites.len(), 5);
        // What Go has and we do not is passed over, as long as something is left.
        let old = ["TLS_RSA_WITH_AES_256_CBC_SHA", "TLS_ECDHE_RSA_WITH_AES_256_GCM_SHA384"];
        assert_eq!(policy("", "", &old).provider().expect("one is left").cipher_suites.len(), 4);
        assert!(matches!(policy("", "", &old[..1]).provider(), Err(TlsError::NoSuite(..))));
        assert!(matches!(policy("", "", &["TLS_OF_TOMORROW"]).provider(), Err(TlsError::Suite(_))));
    }

    #[test]
    fn what_is_no_pem_is_refused() {
        let nothing = Credentials { certificate: b"x".to_vec(), key: b"y".to_vec(), ..Default::default() };
        assert!(matches!(nothing.acceptor(&Policy::default()), Err(TlsError::Pem { what: "certificate file", .. })));
        assert_eq!(common_name(b"nonsense"), None);
    }
}
