//! The capacity of an uplink, which all access links of its gateway share.

use super::*;

impl Log {
    /// The links "a" and "b" of gateway 1 have 100 bit/s each, behind an uplink of 50.
    fn with_uplink() -> Self {
        let mut log = Self::with_access();
        log.done(Command::PutAccessLink { at: 0, link: access_link(G1, "b", 100, 60) });
        log.set_uplink(Some(50));
        log
    }

    fn set_uplink(&mut self, capacity: Option<u64>) {
        self.done(Command::SetUplinkCapacity { at: 0, gateway: G1, capacity });
    }
}

fn on_b(claim: Claim) -> Claim {
    Claim { link: link_key(G1, "b"), ..claim }
}

fn only(fits: u64) -> Refusal {
    Refusal::NoRoomOnUplink { fits, retry_at: None }
}

#[test]
fn claims_and_raises_of_all_links_share_the_uplink() {
    let mut log = Log::with_uplink();
    let first = log.granted(0, claim(1, 30, 1));
    assert_eq!(refused(log.claim(0, on_b(claim(2, 21, 1)))), only(20));
    assert_eq!(refused(log.claim(0, Claim { by_operator: true, ..claim(2, 21, 1) })), only(20));

    log.granted(0, on_b(claim(2, 15, 1)));
    assert_eq!(refused(log.adjust(0, first, 36)), only(35));
    assert_eq!(refused(log.claim(0, claim(1, 36, 2))), only(35));
    log.granted(0, claim(1, 35, 2));
}

#[test]
fn a_gateway_without_a_known_uplink_is_limited_by_its_links_only() {
    let mut log = Log::with_uplink();
    log.done(Command::PutAccessLink { at: 0, link: access_link(G2, "a", 100, 60) });
    log.granted(0, Claim { link: link_key(G2, "a"), ..claim(1, 60, 1) });
    log.granted(0, claim(1, 50, 1));

    log.set_uplink(None);
    log.granted(0, on_b(claim(2, 60, 1)));
}

#[test]
fn leases_outlast_a_smaller_uplink_but_do_not_grow() {
    let mut log = Log::with_uplink();
    let metalink = log.granted(0, claim(1, 40, 1));
    log.set_uplink(Some(10));

    assert!(matches!(log.renew(1, metalink), Reply::Metalink { rate: 40, .. }));
    assert_eq!(log.granted(2, claim(1, 40, 2)), metalink);
    assert_eq!(refused(log.adjust(3, metalink, 41)), only(40));
    assert_eq!(refused(log.claim(3, claim(2, 1, 1))), only(0));
    assert!(matches!(log.adjust(4, metalink, 30), Reply::Metalink { rate: 30, .. }));
}

#[test]
fn the_youngest_short_lease_of_any_link_yields_the_uplink_to_a_long_claim() {
    const B_SHORT_MS: u64 = 2 * SHORT_MS;
    let mut log = Log::with_uplink();
    let b = AccessLink { short_lease_ms: B_SHORT_MS, ..access_link(G1, "b", 100, 60) };
    log.done(Command::PutAccessLink { at: 0, link: b });
    let older = log.granted(0, short(claim(1, 20, 1)));
    let younger = log.granted(1, short(on_b(claim(2, 20, 1))));

    let retry_at = 1 + B_SHORT_MS;
    assert_eq!(refused(log.claim(1, claim(3, 30, 1))), Refusal::NoRoomOnUplink { fits: 10, retry_at: Some(retry_at) });
    assert!(matches!(refused(log.renew(2, younger)), Refusal::Yields { .. }));
    for at in [SHORT_MS - 1, 2 * SHORT_MS - 2] {
        assert_eq!(log.renew(at, older).refusal(), None);
    }

    log.end_leases(retry_at);
    assert_eq!(refused(log.claim(retry_at, short(on_b(claim(4, 1, 1))))), only(0), "the capacity is reserved");
    log.granted(retry_at, claim(3, 30, 1));
}

#[test]
fn a_claim_that_is_not_repeated_frees_the_uplink_for_other_links() {
    let mut log = Log::with_uplink();
    log.granted(0, short(claim(1, 50, 1)));
    refused(log.claim(0, claim(2, 50, 1)));
    log.end_leases(SHORT_MS);
    log.granted(SHORT_MS + WAIT_GRACE_MS + 1, on_b(claim(3, 50, 1)));
}

#[test]
fn no_lease_yields_to_a_claim_that_can_never_be_granted() {
    let mut log = Log::with_uplink();
    let lease = log.granted(0, short(claim(1, 45, 1)));
    assert_eq!(refused(log.claim(0, claim(2, 51, 1))), only(5), "above the whole uplink");

    log.done(Command::PutMetanet { at: 0, metanet: metanet(OTHER, Admission::Automatic { up_to: 10 }) });
    assert_eq!(refused(log.claim(0, Claim { metanet: OTHER, ..claim(2, 11, 1) })), only(5), "above the policy");
    assert_eq!(log.renew(1, lease).refusal(), None);
}
