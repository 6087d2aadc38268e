//! Connect, Renew, Release and Notice.

use super::*;

#[test]
fn a_metalink_is_confirmed_once_the_switch_has_it() {
    let mut bench = setup();
    bench.programs = None;
    let mut station = bench.attached(3, 1);
    let wish = station.wish(VIDEO, 10, Lease::Short);
    assert_eq!(bench.sends(&mut station, &wish), Ok(vec![]));
    let Some(Effect::Await { token, metalink }) = bench.effects.last().cloned() else { panic!("waits") };
    assert_eq!(metalink, MetalinkId { gateway: HERE, mli: Mli(1) });
    // A repetition with another nonce, while the request is pending: the answer has the later nonce.
    assert_eq!(bench.sends(&mut station, &wish), Ok(vec![]));
    assert_eq!(bench.proposals(), 1);
    let effects = bench.attachments.programmed(bench.now, &bench.model, token, Ok(()));
    let answers = bench.carry_out(effects);
    let connected = Connected {
        mli: 1,
        metanet: VIDEO,
        rate: 10,
        lease: Lease::Short,
        lease_ms: SHORT_MS,
        request: 1,
        yields: false,
    };
    assert_eq!(answers, [(station.endpoint(), station.nonce, Kind::Connected(connected))]);
    assert_eq!(bench.attachments.pending.len(), 0);

    // The answer is lost: the repetition returns the same metalink without a proposal.
    bench.programs = Some(Ok(()));
    bench.pass(Duration::from_millis(500));
    let again = Connected { lease_ms: SHORT_MS - 500, ..connected };
    assert_eq!(bench.asks(&mut station, &wish), Kind::Connected(again));
    assert_eq!(bench.proposals(), 1);
    // A different request changes the metalink.
    let more = station.wish(VIDEO, 20, Lease::Long);
    let Kind::Connected(changed) = bench.asks(&mut station, &more) else { panic!("connected") };
    assert_eq!((changed.mli, changed.rate, changed.lease, changed.lease_ms), (1, 20, Lease::Long, 10 * SHORT_MS));
    assert_eq!(code(&bench.asks(&mut station, &wish)), RefusalCode::Replayed, "overtaken");
}

#[test]
fn a_new_request_does_not_get_the_answer_to_a_pending_one() {
    let mut bench = setup();
    bench.programs = None;
    let mut station = bench.attached(3, 1);
    let first = station.wish(VIDEO, 10, Lease::Short);
    assert_eq!(bench.sends(&mut station, &first), Ok(vec![]));
    let first_nonce = station.nonce;
    let Some(Effect::Await { token, .. }) = bench.effects.last().cloned() else { panic!("waits") };
    let second = station.wish(VIDEO, 20, Lease::Short);
    assert_eq!(bench.sends(&mut station, &second), Err(Dropped::Busy));
    let effects = bench.attachments.programmed(bench.now, &bench.model, token, Ok(()));
    assert_eq!(bench.carry_out(effects)[0].1, first_nonce);
    bench.programs = Some(Ok(()));
    assert!(matches!(bench.asks(&mut station, &second), Kind::Connected(connected) if connected.rate == 20));
}

#[test]
fn a_renewal_does_not_get_the_answer_to_a_pending_release() {
    let mut bench = setup();
    let mut station = bench.attached(3, 1);
    let wish = station.wish(VIDEO, 10, Lease::Short);
    bench.asks(&mut station, &wish);
    bench.pass(Duration::from_millis(SHORT_MS / 2));
    bench.is_stuck = true;
    let release = Kind::Release(Release { mli: 1 });
    assert_eq!(bench.sends(&mut station, &release), Ok(vec![]));
    assert_eq!(bench.sends(&mut station, &Kind::Renew(Renew { mli: 1 })), Err(Dropped::Busy));
    assert_eq!(bench.sends(&mut station, &release), Ok(vec![]), "a repetition");
}

#[test]
fn a_claim_that_cannot_be_programmed_is_refused() {
    let mut bench = setup();
    bench.programs = Some(Err(NotProgrammed("the table is full".into())));
    let mut station = bench.attached(3, 1);
    let wish = station.wish(VIDEO, 10, Lease::Short);
    let answer = bench.asks(&mut station, &wish);
    let (code, refused) = refused(&answer);
    assert_eq!(code, RefusalCode::NotProgrammed);
    assert!(refused.text.contains("the table is full") && refused.retry_after_ms > 0, "{refused:?}");
}

