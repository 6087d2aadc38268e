//! Changes of a metanet's policy, and the metalinks that exist already.

use super::*;

impl Log {
    fn admit_up_to(&mut self, up_to: u64) {
        self.done(Command::PutMetanet { at: 0, metanet: metanet(METANET, Admission::Automatic { up_to }) });
    }

    fn renewed_rate(&mut self, metalink: MetalinkId) -> u64 {
        match self.renew(1, metalink) {
            Reply::Metalink { rate, .. } => rate,
            other => panic!("{other:?}"),
        }
    }
}

/// Each kind of policy that excludes endpoint 1.
fn excluding_policies() -> [Metanet; 3] {
    let open = metanet(METANET, Admission::Automatic { up_to: 1_000 });
    [
        Metanet { deny: [endpoint(1).mac].into(), ..open.clone() },
        Metanet { allow: [endpoint(2).mac].into(), ..open },
        metanet(METANET, Admission::ByOperator),
    ]
}

#[test]
fn a_lower_maximum_applies_at_the_next_renewal() {
    let mut log = Log::with_access();
    let above = log.granted(0, claim(1, 40, 1));
    let within = log.granted(0, claim(2, 5, 1));
    log.admit_up_to(10);
    assert_eq!(log.model.link_use(&link_key(G1, "a")).long, 45);

    assert_eq!(log.renewed_rate(above), 10);
    assert_eq!(log.renewed_rate(within), 5);
    assert_eq!(log.model.link_use(&link_key(G1, "a")).long, 15);
}

#[test]
fn an_excluded_endpoint_loses_its_metalink_at_the_next_renewal() {
    for policy in excluding_policies() {
        let mut log = Log::with_access();
        let metalink = log.granted(0, claim(1, 40, 1));
        log.done(Command::PutMetanet { at: 0, metanet: policy });
        assert!(log.model.metalink(metalink).is_some());

        assert_eq!(refused(log.renew(1, metalink)), Refusal::NoLongerAdmitted);
        assert_eq!(log.model.metalink(metalink), None);
    }
}

#[test]
fn a_grant_of_the_owner_is_exempt() {
    let mut log = Log::with_access();
    let granted = log.granted(0, Claim { by_operator: true, ..claim(1, 40, 1) });
    log.admit_up_to(10);
    assert_eq!(log.renewed_rate(granted), 40);

    for policy in excluding_policies() {
        log.done(Command::PutMetanet { at: 0, metanet: policy });
        assert_eq!(log.renewed_rate(granted), 40);
    }
}

#[test]
fn the_endpoints_own_claim_ends_the_exemption() {
    let mut log = Log::with_access();
    let metalink = log.granted(0, Claim { by_operator: true, ..claim(1, 40, 1) });
    log.granted(0, claim(1, 50, 2));
    log.admit_up_to(10);
    assert_eq!(log.renewed_rate(metalink), 10);
}

#[test]
fn only_an_adjustment_up_beyond_the_policy_is_an_exemption() {
    let mut log = Log::with_access();
    log.admit_up_to(20);
    let [above, within, lowered] = [1, 2, 3].map(|n| log.granted(0, claim(n, 15, 1)));
    log.adjust(0, above, 30);
    log.adjust(0, within, 20);
    log.admit_up_to(10);
    log.adjust(0, lowered, 12);

    assert_eq!([above, within, lowered].map(|metalink| log.renewed_rate(metalink)), [30, 10, 10]);
}

#[test]
fn an_upgrade_changes_no_metalink() {
    let mut log = Log { model: Model::new(), index: 0 };
    log.done(Command::RaiseLevel { level: Level::V26 });
    log.done(Command::PutGateway { at: 0, gateway: gateway(1) });
    log.done(Command::PutAccessLink { at: 0, link: access_link(G1, "a", 100, 60) });
    log.admit_up_to(40);
    let above = log.granted(0, claim(1, 40, 1));
    let within = log.granted(0, claim(2, 20, 1));
    log.admit_up_to(20);
    assert_eq!(log.renewed_rate(above), 40, "as on the controllers of the previous release");

    log.done(Command::RaiseLevel { level: Level::V27 });
    assert_eq!(log.renewed_rate(above), 40, "the owner may have granted it");
    log.admit_up_to(10);
    assert_eq!(log.renewed_rate(within), 10);
}
