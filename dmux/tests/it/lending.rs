//! Unused capacity of a short-term metalink is lent to another, through the embedded switch, the controller and `dmux
//! endpoint`.

use std::net::UdpSocket;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use crate::support::{Gateway, Process, free_addresses, host_mac, reserve_processors, wait};
use serde_json::Value;

/// Current rate of an endpoint's metalink, bit/s, from its last event.
fn rate(endpoint: &Process) -> Option<u64> {
    let log = endpoint.log();
    let events = log.lines().rev().filter_map(|line| serde_json::from_str::<Value>(line).ok());
    events.filter(|event| event["rate"].is_u64()).find_map(|event| event["rate"].as_u64())
}

fn has(endpoint: &Process, what: &str, is_it: impl Fn(u64) -> bool) {
    wait(what, || rate(endpoint).filter(|&rate| is_it(rate)));
}

/// Sends metaframes to an endpoint until dropped, faster than the access link allows.
struct Flood(Arc<AtomicBool>, Option<JoinHandle<()>>);

impl Flood {
    fn start(endpoint: std::net::SocketAddr, user: &UdpSocket) -> Self {
        let (going, socket) = (Arc::new(AtomicBool::new(true)), user.try_clone().expect("a socket"));
        let goes = going.clone();
        let thread = std::thread::spawn(move || {
            while goes.load(Ordering::Relaxed) {
                for _ in 0..4 {
                    socket.send_to(&[0; 1250], endpoint).expect("sent");
                }
                std::thread::sleep(Duration::from_millis(1));
            }
        });
        Self(going, Some(thread))
    }
}

impl Drop for Flood {
    fn drop(&mut self) {
        self.0.store(false, Ordering::Relaxed);
        self.1.take().map(JoinHandle::join);
    }
}

#[test]
#[ignore = "long"]
fn unused_capacity_is_lent_until_it_is_needed() {
    let _processors = reserve_processors();
    let mut gateway = Gateway::start_access();
    gateway.run("access-link put --gateway 1 --name lan --capacity 7M --lend-unused");
    gateway.run("metanet create --protocol 41 --name video --admit-up-to 7M");
    let user = UdpSocket::bind("127.0.0.1:0").expect("a socket");
    let own = user.local_addr().expect("an address");
    let [to_first, to_second] = free_addresses(2)[..] else { panic!("two addresses") };
    let mut endpoint = |port, name, wish: &str, at| {
        let carry = format!("41=udp:{at}>{own}");
        let endpoint = gateway.endpoint(port, name, &["--connect", wish, "--carry", &carry]);
        has(&endpoint, "it is connected", |_| true);
        endpoint
    };
    let first = endpoint(1, "first", "41@2M", to_first);
    let second = endpoint(2, "second", "41@1M", to_second);

    let _busy = Flood::start(to_second, &user);
    has(&second, "all that the first leaves", |rate| rate == 7_000_000);
    wait("the switch has it", || {
        let wide = gateway.run("get metalinks -o wide");
        let says = |line: &str| [" 1 Mbit/s ", " 6 Mbit/s ", " 7 Mbit/s "].iter().all(|rate| line.contains(rate));
        wide.lines().any(says).then_some(())
    });
    let capacity: Value = serde_json::from_str(&gateway.run("get capacity -o json")).expect("JSON");
    assert_eq!((&capacity[0]["lent"], &capacity[0]["short_promised"]), (&6_000_000.into(), &3_000_000.into()));

    // Loans do not count when a claim is checked.
    let claim = format!("metalink claim --gateway 1 --link lan --port 2 --mac {} --protocol 41", host_mac(9));
    let said = gateway.run(&format!("{claim} --rate 1M --lease long"));
    assert!(said.contains("1 Mbit/s") && !said.contains("not in the switch"), "{said}");
    has(&second, "what is left", |rate| rate == 6_000_000);

    // The first endpoint needs its own rate and more, so both are limited in proportion to their promised rates.
    let _back = Flood::start(to_first, &user);
    has(&second, "its share", |rate| rate == 2_000_000);
    has(&first, "its share", |rate| rate == 4_000_000);
}
