//! Machines that have joined by a token, the invitations for them, and the gateways that issue their certificates.
//!
//! An operator makes an *invitation* and gets a secret token for it. A *machine* is a host that has joined with such a
//! token. It gets three things: *grants*, which are the roles that it may have; an *inner address*, which it has inside
//! the network's tunnels; and certificates from a gateway's CAs, which are that gateway's *issuer*.
//!
//! The controller's `api/machines/` proposes these changes, and answers the machines from this state.
//!
//! ```text
//!  invite ──▶ invitation ──join──▶ trusted ◀──revoke, undo──▶ revoked
//!                                     └───remove──▶ removed ◀──remove──┘     no way leads back
//! ```
//!
//! Names and messages say *site* for a machine that runs a gateway.

mod grant;
pub(crate) mod hosts;
pub(crate) mod invitations;
mod issuers;
mod join;
pub(crate) mod member_grants;
pub(crate) mod removal;
pub(crate) mod view;

use std::collections::BTreeMap;
use std::net::Ipv4Addr;

use dmux_wire::GatewayId;
use dmux_wire::internal::{GatewayHost, INNER_PREFIX};
use serde::{Deserialize, Serialize};
use thiserror::Error;

pub use self::grant::{Grant, Grants};
pub use self::invitations::MachineInvitation;
use self::invitations::TokenHolders;
pub use self::issuers::Issuer;
pub use self::join::check_machine_name;
use self::removal::RemovedMachine;
use super::{Command, Fingerprint, Model, Refusal, Reply};

/// Maximum machines that are not revoked.
pub(crate) const MAX_MACHINES: usize = 4096;
/// Maximum gateways with an issuer. The limit on trusted CAs then leaves room for four of an operator's own.
pub(crate) const MAX_ISSUERS: usize = 12;
const MAX_INVITATIONS: usize = 4096;
/// Maximum grants of one machine, whose certificate must fit a datagram.
const MAX_GRANTS: usize = 12;
const MAX_NAME: usize = 48;
/// The host part of the first inner address of gateways. The numbers of machines are below it.
const FIRST_GATEWAY_NUMBER: u16 = 0x8000;
/// The host part, in the dmux-prefix, of [`Model::public_group_address`].
const PUBLIC_GROUP_HOST: u32 = 3;

/// A machine that has joined. The cluster knows it by the fingerprint of its key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Machine {
    /// Unique. A machine that asks for a name in use gets `NAME+NUMBER`.
    pub name: String,
    /// The host part of its inner address.
    pub number: u16,
    pub public_key: [u8; 32],
    pub grants: Grants,
}

impl Machine {
    /// Its address inside the network.
    pub fn address(&self) -> Ipv4Addr {
        inner_address(self.number)
    }

    /// The gateway that it runs, if any.
    pub fn gateway(&self) -> Option<GatewayId> {
        self.grants.iter().find_map(Grant::gateway)
    }
}

fn inner_address(number: u16) -> Ipv4Addr {
    Ipv4Addr::from_bits(INNER_PREFIX.address().to_bits() | u32::from(number))
}

/// The unicast address of a gateway whose machine has only one public address, and so none to spare for the switch.
pub fn inner_gateway_address(gateway: GatewayId) -> Ipv4Addr {
    inner_address(FIRST_GATEWAY_NUMBER | gateway.0)
}

/// The changes of [`Command::Machines`]. This type is released, so later changes are commands of their own.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum MachineChange {
    /// Publishes a gateway's CAs.
    PutIssuer { gateway: GatewayId, issuer: Issuer },
    /// Adds an invitation without a record of its maker. `id` is the hash of the token's secret.
    Invite { id: Fingerprint, invitation: MachineInvitation },
    /// Ends an invitation.
    Withdraw { id: Fingerprint },
    /// Gives the grants of invitation `id` to the machine with this key.
    Join { id: Fingerprint, key: Fingerprint, public_key: [u8; 32], name: String },
}

impl MachineChange {
    /// The command with this change and time stamp.
    pub fn at(self, at: u64) -> Command {
        Command::Machines { at, change: Box::new(self) }
    }
}

