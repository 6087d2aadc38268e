use dmux_wire::arp::ARP_LEN;

use super::*;

const OWN: Ipv4Addr = Ipv4Addr::new(10, 0, 1, 1);
const ROUTER: Ipv4Addr = Ipv4Addr::new(10, 0, 1, 254);
const PORT_MAC: MacAddr = MacAddr([2, 0, 0, 0, 0, 1]);
const A: MacAddr = MacAddr([2, 0, 0, 0, 9, 0xa]);
const B: MacAddr = MacAddr([2, 0, 0, 0, 9, 0xb]);
const P1: PortId = PortId::of::<1>();

fn ms(n: u64) -> Duration {
    Duration::from_millis(n)
}

/// The resolver with a clock, and stations that answer.
struct Lan {
    resolver: Resolver,
    now: Duration,
    /// MAC addresses of the stations that answer requests, and whether they answer unicast ones.
    stations: Vec<(MacAddr, bool)>,
    /// Time and Ethernet destination of each request.
    requests: Vec<(Duration, MacAddr)>,
}

impl Lan {
    fn new(stations: &[(MacAddr, bool)]) -> Self {
        Self::with(stations, |_| ())
    }

    fn with(stations: &[(MacAddr, bool)], edit: impl FnOnce(&mut RoutingConfig)) -> Self {
        let site = SiteConfig::parse(
            "[[ports]]\nnumber = 1\nrole = \"wan\"\nmac = \"02:00:00:00:00:01\"\n\
             [next_hops.upstream]\nport = 1\nmac = \"02:00:00:00:ff:ff\"\nmtu = 1500\n",
        );
        let mut routing = RoutingConfig::default();
        routing.next_hop_addresses.insert("upstream".into(), ROUTER);
        edit(&mut routing);
        let resolver = Resolver::with_routing(&site.unwrap(), &routing, OWN);
        Self { resolver, now: ms(0), stations: stations.to_vec(), requests: Vec::new() }
    }

    /// Runs until this time. The stations answer 1 ms after a request, in their order.
    fn run_until(&mut self, end: u64) {
        loop {
            let (frames, due) = self.resolver.tick(self.now, |_| true);
            let mut has_answered = false;
            for frame in frames.iter().map(|outgoing| &outgoing.frame) {
                let (ethernet, packet) = Ethernet::parse(frame).unwrap();
                let request = Arp::parse(packet).unwrap();
                if request.target == request.sender {
                    continue;
                }
                self.requests.push((self.now, ethernet.dst));
                for &(mac, answers_unicast) in &self.stations {
                    if ethernet.dst == MacAddr::BROADCAST || (ethernet.dst == mac && answers_unicast) {
                        let _ = self.resolver.on_arp(self.now + ms(1), P1, &request.reply(mac).frame());
                        has_answered = true;
                    }
                }
            }
            let due = if has_answered { self.now + ms(1) } else { due.expect("requests never end") };
            if due > ms(end) {
                self.now = ms(end);
                return;
            }
            self.now = due;
        }
    }

    fn entry(&self) -> (Option<MacAddr>, bool) {
        let entry = self.resolver.entries()["upstream"];
        (entry.mac, entry.is_reachable)
    }

    fn times(&self, since: u64) -> Vec<(u64, MacAddr)> {
        let requests = self.requests.iter().filter(|(at, _)| *at >= ms(since));
        requests.map(|(at, to)| (u64::try_from(at.as_millis()).unwrap(), *to)).collect()
    }

    fn states(&mut self) -> Vec<(State, Duration)> {
        self.resolver.take_changes().into_iter().map(|status| (status.state, status.since)).collect()
    }
}

/// A reply to the gateway's request.
fn reply(mac: MacAddr) -> Arp {
    Arp::request(PORT_MAC, OWN, ROUTER).reply(mac)
}

