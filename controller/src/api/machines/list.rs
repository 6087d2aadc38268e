//! The answer to `GetMachines`: the machines and invitations of the replicated state, with the traffic at all gateways.
//!
//! A machine is a host that has joined with a token, and an invitation is the record of such a token. Both have grants,
//! which say what the machine may be.
//!
//! A machine has a WireGuard tunnel to each gateway, and each gateway's agent, the daemon that has the tunnels, counts
//! only the traffic of its own tunnels. So the controller that an operator asks adds the other controllers' counts to
//! its own. It shows each machine with the gateway whose tunnel the machine uses most.

use std::collections::BTreeMap;
use std::time::Duration;

use dmux_api::v1::machines_client::MachinesClient;
use dmux_api::v1::{self, GetRequest};
use dmux_wire::GatewayId;

use crate::api::names::{GatewayNames, invitation_name};
use crate::api::other_controllers::CallError;
use crate::api::services::GroupsService;
use crate::calls::PeerChannel;
use crate::internal::machines::{MachinesView, TokenMaker};
use crate::internal::model::{Fingerprint, Model};
use crate::machines::{Grant, MachineInvitation, TunnelReport};

/// Deadline for the traffic counts of another gateway.
const PEER_DEADLINE: Duration = Duration::from_secs(2);

/// An invitation without its token.
pub(super) fn invitation_message(
    id: &Fingerprint,
    invitation: &MachineInvitation,
    maker: Option<&TokenMaker>,
    names: &GatewayNames,
) -> v1::MachineInvitation {
    let made_by = match maker {
        Some(TokenMaker::Gateway(gateway)) => format!("gateway {}", names.name(*gateway)),
        Some(TokenMaker::Operator { name, .. }) => format!("operator {name}"),
        None => String::new(),
    };
    v1::MachineInvitation {
        id: invitation_name(id),
        grants: invitation.grants.iter().map(Grant::to_string).collect(),
        expires_at_ms: invitation.expires_at,
        uses_left: invitation.uses_left,
        token: String::new(),
        made_by,
    }
}

/// The list with the traffic of the tunnels at gateway `own`. Its machines are sorted by name.
pub(super) fn own_list(model: &Model, own: GatewayId, tunnels: &[TunnelReport], unix_ms: u64) -> v1::MachineList {
    let view = MachinesView(model);
    let mut list =
        v1::MachineList { public_group_address: model.public_group_address().to_string(), ..Default::default() };

    let tunnels: BTreeMap<_, _> = tunnels.iter().map(|tunnel| (tunnel.machine, tunnel)).collect();
    for (key, machine) in model.machines() {
        let mut message = v1::Machine {
            name: machine.name.clone(),
            address: machine.address().to_string(),
            grants: machine.grants.iter().map(Grant::to_string).collect(),
            fingerprint: key.to_string(),
            revoked: model.revoked(&[*key]).is_some(),
            ..Default::default()
        };
        if let Some(tunnel) = tunnels.get(&machine.address()) {
            message.source = tunnel.source.map(|source| source.to_string()).unwrap_or_default();
            message.sent_bytes = tunnel.sent;
            message.received_bytes = tunnel.received;
        }
        // A machine that is itself a gateway is shown with that gateway.
        if let Some(gateway) = machine.gateway() {
            message.gateway = gateway.0.into();
        } else if TunnelUse::of(&message) != TunnelUse::default() {
            message.gateway = own.0.into();
        }
        list.machines.push(message);
    }
    list.machines.sort_by(|a, b| a.name.cmp(&b.name));

    for (key, removed) in view.removed() {
        list.removed.push(v1::Machine {
            name: removed.name.clone(),
            address: removed.address().to_string(),
            fingerprint: key.to_string(),
            ..Default::default()
        });
    }

    let names = GatewayNames::of(model);
    for (id, invitation) in view.open_invitations(unix_ms) {
        list.invitations.push(invitation_message(id, invitation, view.maker(id), &names));
    }
    list
}

/// Adds the traffic at the other gateways to a list, and names those that do not answer.
pub(super) async fn add_other_gateways(cluster: &GroupsService, list: &mut v1::MachineList) {
    let names = cluster.store.read(|r| GatewayNames::of(r));
    let request = GetRequest { local: true, ..GetRequest::default() };
    let mut busiest: Vec<_> = list.machines.iter().map(TunnelUse::of).collect();
    for (gateway, answer) in cluster.call_other_gateways(PEER_DEADLINE, |_, peer| list_of(peer, request)).await {
        match answer {
            Ok(theirs) => add_traffic(&mut list.machines, &mut busiest, &theirs.machines),
            Err(why) => list.silent.push(format!("the traffic at gateway {} is missing: {why}", names.name(gateway))),
        }
    }
}

/// The list of another controller.
pub(super) async fn list_of(peer: PeerChannel, request: GetRequest) -> Result<v1::MachineList, CallError> {
    Ok(MachinesClient::new(peer).get_machines(request).await?.into_inner())
}

/// How much a machine uses its tunnel to one gateway. Earlier fields count more.
///
/// A machine has tunnels to several gateways, and does not report which of them it prefers.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
struct TunnelUse {
    is_connected: bool,
    bytes: u64,
}

impl TunnelUse {
    /// `machine` is from the list of a single gateway.
    fn of(machine: &v1::Machine) -> Self {
        Self {
            is_connected: !machine.source.is_empty(),
            bytes: machine.sent_bytes.saturating_add(machine.received_bytes),
        }
    }
}

/// Adds the counts of one other gateway. `busiest` has, for each machine, the use of its busiest tunnel so far, whose
/// gateway is in the machine's field `gateway`.
fn add_traffic(machines: &mut [v1::Machine], busiest: &mut [TunnelUse], at_other_gateway: &[v1::Machine]) {
    // By key, because a replica that is behind may still have a removed machine of the same name.
    let by_key: BTreeMap<_, _> = at_other_gateway.iter().map(|theirs| (theirs.fingerprint.as_str(), theirs)).collect();
    for (machine, busiest) in machines.iter_mut().zip(busiest) {
        let Some(theirs) = by_key.get(machine.fingerprint.as_str()) else { continue };
        machine.sent_bytes = machine.sent_bytes.saturating_add(theirs.sent_bytes);
        machine.received_bytes = machine.received_bytes.saturating_add(theirs.received_bytes);
        if machine.source.is_empty() {
            machine.source.clone_from(&theirs.source);
        }

        // Controllers of earlier releases name no gateway.
        if theirs.gateway != 0 && TunnelUse::of(theirs) > *busiest {
            *busiest = TunnelUse::of(theirs);
            machine.gateway = theirs.gateway;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const CONNECTED: &str = "203.0.113.9:4000";
    const SILENT: &str = "";

    fn seen_at(gateway: u32, source: &str, sent_bytes: u64) -> v1::Machine {
        v1::Machine { gateway, source: source.into(), sent_bytes, ..Default::default() }
    }

    #[test]
    fn a_machine_is_at_the_gateway_of_its_busiest_tunnel_that_is_up() {
        let mut machines = [seen_at(1, CONNECTED, 300)];
        let mut busiest = [TunnelUse::of(&machines[0])];
        for theirs in [seen_at(2, SILENT, 9000), seen_at(3, CONNECTED, 500), seen_at(4, CONNECTED, 400)] {
            add_traffic(&mut machines, &mut busiest, &[theirs]);
        }
        assert_eq!(machines[0].gateway, 3);
    }
}
