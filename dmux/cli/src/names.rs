//! Objects by name: arguments that take a name in place of a number or address, and their lookup at the controller.

mod grants;
mod protocols;

use std::fmt;
use std::future::ready;
use std::net::SocketAddrV4;
use std::str::FromStr;

use anyhow::{anyhow, bail};
use dmux_api::v1::{
    GetRequest, Group, ListMembersRequest, ListRegistrationsRequest, Metanet, MetanetName, Registration,
};
use dmux_api::{GatewayNames, collect_stream};
use dmux_controller::model::GroupAddress;
use dmux_wire::internal::twin;

pub use grants::shown_grants;
pub use protocols::{UnknownProtocol, known_protocols, parse_metanet, parse_protocol};
pub(crate) use protocols::{with_protocol_name, with_protocol_number};

use crate::api_client::{ApiArgs, status_error};
use crate::output::note_group;

/// A request that waits for no other controller.
const LOCAL: GetRequest = GetRequest { local: true, gateway: 0, up_to_date: false, with_promises: false };

/// An object by its number or address, or by its name.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Named<T> {
    Id(T),
    Name(String),
}

pub type GatewayRef = Named<u16>;
pub type NodeRef = Named<u64>;
pub type GroupRef = Named<GroupAddress>;
/// A member of a group, or a router.
pub type HostRef = Named<SocketAddrV4>;

impl<T: FromStr<Err: fmt::Display>> FromStr for Named<T> {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        note_group(text);
        // A mistyped address gets the error of addresses.
        let is_name = text
            .split([':', '/'])
            .next()
            .is_some_and(|start| start.contains(char::is_alphabetic) && !start.starts_with('['));
        match text.parse() {
            Ok(id) => Ok(Self::Id(id)),
            // A group may be given by its port alone.
            Err(_)
                if let Ok(id) = format!("0.0.0.0:{text}").parse()
                    && text.contains('/') =>
            {
                Ok(Self::Id(id))
            }
            Err(_) if is_name => Ok(Self::Name(text.to_owned())),
            Err(error) => Err(error.to_string()),
        }
    }
}

impl<T: fmt::Display> fmt::Display for Named<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Id(id) => id.fmt(f),
            Self::Name(name) => f.write_str(name),
        }
    }
}

/// The only one of the objects that have a name. `list` is the argument of `dmux get` that shows them.
pub fn only<T: fmt::Display + Ord>(kind: &str, name: &str, list: &str, mut found: Vec<T>) -> anyhow::Result<T> {
    found.sort();
    found.dedup();
    if found.len() > 1 {
        let all: Vec<_> = found.iter().map(T::to_string).collect();
        bail!("several {kind}s have the name {name:?}; give one of {}", all.join(", "));
    }
    found.pop().ok_or_else(|| anyhow!("there is no {kind} {name:?}; `dmux get {list}` lists all"))
}

pub async fn gateways(api: &ApiArgs) -> anyhow::Result<GatewayNames> {
    let answer = api.connect().await?.get_gateways(LOCAL).await.map_err(status_error)?.into_inner();
    let foreign = answer.foreign.into_iter().map(|gateway| (gateway.id, gateway.name));
    Ok(GatewayNames::new(answer.gateways.into_iter().map(|gateway| (gateway.id, gateway.name)).chain(foreign)))
}

/// The groups, without the public IPv6 addresses that only other controllers know.
pub async fn groups(api: &ApiArgs) -> anyhow::Result<Vec<Group>> {
    requested_groups(api, LOCAL).await
}

pub(crate) async fn requested_groups(api: &ApiArgs, request: GetRequest) -> anyhow::Result<Vec<Group>> {
    let streamed = api.groups().await?.stream_groups(request).await;
    let unsupported = Err(tonic::Status::unimplemented("it has no anycast groups"));
    Ok(collect_stream(ready(streamed), ready(unsupported)).await.map_err(status_error)?.groups)
}

pub async fn metanets(api: &ApiArgs) -> anyhow::Result<Vec<Metanet>> {
    let mut client = api.access().await?;
    let mut older = client.clone();
    let all = collect_stream(client.stream_metanets(LOCAL), older.get_metanets(LOCAL)).await;
    Ok(all.map_err(status_error)?.metanets)
}

/// The metanet with a name, or else that of the protocol with this name.
pub async fn metanet(api: &ApiArgs, name: &str) -> anyhow::Result<MetanetName> {
    let ids: Vec<_> =
        metanets(api).await?.into_iter().filter(|known| known.name == name).filter_map(|known| known.id).collect();
    if ids.is_empty()
        && let Some(id) = parse_metanet(name)
    {
        return Ok(MetanetName { protocol: id.protocol.0.into(), provider: id.provider.0 });
    }
    only("metanet", name, "metanets", ids.iter().map(|id| format!("{}:{}", id.protocol, id.provider)).collect())?;
    Ok(ids[0])
}

/// All registrations of routers. Unlike the list of routers, they need no answer from the switch.
pub async fn registrations(api: &ApiArgs) -> anyhow::Result<Vec<Registration>> {
    let mut client = api.registry().await?;
    let mut request = ListRegistrationsRequest::default();
    let mut all = Vec::new();
    loop {
        let page = client.list_registrations(request.clone()).await.map_err(status_error)?.into_inner();
        all.extend(page.registrations);
        request.after = page.next;
        if request.after.is_none() {
            return Ok(all);
        }
    }
}

