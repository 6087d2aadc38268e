//! Metanets with owners that decide about metalinks.

use super::*;

fn wish(bench: &Bench) -> ApprovalRequest {
    let wishes = bench.attachments.open_approval_requests(|_| true);
    assert_eq!(wishes.len(), 1, "{wishes:?}");
    wishes[0].clone()
}

fn pending(kind: &Kind) -> bool {
    matches!(kind, Kind::Pending(pending) if u64::from(pending.retry_after_ms) == RETRY_PENDING.as_millis() as u64)
}

#[test]
fn the_owner_receives_a_request_once_and_may_grant_other_values() {
    let mut bench = setup();
    let mut station = bench.attached(3, 1);
    let connect = station.wish(VOICE, 10, Lease::Short);
    for _ in 0..3 {
        assert!(pending(&bench.asks(&mut station, &connect)));
    }
    let asked: Vec<_> = bench.effects.iter().filter(|e| matches!(e, Effect::Ask(_))).collect();
    assert_eq!(asked.len(), 1);
    let wish = wish(&bench);
    assert_eq!((wish.claim.rate, wish.claim.endpoint, wish.claim.by_operator), (10, station.endpoint(), false));
    assert_eq!(bench.proposals(), 0);

    let grant = Verdict::Grant { rate: 7, lease: LeaseKind::Long };
    let anothers = bench.attachments.on_decision(bench.now, wish.id, |_| false, grant.clone());
    assert_eq!(anothers, Err(DecisionError::NoSuchWish));
    let effects = bench.attachments.on_decision(bench.now, wish.id, |_| true, grant.clone()).unwrap();
    bench.carry_out(effects);
    assert!(bench.effects.contains(&Effect::Close(wish.clone(), ApprovalOutcome::Granted)));
    assert_eq!(bench.attachments.on_decision(bench.now, wish.id, |_| true, grant), Err(DecisionError::NoSuchWish));
    let Kind::Connected(connected) = bench.asks(&mut station, &connect) else { panic!("connected") };
    assert_eq!((connected.metanet, connected.rate, connected.lease), (VOICE, 7, Lease::Long));
    assert!(bench.attachments.open_approval_requests(|_| true).is_empty());
}

/// An endpoint with a metalink of 40 bit/s whose metanet's policy has just changed, and its renewal.
fn after_policy_change(change: impl FnOnce(&mut Metanet, MacAddr)) -> (Bench, Station, Kind) {
    let mut bench = setup();
    bench.does(Command::RaiseLevel { level: crate::model::Level::NEWEST });
    let mut station = bench.attached(3, 1);
    let mli = bench.connected(&mut station, 40).mli;

    let mut metanet = bench.model.metanet(answers::destination(VIDEO)).unwrap().clone();
    change(&mut metanet, station.endpoint().mac);
    bench.does(Command::PutMetanet { at: 0, metanet });
    (bench, station, Kind::Renew(Renew { mli }))
}

#[test]
fn even_an_early_renewal_gets_the_lower_rate() {
    let (mut bench, mut station, renew) =
        after_policy_change(|metanet, _| metanet.admission = Admission::Automatic { up_to: 5 });
    assert!(matches!(bench.asks(&mut station, &renew), Kind::Connected(Connected { rate: 5, .. })));
}

#[test]
fn a_denied_endpoint_gets_no_extension_loses_its_metalink_and_must_ask_the_owner() {
    let (mut bench, mut station, renew) = after_policy_change(|metanet, mac| metanet.deny = [mac].into());
    bench.attachments.set_quorum(false);
    assert_eq!(code(&bench.asks(&mut station, &renew)), RefusalCode::NotAdmitted);

    bench.attachments.set_quorum(true);
    let answers = bench.sends(&mut station, &renew).unwrap();
    assert!(answers.iter().any(|kind| matches!(kind, Kind::Refused(why) if why.code == RefusalCode::NoSuchMetalink)));
    assert_eq!(bench.model.metalinks_of(HERE).count(), 0);

    let connect = station.wish(VIDEO, 10, Lease::Short);
    assert!(pending(&bench.asks(&mut station, &connect)));
}

#[test]
fn a_refusal_is_repeated_until_it_expires() {
    let mut bench = setup();
    let mut station = bench.attached(3, 1);
    let connect = station.wish(VOICE, 10, Lease::Short);
    assert!(pending(&bench.asks(&mut station, &connect)));
    let verdict = Verdict::Refuse { text: "not on Sundays".into(), retry_after: Duration::from_secs(5) };
    let id = wish(&bench).id;
    bench.attachments.on_decision(bench.now, id, |_| true, verdict).unwrap();
    let answer = bench.asks(&mut station, &connect);
    let (code, refused) = refused(&answer);
    assert_eq!(
        (code, refused.text.as_str(), refused.retry_after_ms),
        (RefusalCode::NotAdmitted, "not on Sundays", 5_000)
    );
    // A different request needs a new decision, but not at once.
    let early = station.wish(VOICE, 6, Lease::Short);
    assert_eq!(super::code(&bench.asks(&mut station, &early)), RefusalCode::Busy);
    bench.pass(MIN_REQUEST_INTERVAL);
    let connect = station.wish(VOICE, 5, Lease::Short);
    assert!(pending(&bench.asks(&mut station, &connect)));
    assert_eq!(wish(&bench).claim.rate, 5);
}

