//! Names that operators give to objects.

use dmux_raft_store::Store;
use dmux_wire::GatewayId;
use dmux_wire::text::is_printable;

use crate::model::{Fingerprint, Model};
use crate::replicated::Replicated;

/// The gateways as commands and files name them.
pub(super) struct GatewayNames(dmux_api::GatewayNames);

impl GatewayNames {
    pub fn of(model: &Model) -> Self {
        Self(dmux_api::GatewayNames::new(model.gateways().map(|gateway| (gateway.id.0.into(), gateway.name.clone()))))
    }

    pub fn name(&self, gateway: GatewayId) -> String {
        self.0.name(gateway.0.into())
    }

    /// The error is a message for the user.
    pub fn id(&self, text: &str) -> Result<GatewayId, String> {
        let id = self.0.id(text)?;
        let known = u16::try_from(id).ok().filter(|_| self.0.ids().any(|known| known == id));
        known.map(GatewayId).ok_or_else(|| format!("there is no gateway {id}; `dmux get gateways` lists all"))
    }
}

/// The name of one gateway for a message.
pub(super) fn gateway_name(store: &Store<Replicated>, gateway: GatewayId) -> String {
    store.read(|r| GatewayNames::of(r).name(gateway))
}

/// The start of an invitation's id, by which operators know it.
pub(super) fn invitation_name(id: &Fingerprint) -> String {
    format!("{:.8}", id.to_string())
}

/// Refuses a new name with control characters. The state machine cannot do this, because its log may have such names.
pub(super) fn check_name(name: &str, before: Option<&str>) -> Result<(), String> {
    if name.chars().all(is_printable) || before == Some(name) {
        return Ok(());
    }
    Err(format!("the name {name:?} has control characters; use printable ones only"))
}
