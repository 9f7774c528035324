//! The cluster's own authority: makes it, and signs the certificates of servers and credentials with it.
//!
//! Its key lies in the cluster's store, sealed: backups hold the store, and whoever reaches the client port can make one. What opens the
//! seal lies in each server's data directory only (`keys.rs`). So every server signs its own certificate, and nobody waits for another.
//!
//! At a rotation the new authority's key is signed by the one before as well (the *bridge*). Servers show the bridge with their
//! certificates, so who knows only the old authority believes them, and no order is needed in which servers go over.

use crate::records::{Authority, AuthorityRecord};
use anyhow::{Context as _, Result, ensure};
use brickraft_net::hex;
use brickraft_net::identity::{ANY_SERVER, CREDENTIALS, SERVERS, server_name};
use brickraft_net::seal::{KEY_BYTES, open, seal};
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair, KeyUsagePurpose, PKCS_ECDSA_P256_SHA256,
    PublicKeyData, SerialNumber, SignatureAlgorithm,
};
use std::time::{Duration, SystemTime};

const DAY: Duration = Duration::from_secs(24 * 3600);
/// An authority is good for so long, and credentials as long as it.
const AUTHORITY_DAYS: u32 = 20 * 365;
/// A server's certificate is; it makes another in time.
pub const SERVER_DAYS: u32 = 365;
/// Authorities that are trusted at a time, at most: the one that signs, and those before it whose credentials are in use.
pub const AUTHORITIES_MAX: usize = 4;

fn days(params: &mut CertificateParams, days: u32) {
    // Clocks that are behind must not find it not yet valid.
    params.not_before = rcgen::date_time_ymd(2020, 1, 1);
    params.not_after = (SystemTime::now() + DAY * days).into();
}

/// What an authority of that name is; what it signs names it so.
fn authority_params(name: &str) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name = rcgen::DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, name);
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign, KeyUsagePurpose::DigitalSignature];
    days(&mut params, AUTHORITY_DAYS);
    params
}

fn issuer(authority: &Authority, sealing_key: &[u8; KEY_BYTES]) -> Result<Issuer<'static, KeyPair>> {
    let sealed = hex::decode(&authority.key).context("the authority's key has an invalid format")?;
    let key = open(sealing_key, &sealed).context("the authority's key was sealed by another cluster")?;
    let key = KeyPair::from_pem(std::str::from_utf8(&key)?).context("read the authority's key")?;
    Ok(Issuer::new(authority_params(&authority.name), key))
}

/// Adds an authority, which signs from now on.
///
/// # Errors
/// There are [`AUTHORITIES_MAX`] already, or the last one cannot be read.
pub fn renew(record: &mut AuthorityRecord, sealing_key: &[u8; KEY_BYTES]) -> Result<()> {
    ensure!(
        record.authorities.len() < AUTHORITIES_MAX,
        "{AUTHORITIES_MAX} certificate authorities are already in use; recreate or revoke the credentials of the oldest (brickraft \
         credential list)"
    );
    let generation = record.generation + 1;
    let name = format!("brickraft authority {generation} {:08x}", rand::random::<u32>());
    let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).context("generate the authority's key")?;
    let params = authority_params(&name);
    let certificate = params.self_signed(&key).context("create the authority's certificate")?.pem();
    let bridge = match record.authorities.last() {
        Some(before) => {
            Some(params.signed_by(&key, &issuer(before, sealing_key)?).context("sign the new authority with the old one")?.pem())
        }
        None => None,
    };
    let key = hex::encode(&seal(sealing_key, key.serialize_pem().as_bytes()));
    record.authorities.push(Authority { generation, name, certificate, bridge, key });
    record.generation = generation;
    Ok(())
}

/// A public key of a credential, as its owner sent it: a point on P-256, uncompressed.
struct PublicKey(Vec<u8>);

impl PublicKeyData for PublicKey {
    fn der_bytes(&self) -> &[u8] {
        &self.0
    }

    fn algorithm(&self) -> &'static SignatureAlgorithm {
        &PKCS_ECDSA_P256_SHA256
    }
}

/// A signed certificate.
pub struct Signed {
    /// The certificate and the bridges behind it, in PEM.
    pub chain: String,
    /// Its serial number, as [`Shown`](brickraft_net::identity::Shown) reads it.
    pub serial: String,
}

fn sign(
    record: &AuthorityRecord,
    sealing_key: &[u8; KEY_BYTES],
    (unit, name): (&str, &str),
    hosts: Vec<String>,
    good_for: u32,
    key: &impl PublicKeyData,
) -> Result<Signed> {
    let authority = record.authorities.last().context("the cluster has no certificate authority")?;
    let mut params = CertificateParams::new(hosts).context("set the certificate's subject names")?;
    params.distinguished_name = rcgen::DistinguishedName::new();
    params.distinguished_name.push(DnType::OrganizationalUnitName, unit);
    params.distinguished_name.push(DnType::CommonName, name);
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
    if unit == SERVERS {
        params.extended_key_usages.push(ExtendedKeyUsagePurpose::ServerAuth);
    }
    params.use_authority_key_identifier_extension = true;
    days(&mut params, good_for);
    let mut serial: [u8; 16] = rand::random();
    // Neither zero nor a sign in front: it is written as it is.
    serial[0] = serial[0] & 0x3f | 0x40;
    params.serial_number = Some(SerialNumber::from_slice(&serial));
    let certificate = params.signed_by(key, &issuer(authority, sealing_key)?).context("sign a certificate")?;
    let bridges = record.authorities.iter().rev().filter_map(|a| a.bridge.clone());
    Ok(Signed { chain: std::iter::once(certificate.pem()).chain(bridges).collect(), serial: hex::encode(&serial) })
}