#[test]
fn the_gateway_announces_its_address_and_asks_by_broadcast_then_unicast() {
    let mut lan = Lan::new(&[]);
    let (frames, due) = lan.resolver.tick(ms(0), |_| true);
    let bytes = |target: u8| {
        let mut frame = vec![0xff; 6];
        frame.extend([2, 0, 0, 0, 0, 1, 8, 6]);
        frame.extend([0, 1, 8, 0, 6, 4, 0, 1, 2, 0, 0, 0, 0, 1, 10, 0, 1, 1, 0, 0, 0, 0, 0, 0, 10, 0, 1, target]);
        assert_eq!(frame.len(), 14 + ARP_LEN);
        Outgoing { egress: Egress::Port(P1), frame }
    };
    assert_eq!(frames, [bytes(1), bytes(254)]);
    assert_eq!(due, Some(ms(75)));
    assert_eq!(lan.resolver.on_arp(ms(3), P1, &reply(A).frame()), Ok(()));
    assert_eq!(lan.entry(), (Some(A), true));
    assert_eq!(lan.resolver.tick(ms(4), |_| true), (vec![], Some(ms(1003))));
    let (frames, due) = lan.resolver.tick(ms(1003), |_| true);
    let mut unicast = bytes(254);
    unicast.frame[..6].copy_from_slice(&A.0);
    assert_eq!((frames, due), (vec![unicast], Some(ms(1078))));
}

#[test]
fn a_router_that_falls_silent_is_unreachable_after_1_3_s_dead_after_4_more_and_asked_forever() {
    let mut lan = Lan::new(&[(A, true)]);
    lan.run_until(10_000);
    assert_eq!(lan.states(), [(State::Reachable, ms(1))]);
    let last_answer = lan.times(0).last().unwrap().0 + 1;
    assert!((9_000..10_000).contains(&last_answer), "a request each second");
    lan.stations.clear();
    lan.run_until(last_answer + 1_299);
    assert_eq!(lan.entry(), (Some(A), true));
    // The margin is twice the millisecond that answers took.
    lan.run_until(last_answer + 1_302);
    assert_eq!(lan.entry(), (Some(A), false), "the last MAC address is kept");
    assert_eq!(lan.states().len(), 1);
    let all = MacAddr::BROADCAST;
    let expected = [(1_000, A), (1_075, A), (1_150, all), (1_225, all), (1_300, all)];
    assert_eq!(lan.times(last_answer), expected.map(|(after, to)| (last_answer + after, to)));

    lan.run_until(last_answer + 5_299);
    assert!(lan.resolver.may_be_alive("upstream"));
    lan.run_until(last_answer + 5_302);
    assert!(!lan.resolver.may_be_alive("upstream"));

    lan.run_until(1_000_000);
    assert!(lan.times(990_000).len() >= 9, "one broadcast a second");
    assert_eq!(lan.states(), []);
    lan.stations.push((A, true));
    lan.run_until(1_001_100);
    assert_eq!(lan.entry(), (Some(A), true));
}

#[test]
fn a_replaced_router_is_used_without_being_unreachable_in_between() {
    let mut lan = Lan::new(&[(A, true)]);
    lan.run_until(5_500);
    lan.stations = vec![(B, true)];
    lan.run_until(6_500);
    assert_eq!(lan.entry(), (Some(B), true));
    assert_eq!(lan.states().len(), 2, "A, then B");
}

#[test]
fn a_router_that_answers_broadcasts_only_stays_reachable() {
    let mut lan = Lan::new(&[(A, false)]);
    lan.run_until(60_000);
    assert_eq!(lan.states(), [(State::Reachable, ms(1))]);
}

#[test]
fn of_two_stations_the_first_that_goes_on_answering_is_kept_and_the_other_reported_once() {
    for answers_unicast in [true, false] {
        let mut lan = Lan::new(&[(A, answers_unicast), (B, true)]);
        lan.run_until(3_500);
        // Even if the other one is faster.
        lan.stations.reverse();
        lan.run_until(60_000);
        assert_eq!(lan.entry(), (Some(A), true));
        assert_eq!(lan.states(), [(State::Reachable, ms(1))]);
        lan.stations = vec![(B, true)];
        lan.run_until(62_000);
        assert_eq!(lan.entry(), (Some(B), true));
    }
    let mut lan = Lan::new(&[]);
    lan.resolver.tick(ms(0), |_| true);
    assert_eq!(lan.resolver.on_arp(ms(1), P1, &reply(A).frame()), Ok(()));
    let second = Err(Ignored::Duplicate { address: ROUTER, mac: A, other: B });
    assert_eq!(lan.resolver.on_arp(ms(1), P1, &reply(B).frame()), second);
    assert_eq!(lan.resolver.on_arp(ms(1), P1, &reply(B).frame()), Err(Ignored::Unsolicited));
}

