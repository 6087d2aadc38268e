//! The IPv6 side of the replicated state: the prefix of the gateways, the addresses in it, and the scopes of IPv6
//! clients.
//!
//! Services and anycast groups are always stored under IPv4 addresses, and the switch translates between the two
//! families. So each IPv6 address is attached to one IPv4 address, its [*twin*](twin):
//!
//! | IPv6 address | twin |
//! | --- | --- |
//! | *fixed*: it comes with the prefix | the first service address, or the address of public groups |
//! | *given* by an operator to groups that have an IPv4 address | that address |
//! | given to groups without an IPv4 address | a *hidden* address: a hash of the IPv6 address, in a reserved range |
//!
//! *Public groups* are for gateways without an anycast prefix: these offer them at the public address of their own
//! machine. Inside the cluster all public groups share one address.
//!
//! A *scope* sends the clients from one prefix that visit a group to the servers of another group.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, Ipv6Addr};

use dmux_wire::internal::{AnyPrefix, Ipv6Prefix, twin};
use serde::{Deserialize, Serialize};

use super::{Change, Command, GroupAddress, Model, Refusal, Reply};

/// Maximum IPv6 addresses that operators give to groups.
const MAX_ADDRESSES: usize = 16_384;
/// The allowed lengths of the IPv6 prefix.
const PREFIX_LENGTHS: std::ops::RangeInclusive<u8> = 19..=124;
/// The private prefix that public groups use if no operator has set a prefix. It is never announced, and occurs only
/// between the gateways' machines and switches.
const INNER_PREFIX: Ipv6Prefix = Ipv6Prefix::containing(Ipv6Addr::new(0xfd64, 0x6d75, 0x7801, 0, 0, 0, 0, 0), 48);

/// This module's part of the replicated state.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Ipv6State {
    prefix: Option<Ipv6Prefix>,
    /// The addresses of groups, by their twins.
    addresses: BTreeMap<Ipv4Addr, Ipv6Addr>,
    /// The group that serves the clients of a group from a prefix.
    pub(super) scopes: BTreeMap<(GroupAddress, Ipv6Prefix), GroupAddress>,
}

/// The queries about IPv6. They are no methods of [`Model`], whose public methods cannot change after a release.
#[derive(Debug, Clone, Copy)]
pub struct Ipv6View<'a>(pub &'a Model);

impl<'a> Ipv6View<'a> {
    /// The prefix that an operator has set, and gateways announce.
    pub fn announced_prefix(self) -> Option<Ipv6Prefix> {
        self.0.state.ipv6.prefix
    }

    /// The prefix in use: the announced one, or else a private one if public groups need it.
    pub fn prefix(self) -> Option<Ipv6Prefix> {
        match self.announced_prefix() {
            None if self.has_public_groups() => Some(INNER_PREFIX),
            announced => announced,
        }
    }

    /// Whether some gateway offers groups at the public address of its machine, instead of by anycast.
    fn has_public_groups(self) -> bool {
        // Each gateway that machines can join publishes an issuer, which says whether it has only that address.
        self.0.issuers().any(|(_, issuer)| issuer.has_one_address)
    }

    /// The addresses that come with the prefix, as pairs of twin and address.
    fn fixed_addresses(self) -> impl Iterator<Item = (Ipv4Addr, Ipv6Addr)> {
        let mut service = None;
        let mut public_groups = None;
        if let Some(prefix) = self.prefix() {
            let first_service = self.0.config().services.values().next();
            service = first_service.map(|address| (*address, prefix.nth(twin::SERVICE)));
            if self.has_public_groups() {
                public_groups = Some((self.0.public_group_address(), prefix.nth(twin::PUBLIC_GROUPS)));
            }
        }
        service.into_iter().chain(public_groups)
    }

    /// All IPv6 addresses, as pairs of twin and address.
    pub fn addresses(self) -> impl Iterator<Item = (Ipv4Addr, Ipv6Addr)> {
        self.given().iter().map(|(twin, address)| (*twin, *address)).chain(self.fixed_addresses())
    }

