//! Converts the events of the state machines to the messages that `dmux watch` receives. The event bus calls it.

use dmux_api::states::{GatewayChange, MetalinkChange, RegistrationChange};
use dmux_api::v1;
use dmux_api::v1::event::What;
use dmux_wire::GatewayId;
use dmux_wire::units::counted;

use crate::events::ClusterEvent;
use crate::groups::{MemberChange, MemberState};
use crate::internal::model::{Endpoint, MetalinkId, Registered};
use crate::messages::to_considered;
use crate::selection::Choice;

/// The message for an event. `None` only for a variant that has no arm yet, which the lint prevents.
#[deny(clippy::wildcard_enum_match_arm, reason = "the enum is non-exhaustive, and each variant needs an arm")]
pub(super) fn to_message(event: ClusterEvent) -> Option<What> {
    let message = match event {
        ClusterEvent::Registered(now) => registration(RegistrationChange::Registered, &now, String::new()),
        ClusterEvent::Changed(now, detail) => registration(RegistrationChange::Changed, &now, detail),
        ClusterEvent::Adopted { from, now } => What::Registration(v1::RegistrationEvent {
            previous_gateway: from.0.into(),
            ..registration_event(RegistrationChange::Adopted, &now, format!("previously at gateway {from}"))
        }),
        ClusterEvent::Renewed(now) => registration(RegistrationChange::Renewed, &now, String::new()),
        ClusterEvent::Gone(last) => registration(RegistrationChange::Gone, &last, String::new()),

        ClusterEvent::GatewayAdded(gateway) => gateway_event(GatewayChange::Added, gateway.id, gateway.name),
        ClusterEvent::GatewayChanged(gateway) => gateway_event(GatewayChange::Changed, gateway.id, gateway.name),
        ClusterEvent::GatewayRemoved(gateway) => gateway_event(GatewayChange::Removed, gateway.id, gateway.name),
        ClusterEvent::Reachable(id, is_reachable) => {
            let kind = if is_reachable { GatewayChange::Reachable } else { GatewayChange::Unreachable };
            gateway_event(kind, id, String::new())
        }

        ClusterEvent::Choice { destination, before, now } => {
            let at = |choice: &Option<Choice>| choice.as_ref().map(|choice| choice.gateway.0.into());
            What::Choice(v1::ChoiceEvent {
                protocol: destination.protocol.0.into(),
                provider: destination.provider.0,
                before: at(&before),
                now: at(&now),
                suspect: now.as_ref().is_some_and(|choice| choice.suspect),
            })
        }
        ClusterEvent::Switch { before, now, detail } => {
            What::Switch(v1::SwitchEvent { before: before.to_string(), now: now.to_string(), detail })
        }
        ClusterEvent::Announcement { before, now, detail } => {
            What::Announcement(v1::AnnouncementEvent { before: before.to_string(), now: now.to_string(), detail })
        }
        ClusterEvent::Member(MemberChange { group, member, before, now, .. }) => {
            let text = |state: Option<MemberState>| state.map_or_else(String::new, |state| state.to_string());
            What::Member(v1::MemberEvent {
                group: group.to_string(),
                member: member.to_string(),
                before: text(before),
                now: text(now),
            })
        }

        ClusterEvent::Liveness(key, heard) => What::Liveness(v1::LivenessEvent {
            protocol: key.protocol.0.into(),
            address: key.router.to_string(),
            heard,
        }),
        ClusterEvent::Dampened(key, held_out) => What::Dampening(v1::DampeningEvent {
            protocol: key.protocol.0.into(),
            address: key.router.to_string(),
            held_out,
        }),

        ClusterEvent::Config(version) => What::Config(v1::ConfigEvent { version }),

        ClusterEvent::GivenBack { metalink, endpoint, why } => {
            metalink_event(MetalinkChange::RolledBack, Some(metalink), endpoint, why)
        }
        ClusterEvent::Violation { metalink, endpoint, times } => metalink_event(
            MetalinkChange::Violation,
            metalink,
            endpoint,
            format!("{} since this controller started", counted(times, "time")),
        ),
        _ => return None,
    };
    Some(message)
}

fn gateway_event(kind: GatewayChange, id: GatewayId, name: String) -> What {
    What::GatewayEvent(v1::GatewayEvent { kind: kind.into(), id: id.0.into(), name })
}

fn metalink_event(kind: MetalinkChange, metalink: Option<MetalinkId>, endpoint: Endpoint, detail: String) -> What {
    What::Metalink(v1::MetalinkEvent {
        kind: kind.into(),
        mli: metalink.map_or(0, |metalink| metalink.mli.0),
        port: endpoint.port.into(),
        mac: endpoint.mac.to_string(),
        detail,
    })
}

fn registration(kind: RegistrationChange, registered: &Registered, detail: String) -> What {
    What::Registration(registration_event(kind, registered, detail))
}

fn registration_event(kind: RegistrationChange, registered: &Registered, detail: String) -> v1::RegistrationEvent {
    v1::RegistrationEvent {
        kind: kind.into(),
        protocol: registered.registration.key.protocol.0.into(),
        router: Some(to_considered(registered)),
        detail,
        previous_gateway: 0,
    }
}
