//! Signs certificates, and writes them with their keys.

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, anyhow, bail, ensure};
use dmux_controller::registration::chain::MAX_CHAIN;
use dmux_host_base::credentials::fits;
use dmux_wire::text::passphrase_fault;
use ed25519_dalek::pkcs8::spki::der::pem::LineEnding;
use ed25519_dalek::pkcs8::{EncodePrivateKey, KeypairBytes};
use rcgen::{
    CertificateParams, DistinguishedName, DnType, Issuer, KeyPair, PKCS_ED25519, PublicKeyData, SerialNumber,
    date_time_ymd,
};
use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject;
use x509_parser::prelude::{FromDer, X509Certificate};

use super::new_files::{create_directory, write_new, write_pair};
use super::{CA_CERTIFICATE_FILE, CA_KEY_FILE};
use crate::input::{read_text, unix_now};

/// Certificates are valid from this long before now, because other clocks may be behind.
pub(super) const BACKDATED: Duration = Duration::from_secs(3600);
/// Maximum length of a name in bytes, because a certificate chain must fit one datagram.
const MAX_NAME: usize = 64;

/// A CA that signs certificates: the root, or a provider.
pub(super) struct CertificateIssuer {
    dir: PathBuf,
    issuer: Issuer<'static, KeyPair>,
    /// Seconds since the Unix epoch.
    pub(super) not_after: u64,
    pub(super) is_authority: bool,
    public_key: Vec<u8>,
    /// Certificates that accompany each issued one: this CA's and its issuers', without the root's.
    chain: Vec<CertificateDer<'static>>,
    chain_pem: String,
}

impl CertificateIssuer {
    pub(super) fn load(dir: &Path) -> anyhow::Result<Self> {
        let (certificate_path, key_path) = (dir.join(CA_CERTIFICATE_FILE), dir.join(CA_KEY_FILE));
        let read = |path: &Path| {
            read_text(path).map_err(|error| {
                let remedy = match error.kind() {
                    io::ErrorKind::NotFound => "; give the directory that `dmux ca init` or `dmux ca provider` wrote",
                    _ => "",
                };
                anyhow!("{}: cannot be read: {error}{remedy}", path.display())
            })
        };
        let (pem, key_pem) = (read(&certificate_path)?, read(&key_path)?);
        let chain = CertificateDer::pem_slice_iter(pem.as_bytes())
            .collect::<Result<Vec<_>, _>>()
            .with_context(|| format!("{}: is not a PEM certificate", certificate_path.display()))?;
        let Some(own) = chain.first() else { bail!("{}: contains no certificate", certificate_path.display()) };
        let (_, parsed) = X509Certificate::from_der(own)
            .with_context(|| format!("{}: is not an X.509 certificate", certificate_path.display()))?;
        ensure!(
            parsed.is_ca(),
            "{}: is not a CA certificate; give the directory of a CA or a provider",
            certificate_path.display()
        );
        if let Some(why) = passphrase_fault(&key_pem) {
            bail!("{}: {why}", key_path.display());
        }
        let key = KeyPair::from_pkcs8_pem_and_sign_algo(&key_pem, &PKCS_ED25519)
            .with_context(|| format!("{}: is not an Ed25519 private key in PKCS #8 PEM", key_path.display()))?;
        ensure!(
            key.public_key_raw() == &*parsed.public_key().subject_public_key.data,
            "{}: does not belong to {}; they must come from the same run of `dmux ca`",
            key_path.display(),
            certificate_path.display()
        );
        let public_key = key.public_key_raw().to_vec();
        let is_authority = parsed.subject() == parsed.issuer();
        let not_after = u64::try_from(parsed.validity().not_after.timestamp()).unwrap_or(0);
        let issuer = Issuer::from_ca_cert_der(own, key)?;
        let dir = dir.to_owned();
        let (chain, chain_pem) = if is_authority { (Vec::new(), String::new()) } else { (chain, pem) };
        Ok(Self { dir, issuer, not_after, is_authority, public_key, chain, chain_pem })
    }

    /// Ed25519 public key.
    pub(super) fn public_key(&self) -> &[u8] {
        &self.public_key
    }

