//! The IPv6 prefix of the gateways, the IPv6 addresses in it with their [twins](twin), and the scopes of IPv6 clients.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddrV4};

use dmux_wire::internal::{AnyPrefix, Ipv6Prefix, twin};
use serde::{Deserialize, Serialize};

use super::{Change, Command, GroupAddress, Model, Refusal, Reply, Transport};

const MAX_ADDRESSES: usize = 16_384;
const LENGTHS: std::ops::RangeInclusive<u8> = 19..=124;
/// The prefix of a network of `dmux up` without one of its own. It stays between agents and switches.
const INNER_PREFIX: Ipv6Prefix = Ipv6Prefix::containing(Ipv6Addr::new(0xfd64, 0x6d75, 0x7801, 0, 0, 0, 0, 0), 48);

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Ipv6State {
    prefix: Option<Ipv6Prefix>,
    /// The addresses of groups, by their twins.
    addresses: BTreeMap<Ipv4Addr, Ipv6Addr>,
    pub(super) scopes: BTreeMap<(GroupAddress, Ipv6Prefix), GroupAddress>,
}

/// The IPv6 side of a model.
#[derive(Debug, Clone, Copy)]
pub struct Ipv6View<'a>(pub &'a Model);

impl<'a> Ipv6View<'a> {
    /// The prefix that an operator has set, and gateways announce.
    pub fn announced_prefix(self) -> Option<Ipv6Prefix> {
        self.0.state.ipv6.prefix
    }

    pub fn prefix(self) -> Option<Ipv6Prefix> {
        self.announced_prefix().or(self.has_public_groups().then_some(INNER_PREFIX))
    }

    fn has_public_groups(self) -> bool {
        self.0.issuers().any(|(_, issuer)| issuer.has_one_address)
    }

    /// The addresses that come with the prefix.
    fn fixed(self) -> impl Iterator<Item = (Ipv4Addr, Ipv6Addr)> {
        let service = self.0.config().services.values().next().map(|service| (*service, twin::SERVICE));
        let groups = self.has_public_groups().then(|| (self.0.public_group_address(), twin::PUBLIC_GROUPS));
        service.into_iter().chain(groups).filter_map(move |(twin, number)| Some((twin, self.prefix()?.nth(number))))
    }

    /// All addresses, after their twins.
    pub fn addresses(self) -> impl Iterator<Item = (Ipv4Addr, Ipv6Addr)> {
        self.given().iter().map(|(twin, address)| (*twin, *address)).chain(self.fixed())
    }

    /// The addresses that operators have given to groups.
    pub fn given(self) -> &'a BTreeMap<Ipv4Addr, Ipv6Addr> {
        &self.0.state.ipv6.addresses
    }

    pub fn address_of(self, twin: Ipv4Addr) -> Option<Ipv6Addr> {
        let fixed = self.fixed().find_map(|(known, address)| (known == twin).then_some(address));
        fixed.or_else(|| self.given().get(&twin).copied())
    }

    pub fn twin_of(self, address: Ipv6Addr) -> Option<Ipv4Addr> {
        self.addresses().find_map(|(twin, known)| (known == address).then_some(twin))
    }

    /// A text for users: without hidden twins.
    pub fn revealed(self, text: impl ToString) -> String {
        twin::revealed(&text.to_string(), |twin| self.address_of(twin))
    }

    pub fn scopes(self, group: GroupAddress) -> impl Iterator<Item = (Ipv6Prefix, GroupAddress)> {
        let later = self.0.state.ipv6.scopes.range((group, Ipv6Prefix::ALL)..);
        later.map_while(move |((of, clients), to)| (*of == group).then_some((*clients, *to)))
    }

    /// The scopes of both families: the group, its clients, and the group that serves them.
    pub fn all_scopes(self) -> impl Iterator<Item = (GroupAddress, AnyPrefix, GroupAddress)> {
        let of_ipv4 = self
            .0
            .scoped_groups()
            .flat_map(|(group, scopes)| scopes.iter().map(move |(clients, to)| (group, AnyPrefix::V4(*clients), *to)));
        of_ipv4
            .chain(self.0.state.ipv6.scopes.iter().map(|((group, clients), to)| (*group, AnyPrefix::V6(*clients), *to)))
    }

    pub fn check_address(self, twin: Ipv4Addr, address: Option<Ipv6Addr>) -> Result<(), Refusal> {
        let is_hidden = twin::HIDDEN.contains(twin);
        let why = match (address, self.announced_prefix()) {
            _ if address == self.address_of(twin) => return Ok(()),
            _ if self.fixed().any(|(known, _)| known == twin) => {
                format!("the IPv6 address of {twin} comes with the prefix")
            }
            (None, _) if is_hidden => "it has only its IPv6 address; remove the group".to_owned(),
            (None, _) => return Ok(()),
            (_, None) => "there is no IPv6 prefix; begin with `dmux prefix create 2001:db8::/48`".to_owned(),
            (Some(new), Some(prefix)) if !prefix.contains(new) => format!("{new} is not in the IPv6 prefix {prefix}"),
            (Some(new), _) if let Some(other) = self.twin_of(new) => match twin::HIDDEN.contains(other) {
                true => format!("{new} belongs to groups without an IPv4 address; give another one"),
                false => format!("{new} belongs to {other}; create the group at that address, and it has both"),
            },
            (Some(new), Some(prefix)) if new <= prefix.nth(twin::PUBLIC_GROUPS) => {
                format!("{new} is reserved; give a later one")
            }
            (Some(new), _) if is_hidden && twin::hidden(new) != twin => {
                "it has only its IPv6 address, which cannot change".to_owned()
            }
            (Some(new), _) if is_hidden && let Some(other) = self.address_of(twin) => {
                format!("{new} has the same hash as {other}; give another address")
            }
            _ if self.0.anycast_prefix(twin).is_some() => {
                format!("only some gateways serve {twin}, but all announce the IPv6 prefix")
            }
            _ if self.given().len() >= MAX_ADDRESSES => format!("there are {MAX_ADDRESSES} IPv6 addresses already"),
            _ => return Ok(()),
        };
        Err(Refusal::BadGroup(why))
    }
}

