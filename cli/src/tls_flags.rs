//! etcd's flags about TLS.

use brickraft_management::node::tls::TlsFiles;
use brickraft_net::tls::Policy;
use brickraft_net::trust::Allowed;
use clap::Args;
use clap::builder::BoolishValueParser;
use std::path::PathBuf;

/// A flag that is true when it stands alone, and takes a value behind `=` only, as Go's.
macro_rules! flags {
    ($(#[doc = $doc:literal] $name:ident = $env:literal,)* ; $(#[doc = $bdoc:literal] $bname:ident = $benv:literal,)*) => {
        #[derive(Debug, Args)]
        pub(crate) struct TlsArgs {
            $(#[doc = $doc] #[arg(long, env = $env, default_value = "", hide_default_value = true)] $name: String,)*
            $(
                #[doc = $bdoc]
                #[arg(
                    long, env = $benv, action = clap::ArgAction::Set, num_args = 0..=1, require_equals = true,
                    default_value = "false", default_missing_value = "true", value_parser = BoolishValueParser::new()
                )]
                $bname: bool,
            )*
            /// Validity of self-signed certificates, in years
            #[arg(long, env = "ETCD_SELF_SIGNED_CERT_VALIDITY", default_value_t = 1)]
            self_signed_cert_validity: u32,
        }
    };
}

flags! {
    /// TLS certificate file for client connections
    cert_file = "ETCD_CERT_FILE",
    /// TLS key file for client connections
    key_file = "ETCD_KEY_FILE",
    /// CA bundle for verifying client certificates; if set, clients must present one
    trusted_ca_file = "ETCD_TRUSTED_CA_FILE",
    /// Certificate revocation list for clients
    client_crl_file = "ETCD_CLIENT_CRL_FILE",
    /// TLS certificate file for peer connections
    peer_cert_file = "ETCD_PEER_CERT_FILE",
    /// TLS key file for peer connections
    peer_key_file = "ETCD_PEER_KEY_FILE",
    /// Certificate file for outgoing peer connections, if it differs from --peer-cert-file
    peer_client_cert_file = "ETCD_PEER_CLIENT_CERT_FILE",
    /// Key file for outgoing peer connections
    peer_client_key_file = "ETCD_PEER_CLIENT_KEY_FILE",
    /// CA bundle for verifying peer certificates
    peer_trusted_ca_file = "ETCD_PEER_TRUSTED_CA_FILE",
    /// Certificate revocation list for peers
    peer_crl_file = "ETCD_PEER_CRL_FILE",
    /// Comma-separated host names allowed in client certificates
    client_cert_allowed_hostname = "ETCD_CLIENT_CERT_ALLOWED_HOSTNAME",
    /// Comma-separated common names allowed in client certificates
    client_cert_allowed_cn = "ETCD_CLIENT_CERT_ALLOWED_CN",
    /// Comma-separated common names allowed in peer certificates
    peer_cert_allowed_cn = "ETCD_PEER_CERT_ALLOWED_CN",
    /// Comma-separated host names allowed in peer certificates
    peer_cert_allowed_hostname = "ETCD_PEER_CERT_ALLOWED_HOSTNAME",
    /// Comma-separated TLS cipher suites, with Go's names
    cipher_suites = "ETCD_CIPHER_SUITES",
    /// Minimum TLS version: TLS1.2 or TLS1.3
    tls_min_version = "ETCD_TLS_MIN_VERSION",
    /// Maximum TLS version
    tls_max_version = "ETCD_TLS_MAX_VERSION",
    ;
    /// Require client certificates; the common name is the user name
    client_cert_auth = "ETCD_CLIENT_CERT_AUTH",
    /// Generate a self-signed certificate for client connections
    auto_tls = "ETCD_AUTO_TLS",
    /// Require peer certificates
    peer_client_cert_auth = "ETCD_PEER_CLIENT_CERT_AUTH",
    /// Generate a self-signed certificate for peer connections
    peer_auto_tls = "ETCD_PEER_AUTO_TLS",
}

fn path(text: &str) -> Option<PathBuf> {
    (!text.is_empty()).then(|| text.into())
}

/// What stands between commas.
pub(super) fn list(text: &str) -> Vec<String> {
    text.split(',').map(str::trim).filter(|s| !s.is_empty()).map(str::to_owned).collect()
}

impl TlsArgs {
    pub(super) fn client(&self) -> TlsFiles {
        TlsFiles {
            certificate: path(&self.cert_file),
            key: path(&self.key_file),
            client_certificate: None,
            client_key: None,
            authorities: path(&self.trusted_ca_file),
            cert_auth: self.client_cert_auth,
            revoked: path(&self.client_crl_file),
            allowed: Allowed { common_names: list(&self.client_cert_allowed_cn), hosts: list(&self.client_cert_allowed_hostname) },
            auto: self.auto_tls,
        }
    }

    pub(super) fn peer(&self) -> TlsFiles {
        TlsFiles {
            certificate: path(&self.peer_cert_file),
            key: path(&self.peer_key_file),
            client_certificate: path(&self.peer_client_cert_file),
            client_key: path(&self.peer_client_key_file),
            authorities: path(&self.peer_trusted_ca_file),
            cert_auth: self.peer_client_cert_auth,
            revoked: path(&self.peer_crl_file),
            allowed: Allowed { common_names: list(&self.peer_cert_allowed_cn), hosts: list(&self.peer_cert_allowed_hostname) },
            auto: self.peer_auto_tls,
        }
    }

    pub(super) fn policy(&self) -> Policy {
        Policy { version_min: self.tls_min_version.clone(), version_max: self.tls_max_version.clone(), suites: list(&self.cipher_suites) }
    }

    pub(super) fn validity_years(&self) -> u32 {
        self.self_signed_cert_validity
    }
}
