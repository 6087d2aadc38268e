//! What a gateway grants, and what it keeps for others: the uplink's capacity, its reserves, and changed policies.

use std::net::UdpSocket;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use dmux_lab::SwitchKind;
use dmux_lab::namespace::NetNamespace;
use dmux_wire::{Udp, ipv6};
use rustix::process::Signal;

use super::{HOST, NEIGHBOUR, ROUTER, Site, receive, socket};
use crate::support::namespace::{inside, ip};
use crate::support::{PATIENCE, Process, reserve_processors, wait};

/// Three quarters of the uplink's 950 kbit/s.
const UPLINK_CAPACITY: &str = "712500";
const CLAIM: &str = "dmux metalink claim --gateway berlin --access-link lan --port 2 --metanet 41 --lease short";

impl Site {
    /// A site whose metanet admits more than its uplink carries.
    fn with_narrow_uplink() -> Self {
        let site = Self::start_with(SwitchKind::Embedded);
        site.at_gateway("dmux metanet create 41 --admit-up-to 900k");
        site.wait_for("dmux get access-links", "(uplink)");
        site
    }

    /// Starts an endpoint that asks for a rate, and waits until it has printed `answer`.
    fn asks_for(&self, machine: &NetNamespace, rate: &str, answer: &str) -> Process {
        let carry = "--carry '41=udp:127.0.0.1:6001>127.0.0.1:6002'";
        let endpoint =
            self.spawn(Some(machine), &format!("dmux endpoint --interface eth0 --connect 41@{rate} {carry}"));
        prints(&endpoint, answer);
        endpoint
    }

    fn refusal_of(&self, line: &str) -> String {
        format!("{:#}", dmux_lab::run(&mut self.shell(Some(&self.gateway), line)).expect_err(line))
    }
}

fn prints(process: &Process, text: &str) {
    wait(text, || process.log().contains(text).then_some(()));
}

#[test]
fn claims_fit_the_uplink_and_leases_outlast_a_slower_one() {
    inside(|| {
        let site = Site::with_narrow_uplink();
        site.at_gateway("dmux access-link create lan --gateway berlin --short-lease 4");
        let _first = site.asks_for(&site.host, "500k", "lease of");
        let refused = site.asks_for(&site.neighbour, "300k", "the gateway's uplink has left");
        prints(&refused, "212500 bit/s would fit");
        drop(refused);

        site.edit("rate = \"950k\"", "rate = \"400k\"");
        site.running[1].signal(Signal::HUP).unwrap();
        site.wait_for("dmux get access-links", " 0 bit/s (uplink)");
        site.wait_for("dmux status", "its uplink has 300 kbit/s for metalinks, and they have leased 500 kbit/s");
        site.at_gateway("dmux metalink renew 1 --gateway berlin");
        assert!(
            site.refusal_of("dmux metalink adjust 1 --gateway berlin --rate 501k").contains("500 kbit/s would fit")
        );

        site.edit("[site]\n", "[site]\nuplink_capacity = \"800k\"\n");
        site.running[1].signal(Signal::HUP).unwrap();
        site.wait_for("dmux get access-links", "300 kbit/s (uplink)");
        site.at_gateway(&format!("{CLAIM} --mac {NEIGHBOUR} --rate 300k"));
    });
}

/// Fills a lease with packets that nearly double on the uplink, and counts them.
fn send_short_packets(application: &UdpSocket, sent: &AtomicUsize, is_over: &AtomicBool) {
    let [from, to] = ["2001:db8::2", "2001:db8::1"].map(|address| address.parse().unwrap());
    let to_discard = ipv6::udp_packet(from, to, Udp { src_port: 5000, dst_port: 9 }, &[]).unwrap();
    let began = Instant::now();
    while !is_over.load(Ordering::Relaxed) && began.elapsed() < 2 * PATIENCE {
        std::thread::sleep(Duration::from_millis(2));
        for _ in 0..4 {
            application.send_to(&to_discard, "127.0.0.1:6001").unwrap();
            sent.fetch_add(1, Ordering::Relaxed);
        }
    }
}

/// The number of frames that have come through the uplink.
fn frames_from_gateway() -> u64 {
    let table = std::fs::read_to_string("/proc/thread-self/net/dev").unwrap();
    let counters = table.lines().find_map(|line| line.trim_start().strip_prefix("site:")).unwrap();
    counters.split_whitespace().nth(1).unwrap().parse().unwrap()
}

/// The median number of frames that come through the uplink while a datagram is on its way.
fn frames_ahead_of(from: &UdpSocket, to: &UdpSocket, prepare: impl Fn()) -> u64 {
    let mut counts = Vec::new();
    for _ in 0..11 {
        std::thread::sleep(Duration::from_millis(100));
        prepare();
        let before = frames_from_gateway();
        from.send_to(b"ordinary", to.local_addr().unwrap()).unwrap();
        receive(to);
        counts.push(frames_from_gateway() - before);
    }
    counts.sort_unstable();
    counts[counts.len() / 2]
}

