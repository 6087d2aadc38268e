//! Machines that have joined by a token, the invitations for them, and the sites that issue their certificates.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::Ipv4Addr;
use std::str::FromStr;

use dmux_wire::internal::INNER_PREFIX;
use dmux_wire::{GatewayId, MacAddr, ProtocolId, ProviderId};
use serde::{Deserialize, Serialize};
use thiserror::Error;

use super::{Command, Fingerprint, GroupAddress, Model, Refusal, Reply};

pub(crate) const MAX_MACHINES: usize = 4096;
/// Maximum sites with an issuer. Their authorities leave room for four of an operator's own.
pub(crate) const MAX_ISSUERS: usize = 12;
const MAX_INVITATIONS: usize = 4096;
/// Maximum grants of one machine, whose certificate must fit a datagram.
const MAX_GRANTS: usize = 12;
const MAX_NAME: usize = 48;
/// The first inner address of gateways. Those of machines are below it.
const FIRST_GATEWAY: u16 = 0x8000;

/// One thing that a machine may be. Written as in `router 41:2`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Grant {
    /// In an invitation, gateway 0 is the next free one.
    Site {
        gateway: GatewayId,
    },
    Router {
        protocol: ProtocolId,
        provider: ProviderId,
    },
    Member {
        group: GroupAddress,
    },
    Client,
    Endpoint {
        mac: MacAddr,
    },
    Operator {
        role: String,
    },
}

pub type Grants = BTreeSet<Grant>;

impl Grant {
    pub fn gateway(&self) -> Option<GatewayId> {
        if let Self::Site { gateway } = self { Some(*gateway) } else { None }
    }

    pub fn group(&self) -> Option<GroupAddress> {
        if let Self::Member { group } = self { Some(*group) } else { None }
    }

    pub fn list(all: &Grants) -> String {
        all.iter().map(Self::to_string).collect::<Vec<_>>().join(", ")
    }
}

impl fmt::Display for Grant {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Site { gateway: GatewayId(0) } => f.write_str("site"),
            Self::Site { gateway } => write!(f, "site {gateway}"),
            Self::Router { protocol, provider } => write!(f, "router {protocol}:{provider}"),
            Self::Member { group } => write!(f, "member {group}"),
            Self::Client => f.write_str("client"),
            Self::Endpoint { mac } => write!(f, "endpoint {mac}"),
            Self::Operator { role } => write!(f, "operator {role}"),
        }
    }
}

