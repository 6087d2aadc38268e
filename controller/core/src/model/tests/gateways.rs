//! Gateway ownership and draining, and events without a penalty, from format version 16 on.

use super::*;

fn log() -> Log {
    let mut log = Log::new();
    assert_eq!(log.apply(Command::RaiseLevel { level: Level::V16 }), Reply::Done);
    log
}

#[test]
fn only_the_owning_node_can_change_a_gateway() {
    let mut log = log();
    let put = |node| Command::PutGateway { at: 0, gateway: Gateway { node, name: "copied".into(), ..gateway(1) } };
    let claim = |node| Command::ClaimSwitch { at: 0, gateway: G1, node, claim: node };
    let hand_over = |from, to| Command::HandOver { at: 0, gateway: G1, from, to };
    assert_eq!(log.apply(claim(1)), Reply::Claimed { epoch: 1 });
    let before = log.model.clone();
    let taken = |node| Refusal::GatewayTaken { gateway: G1, node };
    for command in [put(4), claim(4), hand_over(2, 4)] {
        assert_eq!(refused(log.apply(command)), taken(1));
    }
    assert_eq!(log.model.gateway(G1), before.gateway(G1));
    assert_eq!(log.model.owner(G1), before.owner(G1));
    assert_eq!(log.apply(put(1)), Reply::Done, "its own node may change it");

    assert_eq!(log.apply(hand_over(1, 4)), Reply::Done);
    assert!(log.model.is_held_by(G1, 4));
    assert_eq!(refused(log.apply(claim(1))), taken(4));
    assert_eq!(log.apply(claim(4)), Reply::Claimed { epoch: 2 });
    let nowhere = Command::HandOver { at: 0, gateway: GatewayId(9), from: 1, to: 4 };
    assert_eq!(refused(log.apply(nowhere)), Refusal::UnknownGateway(GatewayId(9)));
}

#[test]
fn a_gateway_is_drained_until_an_operator_ends_it_or_it_is_removed() {
    let mut log = Log::new();
    let drain = |gateway, draining| Command::DrainGateway { at: 0, gateway, draining };
    let nowhere = GatewayId(9);
    assert_eq!(refused(log.apply(drain(nowhere, true))), Refusal::UnknownGateway(nowhere));
    assert!(!log.model.is_gateway_drained(nowhere));

    let before = log.model.applied();
    assert_eq!(log.apply(drain(G2, true)), Reply::Done);
    assert_eq!(log.model.changes_after(before).unwrap(), [Change::Gateway(G2)]);
    assert_eq!([G1, G2].map(|id| log.model.is_gateway_drained(id)), [false, true]);
    assert_eq!(log.apply(drain(G2, false)), Reply::Done);
    assert!(!log.model.is_gateway_drained(G2));

    assert_eq!(log.apply(drain(G2, true)), Reply::Done);
    assert_eq!(log.apply(Command::RemoveGateway { at: 0, gateway: G2 }), Reply::Done);
    assert_eq!(log.apply(Command::PutGateway { at: 0, gateway: gateway(2) }), Reply::Done);
    assert!(!log.model.is_gateway_drained(G2), "a new gateway with the same id");
}

#[test]
fn gateways_can_be_drained_from_format_version_20_on() {
    let drain = Command::DrainGateway { at: 0, gateway: G1, draining: true };
    let refused = encode(&drain, Level::V19, Vec::new()).unwrap_err();
    assert!(refused.to_string().contains("has no Command::DrainGateway: upgrade all controllers first"), "{refused}");
    let bytes = encode(&drain, Level::V20, Vec::new()).unwrap();
    assert_eq!(decode::<Command>(&bytes, Level::V20), Ok(drain));
}

#[test]
fn excused_expiries_and_moves_are_not_flaps() {
    let mut log = log();
    let a = registration(1, 7, G1, 10);
    log.router(a.clone());
    log.apply(Command::ExpireExcused { at: 2_000, key: a.key, gateway: G1, sequence: 10 });
    assert_eq!(log.model.registrations().len(), 0);
    assert_eq!(log.model.penalty(&a.key, 2_000), None);
    log.router(Registration { sequence: 11, ..a.clone() });
    log.apply(Command::Expire { at: 2_000, key: a.key, gateway: G1, sequence: 11 });
    assert_eq!(log.model.penalty(&a.key, 2_000).unwrap().flaps, 1);
}

#[test]
fn a_return_after_an_outage_has_no_penalty() {
    let mut log = log();
    let a = registration(1, 7, G1, 10);
    log.router(a.clone());
    let adopt = |gateway, sequence| Command::Adopt { at: 2_000, key: a.key, gateway, sequence };
    for turn in 0..10 {
        log.apply(Command::AdoptExcused { at: 2_000, key: a.key, gateway: G2, sequence: 11 + 2 * turn });
        log.apply(adopt(G1, 12 + 2 * turn));
    }
    assert_eq!(log.model.penalty(&a.key, 2_000), None);
    assert_eq!(log.model.moved_at(&a.key), Some(2_000));
    log.apply(adopt(G2, 99));
    assert_eq!(log.model.penalty(&a.key, 2_000).unwrap().flaps, 1, "no gateway had an outage");
}

#[test]
fn clearing_a_penalty_ends_the_suppression() {
    let mut log = log();
    let a = registration(1, 7, G1, 10);
    for turn in 0..4 {
        log.router(Registration { sequence: 10 + 2 * turn, ..a.clone() });
        log.apply(Command::Deregister { at: 1_000, key: a.key, sequence: 11 + 2 * turn });
    }
    assert!(log.model.suppressed_until(&a.key, 1_000).is_some());
    let before = log.model.applied();
    assert_eq!(log.apply(Command::ClearPenalty { at: 1_000, key: a.key }), Reply::Done);
    assert_eq!((log.model.penalty(&a.key, 1_000), log.model.suppressed(1_000).count()), (None, 0));
    assert_eq!(log.model.changes_after(before).unwrap(), [Change::Registration(a.key)]);
}
