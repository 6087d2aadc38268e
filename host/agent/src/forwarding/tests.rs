//! Forwarding in a real kernel. The test's namespace is the machine, and each of its links leads to one host.

use std::fs;
use std::net::{Ipv6Addr, SocketAddr, TcpListener, TcpStream};
use std::process::Command;
use std::time::Duration;

use dmux_lab::namespace::NetNamespace;
use dmux_lab::testing::{inside, ip, wait};
use tempfile::tempdir;

use super::*;

const DEVICE: &str = "v6";
const ATTEMPT: Duration = Duration::from_millis(500);

struct Host {
    namespace: NetNamespace,
    listener: TcpListener,
    address: Ipv6Addr,
}

impl Host {
    fn new(link: &str, address: &str) -> Self {
        let namespace = NetNamespace::new().unwrap();
        namespace.cable(link, "eth0").unwrap();
        namespace.ip(&format!("address add {address}/64 dev eth0 nodad")).unwrap();
        let listener = namespace.run(|| TcpListener::bind("[::]:0")).unwrap().unwrap();
        Self { namespace, listener, address: address.parse().unwrap() }
    }

    /// A host whose router is the machine.
    fn routed(link: &str, subnet: u8) -> Self {
        let host = Self::new(link, &format!("2001:db8:{subnet}::5"));
        ip(&format!("address add fe80::1/64 dev {link} nodad"));
        ip(&format!("route add 2001:db8:{subnet}::/64 dev {link}"));
        host.namespace.ip("route add default via fe80::1 dev eth0").unwrap();
        host
    }

    fn connect(&self, other: &Self) -> io::Result<TcpStream> {
        let to = SocketAddr::from((other.address, other.listener.local_addr()?.port()));
        self.namespace.run(move || TcpStream::connect_timeout(&to, ATTEMPT))?
    }

    #[track_caller]
    fn assert_reaches(&self, other: &Self) {
        wait("a connection", || self.connect(other).ok());
    }
}

struct Hosts {
    client: Host,
    neighbour: Host,
    database: Host,
}

impl Hosts {
    fn new() -> Self {
        // The name of the neighbour's link begins with that of the device.
        Self { client: Host::routed(DEVICE, 7), neighbour: Host::routed("v6b", 1), database: Host::routed("lan", 2) }
    }

    #[track_caller]
    fn assert_only_the_client_is_forwarded(&self) {
        self.client.assert_reaches(&self.neighbour);
        self.client.assert_reaches(&self.database);
        assert!(self.neighbour.connect(&self.database).is_err());
    }
}

fn set(setting: &str, value: &str) {
    fs::write(format!("/proc/sys/net/ipv6/conf/{setting}"), value).unwrap();
}

fn get(setting: &str) -> String {
    fs::read_to_string(format!("/proc/sys/net/ipv6/conf/{setting}")).unwrap().trim().to_owned()
}

fn all_settings() -> String {
    format!("{:?}", Settings::read().unwrap())
}

/// Closes the socket and undoes nothing, as the end of a process does.
fn crash(mut forwarding: ClientForwarding) {
    drop(forwarding.change.take());
}

/// Runs a test on a machine that does not forward, with the path of its record.
fn on_machine(test: impl FnOnce(&Path)) {
    inside(|| {
        set("all/forwarding", "0");
        set("default/accept_ra", "1");
        test(&tempdir().unwrap().path().join("forwarding.json"));
    });
}

#[test]
fn only_clients_are_forwarded_also_after_a_crash() {
    on_machine(|record| {
        let forwarding = ClientForwarding::enable(DEVICE, record).unwrap();
        let hosts = Hosts::new();
        hosts.assert_only_the_client_is_forwarded();
        crash(forwarding);
        hosts.assert_only_the_client_is_forwarded();

        restore(record).unwrap();
        assert_eq!(get("all/forwarding"), "0");
        assert_eq!(get("lan/accept_ra"), "1", "a later interface has inherited the changed default");
        assert!(!record.exists());
        // No filter is left.
        set("all/forwarding", "1");
        hosts.neighbour.assert_reaches(&hosts.database);
    });
}

#[test]
fn the_process_after_a_crash_restores_the_first_settings() {
    on_machine(|record| {
        let hosts = Hosts::new();
        set("lan/forwarding", "1");
        set("v6b/accept_ra", "2");
        let before = all_settings();
        crash(ClientForwarding::enable(DEVICE, record).unwrap());

        let forwarding = ClientForwarding::enable(DEVICE, record).unwrap();
        hosts.assert_only_the_client_is_forwarded();
        assert_eq!(get("default/accept_ra"), "2");
        drop(forwarding);
        assert_eq!(all_settings(), before);
    });
}

#[test]
fn a_machine_that_forwards_keeps_doing_so() {
    on_machine(|record| {
        set("all/forwarding", "1");
        let hosts = Hosts::new();
        let forwarding = ClientForwarding::enable(DEVICE, record).unwrap();
        hosts.neighbour.assert_reaches(&hosts.database);
        drop(forwarding);
        restore(record).unwrap();
        hosts.neighbour.assert_reaches(&hosts.database);
    });
}

#[test]
fn the_record_of_an_earlier_boot_changes_no_setting() {
    on_machine(|record| {
        crash(ClientForwarding::enable(DEVICE, record).unwrap());
        let boot = fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap();
        fs::write(record, fs::read_to_string(record).unwrap().replace(boot.trim(), "earlier")).unwrap();
        restore(record).unwrap();
        assert_eq!(get("all/forwarding"), "1");
        assert!(!record.exists());
    });
}

#[test]
fn nothing_is_forwarded_if_the_record_cannot_be_written() {
    on_machine(|record| {
        ClientForwarding::enable(DEVICE, &record.join("in a missing directory")).unwrap_err();
        assert_eq!(get("all/forwarding"), "0");
    });
}

#[test]
fn the_hosts_of_a_bridge_still_reach_each_other() {
    on_machine(|record| {
        let mut forwarding = ClientForwarding::enable(DEVICE, record).unwrap();
        let first = Host::new("port1", "2001:db8:3::1");
        let second = Host::new("port2", "2001:db8:3::2");
        ip("link add containers up type bridge");
        ip("link set port1 master containers");
        ip("link set port2 master containers");
        forwarding.refresh().unwrap();
        first.assert_reaches(&second);
    });
}

#[test]
#[ignore = "needs nft"]
fn the_filter_outlasts_a_reload_of_the_firewall() {
    on_machine(|record| {
        let _forwarding = ClientForwarding::enable(DEVICE, record).unwrap();
        assert!(Command::new("nft").args(["flush", "ruleset"]).status().unwrap().success());
        Hosts::new().assert_only_the_client_is_forwarded();
    });
}