    /// The addresses that operators have given to groups.
    pub fn given(self) -> &'a BTreeMap<Ipv4Addr, Ipv6Addr> {
        &self.0.state.ipv6.addresses
    }

    /// The IPv6 address of a twin.
    pub fn address_of(self, twin: Ipv4Addr) -> Option<Ipv6Addr> {
        match self.fixed_addresses().find(|(known, _)| *known == twin) {
            Some((_, address)) => Some(address),
            None => self.given().get(&twin).copied(),
        }
    }

    /// The twin of an IPv6 address.
    pub fn twin_of(self, address: Ipv6Addr) -> Option<Ipv4Addr> {
        self.addresses().find(|(_, known)| *known == address).map(|(twin, _)| twin)
    }

    /// A text for users, in which IPv6 addresses replace their hidden twins.
    pub fn revealed(self, text: impl ToString) -> String {
        twin::revealed(&text.to_string(), |twin| self.address_of(twin))
    }

    /// The IPv6 scopes of a group: the clients, and the group that serves them.
    pub fn scopes(self, group: GroupAddress) -> impl Iterator<Item = (Ipv6Prefix, GroupAddress)> {
        let from_group = self.0.state.ipv6.scopes.range((group, Ipv6Prefix::ALL)..);
        let of_group = from_group.take_while(move |((visited, _), _)| *visited == group);
        of_group.map(|((_, clients), to)| (*clients, *to))
    }

    /// The scopes of both families: the group, its clients, and the group that serves them.
    pub fn all_scopes(self) -> impl Iterator<Item = (GroupAddress, AnyPrefix, GroupAddress)> {
        let model = self.0;
        let of_ipv4 = model
            .scoped_groups()
            .flat_map(|(group, scopes)| scopes.iter().map(move |(clients, to)| (group, AnyPrefix::V4(*clients), *to)));
        let of_ipv6 =
            model.state.ipv6.scopes.iter().map(|((group, clients), to)| (*group, AnyPrefix::V6(*clients), *to));
        of_ipv4.chain(of_ipv6)
    }

    /// Checks that the groups at `twin` may get this IPv6 address, or may lose theirs if it is `None`.
    pub fn check_address(self, twin: Ipv4Addr, address: Option<Ipv6Addr>) -> Result<(), Refusal> {
        if address == self.address_of(twin) {
            return Ok(());
        }
        if self.fixed_addresses().any(|(known, _)| known == twin) {
            return refuse(format!("the IPv6 address of {twin} comes with the prefix"));
        }

        match address {
            Some(address) => {
                self.check_available(address)?;
                self.check_twin(twin, address)
            }
            None if twin::HIDDEN.contains(twin) => refuse("it has only its IPv6 address; remove the group"),
            None => Ok(()),
        }
    }

    /// Checks that an address is in the prefix, and neither in use nor reserved.
    fn check_available(self, new: Ipv6Addr) -> Result<(), Refusal> {
        let Some(prefix) = self.announced_prefix() else {
            return refuse("there is no IPv6 prefix; begin with `dmux prefix create 2001:db8::/48`");
        };
        if !prefix.contains(new) {
            return refuse(format!("{new} is not in the IPv6 prefix {prefix}"));
        }

        if let Some(other) = self.twin_of(new) {
            if twin::HIDDEN.contains(other) {
                return refuse(format!("{new} belongs to groups without an IPv4 address; give another one"));
            }
            return refuse(format!("{new} belongs to {other}; create the group at that address, and it has both"));
        }
        let last_fixed_address = prefix.nth(twin::PUBLIC_GROUPS);
        if new <= last_fixed_address {
            return refuse(format!("{new} is reserved; give a later one"));
        }
        Ok(())
    }

    /// Checks that `twin` can stand for a new address.
    fn check_twin(self, twin: Ipv4Addr, new: Ipv6Addr) -> Result<(), Refusal> {
        if twin::HIDDEN.contains(twin) {
            if twin::hidden(new) != twin {
                return refuse("it has only its IPv6 address, which cannot change");
            }
            if let Some(other) = self.address_of(twin) {
                return refuse(format!("{new} has the same hash as {other}; give another address"));
            }
        }

        if self.0.anycast_prefix(twin).is_some() {
            return refuse(format!("only some gateways serve {twin}, but all announce the IPv6 prefix"));
        }
        if self.given().len() >= MAX_ADDRESSES {
            return refuse(format!("there are {MAX_ADDRESSES} IPv6 addresses already"));
        }
        Ok(())
    }
}