#[test]
fn forged_and_invalid_packets_are_ignored() {
    let mut lan = Lan::new(&[]);
    let unsolicited = |lan: &mut Lan, port, arp: Arp| lan.resolver.on_arp(ms(1), port, &arp.frame());
    assert_eq!(unsolicited(&mut lan, P1, reply(A)), Err(Ignored::Unsolicited), "no request was sent");
    lan.resolver.tick(ms(0), |_| true);
    for (port, arp, why) in [
        (PortId::of::<2>(), reply(A), Ignored::Unsolicited),
        (P1, Arp { target: ROUTER, ..reply(A) }, Ignored::Unsolicited),
        (P1, Arp { target_mac: B, ..reply(A) }, Ignored::Unsolicited),
        (P1, Arp { sender: OWN, ..reply(A) }, Ignored::Unsolicited),
        (P1, Arp { sender: Ipv4Addr::UNSPECIFIED, ..reply(A) }, Ignored::Unsolicited),
        (P1, reply(PORT_MAC), Ignored::Unsolicited),
        (P1, reply(MacAddr::ZERO), Ignored::InvalidMac(MacAddr::ZERO)),
        (P1, reply(MacAddr::BROADCAST), Ignored::InvalidMac(MacAddr::BROADCAST)),
        // An announcement, as a request and as a reply.
        (P1, Arp::request(A, ROUTER, ROUTER), Ignored::NoReply),
        (P1, Arp::request(A, ROUTER, ROUTER).reply(A), Ignored::Unsolicited),
    ] {
        assert_eq!(unsolicited(&mut lan, port, arp), Err(why), "{arp:?}");
    }
    let whole = reply(A).frame();
    for length in 0..whole.len() {
        let outcome = lan.resolver.on_arp(ms(1), P1, &whole[..length]);
        assert!(matches!(outcome, Err(Ignored::Malformed(_))), "{length} bytes");
    }
    assert_eq!(lan.entry(), (None, false));
    // While the router is asked by unicast, another station cannot answer.
    assert_eq!(lan.resolver.on_arp(ms(2), P1, &whole), Ok(()));
    lan.resolver.tick(ms(1002), |_| true);
    assert!(lan.resolver.on_arp(ms(1003), P1, &reply(B).frame()).is_err());
    assert_eq!(lan.entry(), (Some(A), true));
}

#[test]
fn a_restarted_controller_adopts_the_address_in_the_switch_until_an_answer_differs() {
    for (answers, expected) in [(vec![(A, true)], (Some(A), true)), (vec![(B, true)], (Some(B), true))] {
        let mut lan = Lan::new(&answers);
        lan.resolver.adopt(ms(0), "upstream", MacAddr::BROADCAST);
        assert_eq!(lan.entry(), (None, false));
        lan.resolver.adopt(ms(0), "upstream", A);
        assert_eq!((lan.entry(), lan.resolver.is_any_answering()), ((Some(A), true), Some(false)));
        lan.run_until(500);
        assert_eq!((lan.entry(), lan.resolver.is_any_answering()), (expected, Some(true)));
    }
}

#[test]
fn time_without_a_switch_or_a_link_does_not_count() {
    let mut lan = Lan::new(&[(A, true)]);
    lan.run_until(2_000);
    lan.stations.clear();
    lan.run_until(2_250);
    assert!(lan.times(2_000).len() > 1, "it is being asked again");
    for now in (2_250..20_000).step_by(50) {
        assert_eq!(lan.resolver.tick(ms(now), |_| false), (vec![], None));
    }
    assert_eq!(lan.entry(), (Some(A), true));
    lan.now = ms(20_000);
    lan.run_until(20_299);
    assert_eq!(lan.entry(), (Some(A), true));
    lan.run_until(20_302);
    assert_eq!(lan.entry(), (Some(A), false));
}

#[test]
fn a_link_that_flaps_causes_few_announcements() {
    let mut lan = Lan::new(&[]);
    let mut announced = 0;
    for now in (0..60_000).step_by(100) {
        let (frames, _) = lan.resolver.tick(ms(now), |_| now % 200 == 0);
        let is_announcement = |outgoing: &&Outgoing| Arp::parse(&outgoing.frame[14..]).unwrap().target == OWN;
        announced += frames.iter().filter(is_announcement).count();
    }
    assert_eq!(announced, 6);
}

