//! The certificate chain and key of a router, an endpoint or a server, as `dmux ca` writes them.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use dmux_wire::control::{Kind, Register, SIGNATURE_LEN, encode};
use dmux_wire::text;
use ed25519_dalek::SigningKey;
use ed25519_dalek::pkcs8::DecodePrivateKey;
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, PrivatePkcs8KeyDer};
use thiserror::Error;
use tokio::sync::watch;

/// File with the router's certificate and its intermediate certificates, without the root.
pub const CERTIFICATE_FILE: &str = "router.crt";
/// File with the router's private key, PKCS #8.
pub const KEY_FILE: &str = "router.key";
/// File with an endpoint's certificate, as `dmux ca endpoint` writes it.
pub const ENDPOINT_CERTIFICATE_FILE: &str = "endpoint.crt";
/// File with the endpoint's private key, PKCS #8.
pub const ENDPOINT_KEY_FILE: &str = "endpoint.key";
/// File with the certificate of a server of anycast groups, as `dmux ca member` writes it.
pub const MEMBER_CERTIFICATE_FILE: &str = "member.crt";
/// File with the server's private key, PKCS #8.
pub const MEMBER_KEY_FILE: &str = "member.key";
/// Largest file that is read.
const MAX_FILE: u64 = 64 * 1024;
/// Maximum length of a registration's body: all fields at their maximum, with the longest cookie.
const MAX_BODY: usize = 106;

/// Certificate chain and private key of a router, an endpoint or a server.
#[derive(Clone)]
pub struct Credentials {
    pub key: SigningKey,
    /// Certificates in DER, the router's first.
    pub chain: Vec<Vec<u8>>,
}

impl std::fmt::Debug for Credentials {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Credentials {{ certificates: {}, .. }}", self.chain.len())
    }
}

/// Receives renewed credentials while the daemon runs.
#[derive(Debug, Default)]
pub struct CredentialsWatch(Option<watch::Receiver<Credentials>>);

impl CredentialsWatch {
    pub fn by(credentials: watch::Receiver<Credentials>) -> Self {
        Self(Some(credentials))
    }

    /// The next credentials; pending forever without a sender. Cancel safe.
    pub async fn next(&mut self) -> Credentials {
        if let Some(credentials) = &mut self.0
            && credentials.changed().await.is_ok()
        {
            return credentials.borrow_and_update().clone();
        }
        std::future::pending().await
    }
}

/// Reason why credentials cannot be used. The text names the remedy.
#[derive(Debug, Error)]
pub enum CredentialsError {
    /// A file cannot be read.
    #[error("{path}: {source}{}", remedy(path, source))]
    Read {
        path: PathBuf,
        /// The operating system's error.
        source: io::Error,
    },
    /// The file is larger than any certificate or key file.
    #[error("{path} has {size} bytes, too many for a certificate or key; is it the right file?")]
    TooLarge { path: PathBuf, size: u64 },
    /// The file contains no certificate.
    #[error("{path} contains no PEM certificate; `dmux ca {}` creates one", ca_command(path))]
    NoCertificate { path: PathBuf },
    /// The file contains no valid private key.
    #[error("{path} is not an Ed25519 private key in PKCS #8 PEM ({why}); `dmux ca {}` creates one", ca_command(path))]
    Key {
        path: PathBuf,
        /// The parser's error.
        why: String,
    },
    /// The chain does not fit a control message.
    #[error(
        "{path}: the chain has {length} bytes, too many for a registration; use shorter names, or fewer levels of \
         providers"
    )]
    ChainTooLong {
        path: PathBuf,
        /// Length of all certificates, bytes.
        length: usize,
    },
}

/// The remedy for a file that cannot be read. It names `dmux ca` only for a missing file, because a new key also
/// requires a new certificate.
fn remedy(path: &Path, error: &io::Error) -> String {
    match error.kind() {
        io::ErrorKind::NotFound => {
            let dir = path.parent().unwrap_or(Path::new("."));
            format!("; `dmux ca {} --out {}` creates it", ca_command(path), dir.display())
        }
        io::ErrorKind::PermissionDenied => {
            "; it exists: give dmux's user read access (chown, chmod), or run dmux as the file's owner".into()
        }
        _ => String::new(),
    }
}

