//! The sections `[gateway]`, `[switch]` and `[api]`. Each has one key more than in the first release.
//!
//! Applications construct these structs, so none of them can get a further field. Each section therefore has two:
//! `…Config` with the keys of the first release, and `…Section`, which wraps it and adds the later key. Any further key
//! goes into [`ConfigFile`](super::ConfigFile), which may grow.
//!
//! ```text
//!  GatewaySection { first: GatewayConfig { id, name, address }, flow_addresses }
//! ```

use std::net::{Ipv4Addr, SocketAddr};
use std::ops::{Deref, DerefMut};
use std::path::PathBuf;

use serde::{Deserialize, Deserializer};

use super::{RemoteApiConfig, TlsConfig, device_id};
use crate::model::Ipv4Prefix;

/// Defines both structs of each section. The second one reads all keys from one TOML table, and dereferences to the
/// first. A section is written as follows, and all its fields become public:
///
/// ```text
/// /// The comment of both structs, in one line.
/// NameConfig { first_key: Type, second_key: Type, }
/// NameSection { later_key: Option<Type>, }
/// ```
macro_rules! sections {
    ($(#[$doc:meta] $first:ident { $($(#[$attribute:meta])* $key:ident: $type:ty,)* }
       $section:ident { $(#[$later_doc:meta])* $later:ident: $later_type:ty, })*) => {$(
        #[$doc]
        #[derive(Debug, Clone, Deserialize)]
        #[serde(deny_unknown_fields)]
        pub struct $first { $($(#[$attribute])* pub $key: $type,)* }

        #[$doc]
        #[derive(Debug, Clone)]
        pub struct $section { pub first: $first, $(#[$later_doc])* pub $later: $later_type }

        // Errors of serde's `flatten` would name neither the line nor the permitted keys.
        impl<'de> Deserialize<'de> for $section {
            fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
                #[derive(Deserialize)]
                #[serde(deny_unknown_fields)]
                struct Keys { $($(#[$attribute])* $key: $type,)* $later: $later_type }

                let Keys { $($key,)* $later } = Keys::deserialize(from)?;
                Ok(Self { first: $first { $($key),* }, $later })
            }
        }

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

sections! {
    /// `[gateway]`
    GatewayConfig {
        /// Gateway id, unique in the cluster.
        id: u16,
        /// Name of the gateway in messages.
        name: String,
        /// Unicast address of the gateway.
        address: Ipv4Addr,
    }
    GatewaySection {
        /// Up to [`MAX_FLOW_ADDRESSES`](super::MAX_FLOW_ADDRESSES) further addresses that are routed to the gateway.
        /// They are the source addresses of flows to members of anycast groups.
        flow_addresses: Option<Ipv4Prefix>,
    }

    /// `[switch]`
    SwitchConfig {
        /// `HOST:PORT` of the switch's P4Runtime server.
        p4runtime: String,
        /// P4Runtime device id.
        #[serde(default = "device_id")]
        device_id: u64,
        /// The switch's program, as the common prefix of its files' names. Empty: the built-in one.
        #[serde(default)]
        pipeline: PathBuf,
    }
    SwitchSection {
        /// TLS for the connection to the P4Runtime server, with this controller's client certificate.
        tls: Option<TlsConfig>,
    }

    /// `[api]`
    ApiConfig {
        /// Address for `dmux get`. Loopback only, because there is no authentication.
        listen: SocketAddr,
    }
    ApiSection {
        /// The API for remote operators, if it is enabled.
        remote: Option<RemoteApiConfig>,
    }
}
