//! `credential`.

use super::Context_;
use super::print::{note, table};
use anyhow::{Context, Result, anyhow, ensure};
use brickraft_management::geo::GeoRequest;
use brickraft_management::protocol::{Ask, AskError};
use brickraft_net::hex;
use clap::Subcommand;
use rcgen::{KeyPair, PublicKeyData};
use serde_json::{Value, json};
use std::fs::File;
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

#[derive(Debug, Subcommand)]
pub(crate) enum Credential {
    /// Create a credential file for access from other machines
    Create {
        /// The credential's name, as used in auth.ssl-allow
        name: String,
        /// Allow mounting volumes, but no changes to the cluster
        #[arg(long)]
        read_only: bool,
        /// Allow only mounting this directory, for reading and writing
        #[arg(long, value_name = "VOLUME/DIR", conflicts_with = "read_only")]
        directory: Option<String>,
        /// Allow only geo-replication from another cluster into this volume
        #[arg(long, value_name = "VOLUME", conflicts_with_all = ["read_only", "directory"])]
        receive: Option<String>,
        /// Output file [default: NAME.credential]
        #[arg(long, short = 'o', value_name = "FILE")]
        output: Option<PathBuf>,
    },
    /// List credentials
    List,
    /// Revoke a credential immediately
    Revoke { name: String },
}

pub(crate) fn run(c: &Context_, command: &Credential) -> Result<()> {
    match command {
        Credential::Create { name, read_only, directory, receive, output } => {
            create(c, name, output.as_deref(), receive.is_some(), || match receive.clone() {
                Some(volume) => with_new_key(|public_key| {
                    GeoRequest::GeoCredential { volume, name: name.clone(), public_key }.send(&c.speaker, &c.server)
                }),
                None => issue(c, name, *read_only, directory.clone()),
            })
        }
        Credential::List => {
            let all: Vec<Value> = c.ask(&Ask::CredentialList).map_err(|e| anyhow!("credential list: failed: {e}"))?;
            c.print.show(&all, |all| {
                if all.is_empty() { "No credentials; create one with `brickraft credential create`".into() } else { list(all) }
            });
            Ok(())
        }
        Credential::Revoke { name } => {
            let ask = Ask::CredentialRevoke { name: name.clone() };
            let answer: Value = c.ask(&ask).map_err(|e| anyhow!("credential revoke: {name}: failed: {e}"))?;
            c.print.show(&answer, |_| format!("credential revoke: {name}: success"));
            Ok(())
        }
    }
}

fn list(all: &[Value]) -> String {
    let row = |one: &Value| {
        let may = if one["read_only"] == true { "mount" } else { "mount, change the cluster" };
        let may = one["directory"].as_str().map_or_else(|| may.to_owned(), |directory| format!("mount {directory}"));
        let may = one["receive"].as_str().map_or(may, |volume| format!("geo-replicate into {volume}"));
        let authority = if one["old"] == true { "old: recreate it" } else { "current" };
        vec![one["name"].as_str().unwrap_or_default().to_owned(), may, authority.into()]
    };
    table(&["Name", "May", "Authority"], &all.iter().map(row).collect::<Vec<_>>())
}

/// A new credential's text, and the server's note. The key is generated here, and the server sees only its public half.
pub(crate) fn issue(c: &Context_, name: &str, read_only: bool, directory: Option<String>) -> Result<(String, String)> {
    with_new_key(|public_key| {
        c.ask(&match directory {
            Some(directory) => Ask::CredentialCreateConfined { name: name.to_owned(), directory, public_key },
            None => Ask::CredentialCreate { name: name.to_owned(), read_only, public_key },
        })
    })
}

fn with_new_key(sign: impl FnOnce(String) -> Result<Value, AskError>) -> Result<(String, String)> {
    let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).context("generate a key")?;
    let signed = sign(hex::encode(key.der_bytes()))?;
    let part = |name: &str| signed[name].as_str().context("the server's answer has no certificate");
    Ok((format!("{}{}{}", part("chain")?, key.serialize_pem(), part("trusted")?), note(&signed)))
}

fn create(
    c: &Context_,
    name: &str,
    output: Option<&Path>,
    is_for_geo: bool,
    issue: impl FnOnce() -> Result<(String, String)>,
) -> Result<()> {
    let failed = |e: &dyn std::fmt::Display| anyhow!("credential create: {name}: failed: {e}");
    ensure!(!name.contains('/'), failed(&"the name must not contain a slash; use --output to choose the file"));
    let path = output.map_or_else(|| PathBuf::from(format!("{name}.credential")), Path::to_owned);
    // First of all, so that nothing is signed for a file that cannot be written.
    let file = File::options().write(true).create_new(true).mode(0o600).open(&path);
    let mut file = file.map_err(|e| failed(&format!("{}: {e}", path.display())))?;
    let written = issue().map_err(|e| failed(&e)).and_then(|(text, warning)| {
        file.write_all(text.as_bytes()).and_then(|()| file.sync_all()).with_context(|| format!("write {}", path.display()))?;
        Ok(warning)
    });
    let warning = written.inspect_err(|_| drop(std::fs::remove_file(&path)))?;
    let path = std::path::absolute(&path)?;
    c.print.show(&json!({ "credential": path }), |_| {
        let path = path.display();
        let usage = match is_for_geo {
            true => "copy it to the source, for `brickraft volume geo-replication NAME HOST::VOLUME create credential FILE`".into(),
            false => format!("use it with `brickraft --credential {path} ...`, or mount -o credential={path}"),
        };
        format!("credential create: {name}: success: {path}\n{usage}{warning}")
    });
    Ok(())
}