    /// Issues a certificate for a new key, and writes the root certificate beside it, with which its owner
    /// authenticates the other side.
    pub(super) fn issue_with_root(
        &self,
        params: &CertificateParams,
        out: &Path,
        key_file: &str,
        file: &str,
    ) -> anyhow::Result<()> {
        let root = read_text(&self.dir.join(CA_CERTIFICATE_FILE))?;
        let (key, key_pem) = new_key()?;
        let certificate = self.sign(params, &key)?;

        // The root comes first, because a command that finds the pair is refused.
        let beside = out.join(CA_CERTIFICATE_FILE);
        if !read_text(&beside).is_ok_and(|there| there == root) {
            create_directory(out)?;
            write_new(&beside, &root, 0o644)?;
        }
        write_pair(out, key_file, &key_pem, file, &certificate)
    }

    /// Issues a certificate for a new key, and writes both with the issuers' certificates.
    pub(super) fn issue(
        &self,
        params: &CertificateParams,
        out: &Path,
        key_file: &str,
        file: &str,
    ) -> anyhow::Result<()> {
        let (key, key_pem) = new_key()?;
        write_pair(out, key_file, &key_pem, file, &self.sign(params, &key)?)
    }

    /// Issues a certificate for a key. Returns it with the issuers' certificates, in PEM.
    pub(super) fn sign(&self, params: &CertificateParams, key: &impl PublicKeyData) -> anyhow::Result<String> {
        // A root CA can renew its own certificate even after it has expired.
        let is_own = self.is_authority && key.der_bytes() == self.public_key;
        ensure!(
            is_own || self.not_after > unix_now().as_secs(),
            "{}: its certificate has expired, so certificates that it issues would be refused; renew it first with `dmux ca renew`",
            self.dir.display()
        );
        let certificate = params.signed_by(key, &self.issuer)?;
        let mut chain = vec![certificate.der().to_vec()];
        chain.extend(self.chain.iter().map(|der| der.to_vec()));
        ensure!(chain.len() <= MAX_CHAIN, "a chain of {} certificates is too long; at most {MAX_CHAIN}", chain.len());
        ensure!(
            fits(&chain),
            "the certificates have {} bytes together, too many for a registration datagram; use shorter names, fewer \
             protocols or addresses, or fewer levels of providers",
            chain.iter().map(Vec::len).sum::<usize>()
        );
        Ok(certificate.pem() + &self.chain_pem)
    }
}

/// Certificate parameters: a name, and a validity that ends no later than the issuer's.
pub(super) fn params(name: &str, days: u32, issuer_not_after: u64) -> anyhow::Result<CertificateParams> {
    ensure!(!name.is_empty() && name.len() <= MAX_NAME, "--name {name:?}: give a name of 1 to {MAX_NAME} bytes");
    ensure!(!name.chars().any(char::is_control), "--name {name:?}: use printable characters only");
    let mut params = CertificateParams::default();
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, name);
    // Random (62 bits), and 12 bytes shorter than RFC 5280 §4.1.2.2 allows, because chains must be short.
    let mut serial: [u8; 8] = rand::random();
    serial[0] = serial[0] & 0x7f | 0x40;
    params.serial_number = Some(SerialNumber::from_slice(&serial));
    let epoch = date_time_ymd(1970, 1, 1);
    let now = unix_now();
    let wanted = now.as_secs() + u64::from(days) * 86_400;
    let end = wanted.min(issuer_not_after);
    // A shortened certificate must not seem to have whole days, by which a renewal recognises the others.
    let now = now - Duration::from_secs((end < wanted && end.abs_diff(now.as_secs()).is_multiple_of(86_400)).into());
    params.not_before = epoch + Duration::from_secs(now.saturating_sub(BACKDATED).as_secs());
    params.not_after = epoch + Duration::from_secs(end);
    Ok(params)
}

/// Creates an Ed25519 key, for rcgen and as PKCS #8 PEM.
pub(super) fn new_key() -> anyhow::Result<(KeyPair, String)> {
    // Without the public key it is version 1, which OpenSSL 3.0 requires.
    let pem = KeypairBytes { secret_key: rand::random(), public_key: None }.to_pkcs8_pem(LineEnding::LF)?;
    Ok((KeyPair::from_pkcs8_pem_and_sign_algo(&pem, &PKCS_ED25519)?, pem.to_string()))
}
