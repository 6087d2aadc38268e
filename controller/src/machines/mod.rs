//! Machines that join by a token: their exchange with a site, and the site's issuer.
//!
//! A machine sends one request in a connection of mutual TLS, as between peers. It proves only that it has its key, and
//! knows the sites by the keys of their authorities. So neither a clock nor a valid certificate is needed.

mod authority_files;
mod decision;
mod ended_authorities;
mod issuer;
mod messages;
mod operators;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::fs::{self, File, Permissions};
use std::io::{self, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, PermissionsExt, fchown};
use std::path::Path;
use std::time::Duration;

pub(crate) use authority_files::pem_blocks;
pub use dmux_controller_core::model::machines::*;
pub(crate) use ended_authorities::EndedAuthorities;
pub use issuer::{SiteIssuer, create_key};
pub use messages::*;
pub(crate) use operators::check_operator;
use tokio::sync::watch;
use tokio::time::timeout;

pub use crate::agent_hop::AGENT_HOP;
use crate::model::{Fingerprint, Model};
use crate::peering::Dial;
use crate::peering::tls::{Identity, Tls};
use crate::registration::chain::certificate_fingerprint;

/// For the crates of dmux: any release may change it.
pub mod internal {
    pub use super::authority_files::merge_authorities;
    pub use super::decision::{Applicant, Certificates, Decision, Denial, JoinStep, Responder, decide_join};

    /// The start of those problems in an agent's report that are no outage. A report has no room for a severity, because
    /// its type is released.
    pub const PERSISTENT_DROPS: &str = "packets keep being dropped: ";
}

/// TCP port of a site's issuer.
pub const JOIN_PORT: u16 = 51_712;
pub const TOKEN_PREFIX: &str = "dmux-join-";
/// Maximum length of a message that lists all machines.
pub(crate) const MAX_MESSAGE: usize = 8 << 20;
const PROTOCOL: &[u8] = b"dmux-machines";
const CONNECT_WITHIN: Duration = Duration::from_secs(3);
/// Longer than the deadline of a proposal.
const ANSWER_WITHIN: Duration = Duration::from_secs(15);

/// The certificates of all sites' authorities for machines, and for controllers.
pub(crate) fn site_authorities(model: &Model) -> [String; 2] {
    let all =
        model.issuers().map(|(_, issuer)| (issuer.machines_authority.as_str(), issuer.controllers_authority.as_str()));
    all.collect::<(String, String)>().into()
}

/// Writes a file whole or not at all, unless it has this text. It gets the owner of its folder.
pub fn replace_file(path: &Path, text: &str, mode: u32) -> io::Result<()> {
    if fs::read(path).is_ok_and(|old| old == text.as_bytes()) {
        return Ok(());
    }
    let beside = path.with_extension(format!("{:x}", crate::random::random_u64()));
    let write = || {
        let folder = File::open(path.parent().unwrap_or(Path::new(".")))?;
        let mut file = File::options().write(true).create_new(true).mode(0o600).open(&beside)?;
        let owner = folder.metadata()?;
        if file.metadata()?.uid() == 0 {
            fchown(&file, Some(owner.uid()), Some(owner.gid()))?;
        }
        file.set_permissions(Permissions::from_mode(mode))?;
        file.write_all(text.as_bytes())?;
        file.sync_all()?;
        fs::rename(&beside, path)?;
        folder.sync_all()
    };
    let written = write().inspect_err(|_| drop(fs::remove_file(&beside)));
    written.map_err(|error| io::Error::new(error.kind(), format!("{}: cannot be written: {error}", path.display())))
}

/// A machine's side of the exchange.
#[derive(Clone)]
pub struct Caller(Tls);

impl Caller {
    pub fn new(key_pem: &str) -> io::Result<Self> {
        let key = issuer::parse_key(key_pem)?;
        let certificate = rcgen::CertificateParams::default().self_signed(&key).map_err(io::Error::other)?;
        tls(certificate.into(), &key).map(Self)
    }

    /// Asks the site at an address or name, if it has one of these authorities.
    pub async fn ask(
        &self,
        host: &str,
        authorities: &BTreeSet<Fingerprint>,
        request: &Request,
    ) -> Result<Answer, Refused> {
        let address = format!("{host}:{JOIN_PORT}");
        let failed = |why: &str| Refused::Unreachable(format!("{address}: {why}"));
        let connection = timeout(CONNECT_WITHIN, self.0.dial(&address)).await.map_err(|_| failed("no answer"))?;
        let mut connection = connection.map_err(|why| failed(&why))?;

        let key = connection.chain.first().and_then(|der| certificate_fingerprint(der).ok());
        if key.is_none_or(|(key, _)| !authorities.contains(&key)) {
            return Err(Refused::Unavailable(format!(
                "{address} is a site of another network; ask its operator for a token"
            )));
        }

        let exchange = async {
            connection.send_bytes(&serde_json::to_vec(request).unwrap_or_default()).await?;
            connection.receive_bytes(MAX_MESSAGE).await
        };
        let answer = timeout(ANSWER_WITHIN, exchange)
            .await
            .map_err(|_| failed("no answer"))?
            .map_err(|why| failed(&why.text))?;
        serde_json::from_slice(&answer)
            .map_err(|_| Refused::Unavailable(format!("{address} runs a later release; upgrade dmux here")))?
    }
}

fn tls(certificate: rustls_pki_types::CertificateDer<'static>, key: &rcgen::KeyPair) -> io::Result<Tls> {
    let key = rustls_pki_types::PrivateKeyDer::Pkcs8(key.serialize_der().into());
    let identity = Identity::for_protocol(PROTOCOL, vec![certificate], key).map_err(io::Error::other)?;
    Ok(Tls(watch::channel(Some(identity)).1))
}