#[test]
fn an_undecided_request_times_out() {
    let mut bench = setup();
    let mut station = bench.attached(3, 1);
    let connect = station.wish(VOICE, 10, Lease::Short);
    assert!(pending(&bench.asks(&mut station, &connect)));
    bench.pass(APPROVAL_TIMEOUT);
    assert!(bench.effects.iter().any(|e| matches!(e, Effect::Close(_, ApprovalOutcome::Withdrawn))));
    assert!(bench.attachments.open_approval_requests(|_| true).is_empty());
    assert_eq!(code(&bench.asks(&mut station, &connect)), RefusalCode::NotAdmitted);
    bench.pass(Duration::from_secs(30));
    assert!(pending(&bench.asks(&mut station, &connect)), "asked anew");
}

#[test]
fn a_grant_beyond_the_capacity_becomes_a_refusal() {
    let mut bench = setup();
    let mut station = bench.attached(3, 1);
    let connect = station.wish(VOICE, 10, Lease::Long);
    assert!(pending(&bench.asks(&mut station, &connect)));
    let grant = Verdict::Grant { rate: 61, lease: LeaseKind::Long };
    let effects = bench.attachments.on_decision(bench.now, wish(&bench).id, |_| true, grant).unwrap();
    bench.carry_out(effects);
    let Some(Effect::Close(_, ApprovalOutcome::Failed(why))) = bench.effects.last() else {
        panic!("the owner receives the outcome")
    };
    assert!(why.contains("60 bit/s would fit"), "{why}");
    let answer = bench.asks(&mut station, &connect);
    assert_eq!((code(&answer), refused(&answer).1.fits), (RefusalCode::NoRoom, 60));
}

#[test]
fn a_later_request_replaces_an_undecided_one() {
    let mut bench = setup();
    let mut station = bench.attached(3, 1);
    let first = station.wish(VOICE, 10, Lease::Long);
    assert!(pending(&bench.asks(&mut station, &first)));
    let before = wish(&bench);
    let second = station.wish(VOICE, 20, Lease::Long);
    assert_eq!(code(&bench.asks(&mut station, &second)), RefusalCode::Busy, "operators are not asked all the time");
    bench.pass(MIN_REQUEST_INTERVAL);
    assert!(pending(&bench.asks(&mut station, &second)));
    assert!(bench.effects.contains(&Effect::Close(before.clone(), ApprovalOutcome::Withdrawn)));
    assert_eq!(wish(&bench).claim.rate, 20);
    assert_eq!(code(&bench.asks(&mut station, &first)), RefusalCode::Replayed);
    let verdict = Verdict::Grant { rate: 10, lease: LeaseKind::Long };
    let late = bench.attachments.on_decision(bench.now, before.id, |_| true, verdict);
    assert_eq!(late, Err(DecisionError::NoSuchWish));
}

#[test]
fn approval_requests_are_limited() {
    let mut bench = setup();
    let metanet = |n: u16| MetanetId { protocol: ProtocolId(1_000 + n), provider: ProviderId(1) };
    for n in 0..=MAX_APPROVAL_REQUESTS_PER_ENDPOINT as u16 {
        let id = Destination { protocol: metanet(n).protocol, provider: metanet(n).provider };
        let (allow, deny) = (BTreeSet::new(), BTreeSet::new());
        let (name, admission) = ("m".into(), Admission::ByOperator);
        bench.does(Command::PutMetanet {
            at: 0,
            metanet: Metanet { id, name, admission, allow, deny, multipoint: false },
        });
    }
    let mut greedy = bench.attached(3, 1);
    for n in 0..MAX_APPROVAL_REQUESTS_PER_ENDPOINT as u16 {
        let connect = greedy.wish(metanet(n), 1, Lease::Short);
        assert!(pending(&bench.asks(&mut greedy, &connect)));
    }
    let one_more = greedy.wish(metanet(MAX_APPROVAL_REQUESTS_PER_ENDPOINT as u16), 1, Lease::Short);
    assert_eq!(code(&bench.asks(&mut greedy, &one_more)), RefusalCode::Limit);
    let mut modest = bench.attached(3, 2);
    let connect = modest.wish(metanet(0), 1, Lease::Short);
    assert!(pending(&bench.asks(&mut modest, &connect)), "other endpoints are not affected");
}

#[test]
fn a_request_is_withdrawn_when_the_metalink_is_claimed_otherwise() {
    let mut bench = setup();
    let mut station = bench.attached(3, 1);
    let connect = station.wish(VOICE, 10, Lease::Short);
    assert!(pending(&bench.asks(&mut station, &connect)));
    let wish = wish(&bench);
    let claim = crate::model::Claim { by_operator: true, ..wish.claim.clone() };
    bench.does(Command::ClaimMetalink { at: bench.now.unix_ms(), claim });
    assert!(matches!(bench.asks(&mut station, &connect), Kind::Connected(_)));
    assert!(bench.effects.contains(&Effect::Close(wish, ApprovalOutcome::Withdrawn)));
    assert!(bench.attachments.open_approval_requests(|_| true).is_empty());
}

#[test]
fn a_stale_request_does_not_reach_the_metanet_owner() {
    let mut bench = setup();
    let mut station = bench.attached(3, 1);
    let old = station.wish(VOICE, 10, Lease::Long);
    let connect = station.wish(VOICE, 20, Lease::Long);
    assert!(pending(&bench.asks(&mut station, &connect)));
    let grant = Verdict::Grant { rate: 20, lease: LeaseKind::Long };
    let effects = bench.attachments.on_decision(bench.now, wish(&bench).id, |_| true, grant).unwrap();
    bench.carry_out(effects);
    assert_eq!(code(&bench.asks(&mut station, &old)), RefusalCode::Replayed);
    assert!(bench.attachments.open_approval_requests(|_| true).is_empty());
}
