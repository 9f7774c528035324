//! Who somebody is in a cluster that has an authority of its own, and TLS 1.3 by that.
//!
//! An identity is one text in PEM: the certificate and those between it and the authority, its key, then the authorities that are
//! trusted. Certificates of servers are for [`ANY_SERVER`] and [`server_name`]; whoever connects says which of the two he expects, so
//! that addresses and host names prove nothing and may change.

use crate::tls::{Acceptor, Connector, TlsError, certificates, chain, roots, setup};
use crate::trust::Anybody;
use rustls::client::WebPkiServerVerifier;
use rustls::server::WebPkiClientVerifier;
use rustls::{AlertDescription, CertificateError, ClientConfig, ServerConfig};
use std::fmt;
use std::io;
use std::sync::Arc;
use tokio::sync::watch;

/// What the certificates of all servers are for.
pub const ANY_SERVER: &str = "server.brickraft.internal";
/// The organisational unit in servers' certificates.
pub const SERVERS: &str = "server";
/// The same for those that `credential create` makes.
pub const CREDENTIALS: &str = "credential";
/// The last line of a key in PEM begins so.
const KEY_END: &str = "-----END PRIVATE KEY-----";

/// What the certificate of the server with that member id is for.
#[must_use]
pub fn server_name(id: u64) -> String {
    format!("{id:016x}.{ANY_SERVER}")
}

/// An identity, ready for use.
pub struct Identity {
    own: String,
    trusted: String,
}

impl fmt::Debug for Identity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Identity")
    }
}

impl Identity {
    /// Reads an identity's text.
    ///
    /// # Errors
    /// It has no key, or no authorities behind it.
    pub fn read(text: &str) -> Result<Self, TlsError> {
        let why = |why: &str| TlsError::Pem { what: "credential", why: why.into() };
        let (own, trusted) = text.split_once(KEY_END).ok_or_else(|| why("it holds no key"))?;
        let identity = Self { own: format!("{own}{KEY_END}\n"), trusted: trusted.to_owned() };
        certificates("credential", identity.trusted.as_bytes())?;
        chain(identity.own.as_bytes(), identity.own.as_bytes())?;
        Ok(identity)
    }

    /// The certificate, in DER.
    ///
    /// # Errors
    /// It cannot be read.
    pub fn certificate(&self) -> Result<Vec<u8>, TlsError> {
        Ok(certificates("credential", self.own.as_bytes())?.swap_remove(0).to_vec())
    }

    /// What takes connections in. Who shows no certificate is let in as well: what he may do is decided by what he asks for, and the
    /// refusal can then say why.
    ///
    /// # Errors
    /// The parts do not fit together.
    pub fn acceptor(&self) -> Result<Acceptor, TlsError> {
        let provider = Arc::new(crate::tls::crypto_provider());
        let trusted = Arc::new(roots(&certificates("credential", self.trusted.as_bytes())?)?);
        let clients =
            WebPkiClientVerifier::builder_with_provider(trusted, provider.clone()).allow_unauthenticated().build().map_err(setup)?;
        let (certificates, key) = chain(self.own.as_bytes(), self.own.as_bytes())?;
        let builder = ServerConfig::builder_with_provider(provider).with_protocol_versions(&[&rustls::version::TLS13]).map_err(setup)?;
        let config = builder.with_client_cert_verifier(clients).with_single_cert(certificates, key).map_err(setup)?;
        Ok(Acceptor::new(config))
    }

    /// What connects to any server of the cluster; [`Connector::expecting`] a [`server_name`], to that one.
    ///
    /// # Errors
    /// The parts do not fit together.
    pub fn connector(&self) -> Result<Connector, TlsError> {
        let provider = Arc::new(crate::tls::crypto_provider());
        let trusted = Arc::new(roots(&certificates("credential", self.trusted.as_bytes())?)?);
        let servers = WebPkiServerVerifier::builder_with_provider(trusted, provider.clone()).build().map_err(setup)?;
        let (certificates, key) = chain(self.own.as_bytes(), self.own.as_bytes())?;
        let builder = ClientConfig::builder_with_provider(provider).with_protocol_versions(&[&rustls::version::TLS13]).map_err(setup)?;
        let config = builder.with_webpki_verifier(servers).with_client_auth_cert(certificates, key).map_err(setup)?;
        Ok(Connector::new(config).expecting(ANY_SERVER))
    }
}