#[test]
fn a_repeated_request_finds_its_claim_after_a_provisioning_timeout() {
    let mut bench = setup();
    bench.programs = None;
    let mut station = bench.attached(3, 1);
    let wish = station.wish(VIDEO, 10, Lease::Long);
    assert_eq!(bench.sends(&mut station, &wish), Ok(vec![]));
    bench.pass(PROGRAM_DEADLINE);
    assert_eq!(bench.attachments.pending.len(), 0);
    bench.programs = Some(Ok(()));
    assert!(matches!(bench.asks(&mut station, &wish), Kind::Connected(_)));
    assert_eq!(bench.proposals(), 1, "it was claimed all the time");
}

#[test]
fn each_refusal_contains_the_reason_and_the_rate_that_fits() {
    let mut bench = setup();
    let mut station = bench.attached(3, 1);
    let mut asks = |bench: &mut Bench, metanet, rate| {
        let wish = station.wish(metanet, rate, Lease::Long);
        bench.asks(&mut station, &wish)
    };
    assert_eq!(code(&asks(&mut bench, VIDEO, 0)), RefusalCode::BadRate);
    let unknown = MetanetId { protocol: ProtocolId(9), provider: ProviderId(1) };
    assert_eq!(code(&asks(&mut bench, unknown, 1)), RefusalCode::NoSuchMetanet);
    for rate in [51, u64::MAX] {
        let answer = asks(&mut bench, VIDEO, rate);
        let (code, refused) = refused(&answer);
        assert_eq!((code, refused.fits), (RefusalCode::NoRoom, 50));
        assert!(refused.text.contains("50 bit/s would fit"), "{refused:?}");
    }
    assert!(matches!(asks(&mut bench, VIDEO, 50), Kind::Connected(_)), "the last bit");
    let mut elsewhere = bench.attached(5, 1);
    let wish = elsewhere.wish(VIDEO, 1, Lease::Long);
    assert_eq!(code(&bench.asks(&mut elsewhere, &wish)), RefusalCode::NoMetalinks);
}

#[test]
fn a_request_without_a_quorum_is_refused_with_a_retry_time() {
    let mut bench = setup();
    bench.is_stuck = true;
    let mut station = bench.attached(3, 1);
    let wish = station.wish(VIDEO, 10, Lease::Short);
    assert_eq!(bench.sends(&mut station, &wish), Ok(vec![]));
    let Some(Effect::Propose { token, .. }) = bench.effects.last().cloned() else { panic!("proposes") };
    let lost = Err(ProposalFailed("no quorum".into()));
    let effects = bench.attachments.on_committed(bench.now, &bench.model, token, lost);
    let answers = bench.carry_out(effects);
    assert_eq!(code(&answers[0].2), RefusalCode::ClusterUnavailable);
    assert!(refused(&answers[0].2).1.retry_after_ms > 0);
}

#[test]
fn without_a_quorum_an_endpoint_gets_its_expired_metalink_again() {
    let mut bench = setup();
    let mut station = bench.attached(3, 1);
    let [first, second] = [(); 2].map(|()| station.wish(VIDEO, 10, Lease::Short));
    bench.asks(&mut station, &first);
    bench.is_stuck = true;
    bench.attachments.set_quorum(false);
    bench.now.unix += Duration::from_secs(400);
    assert!(matches!(bench.asks(&mut station, &second), Kind::Connected(_)));
}

#[test]
fn a_clock_that_was_set_back_promises_no_longer_lease() {
    let mut bench = setup();
    let mut station = bench.attached(3, 1);
    let wish = station.wish(VIDEO, 10, Lease::Short);
    bench.asks(&mut station, &wish);
    bench.now.unix -= Duration::from_secs(400);
    let Kind::Connected(renewed) = bench.asks(&mut station, &Kind::Renew(Renew { mli: 1 })) else {
        panic!("connected")
    };
    assert_eq!(renewed.lease_ms, SHORT_MS);
}

