//! Machines that join by a token: their exchange with a gateway (a *site*), and the gateway's CAs (its *issuer*).
//!
//! ```text
//!   machine: Caller ──Request──▶ the listener in `api/machines/` ──▶ decision ──▶ issuer
//!                   ◀──Answer─── the network, and the machine's certificates
//! ```
//!
//! A machine sends one request in a connection of mutual TLS, as between peers. It proves only that it has its key, and
//! knows the sites by the keys of their authorities. So neither a clock nor a valid certificate is needed.
//!
//! | module | content |
//! | --- | --- |
//! | `messages`, `additions`, `filtered_groups` | the request and the answer, and their later fields |
//! | `caller` | the machine's side |
//! | `decision`, `issuer` | what the gateway answers; its CAs, which sign the certificates |
//! | `authority_files`, `ended_authorities`, `operators` | which CAs and which operators a gateway still trusts |

mod additions;
mod authority_files;
mod caller;
mod decision;
mod ended_authorities;
mod filtered_groups;
mod issuer;
mod messages;
mod operators;
#[cfg(test)]
mod tests;

use std::io;
use std::path::Path;

pub(crate) use authority_files::pem_blocks;
pub use caller::Caller;
pub use dmux_controller_core::model::machines::*;
pub(crate) use ended_authorities::{Authority, EndedAuthorities};
pub use issuer::{SiteIssuer, create_key};
pub use messages::*;
pub(crate) use operators::check_operator;
use tokio::sync::watch;

pub use crate::agent_hop::AGENT_HOP;
use crate::internal::model::Model;
use crate::peering::tls::{Identity, Tls};

/// For the crates of dmux: any release may change it.
pub mod internal {
    pub use super::additions::{Additions, AgentFinding, PortReport};
    pub use super::authority_files::merge_authorities;
    pub use super::caller::{ask_with, identify, is_removal};
    pub use super::decision::{
        Applicant, Certificates, Decision, Denial, JoinStep, Responder, check_family, check_new_gateway, decide_join,
    };
    pub use super::filtered_groups::FilteredGroups;
    pub use crate::agent_hop::has_one_address;

    /// As `Model::public_group_address`, for a machine, which has only the network's prefix.
    pub fn public_group_address(prefix: dmux_wire::Ipv4Prefix) -> std::net::Ipv4Addr {
        const HOST: u32 = 3;
        std::net::Ipv4Addr::from_bits(prefix.address().to_bits() | HOST)
    }

    /// The start of those problems in an agent's report that are no outage. A report has no room for a severity,
    /// because its type is released.
    pub const PERSISTENT_DROPS: &str = "packets keep being dropped: ";
}

/// TCP port of a site's issuer.
pub const JOIN_PORT: u16 = 51_712;
/// The start of the text of a join token.
pub const TOKEN_PREFIX: &str = "dmux-join-";
/// Maximum length of a message that lists all machines.
pub(crate) const MAX_MESSAGE: usize = 8 << 20;
/// The application protocol (ALPN) of these connections.
const PROTOCOL: &[u8] = b"dmux-machines";

/// The certificates of all sites' authorities for machines, and for controllers.
pub(crate) fn site_authorities(model: &Model) -> [String; 2] {
    let mut for_machines = String::new();
    let mut for_controllers = String::new();
    for (_, issuer) in model.issuers() {
        for_machines.push_str(&issuer.machines_authority);
        for_controllers.push_str(&issuer.controllers_authority);
    }
    [for_machines, for_controllers]
}

/// Writes a file whole or not at all, unless it has this text. It gets the owner of its folder.
pub fn replace_file(path: &Path, text: &str, mode: u32) -> io::Result<()> {
    dmux_kernel::file::replace(path, text.as_bytes(), mode)
}

/// The TLS identity of either side.
fn tls(certificate: rustls_pki_types::CertificateDer<'static>, key: &rcgen::KeyPair) -> io::Result<Tls> {
    let key = rustls_pki_types::PrivateKeyDer::Pkcs8(key.serialize_der().into());
    let identity = Identity::for_protocol(PROTOCOL, vec![certificate], key).map_err(io::Error::other)?;
    Ok(Tls(watch::channel(Some(identity)).1))
}
