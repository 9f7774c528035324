//! Whose certificate is believed. As in Go, and so in etcd, one that is itself among the trusted ones needs nobody's signature, which the
//! TLS library would not have: plain self-signed certificates are marked as authorities' and shown as a server's or a client's all the same.

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::verify_server_name;
use rustls::crypto::{verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::{CertificateDer, CertificateRevocationListDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{CertificateError, DigitallySignedStruct, DistinguishedName, Error, SignatureScheme};
use std::sync::Arc;
use x509_parser::prelude::FromDer as _;
use x509_parser::revocation_list::CertificateRevocationList;

/// Whom a certificate must name; nothing is asked where both are empty.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Allowed {
    /// Common names, one of which must be the certificate's.
    pub common_names: Vec<String>,
    /// Hosts, for one of which the certificate must be good.
    pub hosts: Vec<String>,
}

/// What a certificate is shown for.
#[derive(Clone, Copy)]
enum Purpose {
    Server,
    Client,
}

/// The trusted certificates as they are, and what is asked besides a signature.
#[derive(Debug)]
pub(crate) struct Rules {
    pub(crate) trusted: Vec<CertificateDer<'static>>,
    pub(crate) revoked: Vec<CertificateRevocationListDer<'static>>,
    pub(crate) allowed: Allowed,
}

impl Rules {
    /// Whether the certificate is a trusted one itself.
    ///
    /// # Errors
    /// It is, but not now, not for this, or not any more.
    fn trusts(&self, shown: &CertificateDer<'_>, purpose: Purpose, now: UnixTime) -> Result<bool, Error> {
        if !self.trusted.iter().any(|trusted| trusted.as_ref() == shown.as_ref()) {
            return Ok(false);
        }
        let bad = |why| Err(Error::InvalidCertificate(why));
        let Ok((_, certificate)) = x509_parser::parse_x509_certificate(shown) else { return bad(CertificateError::BadEncoding) };
        let (now, validity) = (now.as_secs().cast_signed(), certificate.validity());
        if now < validity.not_before.timestamp() {
            return bad(CertificateError::NotValidYet);
        }
        if now > validity.not_after.timestamp() {
            return bad(CertificateError::Expired);
        }
        let fits = match certificate.extended_key_usage() {
            Ok(None) => true,
            Ok(Some(usage)) => {
                usage.value.any
                    || match purpose {
                        Purpose::Server => usage.value.server_auth,
                        Purpose::Client => usage.value.client_auth,
                    }
            }
            Err(_) => false,
        };
        if !fits {
            return bad(CertificateError::InvalidPurpose);
        }
        for list in &self.revoked {
            let Ok((_, list)) = CertificateRevocationList::from_der(list) else { return bad(CertificateError::UnknownRevocationStatus) };
            let named = list.iter_revoked_certificates().any(|r| r.raw_serial() == certificate.raw_serial());
            if named && list.issuer().as_raw() == certificate.issuer().as_raw() {
                return bad(CertificateError::Revoked);
            }
        }
        Ok(true)
    }

    /// Refuses who is none of those that are allowed.
    fn check_names(&self, shown: &CertificateDer<'_>) -> Result<(), Error> {
        let Allowed { common_names, hosts } = &self.allowed;
        if common_names.is_empty() && hosts.is_empty() {
            return Ok(());
        }
        let name = crate::tls::common_name(shown).unwrap_or_default();
        let parsed = ParsedCertificate::try_from(shown)?;
        let is_host = |host: &String| ServerName::try_from(host.as_str()).is_ok_and(|host| verify_server_name(&parsed, &host).is_ok());
        if common_names.contains(&name) || hosts.iter().any(is_host) {
            return Ok(());
        }
        Err(Error::General(format!(
            "the certificate of {name:?} matches none of the allowed names: {}",
            [&common_names[..], hosts].concat().join(", ")
        )))
    }
}

/// What a handshake is signed with is the library's affair, for servers and clients alike.
macro_rules! verify_signatures {
    () => {
        fn verify_tls12_signature(
            &self,
            message: &[u8],
            cert: &CertificateDer<'_>,
            dss: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            verify_tls12_signature(message, cert, dss, &crate::tls::crypto_provider().signature_verification_algorithms)
        }

        fn verify_tls13_signature(
            &self,
            message: &[u8],
            cert: &CertificateDer<'_>,
            dss: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            verify_tls13_signature(message, cert, dss, &crate::tls::crypto_provider().signature_verification_algorithms)
        }

        fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
            crate::tls::crypto_provider().signature_verification_algorithms.supported_schemes()
        }
    };
}

/// Looks at clients' certificates.
#[derive(Debug)]
pub(crate) struct Clients {
    pub(crate) signed: Arc<dyn ClientCertVerifier>,
    pub(crate) rules: Rules,
}

impl ClientCertVerifier for Clients {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.signed.root_hint_subjects()
    }

    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        if !self.rules.trusts(end_entity, Purpose::Client, now)? {
            self.signed.verify_client_cert(end_entity, intermediates, now)?;
        }
        self.rules.check_names(end_entity)?;
        Ok(ClientCertVerified::assertion())
    }

    verify_signatures!();
}

/// Looks at servers' certificates.
#[derive(Debug)]
pub(crate) struct Servers {
    pub(crate) signed: Arc<dyn ServerCertVerifier>,
    pub(crate) rules: Rules,
}

impl ServerCertVerifier for Servers {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        if self.rules.trusts(end_entity, Purpose::Server, now)? {
            verify_server_name(&ParsedCertificate::try_from(end_entity)?, server_name)?;
        } else {
            self.signed.verify_server_cert(end_entity, intermediates, server_name, ocsp_response, now)?;
        }
        self.rules.check_names(end_entity)?;
        Ok(ServerCertVerified::assertion())
    }

    verify_signatures!();
}

/// Takes any server's certificate: for certificates that each member makes for itself (`--peer-auto-tls`), which nobody
/// could check. The connection is encrypted; whom it goes to is not proven.
#[derive(Debug)]
pub(crate) struct Anybody;

impl ServerCertVerifier for Anybody {
    fn verify_server_cert(
        &self,
        _end_entity: &CertificateDer<'_>,
        _intermediates: &[CertificateDer<'_>],
        _server_name: &ServerName<'_>,
        _ocsp_response: &[u8],
        _now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        Ok(ServerCertVerified::assertion())
    }

    verify_signatures!();
}
