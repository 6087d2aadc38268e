//! Tables of machines, invitations and filters.

use dmux_api::v1::{Filter, Machine, MachineInvitation};

use super::Columns;
use crate::input::in_time;

pub(super) fn machines(list: &[Machine]) -> Columns {
    let mut t =
        Columns::new(&["NAME", "ADDRESS", "GRANTS", "CONNECTED FROM", "BYTES SENT", "BYTES RECEIVED"], &["KEY"]);
    for machine in list {
        let source = match machine.source.as_str() {
            _ if machine.revoked => "revoked",
            "" => "-",
            source => source,
        };
        t.row([
            machine.name.clone(),
            machine.address.clone(),
            machine.grants.join(", "),
            source.to_owned(),
            machine.sent_bytes.to_string(),
            machine.received_bytes.to_string(),
            machine.fingerprint.clone(),
        ]);
    }
    t
}

pub(super) fn invitations(list: &[MachineInvitation]) -> Columns {
    let mut t = Columns::new(&["INVITATION", "GRANTS", "USES LEFT", "EXPIRES", "MADE BY"], &["UNIX TIME"]);
    for open in list {
        t.row([
            open.id.clone(),
            open.grants.join(", "),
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