#[test]
fn leases_are_renewed_and_metalinks_released() {
    let mut bench = setup();
    let mut station = bench.attached(3, 1);
    let wish = station.wish(VIDEO, 10, Lease::Short);
    bench.asks(&mut station, &wish);
    let renew = Kind::Renew(Renew { mli: 1 });
    // A lease that was renewed recently is not renewed again.
    let Kind::Connected(fresh) = bench.asks(&mut station, &renew) else { panic!("connected") };
    assert_eq!((fresh.lease_ms, bench.proposals()), (SHORT_MS, 1));
    bench.pass(Duration::from_millis(SHORT_MS / 2));
    let Kind::Connected(renewed) = bench.asks(&mut station, &renew) else { panic!("connected") };
    assert_eq!((renewed.mli, renewed.rate, renewed.lease_ms, bench.proposals()), (1, 10, SHORT_MS, 2));
    // An operator has adjusted the metalink meanwhile.
    let metalink = MetalinkId { gateway: HERE, mli: Mli(1) };
    bench.does(Command::AdjustMetalink { at: bench.now.unix_ms(), metalink, rate: 5 });
    bench.pass(Duration::from_millis(SHORT_MS / 2));
    let Kind::Connected(renewed) = bench.asks(&mut station, &renew) else { panic!("connected") };
    assert_eq!(renewed.rate, 5);

    let release = Kind::Release(Release { mli: 1 });
    for _ in 0..2 {
        let released = Kind::Released(dmux_wire::metalink::Released { mli: 1 });
        assert_eq!(bench.asks(&mut station, &release), released);
    }
    assert!(bench.model.metalink(metalink).is_none());
    assert_eq!(code(&bench.asks(&mut station, &renew)), RefusalCode::NoSuchMetalink);
}

#[test]
fn a_lease_that_has_ended_is_not_renewed() {
    let mut bench = setup();
    let mut station = bench.attached(3, 1);
    let wish = station.wish(VIDEO, 10, Lease::Short);
    bench.asks(&mut station, &wish);
    bench.pass(Duration::from_millis(SHORT_MS));
    // Before and after the cluster has applied the expiry.
    let renew = Kind::Renew(Renew { mli: 1 });
    assert_eq!(code(&bench.asks(&mut station, &renew)), RefusalCode::NoSuchMetalink);
    assert_eq!(code(&bench.asks(&mut station, &wish)), RefusalCode::NoSuchMetalink);
    let notices = bench.does(Command::EndLeases { at: bench.now.unix_ms(), gateway: HERE });
    assert!(matches!(&notices[..], [(_, 0, Kind::Notice(notice))] if notice.rate == 0));
    assert_eq!(code(&bench.asks(&mut station, &renew)), RefusalCode::NoSuchMetalink);
    assert_eq!(code(&bench.asks(&mut station, &wish)), RefusalCode::Replayed, "a new claim has a new number");
    let again = station.wish(VIDEO, 10, Lease::Short);
    let Kind::Connected(connected) = bench.asks(&mut station, &again) else { panic!("connected") };
    assert_ne!(connected.mli, 1, "its number rests");
}

#[test]
fn endpoints_receive_notices_about_changes_by_others() {
    let mut bench = setup();
    let mut station = bench.attached(3, 1);
    bench.connected(&mut station, 10);
    let metalink = MetalinkId { gateway: HERE, mli: Mli(1) };
    let adjusted = bench.does(Command::AdjustMetalink { at: bench.now.unix_ms(), metalink, rate: 7 });
    let [(to, 0, Kind::Notice(notice))] = &adjusted[..] else { panic!("{adjusted:?}") };
    assert_eq!((*to, notice.mli, notice.metanet, notice.rate), (station.endpoint(), 1, VIDEO, 7));
    assert_eq!(notice.lease_ms, 10 * SHORT_MS);
    let at = bench.now.unix_ms() + 1;
    assert_eq!(bench.does(Command::RenewMetalinks { at, metalinks: vec![metalink] }), [], "a renewal needs no notice");
    let revoked = bench.does(Command::ReleaseMetalink { at, metalink });
    assert!(matches!(&revoked[..], [(_, 0, Kind::Notice(notice))] if notice.rate == 0 && notice.mli == 1));
    // A change that the endpoint itself requests is answered, without a notice.
    let wish = station.wish(VIDEO, 20, Lease::Long);
    let Kind::Connected(connected) = bench.asks(&mut station, &wish) else { panic!("connected") };
    let less = station.wish(VIDEO, 10, Lease::Long);
    assert_eq!(bench.sends(&mut station, &less).unwrap().len(), 1);
    let release = Kind::Release(Release { mli: connected.mli });
    assert_eq!(bench.sends(&mut station, &release).unwrap().len(), 1);
}