/// The `dmux ca` command that writes this file.
fn ca_command(path: &Path) -> &'static str {
    match path.file_name().and_then(|name| name.to_str()) {
        Some(ENDPOINT_CERTIFICATE_FILE | ENDPOINT_KEY_FILE) => "endpoint",
        Some(MEMBER_CERTIFICATE_FILE | MEMBER_KEY_FILE) => "member",
        _ => "router",
    }
}

impl Credentials {
    /// Reads [`CERTIFICATE_FILE`] and [`KEY_FILE`] in a folder.
    pub fn load(dir: &Path) -> Result<Self, CredentialsError> {
        Self::load_files(&dir.join(CERTIFICATE_FILE), &dir.join(KEY_FILE))
    }

    /// Reads a PEM file with the chain and one with the key.
    pub fn load_files(certificates: &Path, key: &Path) -> Result<Self, CredentialsError> {
        Ok(Self { chain: read_chain(certificates)?, key: read_key(key)? })
    }
}

fn read_chain(path: &Path) -> Result<Vec<Vec<u8>>, CredentialsError> {
    let pem = read(path)?;
    let certificates = CertificateDer::pem_slice_iter(pem.as_bytes()).map_while(Result::ok);
    let chain: Vec<_> = certificates.map(|der| der.to_vec()).collect();

    if chain.is_empty() {
        return Err(CredentialsError::NoCertificate { path: path.to_owned() });
    }
    if !fits(&chain) {
        let length = chain.iter().map(Vec::len).sum();
        return Err(CredentialsError::ChainTooLong { path: path.to_owned(), length });
    }
    Ok(chain)
}

fn read_key(path: &Path) -> Result<SigningKey, CredentialsError> {
    let invalid = |why: String| CredentialsError::Key { path: path.to_owned(), why };
    let pem = read(path)?;

    let der = match PrivatePkcs8KeyDer::from_pem_slice(pem.as_bytes()) {
        Ok(der) => der,
        // The parser's error would not name a passphrase as the cause.
        Err(error) => {
            return Err(invalid(text::passphrase_fault(&pem).map_or_else(|| error.to_string(), str::to_owned)));
        }
    };
    SigningKey::from_pkcs8_der(der.secret_pkcs8_der()).map_err(|error| invalid(error.to_string()))
}

/// Whether a registration with this chain fits a control message.
pub fn fits(chain: &[Vec<u8>]) -> bool {
    let message = Register { body: vec![0; MAX_BODY], chain: chain.to_vec(), signature: vec![0; SIGNATURE_LEN] };
    encode(0, Kind::Register(message)).is_ok()
}

fn read(path: &Path) -> Result<String, CredentialsError> {
    let fail = |source| CredentialsError::Read { path: path.to_owned(), source };
    let size = fs::metadata(path).map_err(fail)?.len();
    if size > MAX_FILE {
        return Err(CredentialsError::TooLarge { path: path.to_owned(), size });
    }
    fs::File::open(path).and_then(|file| text::read(file, MAX_FILE)).map_err(fail)
}

#[cfg(test)]
mod tests {
    use super::*;
    use ed25519_dalek::pkcs8::EncodePrivateKey;
    use ed25519_dalek::pkcs8::spki::der::pem::LineEnding;

    /// A certificate of this length. Its content does not matter, because only the gateway parses it.
    fn certificate(length: usize) -> String {
        // Zero bytes in Base64: four letters for three bytes.
        format!("-----BEGIN CERTIFICATE-----\n{}\n-----END CERTIFICATE-----\n", "AAAA".repeat(length / 3))
    }

