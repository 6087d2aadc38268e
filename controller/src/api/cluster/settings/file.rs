//! The format of settings in TOML (docs/guide/settings.md), as serde's types. `wanted.rs` reads them, and `export.rs`
//! writes them.
//!
//! [`SettingsFile`] has a list for each kind of object, and each `…Entry` is one object, with a field for each key.
//! Values are wrapped in [`Value`], which converts them by `FromStr` and `Display`, so that a file takes the same
//! spellings as the command line. The errors of those conversions are strings because serde only displays them.

use std::fmt;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddrV4};
use std::str::FromStr;
use std::time::Duration;

use dmux_wire::internal::{AnyPrefix, twin};
use dmux_wire::units::{self, parse_millis, parse_yes_or_no};
use dmux_wire::{MacAddr, ProtocolId, ProviderId, Rate};
use serde::de::{self, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use toml::Spanned;

use crate::internal::model::peering::Import;
use crate::internal::model::{Destination, GroupAddress, OutOfProfile, Policy};
use crate::internal::user_tables::{NamedValues, Replica};

/// A value with the spellings of the command line. TOML may have it as a string, a number or a boolean.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Value<T>(pub T);

impl<'de, T: FromStr<Err: fmt::Display>> Deserialize<'de> for Value<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let text = deserializer.deserialize_any(AsText)?;
        text.parse().map(Self).map_err(de::Error::custom)
    }
}

impl<T: fmt::Display> Serialize for Value<T> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let text = self.0.to_string();
        match (text.parse::<i64>(), text.parse::<bool>()) {
            (Ok(number), _) if number.to_string() == text => serializer.serialize_i64(number),
            (_, Ok(is_set)) => serializer.serialize_bool(is_set),
            _ => serializer.serialize_str(&text),
        }
    }
}

/// Reads any scalar of TOML as its text.
struct AsText;

impl Visitor<'_> for AsText {
    type Value = String;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a string, a whole number, true or false")
    }

    fn visit_str<E>(self, text: &str) -> Result<String, E> {
        Ok(text.to_owned())
    }

    fn visit_i64<E>(self, number: i64) -> Result<String, E> {
        Ok(number.to_string())
    }

    fn visit_bool<E>(self, is_set: bool) -> Result<String, E> {
        Ok(is_set.to_string())
    }
}

/// Yes or no.
#[derive(Debug, Clone, Copy)]
pub(super) struct Flag(pub bool);

impl FromStr for Flag {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        parse_yes_or_no(text).map(Self)
    }
}

impl fmt::Display for Flag {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// A time in ms. Its unit is required, because the keys have none.
#[derive(Debug, Clone, Copy)]
pub(super) struct Millis(pub u32);

impl FromStr for Millis {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        // `parse_millis` alone would take a number without a unit.
        units::parse_time(text)?;
        parse_millis(text).map(Self)
    }
}

impl fmt::Display for Millis {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&units::exact_time(Duration::from_millis(self.0.into())))
    }
}

/// A protocol with an optional provider, such as `41` or `41:7`. The default provider, 1, stands for any.
#[derive(Debug, Clone, Copy)]
pub(super) struct MetanetId(pub Destination);

impl FromStr for MetanetId {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, &'static str> {
        let (protocol, provider) = text.split_once(':').unwrap_or((text, "1"));
        let numbers = protocol.parse().ok().zip(provider.parse().ok());
        let (protocol, provider) = numbers.ok_or("write PROTOCOL or PROTOCOL:PROVIDER, as in 41 or 41:7")?;
        Ok(Self(Destination { protocol: ProtocolId(protocol), provider: ProviderId(provider) }))
    }
}

impl fmt::Display for MetanetId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0 {
            Destination { protocol, provider: ProviderId::ANY } => write!(f, "{protocol}"),
            Destination { protocol, provider } => write!(f, "{protocol}:{provider}"),
        }
    }
}

/// The address of a group, and the IPv6 address if it is written with that.
#[derive(Debug, Clone, Copy)]
pub(super) struct WrittenGroup {
    /// For a group that is written with an IPv6 address, this has the IPv4 address that stands for it inside the
    /// switch.
    pub address: GroupAddress,
    pub ipv6: Option<Ipv6Addr>,
}

impl FromStr for WrittenGroup {
    type Err = crate::internal::model::NoGroupAddress;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        Ok(Self { address: text.parse()?, ipv6: twin::split_brackets(text).map(|(address, _)| address) })
    }
}

impl fmt::Display for WrittenGroup {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&twin::revealed(&self.address.to_string(), |_| self.ipv6))
    }
}

/// The key that identifies an object. Messages about the object name its line.
pub(super) type Key<T> = Spanned<Value<T>>;
/// A key with a default.
pub(super) type Optional<T> = Option<Value<T>>;

/// A whole file, or a piece of one.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct SettingsFile {
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub protocols: Vec<ProtocolEntry>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub prefixes: Vec<PrefixEntry>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub groups: Vec<GroupEntry>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub scopes: Vec<ScopeEntry>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub members: Vec<MemberEntry>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub filters: Vec<FilterEntry>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub metanets: Vec<MetanetEntry>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub access_links: Vec<AccessLinkEntry>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub gateways: Vec<GatewayEntry>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub routers: Vec<RouterEntry>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub peers: Vec<PeerEntry>,
    /// This list and the next two are only read here. `entries::export` writes them by hand.
    #[serde(skip_serializing)]
    pub entries: Vec<TableEntry>,
    #[serde(skip_serializing)]
    pub meters: Vec<MeterEntry>,
    #[serde(skip_serializing)]
    pub multicast_groups: Vec<MulticastEntry>,
}

