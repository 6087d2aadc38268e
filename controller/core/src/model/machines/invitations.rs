//! Invitations, and who may have their tokens.
//!
//! An operator makes an *invitation*, and gets a secret *token* for it. A *machine* is a host that presents the token
//! and its own key. It joins the network, and gets the invitation's *grants*: the roles that it may have, such as that
//! of a gateway. The cluster stores only the hash of the token, which is the invitation's id.
//!
//! A token admits any new key. So revoking or removing a machine is worth nothing unless the tokens that it may have
//! end with it. [`MachinesState::may_have_token`] decides which those are. If in doubt, it ends too many.

use std::collections::{BTreeMap, BTreeSet};

use dmux_wire::GatewayId;
use serde::{Deserialize, Serialize};

use super::{Grant, Grants, MAX_GRANTS, MAX_INVITATIONS, MachineRefusal, MachinesState};
use crate::model::{Fingerprint, Model, Refusal, Reply};

/// What a token grants, and for how long. The cluster knows it by the hash of the token's secret.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MachineInvitation {
    pub grants: Grants,
    /// Ms since the Unix epoch.
    pub expires_at: u64,
    pub uses_left: u32,
}

impl MachineInvitation {
    /// Whether a further machine can join by it at this time.
    pub(super) fn is_open(&self, at: u64) -> bool {
        self.uses_left > 0 && at < self.expires_at
    }
}

/// Who has asked for a token, as the proposing controller states it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum TokenMaker {
    /// A user of this gateway's local API.
    Gateway(GatewayId),
    /// A remote operator, with the key and the name in the certificate.
    Operator { key: Fingerprint, name: String },
}

/// Those who are known to have a token.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct TokenHolders {
    pub(super) maker: TokenMaker,
    /// The keys of the machines that have joined by the token. Empty once the token is used up.
    users: BTreeSet<Fingerprint>,
}

impl TokenHolders {
    fn include(&self, key: &Fingerprint) -> bool {
        let is_maker = matches!(&self.maker, TokenMaker::Operator { key: maker, .. } if maker == key);
        is_maker || self.users.contains(key)
    }
}

impl MachinesState {
    /// Adds an invitation. A known one stays as it is, so that a repeated command restores no uses.
    pub(super) fn add_invitation(
        &mut self,
        at: u64,
        id: Fingerprint,
        invitation: &MachineInvitation,
    ) -> Result<(), MachineRefusal> {
        if !(1..=MAX_GRANTS).contains(&invitation.grants.len()) {
            return Err(MachineRefusal::BadGrants);
        }

        // Closed invitations stay while there is room, so that a refusal can name its cause.
        if self.invitations.len() >= MAX_INVITATIONS {
            self.invitations.retain(|_, known| known.is_open(at));
            self.token_holders.retain(|id, _| self.invitations.contains_key(id));
        }
        if self.invitations.len() >= MAX_INVITATIONS {
            return Err(MachineRefusal::TooManyInvitations);
        }

        self.invitations.entry(id).or_insert_with(|| invitation.clone());
        Ok(())
    }

    /// Counts the join of the machine with this key.
    pub(super) fn use_invitation(&mut self, id: &Fingerprint, key: Fingerprint) {
        let Some(invitation) = self.invitations.get_mut(id) else { return };
        debug_assert!(invitation.uses_left > 0, "`check_join` refuses a used token");
        invitation.uses_left -= 1;

        let Some(holders) = self.token_holders.get_mut(id) else { return };
        if invitation.uses_left == 0 {
            holders.users.clear();
        } else {
            holders.users.insert(key);
        }
    }

    /// Ends an invitation.
    pub(super) fn withdraw_invitation(&mut self, id: &Fingerprint) {
        self.invitations.remove(id);
        self.token_holders.remove(id);
    }

    /// Ends the invitations that users of a gateway's local API have made. This is part of removing the gateway.
    pub(super) fn withdraw_made_at(&mut self, gateway: GatewayId) {
        let made_there = self.token_holders.iter().filter(|(_, holders)| holders.maker == TokenMaker::Gateway(gateway));
        let ids: Vec<_> = made_there.map(|(id, _)| *id).collect();
        for id in ids {
            // A used-up invitation stays, as in `invitations_known_to`.
            if self.invitations.get(&id).is_some_and(|invitation| invitation.uses_left > 0) {
                self.withdraw_invitation(&id);
            }
        }
    }

    /// Whether the holder of a key may have the token of an invitation.
    fn may_have_token(&self, key: &Fingerprint, id: &Fingerprint, invitation: &MachineInvitation) -> bool {
        let machine = self.by_key.get(key);

        // A gateway sees the tokens that are made or used at it, and its controller can state any maker.
        if machine.is_some_and(|machine| machine.gateway().is_some()) {
            return true;
        }

        if let Some(holders) = self.token_holders.get(id) {
            return holders.include(key);
        }

        // An invitation of an older format version has no record of its holders. Then the machine's grants show whether
        // it can have made the token or joined by it.
        let Some(machine) = machine else { return false };
        let may_have_made_it = machine.grants.iter().any(Grant::is_admin);
        let may_have_used_it = machine.grants.is_superset(&invitation.grants);
        may_have_made_it || may_have_used_it
    }
}

#[doc(hidden)]
impl Model {
    /// All invitations by their ids, with those that are expired or used up.
    pub fn machine_invitations(&self) -> &BTreeMap<Fingerprint, MachineInvitation> {
        &self.state.machines.invitations
    }

    /// Adds an invitation, and records its maker.
    pub(in crate::model) fn invite_machine(
        &mut self,
        at: u64,
        id: Fingerprint,
        invitation: &MachineInvitation,
        maker: &TokenMaker,
    ) -> Result<Reply, Refusal> {
        self.check_maker(maker)?;

        let state = &mut self.state.machines;
        state.add_invitation(at, id, invitation)?;
        state.token_holders.entry(id).or_insert_with(|| TokenHolders { maker: maker.clone(), users: BTreeSet::new() });
        Ok(Reply::Done)
    }

    /// Refuses a maker that was shut out while its command was on the way to the log.
    fn check_maker(&self, maker: &TokenMaker) -> Result<(), Refusal> {
        match maker {
            TokenMaker::Operator { key, .. } => {
                if self.is_key_refused(key) {
                    return Err(Refusal::Revoked(*key));
                }
            }
            TokenMaker::Gateway(gateway) => {
                self.known_gateway(*gateway)?;
                if self.revoked_gateways().contains(gateway) {
                    return Err(MachineRefusal::Revoked.into());
                }
            }
        }
        Ok(())
    }

    /// The invitations by which the holder of a key might return under another key.
    pub(super) fn invitations_known_to(&self, key: &Fingerprint) -> BTreeSet<Fingerprint> {
        let state = &self.state.machines;
        let mut known = BTreeSet::new();
        for (id, invitation) in &state.invitations {
            // A used token admits nobody, and its machine needs the invitation to repeat an interrupted join.
            if invitation.uses_left > 0 && state.may_have_token(key, id, invitation) {
                known.insert(*id);
            }
        }
        known
    }

    /// Ends the invitations whose tokens the holder of a key may have.
    pub(in crate::model) fn withdraw_invitations_known_to(&mut self, key: &Fingerprint) {
        for id in self.invitations_known_to(key) {
            self.state.machines.withdraw_invitation(&id);
        }
    }
}