    fn folder(certificates: &str, key: &str) -> tempfile::TempDir {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join(CERTIFICATE_FILE), certificates).unwrap();
        fs::write(dir.path().join(KEY_FILE), key).unwrap();
        dir
    }

    fn key() -> (SigningKey, String) {
        let key = SigningKey::from_bytes(&[7; 32]);
        let pem = key.to_pkcs8_pem(LineEnding::LF).unwrap().to_string();
        (key, pem)
    }

    #[test]
    fn chain_and_key_are_read() {
        let (key, pem) = key();
        let dir = folder(&(certificate(300) + &certificate(330)), &pem);
        let credentials = Credentials::load(dir.path()).unwrap();
        assert_eq!(credentials.key.to_bytes(), key.to_bytes());
        assert_eq!(credentials.chain.iter().map(Vec::len).collect::<Vec<_>>(), [300, 330]);
        assert!(!format!("{credentials:?}").contains('7'), "no key in logs");
    }

    #[test]
    fn no_body_is_longer_than_expected() {
        let body = dmux_wire::control::RegisterBody {
            protocol: dmux_wire::ProtocolId(u16::MAX),
            provider: dmux_wire::ProviderId(u32::MAX),
            router: "223.255.255.255:65535".parse().unwrap(),
            weight: u16::MAX,
            sequence: u64::MAX,
            cookie: vec![0; dmux_wire::control::MAX_COOKIE],
            keepalive_interval_ms: u32::MAX,
            draining: true,
        };
        assert!(body.encode().len() <= MAX_BODY, "{}", body.encode().len());
    }

    #[test]
    fn every_error_names_its_remedy() {
        let (_, pem) = key();
        let load = |certificates: &str, key: &str| {
            let dir = folder(certificates, key);
            Credentials::load(dir.path()).unwrap_err().to_string()
        };
        assert!(load("", &pem).contains("contains no PEM certificate"));
        assert!(load(&certificate(300), "nonsense").contains("is not an Ed25519 private key"));
        assert!(load(&certificate(1200), &pem).contains("shorter names"));
        assert!(load(&"x".repeat(70_000), &pem).contains("is it the right file"));
        let missing = Credentials::load(Path::new("does/not/exist")).unwrap_err().to_string();
        assert!(missing.contains("`dmux ca router --out does/not/exist` creates it"), "{missing}");
        let files = [ENDPOINT_CERTIFICATE_FILE, ENDPOINT_KEY_FILE].map(|name| Path::new("no").join(name));
        let missing = Credentials::load_files(&files[0], &files[1]).unwrap_err().to_string();
        assert!(missing.contains("`dmux ca endpoint --out no` creates it"), "{missing}");
    }

    #[test]
    fn an_unreadable_key_is_not_replaced() {
        let path = Path::new("r1").join(KEY_FILE);
        let source = io::Error::from(io::ErrorKind::PermissionDenied);
        let said = CredentialsError::Read { path, source }.to_string();
        assert!(said.contains("r1/router.key: permission denied") && said.contains("chown"), "{said}");
        assert!(!said.contains("dmux ca"), "{said}");
    }

    #[test]
    fn pem_files_may_have_crlf_line_ends() {
        let (key, pem) = key();
        let saved = |text: &str| format!("\u{feff}{}", text.replace('\n', "\r\n"));
        let dir = folder(&saved(&certificate(300)), &saved(&pem));
        assert_eq!(Credentials::load(dir.path()).unwrap().key.to_bytes(), key.to_bytes());
        fs::write(dir.path().join(KEY_FILE), format!("\n{}\n  \n\n", pem.replace('\n', "  \n"))).unwrap();
        assert_eq!(
            Credentials::load(dir.path()).unwrap().key.to_bytes(),
            key.to_bytes(),
            "lines and spaces at the end"
        );
        let utf16: Vec<u8> = saved(&pem).encode_utf16().flat_map(u16::to_le_bytes).collect();
        fs::write(dir.path().join(KEY_FILE), utf16).unwrap();
        assert_eq!(Credentials::load(dir.path()).unwrap().key.to_bytes(), key.to_bytes());
    }
}