/// How far a cluster is on its way to TLS between its servers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Guard {
    /// Servers speak in plain.
    #[default]
    Open,
    /// Servers speak TLS, and take what others send in plain for a moment yet.
    Closing,
    /// Only TLS with a server's certificate is believed.
    Closed,
}

/// What a server speaks TLS with among those of its cluster. Clones are one.
#[derive(Clone, Debug)]
pub struct Pool {
    /// For those who come.
    pub acceptor: Acceptor,
    /// For those we go to: any server of the cluster.
    pub connector: Connector,
    /// Whether it is wanted.
    pub guard: watch::Receiver<Guard>,
}

impl Pool {
    /// What to connect to the server with that member id with, if TLS is wanted.
    #[must_use]
    pub fn towards(&self, id: u64) -> Option<Connector> {
        (*self.guard.borrow() != Guard::Open).then(|| self.connector.expecting(&server_name(id)))
    }
}

/// What connects to a server that is of no cluster of ours yet. Nobody can listen; whom one speaks to is not proven.
///
/// # Errors
/// None that is known of.
pub fn first_contact() -> Result<Connector, TlsError> {
    let provider = Arc::new(crate::tls::crypto_provider());
    let builder = ClientConfig::builder_with_provider(provider).with_protocol_versions(&[&rustls::version::TLS13]).map_err(setup)?;
    let config = builder.dangerous().with_custom_certificate_verifier(Arc::new(Anybody)).with_no_client_auth();
    Ok(Connector::new(config).expecting(ANY_SERVER))
}

/// Whom a verified certificate names.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Shown {
    /// [`SERVERS`] or [`CREDENTIALS`].
    pub unit: String,
    /// The common name.
    pub name: String,
    /// The serial number in hexadecimal digits, by which one certificate of that name is told from another.
    pub serial: String,
}

impl Shown {
    /// The member id of the server that it is, if it is one.
    #[must_use]
    pub fn server(&self) -> Option<u64> {
        (self.unit == SERVERS).then(|| u64::from_str_radix(&self.name, 16).ok()).flatten()
    }

    /// Reads it.
    #[must_use]
    pub fn read(certificate: &[u8]) -> Option<Self> {
        let (_, certificate) = x509_parser::parse_x509_certificate(certificate).ok()?;
        let subject = certificate.subject();
        let unit = subject.iter_organizational_unit().next()?.as_str().ok()?.to_owned();
        let name = subject.iter_common_name().next()?.as_str().ok()?.to_owned();
        let serial = crate::hex::encode(certificate.raw_serial());
        Some(Self { unit, name, serial })
    }
}

/// Seconds since 1970 from which and until which a certificate is good.
#[must_use]
pub fn validity(certificate: &[u8]) -> Option<(i64, i64)> {
    let (_, certificate) = x509_parser::parse_x509_certificate(certificate).ok()?;
    let validity = certificate.validity();
    Some((validity.not_before.timestamp(), validity.not_after.timestamp()))
}

/// When the first certificate of a text in PEM ends, in seconds since 1970; `None`: it cannot be read.
#[must_use]
pub fn ends(pem: &[u8]) -> Option<u64> {
    let (_, until) = validity(certificates("certificate", pem).ok()?.first()?)?;
    Some(until.max(0).unsigned_abs())
}

/// Says what a refusal by TLS means to who shows a credential.
#[must_use]
pub fn explain(e: io::Error) -> io::Error {
    let Some(why) = e.get_ref().and_then(|inner| inner.downcast_ref::<rustls::Error>()) else { return e };
    let text = match why {
        rustls::Error::InvalidCertificate(CertificateError::UnknownIssuer | CertificateError::BadSignature) => {
            "the server belongs to another cluster than the credential".into()
        }
        rustls::Error::AlertReceived(
            AlertDescription::UnknownCA
            | AlertDescription::DecryptError
            | AlertDescription::BadCertificate
            | AlertDescription::CertificateUnknown,
        ) => "the credential belongs to another cluster; run `brickraft credential create NAME` on a server of this one".into(),
        rustls::Error::AlertReceived(AlertDescription::CertificateExpired) => {
            "the certificate has expired according to the server's clock; check that clock, or create a new credential with \
             `brickraft credential create NAME`"
                .into()
        }
        rustls::Error::InvalidCertificate(CertificateError::ExpiredContext { .. } | CertificateError::NotValidYetContext { .. }) => {
            "the server's certificate has expired or is not yet valid according to this machine's clock; check both clocks".into()
        }
        why => format!("TLS: {why}"),
    };
    io::Error::new(io::ErrorKind::PermissionDenied, text)
}