/// The certificates that are trusted, in PEM.
pub fn trusted(record: &AuthorityRecord) -> String {
    record.authorities.iter().map(|a| a.certificate.as_str()).collect()
}

/// Makes the identity of the server with that member id.
///
/// # Errors
/// The authority cannot be read.
pub fn server(record: &AuthorityRecord, sealing_key: &[u8; KEY_BYTES], id: u64) -> Result<String> {
    let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).context("generate a key")?;
    let hosts = vec![ANY_SERVER.to_owned(), server_name(id)];
    let signed = sign(record, sealing_key, (SERVERS, &format!("{id:016x}")), hosts, SERVER_DAYS, &key)?;
    Ok(format!("{}{}{}", signed.chain, key.serialize_pem(), trusted(record)))
}

/// Signs a credential for who has the key to `public_key`.
///
/// # Errors
/// That is no key, or the authority cannot be read.
pub fn credential(record: &AuthorityRecord, sealing_key: &[u8; KEY_BYTES], name: &str, public_key: &str) -> Result<Signed> {
    let point =
        hex::decode(public_key).filter(|point| point.len() == 65 && point[0] == 4).context("the credential's public key cannot be read")?;
    sign(record, sealing_key, (CREDENTIALS, name), Vec::new(), AUTHORITY_DAYS, &PublicKey(point))
}

/// The identity of a server without a cluster's: with it others can at least speak to it without being overheard.
///
/// # Errors
/// No key can be made.
pub fn throwaway() -> Result<String> {
    let (mut record, key) = (AuthorityRecord::default(), rand::random());
    renew(&mut record, &key)?;
    server(&record, &key, 0)
}

#[cfg(test)]
mod tests {
    use super::*;
    use brickraft_net::identity::{Identity, Shown, explain, first_contact};
    use brickraft_net::stream::Stream;
    use brickraft_net::tls::Connector;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::UnixStream;

    const KEY: [u8; KEY_BYTES] = [3; KEY_BYTES];

    fn identity(text: &str) -> Identity {
        Identity::read(text).expect("an identity")
    }

    /// Whom the server sees when `connector` comes, or why not.
    async fn meet(server: &str, connector: Connector) -> std::io::Result<Option<Shown>> {
        let (ours, theirs) = UnixStream::pair()?;
        let acceptor = identity(server).acceptor().expect("an acceptor");
        let met = async {
            let mut stream = acceptor.accept(Stream::Unix(theirs)).await?;
            let shown = stream.peer_certificate().and_then(Shown::read);
            stream.write_all(b"x").await?;
            stream.flush().await?;
            std::io::Result::Ok(shown)
        };
        let come = async {
            let mut stream = connector.connect("anywhere:1", Stream::Unix(ours)).await.map_err(explain)?;
            stream.read_exact(&mut [0]).await.map_err(explain)
        };
        let (met, come) = tokio::join!(met, come);
        come?;
        met
    }

    #[tokio::test]
    async fn certificates_prove_who_comes_and_who_is_met() {
        let mut record = AuthorityRecord::default();
        renew(&mut record, &KEY).expect("an authority");
        let (one, two) = (server(&record, &KEY, 1).expect("signed"), server(&record, &KEY, 2).expect("signed"));
        let connector = identity(&two).connector().expect("a connector");
        let seen = meet(&one, connector.clone()).await.expect("met").expect("a certificate");
        assert_eq!(seen.server(), Some(2));
        meet(&one, connector.expecting(&server_name(1))).await.expect("the one that was meant");
        meet(&one, connector.expecting(&server_name(3))).await.expect_err("another one");
        assert_eq!(meet(&one, first_contact().expect("anybody")).await.expect("met"), None);
        let stranger = identity(&throwaway().expect("made")).connector().expect("a connector");
        assert!(meet(&one, stranger).await.expect_err("a stranger").to_string().contains("another cluster"));
        renew(&mut record, &[4; KEY_BYTES]).expect_err("a key of another cluster");
    }

    #[tokio::test]
    async fn old_and_new_authority_trust_each_other_until_the_old_is_gone() {
        let mut record = AuthorityRecord::default();
        renew(&mut record, &KEY).expect("an authority");
        let owner = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).expect("a key");
        let signed = credential(&record, &KEY, "backup", &hex::encode(owner.der_bytes())).expect("signed");
        let held = format!("{}{}{}", signed.chain, owner.serialize_pem(), trusted(&record));
        let old = server(&record, &KEY, 1).expect("signed");
        let connector = |text: &str| identity(text).connector().expect("a connector");
        for _ in 1..AUTHORITIES_MAX {
            renew(&mut record, &KEY).expect("another");
            let new = server(&record, &KEY, 2).expect("signed");
            assert_eq!(meet(&old, connector(&new)).await.expect("old meets new").expect("shown").server(), Some(2));
            assert_eq!(meet(&new, connector(&old)).await.expect("new meets old").expect("shown").server(), Some(1));
            let seen = meet(&new, connector(&held)).await.expect("a credential of the first").expect("shown");
            assert_eq!((seen.unit.as_str(), seen.name.as_str(), &seen.serial), (CREDENTIALS, "backup", &signed.serial));
        }
        renew(&mut record, &KEY).expect_err("too many");
        record.authorities.drain(..AUTHORITIES_MAX - 1);
        let last = server(&record, &KEY, 2).expect("signed");
        meet(&last, connector(&held)).await.expect_err("its authority is gone");
    }
}