#[test]
fn a_delayed_process_declares_nobody_unreachable() {
    let mut lan = Lan::new(&[(A, true)]);
    lan.run_until(2_000);
    // Each call is late by 100 ms, so that answers may wait to be read.
    let mut due = lan.resolver.tick(lan.now, |_| true).1.unwrap();
    for _ in 0..20 {
        due = lan.resolver.tick(due + ms(100), |_| true).1.unwrap();
    }
    assert_eq!(lan.entry(), (Some(A), true));
}

#[test]
fn a_router_whose_answers_wait_in_a_queue_is_unreachable_once_and_never_dead() {
    const DELAY: Duration = Duration::from_secs(2);
    let mut lan = Lan::new(&[(A, true)]);
    lan.run_until(500);
    lan.states();

    let mut answers = Vec::new();
    for now in (500..60_000).map(ms) {
        for _ in answers.extract_if(.., |arrival| *arrival <= now) {
            let _ = lan.resolver.on_arp(now, P1, &reply(A).frame());
        }
        let (requests, _) = lan.resolver.tick(now, |_| true);
        answers.extend(requests.iter().map(|_| now + DELAY));
        assert!(lan.resolver.may_be_alive("upstream"));
    }
    let states: Vec<_> = lan.states().into_iter().map(|(state, _)| state).collect();
    assert_eq!(states, [State::Unreachable, State::Reachable]);
}

#[test]
fn silence_does_not_count_while_the_switch_is_overloaded() {
    let mut lan = Lan::new(&[(A, true)]);
    lan.run_until(500);
    lan.stations.clear();
    for now in (500..60_000).step_by(100) {
        lan.resolver.excuse_silence();
        lan.run_until(now);
    }
    assert_eq!(lan.entry(), (Some(A), true));
}

#[test]
fn a_next_hop_that_never_answers_is_reported_once() {
    let mut lan = Lan::new(&[]);
    lan.run_until(60_000);
    assert_eq!(lan.states(), [(State::Resolving, ms(0))]);
    assert_eq!(lan.resolver.is_any_answering(), Some(false));
}

#[test]
fn a_longer_arp_timeout_spreads_the_requests_and_delays_the_failure() {
    let mut lan = Lan::with(&[(A, true)], |routing| routing.arp_timeouts = [("upstream".into(), ms(4_000))].into());
    lan.run_until(500);
    lan.stations.clear();
    lan.run_until(5_000);
    assert_eq!(lan.entry(), (Some(A), true));
    assert_eq!(lan.times(500).iter().map(|(at, _)| *at).collect::<Vec<_>>(), [1_001, 2_001, 3_001, 4_001]);
    lan.run_until(5_001);
    assert_eq!(lan.entry(), (Some(A), false));
}

#[test]
fn requests_and_announcements_have_the_address_of_their_port() {
    let own = crate::config::PortAddress::try_from("10.0.1.7/24".to_owned()).unwrap();
    let mut lan = Lan::with(&[(A, true)], |routing| routing.port_addresses = [(1, own)].into());
    let (frames, _) = lan.resolver.tick(ms(0), |_| true);
    let sender = |outgoing: &Outgoing| Arp::parse(Ethernet::parse(&outgoing.frame).unwrap().1).unwrap().sender;
    assert_eq!(frames.iter().map(sender).collect::<Vec<_>>(), [own.address; 2]);
    lan.run_until(100);
    assert_eq!(lan.entry(), (Some(A), true));
}

#[test]
fn a_changed_configuration_resolves_only_its_new_next_hops() {
    let mut before = Lan::new(&[(A, true)]);
    before.run_until(100);

    let mut same = Lan::new(&[]);
    same.resolver.inherit(&before.resolver);
    assert_eq!(same.entry(), (Some(A), true));
    assert_eq!(same.resolver.tick(ms(100), |_| true).0, []);
    assert!(!same.resolver.is_resolving());

    let other = Ipv4Addr::new(10, 0, 1, 253);
    let mut moved = Lan::with(&[], |routing| routing.next_hop_addresses = [("upstream".into(), other)].into());
    moved.resolver.inherit(&before.resolver);
    moved.run_until(299);
    assert_eq!(moved.entry(), (None, false));
    assert!(moved.resolver.is_resolving());
    moved.run_until(300);
    assert!(!moved.resolver.is_resolving());
}
