//! What an operator sets for one peer, which is another operator's cluster: the routers that the two exchange, and the
//! limits.
//!
//! A *destination* is a protocol, of one provider or of any. An *authority* is a CA that certifies routers.
//!
//! The peer gets this cluster's routers for the *exports*, and this cluster uses the peer's routers for the *imports*.
//! A *guest* is a router of the peer that anycast has brought to a gateway of this cluster.

use std::collections::BTreeSet;
use std::fmt;
use std::str::FromStr;

use dmux_wire::{ProtocolId, ProviderId};
use serde::{Deserialize, Serialize};

use crate::model::{DEFAULT_MARGIN_MS, Destination, Fingerprint, MAX_DESTINATIONS, MAX_MARGIN_MS};

/// The highest quota of routers from one peer.
pub const MAX_PEER_ROUTERS: u32 = 16_384;

/// Shortest and longest time for which imports outlast their connection, in ms.
const EXPIRE_AFTER_MS: std::ops::RangeInclusive<u32> = 1_000..=30 * 86_400_000;

/// The settings of one peer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PeerSettings {
    /// The destinations whose routers the peer gets.
    pub exports: BTreeSet<Destination>,
    /// The destinations whose routers are taken from the peer.
    pub imports: BTreeSet<Import>,
    /// Added to the distances of the peer's gateways, so that own routers are preferred.
    pub margin_ms: u32,
    /// Quota of imported routers, and again of guests.
    pub max_routers: u32,
    /// Time without a connection after which the imports are removed.
    pub expire_after_ms: u32,
}

impl Default for PeerSettings {
    fn default() -> Self {
        Self {
            exports: BTreeSet::new(),
            imports: BTreeSet::new(),
            margin_ms: DEFAULT_MARGIN_MS,
            max_routers: 4_096,
            expire_after_ms: 86_400_000,
        }
    }
}

impl PeerSettings {
    /// The destinations of the imports.
    pub fn imported(&self) -> BTreeSet<Destination> {
        self.imports.iter().map(|import| import.destination).collect()
    }

    /// The imports that include a provider's routers.
    pub(super) fn imports_of(&self, destination: Destination) -> impl Iterator<Item = &Import> {
        self.imports_naming(destination).chain(self.imports_naming(Destination::any(destination.protocol)))
    }

    /// The imports with exactly this destination.
    fn imports_naming(&self, destination: Destination) -> impl Iterator<Item = &Import> {
        let from_first = self.imports.range(Import { destination, authority: None }..);
        from_first.take_while(move |import| import.destination == destination)
    }

    /// Validates the settings. The error is a message for the user.
    pub(super) fn check(&self) -> Result<(), String> {
        if self.exports.len().max(self.imports.len()) > MAX_DESTINATIONS {
            return Err(format!("a peer has at most {MAX_DESTINATIONS} exports and imports; list whole protocols"));
        }
        if self.margin_ms > MAX_MARGIN_MS {
            return Err(format!("the margin is {} ms; at most {MAX_MARGIN_MS}", self.margin_ms));
        }
        if !(1..=MAX_PEER_ROUTERS).contains(&self.max_routers) {
            return Err(format!("the quota is {} routers; give 1 to {MAX_PEER_ROUTERS}", self.max_routers));
        }
        if !EXPIRE_AFTER_MS.contains(&self.expire_after_ms) {
            return Err(format!("imports would expire after {} ms; give 1 s to 30 days", self.expire_after_ms));
        }
        Ok(())
    }
}

/// Whether a list of destinations includes a provider's routers.
pub fn covers(list: &BTreeSet<Destination>, destination: Destination) -> bool {
    list.contains(&destination) || list.contains(&Destination::any(destination.protocol))
}

/// Routers that are taken from a peer. Written as `41`, `41:7` or `41:7@FINGERPRINT`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Import {
    pub destination: Destination,
    /// The only authority of the peer that may certify them. `None`: each that the peer announces.
    pub authority: Option<Fingerprint>,
}

impl FromStr for Import {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let Some((destination, authority)) = text.split_once('@') else {
            return Ok(Self { destination: parse_destination(text)?, authority: None });
        };
        let unreadable = |_| "write the 64 digits of a CA after the @; `dmux get peers -o wide` lists them";
        Ok(Self {
            destination: parse_destination(destination)?,
            authority: Some(authority.parse().map_err(unreadable)?),
        })
    }
}

impl fmt::Display for Import {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&destination_text(self.destination))?;
        if let Some(authority) = self.authority {
            write!(f, "@{authority}")?;
        }
        Ok(())
    }
}

/// Reads `41` or `41:7`.
pub fn parse_destination(text: &str) -> Result<Destination, String> {
    // Provider 1 is any provider.
    let (protocol, provider) = text.trim().split_once(':').unwrap_or((text.trim(), "1"));
    match (protocol.parse(), provider.parse()) {
        (Ok(protocol @ 1..), Ok(provider @ 1..)) => {
            Ok(Destination { protocol: ProtocolId(protocol), provider: ProviderId(provider) })
        }
        _ => Err("write PROTOCOL or PROTOCOL:PROVIDER, as in 41 or 41:7".into()),
    }
}

/// The inverse of [`parse_destination`].
pub fn destination_text(Destination { protocol, provider }: Destination) -> String {
    if provider == ProviderId::ANY { protocol.to_string() } else { format!("{protocol}:{provider}") }
}