#[test]
fn loans_are_notified_and_confirmed_without_a_proposal() {
    let mut bench = setup();
    let mut station = bench.attached(3, 1);
    let wish = station.wish(VIDEO, 10, Lease::Short);
    bench.asks(&mut station, &wish);
    let lend = |bench: &mut Bench, loans: &[(Mli, u64)]| {
        let loans = Arc::new(loans.iter().copied().collect());
        let effects = bench.attachments.lend(bench.now, &bench.model, loans);
        bench.carry_out(effects)
    };
    let told = lend(&mut bench, &[(Mli(1), 30), (Mli(9), 5)]);
    let [(to, 0, Kind::Notice(notice))] = &told[..] else { panic!("{told:?}") };
    assert_eq!((*to, notice.mli, notice.rate), (station.endpoint(), 1, 40));
    assert_eq!(lend(&mut bench, &[(Mli(1), 30)]), []);
    // Less than a quarter of the lease has passed.
    bench.pass(Duration::from_millis(SHORT_MS / 4 - 1));
    let renew = Kind::Renew(Renew { mli: 1 });
    let Kind::Connected(connected) = bench.asks(&mut station, &renew) else { panic!("connected") };
    assert_eq!((connected.rate, bench.proposals()), (40, 1));
    // The cluster stores the promised rate only.
    let metalink = MetalinkId { gateway: HERE, mli: Mli(1) };
    let adjusted = bench.does(Command::AdjustMetalink { at: bench.now.unix_ms(), metalink, rate: 7 });
    assert!(matches!(&adjusted[..], [(_, 0, Kind::Notice(notice))] if notice.rate == 37), "{adjusted:?}");
    assert!(matches!(&lend(&mut bench, &[])[..], [(_, 0, Kind::Notice(notice))] if notice.rate == 7));
}

/// After a restart of the controller or of the endpoint, the metalinks are those of the replicated state.
#[test]
fn metalinks_survive_a_restart_of_the_controller() {
    let mut bench = setup();
    let mut station = bench.attached(3, 1);
    let before = bench.connected(&mut station, 10);
    let old = std::mem::replace(&mut bench, setup());
    (bench.model, bench.now) = (old.model, old.now);
    assert_eq!(bench.attachments.replicated_changed(bench.now, &bench.model), []);
    let renew = Kind::Renew(Renew { mli: before.mli });
    assert_eq!(code(&bench.asks(&mut station, &renew)), RefusalCode::NotAttached);
    assert!(matches!(bench.attach(&mut station), Kind::Attached(_)));
    let wish = Kind::Connect(Connect { metanet: VIDEO, rate: 10, lease: Lease::Long, request: station.request });
    assert_eq!(bench.asks(&mut station, &wish), Kind::Connected(before));
    assert_eq!(bench.proposals(), 0);
}

#[test]
fn the_last_bit_of_the_access_link_is_granted_and_no_more() {
    let mut bench = setup();
    for n in 1..=2 {
        let mut station = bench.attached(3, n);
        assert_eq!(bench.connected(&mut station, 50).rate, 50);
    }
    let mut late = bench.attached(4, 3);
    let wish = late.wish(VIDEO, 1, Lease::Long);
    let answer = bench.asks(&mut late, &wish);
    let (code, refused) = refused(&answer);
    assert_eq!((code, refused.fits, refused.retry_after_ms), (RefusalCode::NoRoom, 0, 0));
}

#[test]
fn a_long_term_request_learns_when_short_term_leases_make_room() {
    let mut bench = setup();
    let mut guests = [bench.attached(3, 1), bench.attached(3, 2)];
    for guest in &mut guests {
        let wish = guest.wish(VIDEO, 50, Lease::Short);
        assert!(matches!(bench.asks(guest, &wish), Kind::Connected(_)));
    }
    let mut resident = bench.attached(4, 3);
    let wish = resident.wish(VIDEO, 30, Lease::Long);
    // The guest with the yielding lease receives a notice.
    let told = bench.sends(&mut resident, &wish).unwrap();
    let [Kind::Notice(notice), Kind::Refused(refused)] = &told[..] else { panic!("{told:?}") };
    assert_eq!((notice.mli, notice.rate, notice.yields), (2, 50, true));
    assert_eq!((refused.code, u64::from(refused.retry_after_ms)), (RefusalCode::NoRoom, SHORT_MS));
    let renew = Kind::Renew(Renew { mli: 2 });
    let yields = bench.asks(&mut guests[1], &renew);
    assert_eq!((code(&yields), u64::from(super::refused(&yields).1.retry_after_ms)), (RefusalCode::Yields, SHORT_MS));
    bench.pass(Duration::from_millis(SHORT_MS));
    bench.does(Command::EndLeases { at: bench.now.unix_ms(), gateway: HERE });
    assert!(matches!(bench.asks(&mut resident, &wish), Kind::Connected(connected) if connected.rate == 30));
}