impl GatewayRef {
    pub async fn id(&self, api: &ApiArgs) -> anyhow::Result<u32> {
        match self {
            Self::Id(id) => Ok((*id).into()),
            Self::Name(name) => gateways(api).await?.id(name).map_err(anyhow::Error::msg),
        }
    }

    /// The id, or 0 without a gateway.
    pub async fn id_or_zero(gateway: Option<&Self>, api: &ApiArgs) -> anyhow::Result<u32> {
        gateway.unwrap_or(&Self::Id(0)).id(api).await
    }
}

impl NodeRef {
    /// A node has the name of its gateway.
    pub async fn node(&self, api: &ApiArgs) -> anyhow::Result<u64> {
        let name = match self {
            Self::Id(id) => return Ok(*id),
            Self::Name(name) => name,
        };
        let all = api.connect().await?.get_gateways(LOCAL).await.map_err(status_error)?.into_inner().gateways;
        only("node", name, "nodes", all.iter().filter(|known| known.name == *name).map(|known| known.node).collect())
    }
}

impl GroupRef {
    pub async fn address(&self, api: &ApiArgs) -> anyhow::Result<GroupAddress> {
        let name = match self {
            Self::Id(group) if group.address.ip().is_unspecified() => {
                let list = api
                    .machines()
                    .await?
                    .get_machines(GetRequest { local: true, ..GetRequest::default() })
                    .await
                    .map_err(status_error)?
                    .into_inner();
                return Ok(GroupAddress {
                    address: SocketAddrV4::new(list.public_group_address.parse()?, group.address.port()),
                    ..*group
                });
            }
            // The IPv6 address may be that of groups with an IPv4 address.
            Self::Id(group) if twin::HIDDEN.contains(*group.address.ip()) => {
                let has_it = |known: &Group| {
                    known.ipv6_address.as_ref().and_then(|address| address.parse().ok()).map(twin::hidden)
                        == Some(*group.address.ip())
                };
                let mut known = groups(api)
                    .await?
                    .into_iter()
                    .filter(has_it)
                    .filter_map(|known| known.address.parse::<GroupAddress>().ok());
                return Ok(known
                    .find(|known| (known.address.port(), known.transport) == (group.address.port(), group.transport))
                    .unwrap_or(*group));
            }
            Self::Id(address) => return Ok(*address),
            Self::Name(name) => name,
        };
        let found = groups(api)
            .await?
            .into_iter()
            .filter(|group| group.name == *name)
            .inspect(|group| note_group(&group.address));
        only("group", name, "groups", found.filter_map(|group| group.address.parse().ok()).collect())
    }
}

/// A group, perhaps with a range of ports: `198.51.100.20:5000-5099/udp`.
#[derive(Debug, Clone)]
pub struct GroupWithPorts {
    pub group: GroupRef,
    pub last_port: Option<u16>,
}

/// The text without the end of a range, and that port.
fn split_range(text: &str) -> (String, Option<u16>) {
    let parts = text.split_once('-').and_then(|(first, rest)| {
        let (last, transport) =
            rest.split_once('/').filter(|_| first.starts_with('[') || !first.contains(char::is_alphabetic))?;
        Some((format!("{first}/{transport}"), Some(last.parse().ok()?)))
    });
    parts.unwrap_or((text.to_owned(), None))
}

impl FromStr for GroupWithPorts {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (group, last_port) = split_range(text);
        Ok(Self { group: group.parse()?, last_port })
    }
}

/// The same by its address.
#[derive(Debug, Clone, Copy)]
pub struct GroupPorts {
    pub group: GroupAddress,
    pub last: u16,
}

impl FromStr for GroupPorts {
    type Err = <GroupAddress as FromStr>::Err;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        note_group(text);
        let (group, last) = split_range(text);
        group.parse().map(|group: GroupAddress| Self { group, last: last.unwrap_or(0).max(group.address.port()) })
    }
}

impl fmt::Display for GroupPorts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let range = if self.last > self.group.address.port() { format!("-{}/", self.last) } else { "/".to_owned() };
        f.write_str(&self.group.to_string().replace('/', &range))
    }
}

impl HostRef {
    /// The server that has this name in its certificate, in one group or in any.
    pub async fn server(&self, api: &ApiArgs, group: Option<GroupAddress>) -> anyhow::Result<SocketAddrV4> {
        let name = match self {
            Self::Id(address) => return Ok(*address),
            Self::Name(name) => name,
        };
        let request =
            ListMembersRequest { group: group.map(|group| group.to_string()).unwrap_or_default(), local: false };
        let mut parts = api.groups().await?.list_members(request).await.map_err(status_error)?.into_inner();
        let mut found = Vec::new();
        while let Some(part) = parts.message().await.map_err(status_error)? {
            let named = part.members.into_iter().filter(|member| member.name == *name);
            found.extend(named.filter_map(|member| member.member.parse::<SocketAddrV4>().ok()));
        }
        only("member", name, "members", found)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_mistyped_address_is_no_name() {
        assert_eq!("web".parse(), Ok(GroupRef::Name("web".into())));
        assert_eq!("3com".parse(), Ok(GatewayRef::Name("3com".into())));
        assert!(matches!("198.51.100.20:80/TCP".parse(), Ok(GroupRef::Id(_))));
        assert!("198.51.100.20:80/sctp".parse::<GroupRef>().unwrap_err().contains("tcp or udp"));
        assert!("70000".parse::<GatewayRef>().is_err() && "203.0.113.7".parse::<HostRef>().is_err());
    }
}