/// The reason why an invitation or a join is refused.
#[derive(Debug, Clone, PartialEq, Eq, Error, Serialize, Deserialize)]
pub enum MachineRefusal {
    #[error("the token is withdrawn, or has expired; ask for a new one from `dmux invite`")]
    UnknownToken,
    #[error("the token has expired; ask for a new one from `dmux invite`")]
    ExpiredToken,
    #[error("the token has been used; ask for a new one from `dmux invite`")]
    UsedToken,
    #[error(
        "this machine's key is revoked; an operator can undo that. Otherwise run `dmux machine remove NAME` on a gateway, \
         or `dmux leave` here, and join with a new token"
    )]
    Revoked,
    #[error("a machine's name has 1 to {MAX_NAME} letters, digits, `-`, `_` or `.`; give one with --name")]
    BadName,
    #[error("a machine has 1 to {MAX_GRANTS} grants; give a group a range of ports in place of several groups")]
    BadGrants,
    #[error("there are {MAX_MACHINES} machines already; `dmux machine remove` makes room")]
    TooManyMachines,
    #[error("{MAX_ISSUERS} gateways have an agent already; `dmux machine remove` makes room")]
    TooManySites,
    #[error("there are {MAX_INVITATIONS} invitations already; `dmux invite withdraw` makes room")]
    TooManyInvitations,
}

/// This module's part of the replicated state.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub(super) struct MachinesState {
    issuers: BTreeMap<GatewayId, Issuer>,
    invitations: BTreeMap<Fingerprint, MachineInvitation>,
    by_key: BTreeMap<Fingerprint, Machine>,
    /// The number that a joining machine had last. The search for a free one starts after it, so that an inner address
    /// is used again as late as possible.
    last_number: u16,
    /// Who has the token of each invitation. Invitations from before format version 25 have no entry.
    #[serde(default)]
    token_holders: BTreeMap<Fingerprint, TokenHolders>,
    #[serde(default)]
    removed: BTreeMap<Fingerprint, RemovedMachine>,
    /// The issuers of removed gateways, and replaced issuers. The oldest is the first.
    #[serde(default)]
    retired_issuers: Vec<Issuer>,
    #[serde(default)]
    hosts: BTreeMap<GatewayId, GatewayHost>,
}

impl MachinesState {
    /// Takes a gateway away from the machine that runs it. A machine without any other grant is forgotten.
    fn take_gateway_grant(&mut self, gateway: GatewayId) {
        for machine in self.by_key.values_mut() {
            machine.grants.remove(&Grant::Site { gateway });
        }
        self.by_key.retain(|_, machine| !machine.grants.is_empty());
    }
}

#[doc(hidden)]
impl Model {
    /// All machines by their keys, with the revoked ones.
    pub fn machines(&self) -> &BTreeMap<Fingerprint, Machine> {
        &self.state.machines.by_key
    }

    /// The machines whose keys are not revoked.
    pub fn trusted_machines(&self) -> impl Iterator<Item = &Machine> {
        let trusted = self.machines().iter().filter(|(key, _)| !self.is_key_refused(key));
        trusted.map(|(_, machine)| machine)
    }

    /// The address under which *public groups* are stored: those that gateways without anycast offer at the public
    /// address of their own machine.
    pub fn public_group_address(&self) -> Ipv4Addr {
        Ipv4Addr::from_bits(self.config().dmux_prefix.address().to_bits() | PUBLIC_GROUP_HOST)
    }

    pub(super) fn change_machines(&mut self, at: u64, change: &MachineChange) -> Result<Reply, Refusal> {
        match change {
            MachineChange::PutIssuer { gateway, issuer } => self.put_issuer(at, *gateway, issuer)?,
            MachineChange::Invite { id, invitation } => self.state.machines.add_invitation(at, *id, invitation)?,
            MachineChange::Withdraw { id } => self.state.machines.withdraw_invitation(id),
            MachineChange::Join { id, key, public_key, name } => self.join(at, *id, *key, *public_key, name)?,
        }
        Ok(Reply::Done)
    }
}
