//! Registrations that a gateway accepts without a quorum.

use super::*;
use crate::internal::Provisional;
use crate::model::Level;

/// A replica without the router, a copy with its provisional registration, and that registration.
fn accepted() -> (Site, Provisional, Registration) {
    let (mut other, mut router, authority) = setup();
    other.register(&mut router);
    let registration = other.registered().unwrap().clone();
    let mut site = Site::new(&authority);
    site.apply(&Command::RaiseLevel { level: Level::V16 });
    let mut provisional = Provisional::default();
    let mut copy = site.model.clone();
    let command = Command::Register { at: 0, registration: registration.clone() };
    let (key, reply) = provisional.accept(&mut copy, 0, &command).unwrap();
    assert!(reply.refusal().is_none() && copy.registration(&key).is_some());
    assert_eq!(copy.applied(), site.model.applied());
    (site, provisional, registration)
}

#[test]
fn a_registration_is_proposed_until_the_replica_has_it() {
    let (mut site, mut provisional, registration) = accepted();
    assert_eq!(provisional.due(&site.model, ms(0), 0).len(), 1);
    assert!(provisional.due(&site.model, ms(1_000), 0).is_empty());
    assert!(provisional.rebase(&site.model, 0).is_some_and(|copy| copy.registration(&key()).is_some()));
    for command in provisional.due(&site.model, ms(2_000), 0) {
        site.apply(&command);
    }
    assert_eq!(site.registered(), Some(&registration));
    assert!(provisional.rebase(&site.model, 0).is_none() && provisional.is_empty());
}

#[test]
fn a_later_registration_at_another_gateway_replaces_it() {
    let (mut site, mut provisional, registration) = accepted();
    let later = Registration { gateway: THERE, sequence: registration.sequence + 1, ..registration };
    site.apply(&Command::Register { at: 0, registration: later });
    assert!(provisional.rebase(&site.model, 0).is_none());
}

#[test]
fn a_revocation_ends_it() {
    let (mut site, mut provisional, registration) = accepted();
    site.apply(&Command::Revoke { at: 0, fingerprint: registration.chain[0], note: String::new() });
    assert!(provisional.rebase(&site.model, 0).is_none());
}

#[test]
fn a_move_from_another_gateway_is_excused() {
    let (mut site, mut provisional, registration) = accepted();
    let earlier = Registration { gateway: THERE, sequence: registration.sequence - 10, ..registration };
    site.apply(&Command::Register { at: 0, registration: earlier });
    let commands = provisional.due(&site.model, ms(0), 0);
    assert!(matches!(commands[..], [Command::AdoptExcused { gateway: HERE, .. }]), "{commands:?}");
}

#[test]
fn a_move_ends_with_its_own_attributes_if_the_previous_gateway_records_a_change_first() {
    let (mut site, mut provisional, registration) = accepted();
    let earlier = Registration { gateway: THERE, sequence: registration.sequence - 10, ..registration.clone() };
    site.apply(&Command::Register { at: 0, registration: earlier.clone() });
    let adoption = provisional.due(&site.model, ms(0), 0);
    let draining = Registration { sequence: earlier.sequence + 1, draining: Some(0), ..earlier };
    site.apply(&Command::Register { at: 0, registration: draining });
    site.apply(&adoption[0]);
    assert!(provisional.rebase(&site.model, 0).is_some());
    for command in provisional.due(&site.model, ms(2_000), 0) {
        site.apply(&command);
    }
    assert_eq!(site.registered(), Some(&registration));
}

#[test]
fn a_router_that_leaves_is_never_proposed() {
    let (site, mut provisional, _) = accepted();
    assert!(provisional.withdraw(&site.model, HERE, &key()));
    assert!(provisional.due(&site.model, ms(0), 0).is_empty());
}