/// The command that sets a scope of either family, or removes it.
pub fn scope_command(at: u64, group: GroupAddress, clients: AnyPrefix, to: Option<GroupAddress>) -> Command {
    match (clients, to) {
        (AnyPrefix::V4(clients), Some(to)) => Command::PutScope { at, group, clients, to },
        (AnyPrefix::V4(clients), None) => Command::RemoveScope { at, group, clients },
        (AnyPrefix::V6(clients), to) => Command::SetIpv6Scope { at, group, clients, to },
    }
}

/// Whether an address is a global or a unique local one.
pub(crate) fn is_routable(address: Ipv6Addr) -> bool {
    address.segments()[0] >> 13 == 1 || address.is_unique_local()
}

impl Model {
    pub(super) fn set_ipv6_prefix(&mut self, prefix: Option<Ipv6Prefix>) -> Result<Reply, Refusal> {
        if let Some(prefix) =
            prefix.filter(|prefix| !is_routable(prefix.address()) || !LENGTHS.contains(&prefix.length()))
        {
            let why = format!(
                "{prefix}: give a global or unique local prefix, from /{} to /{}",
                LENGTHS.start(),
                LENGTHS.end()
            );
            return Err(Refusal::BadPrefix(why));
        }
        let stays = |address: Ipv6Addr| {
            prefix.is_some_and(|prefix| prefix.contains(address) && address > prefix.nth(twin::PUBLIC_GROUPS))
        };
        if let Some(left) = self.state.ipv6.addresses.values().find(|address| !stays(**address)) {
            return Err(Refusal::BadPrefix(format!(
                "the IPv6 prefix has groups, as at {left}; remove their IPv6 addresses first"
            )));
        }
        self.state.ipv6.prefix = prefix;
        self.note(Change::Ipv6);
        Ok(Reply::Done)
    }

    pub(super) fn set_ipv6_address(&mut self, twin: Ipv4Addr, address: Option<Ipv6Addr>) -> Result<Reply, Refusal> {
        Ipv6View(self).check_address(twin, address)?;
        if !self.has_groups_at(twin) {
            return Err(Refusal::NoSuchGroup);
        }
        if address != Ipv6View(self).address_of(twin) {
            self.state.ipv6.addresses.remove(&twin);
            self.state.ipv6.addresses.extend(address.map(|address| (twin, address)));
            self.note(Change::Ipv6);
        }
        Ok(Reply::Done)
    }

    /// An IPv6 address ends with its last group.
    pub(super) fn forget_ipv6(&mut self, gone: GroupAddress) {
        let scopes = self.state.ipv6.scopes.extract_if(.., |(group, _), to| [*group, *to].contains(&gone));
        for ((group, _), _) in Vec::from_iter(scopes) {
            self.note(Change::Group(group));
        }
        if !self.has_groups_at(*gone.address.ip()) && self.state.ipv6.addresses.remove(gone.address.ip()).is_some() {
            self.note(Change::Ipv6);
        }
    }

    fn has_groups_at(&self, address: Ipv4Addr) -> bool {
        let first = GroupAddress { address: SocketAddrV4::new(address, 0), transport: Transport::Tcp };
        self.state.groups.range(first..).next().is_some_and(|(group, _)| *group.address.ip() == address)
    }
}
