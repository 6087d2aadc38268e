//! Sections of the file that have more keys than in the first release. Programs construct the public structs of that
//! release, so later keys are in structs around them.

use std::net::{Ipv4Addr, SocketAddr};
use std::ops::{Deref, DerefMut};
use std::path::PathBuf;

use serde::Deserialize;

use super::{ApiConfig, GatewayConfig, RemoteApiConfig, SwitchConfig, TlsConfig, one};
use crate::model::Ipv4Prefix;

/// `[gateway]`
#[derive(Debug, Clone, Deserialize)]
#[serde(from = "GatewayKeys")]
pub struct GatewaySection {
    pub first: GatewayConfig,
    /// Up to [`MAX_FLOW_ADDRESSES`](super::MAX_FLOW_ADDRESSES) further addresses that are routed to the gateway. They
    /// are the source addresses of flows to members of anycast groups.
    pub flow_addresses: Option<Ipv4Prefix>,
}

/// `[switch]`
#[derive(Debug, Clone, Deserialize)]
#[serde(from = "SwitchKeys")]
pub struct SwitchSection {
    pub first: SwitchConfig,
    /// TLS for the connection to the P4Runtime server, with this controller's client certificate.
    pub tls: Option<TlsConfig>,
}

/// `[api]`
#[derive(Debug, Clone, Deserialize)]
#[serde(from = "ApiKeys")]
pub struct ApiSection {
    pub first: ApiConfig,
    /// The API for remote operators, if it is enabled.
    pub remote: Option<RemoteApiConfig>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct GatewayKeys {
    id: u16,
    name: String,
    address: Ipv4Addr,
    #[serde(default)]
    flow_addresses: Option<Ipv4Prefix>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct SwitchKeys {
    p4runtime: String,
    #[serde(default = "one")]
    device_id: u64,
    #[serde(default)]
    pipeline: PathBuf,
    #[serde(default)]
    tls: Option<TlsConfig>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct ApiKeys {
    listen: SocketAddr,
    #[serde(default)]
    remote: Option<RemoteApiConfig>,
}

impl From<GatewayKeys> for GatewaySection {
    fn from(GatewayKeys { id, name, address, flow_addresses }: GatewayKeys) -> Self {
        Self { first: GatewayConfig { id, name, address }, flow_addresses }
    }
}

impl From<SwitchKeys> for SwitchSection {
    fn from(SwitchKeys { p4runtime, device_id, pipeline, tls }: SwitchKeys) -> Self {
        Self { first: SwitchConfig { p4runtime, device_id, pipeline }, tls }
    }
}

impl From<ApiKeys> for ApiSection {
    fn from(ApiKeys { listen, remote }: ApiKeys) -> Self {
        Self { first: ApiConfig { listen }, remote }
    }
}

/// Deserializes the keys of the first release as fields of the section, and constructs that release's struct from them.
macro_rules! extends {
    ($($section:ident, $first:ty, $later:ident;)*) => {$(
        impl Deref for $section {
            type Target = $first;

            fn deref(&self) -> &$first {
                &self.first
            }
        }

        impl DerefMut for $section {
            fn deref_mut(&mut self) -> &mut $first {
                &mut self.first
            }
        }

        impl From<$first> for $section {
            fn from(first: $first) -> Self {
                Self { first, $later: None }
            }
        }
    )*};
}

extends! {
    GatewaySection, GatewayConfig, flow_addresses;
    SwitchSection, SwitchConfig, tls;
    ApiSection, ApiConfig, remote;
}