#[test]
#[ignore = "check"]
fn a_lease_full_of_short_packets_starves_neither_arp_nor_best_effort() {
    /// Without a reserve, a packet would wait for at least these frames in the metalinks' queue.
    const QUEUED_FRAMES: u64 = 300;
    /// Enough to fill that queue, although most of them leave at once.
    const FIRST_PACKETS: usize = 4_000;

    let _processors = reserve_processors();
    inside(|| {
        let site = Site::with_narrow_uplink();
        let _router = site.spawn(None, ROUTER);
        let _endpoint = site.asks_for(&site.host, UPLINK_CAPACITY, "lease of");
        site.wait_for("dmux get routers", "live");

        let application = socket(&site.host, "127.0.0.1:6002");
        let on_lan = socket(&site.host, "10.5.0.2:0");
        let outside = UdpSocket::bind("10.0.1.254:0").unwrap();
        outside.set_read_timeout(Some(PATIENCE)).unwrap();

        let sent = AtomicUsize::new(0);
        let is_over = AtomicBool::new(false);
        std::thread::scope(|scope| {
            scope.spawn(|| send_short_packets(&application, &sent, &is_over));
            wait("a full queue", || (sent.load(Ordering::Relaxed) > FIRST_PACKETS).then_some(()));

            let best_effort = frames_ahead_of(&on_lan, &outside, || ());
            // This datagram leaves only after the gateway has answered an ARP request.
            let arp = frames_ahead_of(&outside, &on_lan, || drop(ip("neighbour flush dev site")));
            is_over.store(true, Ordering::Relaxed);

            assert!(best_effort < QUEUED_FRAMES / 2, "best effort waits for {best_effort} frames");
            assert!(arp < QUEUED_FRAMES / 2, "ARP waits for {arp} frames");
        });
    });
}

#[test]
#[ignore = "check"]
fn a_stricter_policy_hits_automatic_metalinks_at_their_renewal() {
    const GRANTED: &str = "02:00:00:00:05:09";

    inside(|| {
        let site = Site::with_narrow_uplink();
        site.at_gateway(&format!("{CLAIM} --mac {GRANTED} --rate 200k"));
        site.at_gateway("dmux access-link create lan --gateway berlin --short-lease 4");
        let denied = site.asks_for(&site.host, "200k", "lease of");
        let lowered = site.asks_for(&site.neighbour, "200k", "lease of");

        let change = format!("dmux metanet create video --admit-up-to 100k --deny {HOST}");
        let tried = site.at_gateway(&format!("{change} --dry-run"));
        assert!(tried.contains(&format!("ends 1 metalink ({HOST}); lowers 1 metalink ({NEIGHBOUR})")), "{tried}");

        let printed = site.at_gateway(&change);
        for line in [
            "metanet 41 (video) admits up to 100 kbit/s".to_owned(),
            format!("metalink 1 of gateway berlin, {GRANTED}: 200 kbit/s\n"),
            format!("metalink 2 of gateway berlin, {HOST}: 200 kbit/s → removed\n"),
            format!("metalink 3 of gateway berlin, {NEIGHBOUR}: 200 kbit/s → 100 kbit/s\n"),
        ] {
            assert!(format!("{printed}\n").contains(&line), "{line}: {printed}");
        }

        prints(&lowered, "100 kbit/s");
        prints(&denied, "revoked");
        assert!(!site.shows("dmux get metalinks", &HOST.to_string()));
        assert!(site.at_gateway("dmux metalink renew 1 --gateway berlin").contains("200 kbit/s"));
    });
}

#[test]
#[ignore = "check"]
fn only_a_new_metanet_or_access_link_needs_all_its_options() {
    inside(|| {
        let site = Site::with_narrow_uplink();
        let renamed = site.at_gateway("dmux metanet create 41 --name films");
        assert!(renamed.contains("(films) admits up to 900 kbit/s an endpoint, and connects"), "{renamed}");

        assert!(site.refusal_of("dmux metanet create 42 --name trial").contains("--admit-up-to or --by-owner"));
        assert!(site.refusal_of("dmux metanet create 42 --by-owner").contains("needs --name"));
        assert!(site.refusal_of("dmux access-link create attic --gateway berlin").contains("needs --capacity"));

        site.at_gateway("dmux metanet create 41 --by-owner");
        assert!(site.at_gateway("dmux metanet create 41 --multipoint=no").contains("by its owner's decision"));
        assert!(site.refusal_of(&format!("dmux metanet create 41 --allow {HOST}")).contains("needs --admit-up-to"));
    });
}
