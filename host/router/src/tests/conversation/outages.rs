//! A router whose sink cannot serve clients, and the checks of gateways.

use super::*;

const REASON: &str = "no application listens";

impl Fixture {
    fn set_outage(&mut self, reason: Option<&str>) -> Vec<(u64, Kind)> {
        let actions = self.core.set_outage(self.now, reason.map(str::to_owned));
        self.sent(actions)
    }

    fn answers_checks(&mut self) -> bool {
        let check = Gateway::write(77, Kind::Check(control::Check { protocol: 41 }));
        !self.core.datagram(self.now, REGISTRATION, &check).is_empty()
    }

    /// Answers keepalives until the router sends a deregistration, and returns that.
    fn until_deregistration(&mut self) -> Vec<(u64, Kind)> {
        for _ in 0..10 {
            let requests = self.wait();
            if matches!(requests[..], [(_, Kind::Deregister(_))]) {
                return requests;
            }
            self.play(requests);
        }
        panic!("the router stays registered")
    }
}

#[test]
fn a_lasting_outage_deregisters_the_router_until_it_ends() {
    let mut bench = Fixture::registered();
    let start = bench.now.mono;
    assert!(bench.set_outage(Some(REASON)).is_empty());
    assert!(!bench.answers_checks());
    assert_eq!(bench.core.status(start).problem.as_deref(), Some(REASON));
    let deregistration = bench.until_deregistration();
    assert_eq!(bench.now.mono - start, Duration::from_secs(1));
    bench.play(deregistration);
    assert_eq!((bench.core.gateway(), bench.core.deadline(), bench.core.is_stopped()), (None, None, false));
    assert!(bench.events.is_empty() && !bench.answers_checks());
    assert!(bench.core.set_draining(bench.now, true).is_empty());
    assert!(bench.core.renew(bench.now, credentials()).is_empty());

    let registration = bench.set_outage(None);
    assert!(bench.answers_checks());
    bench.play(registration);
    let status = bench.core.status(bench.now.mono);
    assert_eq!((status.gateway, status.draining, status.problem), (Some(1), true, None));
}

#[test]
fn a_short_outage_keeps_the_registration() {
    let mut bench = Fixture::registered();
    bench.set_outage(Some(REASON));
    assert!(bench.set_outage(None).is_empty() && bench.answers_checks());
    for _ in 0..3 {
        let requests = bench.wait();
        assert!(matches!(requests[..], [(_, Kind::Keepalive(_))]), "{requests:?}");
        bench.play(requests);
    }
}

#[test]
fn a_router_that_starts_in_an_outage_waits_for_its_end() {
    let mut bench = Fixture::new();
    bench.set_outage(Some(REASON));
    assert!(bench.start().is_empty() && bench.core.deadline().is_none());
    assert!(matches!(bench.set_outage(None)[..], [(_, Kind::Register(_))]));

    let mut stopped = Fixture::new();
    stopped.set_outage(Some(REASON));
    stopped.start();
    assert!(stopped.stop().is_empty() && stopped.core.is_stopped());
    assert!(stopped.set_outage(None).is_empty());
}

#[test]
fn a_deregistration_for_an_outage_gives_way_to_its_end_and_to_a_stop() {
    let leaving = || {
        let mut bench = Fixture::registered();
        bench.set_outage(Some(REASON));
        let deregistration = bench.until_deregistration();
        (bench, deregistration)
    };
    let (mut resumed, _) = leaving();
    let registration = resumed.set_outage(None);
    resumed.play(registration);
    assert_eq!(resumed.core.gateway(), Some(GatewayId(1)));

    let (mut stopped, deregistration) = leaving();
    assert!(stopped.stop().is_empty() && stopped.set_outage(None).is_empty());
    stopped.play(deregistration);
    assert!(stopped.core.is_stopped());
    assert_eq!(stopped.events, [Event::Left { confirmed: true }]);
}

#[test]
fn a_router_that_may_have_clients_answers_every_check() {
    let answers_all = |bench: &mut Fixture| (0..1000).all(|_| bench.answers_checks());
    let mut bench = Fixture::registered();
    let actions = bench.core.set_draining(bench.now, true);
    let requests = bench.sent(actions);
    assert!(answers_all(&mut bench), "while it registers again");
    bench.play(requests);
    assert!(answers_all(&mut bench), "draining");
    let actions = bench.core.renew(bench.now, credentials());
    let requests = bench.sent(actions);
    bench.reply(requests[0].0, refuse(RefusalCode::ClusterUnavailable, 1000));
    assert!(answers_all(&mut bench), "while it waits after a refusal");
}