impl FromStr for Grant {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let parsed = || {
            Some(match text.split_once(' ').unwrap_or((text, "0")) {
                ("site", id) => Self::Site { gateway: GatewayId(id.parse().ok()?) },
                ("router", of) => {
                    let (protocol, provider) = of.split_once(':')?;
                    Self::Router {
                        protocol: ProtocolId(protocol.parse().ok().filter(|number| *number > 0)?),
                        provider: ProviderId(provider.parse().ok().filter(|number| *number > 1)?),
                    }
                }
                ("member", group) => Self::Member { group: group.parse().ok()? },
                ("client", "0") => Self::Client,
                ("endpoint", mac) => Self::Endpoint { mac: mac.parse().ok()? },
                ("operator", role @ ("read" | "operate" | "admin")) => Self::Operator { role: role.to_owned() },
                _ => return None,
            })
        };
        parsed().ok_or_else(|| format!("{:?} is no grant; `dmux invite --help` lists all", format!("{text:.80}")))
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MachineInvitation {
    pub grants: Grants,
    /// Ms since the Unix epoch.
    pub expires_at: u64,
    pub uses_left: u32,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Machine {
    pub name: String,
    /// The end of its inner address.
    pub number: u16,
    pub public_key: [u8; 32],
    pub grants: Grants,
}

impl Machine {
    pub fn address(&self) -> Ipv4Addr {
        inner_address(self.number)
    }

    pub fn gateway(&self) -> Option<GatewayId> {
        self.grants.iter().find_map(Grant::gateway)
    }
}

fn inner_address(number: u16) -> Ipv4Addr {
    Ipv4Addr::from_bits(INNER_PREFIX.address().to_bits() | u32::from(number))
}

/// The address of a gateway whose machine has no second one.
pub fn inner_gateway_address(gateway: GatewayId) -> Ipv4Addr {
    inner_address(FIRST_GATEWAY | gateway.0)
}

/// The public part of a site's issuer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Issuer {
    /// The address or name of its machine.
    pub host: String,
    /// The key of `machines_authority`.
    pub fingerprint: Fingerprint,
    /// Certificates in PEM.
    pub machines_authority: String,
    pub controllers_authority: String,
    /// Clients reach the site at its machine's address, and not by anycast.
    pub has_one_address: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum MachineChange {
    PutIssuer {
        gateway: GatewayId,
        issuer: Issuer,
    },
    /// `id` is the hash of the token's secret.
    Invite {
        id: Fingerprint,
        invitation: MachineInvitation,
    },
    Withdraw {
        id: Fingerprint,
    },
    Join {
        id: Fingerprint,
        key: Fingerprint,
        public_key: [u8; 32],
        name: String,
    },
}

impl MachineChange {
    pub fn at(self, at: u64) -> Command {
        Command::Machines { at, change: Box::new(self) }
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Error, Serialize, Deserialize)]
pub enum MachineRefusal {
    #[error("the token is withdrawn, or has expired; ask for a new one from `dmux invite`")]
    UnknownToken,
    #[error("the token has expired; ask for a new one from `dmux invite`")]
    ExpiredToken,
    #[error("the token has been used; ask for a new one from `dmux invite`")]
    UsedToken,
    #[error("this machine's key is revoked; to join again, delete its folder `machine`, and ask for a token")]
    Revoked,
    #[error("a machine's name has 1 to {MAX_NAME} letters, digits, `-`, `_` or `.`; give one with --name")]
    BadName,
    #[error("a machine has 1 to {MAX_GRANTS} grants; give a group a range of ports in place of several groups")]
    BadGrants,
    #[error("there are {MAX_MACHINES} machines already; `dmux revoke --machine` makes room")]
    TooManyMachines,
    #[error("{MAX_ISSUERS} sites have an agent already; `dmux gateway remove` makes room")]
    TooManySites,
    #[error("there are {MAX_INVITATIONS} invitations already; `dmux invite withdraw` makes room")]
    TooManyInvitations,
}

#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub(super) struct MachinesState {
    issuers: BTreeMap<GatewayId, Issuer>,
    invitations: BTreeMap<Fingerprint, MachineInvitation>,
    by_key: BTreeMap<Fingerprint, Machine>,
    /// An inner address is used again as late as possible.
    last_number: u16,
}

impl MachinesState {
    pub(crate) fn remove_site(&mut self, gateway: GatewayId) {
        self.issuers.remove(&gateway);
        self.take_grant(&Grant::Site { gateway });
    }

    fn take_grant(&mut self, grant: &Grant) {
        self.by_key.retain(|_, machine| !machine.grants.remove(grant) || !machine.grants.is_empty());
    }
}

pub fn check_machine_name(name: &str) -> Result<(), MachineRefusal> {
    let is_plain = name.chars().all(|c| c.is_ascii_alphanumeric() || "-_.".contains(c));
    if is_plain && (1..=MAX_NAME).contains(&name.len()) { Ok(()) } else { Err(MachineRefusal::BadName) }
}

#[doc(hidden)]
impl Model {
    /// All machines by their keys, with the revoked ones.
    pub fn machines(&self) -> &BTreeMap<Fingerprint, Machine> {
        &self.state.machines.by_key
    }

    pub fn trusted_machines(&self) -> impl Iterator<Item = &Machine> {
        self.machines().iter().filter(|(key, _)| self.revoked(&[**key]).is_none()).map(|(_, machine)| machine)
    }

    pub fn machine_invitations(&self) -> &BTreeMap<Fingerprint, MachineInvitation> {
        &self.state.machines.invitations
    }

    /// The issuers, without those of revoked machines.
    pub fn issuers(&self) -> impl Iterator<Item = (GatewayId, &Issuer)> {
        let revoked: BTreeSet<_> =
            self.revocations().filter_map(|(key, _)| self.machines().get(key)?.gateway()).collect();
        self.state
            .machines
            .issuers
            .iter()
            .map(|(at, issuer)| (*at, issuer))
            .filter(move |(at, _)| !revoked.contains(at))
    }

    /// The address of the groups that sites with one address offer at that of their machine.
    pub fn public_group_address(&self) -> Ipv4Addr {
        Ipv4Addr::from_bits(self.config().dmux_prefix.address().to_bits() | 3)
    }

