//! The *join* of a machine: it presents its key and the token of an invitation, and becomes a part of the network.
//!
//! It gets the invitation's *grants*, which are the roles that it may have. A new machine also gets a unique name, and
//! a number that determines its *inner address*, the one inside the network's tunnels. A machine that has joined before
//! keeps both, and only gains grants.
//!
//! [`Model::check_join`] computes the result without changing anything, so the API can call it before it proposes the
//! command. In both methods `id` is the hash of the token, and `key` the fingerprint of the machine's key.

use std::collections::BTreeSet;

use dmux_wire::GatewayId;

use super::grant::NEXT_FREE_GATEWAY;
use super::{
    FIRST_GATEWAY_NUMBER, Grant, Grants, MAX_GRANTS, MAX_ISSUERS, MAX_MACHINES, MAX_NAME, Machine, MachineRefusal,
};
use crate::model::{Fingerprint, Model};

/// Checks a name that a machine asks for.
pub fn check_machine_name(name: &str) -> Result<(), MachineRefusal> {
    let is_plain = name.chars().all(|c| c.is_ascii_alphanumeric() || "-_.".contains(c));
    if !is_plain || !(1..=MAX_NAME).contains(&name.len()) {
        return Err(MachineRefusal::BadName);
    }
    Ok(())
}

#[doc(hidden)]
impl Model {
    /// The machine after its join. `None` if it has the grants already, so that a join can be repeated.
    pub fn check_join(
        &self,
        at: u64,
        id: Fingerprint,
        key: Fingerprint,
        (public_key, name): ([u8; 32], &str),
    ) -> Result<Option<Machine>, MachineRefusal> {
        let Some(invitation) = self.machine_invitations().get(&id) else {
            return Err(MachineRefusal::UnknownToken);
        };
        if self.is_key_refused(&key) {
            return Err(MachineRefusal::Revoked);
        }

        let known = self.machines().get(&key);
        let mut machine = match known {
            Some(known) => known.clone(),
            None => self.new_machine(public_key, name)?,
        };
        for grant in &invitation.grants {
            self.add_grant(&mut machine, grant)?;
        }

        // A repeated join gains nothing, so its token may be used up or expired.
        if known == Some(&machine) {
            return Ok(None);
        }

        if invitation.uses_left == 0 {
            return Err(MachineRefusal::UsedToken);
        }
        if invitation.expires_at <= at {
            return Err(MachineRefusal::ExpiredToken);
        }
        if machine.grants.len() > MAX_GRANTS {
            return Err(MachineRefusal::BadGrants);
        }
        Ok(Some(machine))
    }

    /// Applies a join, and counts it as a use of the invitation.
    pub(super) fn join(
        &mut self,
        at: u64,
        id: Fingerprint,
        key: Fingerprint,
        public_key: [u8; 32],
        name: &str,
    ) -> Result<(), MachineRefusal> {
        let Some(machine) = self.check_join(at, id, key, (public_key, name))? else { return Ok(()) };

        let state = &mut self.state.machines;
        if let Some(gateway) = machine.gateway() {
            // A gateway has one machine. It may have joined before, with a key that it has lost.
            state.take_gateway_grant(gateway);
        }
        state.use_invitation(&id, key);
        state.last_number = machine.number;
        state.by_key.insert(key, machine);
        Ok(())
    }

    fn add_grant(&self, machine: &mut Machine, grant: &Grant) -> Result<(), MachineRefusal> {
        // A machine runs one gateway at most.
        if grant.gateway().is_some() && machine.gateway().is_some() {
            return Ok(());
        }

        if grant.gateway() == Some(NEXT_FREE_GATEWAY) {
            machine.grants.insert(Grant::Site { gateway: self.next_gateway_id()? });
        } else {
            machine.grants.insert(grant.clone());
        }
        Ok(())
    }

    /// A machine without grants.
    fn new_machine(&self, public_key: [u8; 32], name: &str) -> Result<Machine, MachineRefusal> {
        check_machine_name(name)?;
        if self.trusted_machines().count() >= MAX_MACHINES {
            return Err(MachineRefusal::TooManyMachines);
        }
        let number = self.next_machine_number().ok_or(MachineRefusal::TooManyMachines)?;

        // The longer name is free, because no machine can ask for a name with `+`.
        let is_taken = self.machines().values().any(|machine| machine.name == name);
        let name = if is_taken { format!("{name}+{number}") } else { name.to_owned() };
        Ok(Machine { name, number, public_key, grants: Grants::new() })
    }

    /// The first free number after the one that was assigned last, with wrap-around.
    fn next_machine_number(&self) -> Option<u16> {
        let state = &self.state.machines;
        let mut taken: BTreeSet<_> = state.by_key.values().map(|machine| machine.number).collect();
        // Certificates, filters and settings may still name the address of a removed machine.
        taken.extend(state.removed.values().map(|removed| removed.number));

        // The numbers from `FIRST_GATEWAY_NUMBER` on give the inner addresses of gateways.
        let after_the_last = state.last_number + 1..FIRST_GATEWAY_NUMBER;
        after_the_last.chain(1..FIRST_GATEWAY_NUMBER).find(|number| !taken.contains(number))
    }

    /// An id that no gateway and no Raft node has had, because a joined gateway uses its id for both.
    fn next_gateway_id(&self) -> Result<GatewayId, MachineRefusal> {
        // Each joined gateway runs CAs (an issuer), and controllers trust only a limited number of those.
        if self.trusted_machines().filter_map(Machine::gateway).count() >= MAX_ISSUERS {
            return Err(MachineRefusal::TooManySites);
        }

        // The owner of a switch stays in the state when its gateway is removed, so the owners show the past ids too.
        let mut highest: u64 = 0;
        for (gateway, owner) in &self.state.owners {
            highest = highest.max(owner.node).max(u64::from(gateway.0));
        }
        for gateway in self.machines().values().filter_map(Machine::gateway) {
            highest = highest.max(u64::from(gateway.0));
        }
        let first = u16::try_from(highest.saturating_add(1)).map_err(|_| MachineRefusal::TooManySites)?;

        // A removed machine may have had a node without ever owning a switch.
        let removed: BTreeSet<_> = self.state.machines.removed.values().filter_map(|removed| removed.gateway).collect();
        let free = (first..FIRST_GATEWAY_NUMBER).map(GatewayId).find(|id| !removed.contains(id));
        free.ok_or(MachineRefusal::TooManySites)
    }
}
