//! Tables of machines, invitations and filters.

use dmux_api::v1::{Filter, Machine, MachineInvitation};
use dmux_controller::machines::Grant;
use serde::Serialize;

use super::Columns;
use crate::input::in_time;
use crate::names::shown_grants;

/// State of a joined machine, the best first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum MachineState {
    Connected,
    /// No gateway has a tunnel to it.
    Silent,
    Revoked,
}

impl MachineState {
    pub(crate) fn of(machine: &Machine) -> Self {
        if machine.revoked {
            Self::Revoked
        } else if machine.source.is_empty() {
            Self::Silent
        } else {
            Self::Connected
        }
    }
}

/// Whether a machine runs a gateway.
pub(crate) fn runs_gateway(machine: &Machine) -> bool {
    let mut grants = machine.grants.iter().filter_map(|text| text.parse::<Grant>().ok());
    grants.any(|grant| grant.gateway().is_some())
}

fn state_text(machine: &Machine) -> &'static str {
    match MachineState::of(machine) {
        MachineState::Revoked => "revoked",
        // A gateway needs no tunnel to itself, and the list of gateways has its state.
        _ if runs_gateway(machine) => "gateway",
        MachineState::Connected => "connected",
        MachineState::Silent => "silent",
    }
}

pub(super) fn machines(list: &[Machine]) -> Columns {
    let mut t = Columns::new(
        &["NAME", "ADDRESS", "GRANTS", "CONNECTED FROM", "BYTES SENT", "BYTES RECEIVED"],
        &["KEY", "GATEWAY", "STATE"],
    );
    for machine in list {
        let source = match machine.source.as_str() {
            _ if machine.revoked => "revoked",
            "" => "-",
            source => source,
        };
        t.row([
            machine.name.clone(),
            machine.address.clone(),
            shown_grants(&machine.grants.join(", ")),
            source.to_owned(),
            machine.sent_bytes.to_string(),
            machine.received_bytes.to_string(),
            machine.fingerprint.clone(),
            if machine.gateway == 0 { "-".to_owned() } else { machine.gateway.to_string() },
            state_text(machine).to_owned(),
        ]);
    }
    t
}

pub(super) fn invitations(list: &[MachineInvitation]) -> Columns {
    let mut t = Columns::new(&["INVITATION", "GRANTS", "USES LEFT", "EXPIRES", "MADE BY"], &["UNIX TIME"]);
    for open in list {
        t.row([
            open.id.clone(),
            shown_grants(&open.grants.join(", ")),
            open.uses_left.to_string(),
            in_time(open.expires_at_ms),
            if open.made_by.is_empty() { "-".to_owned() } else { open.made_by.clone() },
            (open.expires_at_ms / 1000).to_string(),
        ]);
    }
    t
}

pub(super) fn filters(list: &[Filter]) -> Columns {
    let mut t = Columns::new(&["SERVICE", "CLIENTS", "ACTION", "PACKETS"], &["KIND"]);
    for filter in list {
        let kind = if filter.service.contains(':') { "group" } else { "protocol" };
        let action = if filter.allowed() { "allow" } else { "deny" };
        t.row([
            filter.service.clone(),
            filter.clients.clone(),
            action.to_owned(),
            filter.packets.to_string(),
            kind.to_owned(),
        ]);
    }
    t
}
