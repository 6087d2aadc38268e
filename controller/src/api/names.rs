//! The names of gateways, invitations and other objects, as requests give them and messages show them.
//!
//! A gateway is a switch with its controller, and is stored by a numeric id. An invitation is the cluster's record of a
//! token with which a machine may join.

use dmux_raft_store::Store;
use dmux_wire::GatewayId;
use dmux_wire::text::is_printable;
use thiserror::Error;

use crate::internal::model::{Fingerprint, Model};
use crate::replicated::Replicated;

/// The reason why a text names no gateway of the cluster.
#[derive(Debug, Error)]
pub(super) enum UnknownGateway {
    /// The text is neither a number nor the name of exactly one gateway. The message is that of `dmux_api`.
    #[error("{0}")]
    Name(String),
    #[error("there is no gateway {0}; `dmux get gateways` lists all")]
    Id(u32),
}

/// A new name that could disturb an operator's terminal.
#[derive(Debug, Error)]
#[error("the name {0:?} has control characters; use printable ones only")]
pub(super) struct UnprintableName(String);

/// The gateways as commands and files name them.
pub(super) struct GatewayNames(dmux_api::GatewayNames);

impl GatewayNames {
    pub fn of(model: &Model) -> Self {
        Self(dmux_api::GatewayNames::new(model.gateways().map(|gateway| (gateway.id.0.into(), gateway.name.clone()))))
    }

    /// The text by which a message names this gateway.
    pub fn name(&self, gateway: GatewayId) -> String {
        self.0.name(gateway.0.into())
    }

    /// The gateway with this name, or with this id in decimal.
    pub fn id(&self, text: &str) -> Result<GatewayId, UnknownGateway> {
        let id = self.0.id(text).map_err(UnknownGateway::Name)?;
        let is_known = self.0.ids().any(|known| known == id);
        match u16::try_from(id) {
            Ok(id) if is_known => Ok(GatewayId(id)),
            _ => Err(UnknownGateway::Id(id)),
        }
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

/// Refuses a name with control characters, unless the object had that name `before`. The replicated state machine
/// cannot check this: its log may have such names from earlier releases, and must replay with the same results.
pub(super) fn check_name(name: &str, before: Option<&str>) -> Result<(), UnprintableName> {
    if name.chars().all(is_printable) || before == Some(name) {
        return Ok(());
    }
    Err(UnprintableName(name.to_owned()))
}