/// How gateways select among the routers of a protocol, which are the daemons that serve its clients.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct ProtocolEntry {
    pub protocol: Key<u16>,
    pub policy: Optional<Policy>,
    pub buckets: Optional<u16>,
    pub margin: Optional<Millis>,
}

/// An anycast prefix. An IPv6 prefix has only the first key.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct PrefixEntry {
    pub prefix: Key<AnyPrefix>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub gateways: Vec<Value<String>>,
    pub registration: Optional<Ipv4Addr>,
    pub shared: Optional<Flag>,
}

/// An anycast group: a load-balanced address and port. `policy`, `margin` and `within` select its servers by distance.
/// With `affinity`, all flows of a client get the same server. `last_port` makes the port a range.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct GroupEntry {
    pub address: Key<WrittenGroup>,
    pub ipv6: Optional<Ipv6Addr>,
    pub name: String,
    pub policy: Optional<Policy>,
    pub margin: Optional<Millis>,
    pub within: Optional<Millis>,
    pub affinity: Optional<Flag>,
    pub copies: Optional<u8>,
    pub last_port: Optional<u16>,
}

/// The `clients` of one group that the members of the group `to` serve. Groups are given by name or address.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct ScopeEntry {
    pub group: Key<String>,
    pub clients: Value<AnyPrefix>,
    pub to: Value<String>,
}

/// An operator's settings for one server of a group.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct MemberEntry {
    pub group: Key<String>,
    pub server: Value<SocketAddrV4>,
    pub drained: Optional<Flag>,
    pub weight: Optional<u16>,
}

/// A network that endpoints, the hosts on a gateway's LAN, may attach to, with the rules for their admission.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct MetanetEntry {
    pub metanet: Key<MetanetId>,
    pub name: String,
    pub admit_up_to: Optional<Rate>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub allow: Vec<Value<MacAddr>>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub deny: Vec<Value<MacAddr>>,
    pub multipoint: Optional<Flag>,
}

/// A gateway's LAN for endpoints, with its capacity and the terms of its leases.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct AccessLinkEntry {
    pub gateway: Key<String>,
    pub name: String,
    pub capacity: Value<Rate>,
    pub endpoint_maximum: Optional<Rate>,
    pub short_lease: Optional<Millis>,
    pub long_lease: Optional<Millis>,
    pub authenticate: Optional<Flag>,
    pub out_of_profile: Optional<OutOfProfile>,
    pub lend_unused: Optional<Flag>,
}

/// Whether a gateway is drained, so that it withdraws its prefixes.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct GatewayEntry {
    pub gateway: Key<String>,
    pub drained: Value<Flag>,
}

/// Whether a registered router is drained, so that it gets no new clients.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct RouterEntry {
    pub router: Key<SocketAddrV4>,
    pub protocol: Value<u16>,
    pub drained: Value<Flag>,
}

/// What this cluster exchanges with another operator's cluster.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct PeerEntry {
    pub peer: Key<String>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub exports: Vec<Value<MetanetId>>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub imports: Vec<Value<Import>>,
    pub margin: Optional<Millis>,
    pub max_routers: Optional<u32>,
    pub expire_after: Optional<Millis>,
}

/// Allows or denies a prefix of clients. `service` is a protocol or a group.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct FilterEntry {
    pub service: Key<String>,
    pub clients: Value<AnyPrefix>,
    pub allowed: Value<Flag>,
}

/// The values of match fields or parameters. A name with dots needs no quotes, although TOML makes nested tables of it.
#[derive(Debug, Default, Deserialize)]
#[serde(try_from = "toml::Table")]
pub(super) struct Fields(pub NamedValues);

impl TryFrom<toml::Table> for Fields {
    type Error = String;

    fn try_from(table: toml::Table) -> Result<Self, String> {
        let mut fields = Vec::new();
        for (name, value) in table {
            match value {
                toml::Value::String(text) => fields.push((name, text)),
                toml::Value::Integer(_) | toml::Value::Boolean(_) => fields.push((name, value.to_string())),
                toml::Value::Table(nested) => {
                    let Self(inner) = Self::try_from(nested)?;
                    fields.extend(inner.into_iter().map(|(rest, text)| (format!("{name}.{rest}"), text)));
                }
                _ => return Err(format!("{name:?} needs a whole number, or a string such as \"10.0.0.0/8\"")),
            }
        }
        fields.sort();
        Ok(Self(fields))
    }
}

/// A meter's committed and peak rates and bursts (RFC 2698). The peak values default to the committed ones.
#[derive(Debug, Clone, Copy, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Rates {
    pub cir: Value<u64>,
    pub cburst: Value<u64>,
    pub pir: Optional<u64>,
    pub pburst: Optional<u64>,
}

/// An entry, or the default action, of a table in the user's P4 program.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct TableEntry {
    pub table: Key<String>,
    #[serde(default, rename = "match")]
    pub matches: Fields,
    pub priority: Optional<u32>,
    pub default: Optional<Flag>,
    pub action: String,
    #[serde(default)]
    pub params: Fields,
    pub rates: Option<Rates>,
    pub gateways: Option<Vec<Value<String>>>,
}

/// A cell of a meter in the user's P4 program.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct MeterEntry {
    pub meter: Key<String>,
    pub index: Value<u32>,
    pub rates: Rates,
    pub gateways: Option<Vec<Value<String>>>,
}

/// A multicast group for the user's P4 program.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct MulticastEntry {
    pub id: Key<u32>,
    pub ports: Vec<Value<Replica>>,
    pub gateways: Option<Vec<Value<String>>>,
}
