//! The right of a joined machine to be a backend server (*member*) of an anycast group: its withdrawal, and its
//! enforcement.
//!
//! That right is one of the machine's *grants*, and the machine has a certificate for it. It keeps the certificate
//! until that expires, and may ignore a withdrawal. So the controller also asks [`MemberGrants`] about each member,
//! after the certificate has been verified.
//!
//! ```text
//!  Command::WithdrawGroup ──▶ Machine::grants ──follow──▶ MemberGrants ──permits──▶ joins, renewals, present members
//! ```
//!
//! A withdrawal also ends the invitations by whose tokens the machine could get the grant back.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

use super::{Grant, Machine};
use crate::model::{Fingerprint, GroupAddress, Model, Refusal, Reply};

impl Model {
    /// The invitations by which a machine could get the grant of a group back. `None` if it does not have the grant.
    pub(super) fn check_withdrawal(
        &self,
        key: &Fingerprint,
        group: GroupAddress,
    ) -> Result<Option<BTreeSet<Fingerprint>>, Refusal> {
        if self.state.machines.is_removed(key) {
            return Err(Refusal::MachineRemoved);
        }
        let Some(machine) = self.machines().get(key) else {
            return Err(Refusal::NoSuchMachine);
        };

        let grant = Grant::Member { group };
        if !machine.grants.contains(&grant) {
            return Ok(None);
        }
        // A machine without grants would keep its tunnels, and have no purpose.
        if machine.grants.len() == 1 {
            return Err(Refusal::LastGrant);
        }

        let mut ways_back = self.invitations_known_to(key);
        ways_back.retain(|id| self.machine_invitations().get(id).is_some_and(|known| known.grants.contains(&grant)));
        Ok(Some(ways_back))
    }

    /// Takes the grant of a group from a machine. Changes nothing if the machine does not have it.
    pub(in crate::model) fn withdraw_group(
        &mut self,
        key: &Fingerprint,
        group: GroupAddress,
    ) -> Result<Reply, Refusal> {
        let Some(ways_back) = self.check_withdrawal(key, group)? else {
            return Ok(Reply::Done);
        };

        let state = &mut self.state.machines;
        for id in &ways_back {
            state.withdraw_invitation(id);
        }
        if let Some(machine) = state.by_key.get_mut(key) {
            machine.grants.remove(&Grant::Member { group });
        }
        Ok(Reply::Done)
    }
}

/// The groups that each joined machine may serve, indexed because every renewal of a member asks for them.
#[derive(Debug, Default)]
pub struct MemberGrants {
    /// The machines from which the index was made, only to notice their changes.
    machines: BTreeMap<Fingerprint, Machine>,
    by_address: BTreeMap<Ipv4Addr, BTreeSet<GroupAddress>>,
}

impl MemberGrants {
    /// Reads a changed state. Returns whether its machines differ from those of the last call.
    pub fn follow(&mut self, model: &Model) -> bool {
        if *model.machines() == self.machines {
            return false;
        }

        self.machines.clone_from(model.machines());
        self.by_address.clear();
        for machine in self.machines.values() {
            let groups = machine.grants.iter().filter_map(Grant::group).collect();
            self.by_address.insert(machine.address(), groups);
        }
        true
    }

    /// Whether a server may be a member of a group. For a server that is no joined machine, its certificate alone
    /// decides.
    pub fn permits(&self, server: Ipv4Addr, group: GroupAddress) -> bool {
        self.by_address.get(&server).is_none_or(|groups| groups.contains(&group))
    }
}