    /// The machine after its join. `None` if it has the grants already, so that a join can be repeated.
    pub fn check_join(
        &self,
        at: u64,
        id: Fingerprint,
        key: Fingerprint,
        (public_key, name): ([u8; 32], &str),
    ) -> Result<Option<Machine>, MachineRefusal> {
        let invitation = self.machine_invitations().get(&id).ok_or(MachineRefusal::UnknownToken)?;
        if self.revoked(&[key]).is_some() {
            return Err(MachineRefusal::Revoked);
        }

        let known = self.machines().get(&key);
        let mut machine = known.cloned().map_or_else(|| self.new_machine(public_key, name), Ok)?;
        for grant in &invitation.grants {
            match grant.gateway() {
                Some(_) if machine.gateway().is_some() => false,
                Some(GatewayId(0)) => machine.grants.insert(Grant::Site { gateway: self.next_site()? }),
                _ => machine.grants.insert(grant.clone()),
            };
        }

        match machine {
            _ if known == Some(&machine) => Ok(None),
            _ if invitation.uses_left == 0 => Err(MachineRefusal::UsedToken),
            _ if invitation.expires_at <= at => Err(MachineRefusal::ExpiredToken),
            _ if machine.grants.len() > MAX_GRANTS => Err(MachineRefusal::BadGrants),
            machine => Ok(Some(machine)),
        }
    }

    fn new_machine(&self, public_key: [u8; 32], name: &str) -> Result<Machine, MachineRefusal> {
        check_machine_name(name)?;
        let taken: BTreeSet<_> = self.machines().values().map(|machine| machine.number).collect();
        let free = (self.state.machines.last_number + 1..FIRST_GATEWAY)
            .chain(1..FIRST_GATEWAY)
            .find(|number| !taken.contains(number));
        let number =
            free.filter(|_| self.trusted_machines().count() < MAX_MACHINES).ok_or(MachineRefusal::TooManyMachines)?;

        // No machine can choose a name with this sign.
        let is_taken = self.machines().values().any(|machine| machine.name == name);
        let name = if is_taken { format!("{name}+{number}") } else { name.to_owned() };
        Ok(Machine { name, number, public_key, grants: Grants::new() })
    }

    /// An id that no gateway and no node has had.
    fn next_site(&self) -> Result<GatewayId, MachineRefusal> {
        let owners = self.state.owners.iter().map(|(gateway, owner)| owner.node.max(gateway.0.into()));
        let granted = self.machines().values().filter_map(Machine::gateway).map(|gateway| gateway.0.into());
        let next = owners.chain(granted).max().unwrap_or(0).saturating_add(1);
        let has_room = self.trusted_machines().filter_map(Machine::gateway).count() < MAX_ISSUERS;
        u16::try_from(next)
            .ok()
            .filter(|next| has_room && *next < FIRST_GATEWAY)
            .map(GatewayId)
            .ok_or(MachineRefusal::TooManySites)
    }

    pub(super) fn change_machines(&mut self, at: u64, change: &MachineChange) -> Result<Reply, Refusal> {
        match change {
            MachineChange::PutIssuer { gateway, issuer } => {
                self.known_gateway(*gateway)?;
                if self.issuers().filter(|(other, _)| other != gateway).count() >= MAX_ISSUERS {
                    return Err(MachineRefusal::TooManySites.into());
                }
                self.state.machines.issuers.insert(*gateway, issuer.clone());
                self.note(super::Change::Ipv6);
            }
            MachineChange::Invite { id, invitation } => self.invite_machine(at, *id, invitation)?,
            MachineChange::Withdraw { id } => drop(self.state.machines.invitations.remove(id)),
            MachineChange::Join { id, key, public_key, name } => {
                if let Some(machine) = self.check_join(at, *id, *key, (*public_key, name))? {
                    self.put_machine(*id, *key, machine);
                }
            }
        }
        Ok(Reply::Done)
    }

    fn invite_machine(
        &mut self,
        at: u64,
        id: Fingerprint,
        invitation: &MachineInvitation,
    ) -> Result<(), MachineRefusal> {
        let all = &mut self.state.machines.invitations;
        if !(1..=MAX_GRANTS).contains(&invitation.grants.len()) {
            return Err(MachineRefusal::BadGrants);
        }
        if all.len() >= MAX_INVITATIONS {
            all.retain(|_, known| known.expires_at > at && known.uses_left > 0);
        }
        if all.len() >= MAX_INVITATIONS {
            return Err(MachineRefusal::TooManyInvitations);
        }
        all.entry(id).or_insert_with(|| invitation.clone());
        Ok(())
    }

    fn put_machine(&mut self, id: Fingerprint, key: Fingerprint, machine: Machine) {
        let state = &mut self.state.machines;
        if let Some(gateway) = machine.gateway() {
            state.take_grant(&Grant::Site { gateway });
        }
        state.invitations.entry(id).and_modify(|invitation| invitation.uses_left -= 1);
        state.last_number = machine.number;
        state.by_key.insert(key, machine);
    }
}