fn refuse(why: impl Into<String>) -> Result<(), Refusal> {
    Err(Refusal::BadGroup(why.into()))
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
    const GLOBAL_UNICAST: Ipv6Prefix = Ipv6Prefix::containing(Ipv6Addr::new(0x2000, 0, 0, 0, 0, 0, 0, 0), 3);
    GLOBAL_UNICAST.contains(address) || address.is_unique_local()
}

/// Whether operators may give an address to groups: it is in the prefix, and after the fixed addresses.
fn is_for_groups(prefix: Ipv6Prefix, address: Ipv6Addr) -> bool {
    prefix.contains(address) && address > prefix.nth(twin::PUBLIC_GROUPS)
}

impl Model {
    /// Sets or removes the IPv6 prefix, unless a group would lose its address.
    pub(super) fn set_ipv6_prefix(&mut self, prefix: Option<Ipv6Prefix>) -> Result<Reply, Refusal> {
        if let Some(prefix) = prefix
            && (!is_routable(prefix.address()) || !PREFIX_LENGTHS.contains(&prefix.length()))
        {
            let why = format!(
                "{prefix}: give a global or unique local prefix, from /{} to /{}",
                PREFIX_LENGTHS.start(),
                PREFIX_LENGTHS.end()
            );
            return Err(Refusal::BadPrefix(why));
        }

        for &address in self.state.ipv6.addresses.values() {
            if !prefix.is_some_and(|prefix| is_for_groups(prefix, address)) {
                return Err(Refusal::BadPrefix(format!(
                    "the IPv6 prefix has groups, as at {address}; remove their IPv6 addresses first"
                )));
            }
        }

        self.state.ipv6.prefix = prefix;
        self.record_change(Change::Ipv6);
        Ok(Reply::Done)
    }

    /// Gives the groups at `twin` an IPv6 address, or removes it.
    pub(super) fn set_ipv6_address(&mut self, twin: Ipv4Addr, address: Option<Ipv6Addr>) -> Result<Reply, Refusal> {
        Ipv6View(self).check_address(twin, address)?;
        if !self.has_groups_at(twin) {
            return Err(Refusal::NoSuchGroup);
        }
        if address == Ipv6View(self).address_of(twin) {
            return Ok(Reply::Done);
        }

        match address {
            Some(address) => self.state.ipv6.addresses.insert(twin, address),
            None => self.state.ipv6.addresses.remove(&twin),
        };
        self.record_change(Change::Ipv6);
        Ok(Reply::Done)
    }

    /// Removes the IPv6 scopes from and to a removed group, and its IPv6 address if no other group has that.
    pub(super) fn forget_ipv6(&mut self, gone: GroupAddress) {
        let removed = self.state.ipv6.scopes.extract_if(.., |(group, _), to| *group == gone || *to == gone);
        let changed_groups: Vec<_> = removed.map(|((group, _), _)| group).collect();
        for group in changed_groups {
            self.record_change(Change::Group(group));
        }

        let twin = *gone.address.ip();
        if !self.has_groups_at(twin) && self.state.ipv6.addresses.remove(&twin).is_some() {
            self.record_change(Change::Ipv6);
        }
    }

    fn has_groups_at(&self, address: Ipv4Addr) -> bool {
        self.first_group_address_from(address) == Some(address)
    }
}
