//! Hosts without IPv6 between them use it through `dmux client` and `dmux router --tun`, with unmodified programs.

mod ecn;
mod encryption;
mod home_routers;
mod internet_only;
mod moves;
mod native_ipv6;
mod network;
mod options;
mod outages;
mod repairs;
mod routers;
mod settings;

use std::io::{Read, Write};
use std::net::{Ipv6Addr, SocketAddr, TcpListener, TcpStream};
use std::process::Command;
use std::time::Duration;

use dmux_api::v1::ExplainRequest;
use rustix::process::Signal;

use crate::support::namespace::{Host, inside, ip};
use crate::support::{DMUX, GATEWAY, Gateway, PATIENCE, Process, client_address, host_address, wait};

/// Address of a server behind the router.
pub const SERVER: Ipv6Addr = Ipv6Addr::new(0x2001, 0xdb8, 0xffff, 0, 0, 0, 0, 9);
const ATTEMPT: Duration = Duration::from_secs(2);
/// Bytes to transfer, many TCP segments.
const AMOUNT: usize = 1 << 20;

fn client(gateway: &Gateway, host: &Host, name: &str, more: &[&str]) -> Process {
    let mut command = host.command(DMUX);
    Process::spawn(gateway.dir.path(), name, command.args(["client", "--protocol", "41"]).args(more)).unwrap()
}

/// Starts `dmux router --tun` on a host at a port.
pub fn router(gateway: &Gateway, host: &Host, port: u16, credentials: &str) -> Process {
    router_with(gateway, host, port, credentials, &[])
}

fn router_with(gateway: &Gateway, host: &Host, port: u16, credentials: &str, more: &[&str]) -> Process {
    let mut command = router_command(host, port, credentials);
    Process::spawn(gateway.dir.path(), &format!("router{port}"), command.args(more)).unwrap()
}

fn router_command(host: &Host, port: u16, credentials: &str) -> Command {
    let own = host_address(port).to_string();
    let mut command = host.command(DMUX);
    command.args(["router", "--protocol", "41", "--provider", "7", "--address", &own, "--credentials", credentials]);
    command.args(["--tun", "v6", "--prefix", "2001:db8:7::/48"]);
    command
}

/// Starts a TCP echo server behind the router.
pub fn serve(host: &Host) -> SocketAddr {
    host.ip(&format!("address add {SERVER}/128 dev lo nodad"));
    host.run(|| {
        let listener = TcpListener::bind((SERVER, 0)).expect("bound");
        let address = listener.local_addr().expect("an address");
        std::thread::spawn(move || {
            for stream in listener.incoming() {
                let mut stream = stream.expect("a connection");
                let mut copy = stream.try_clone().expect("a second handle");
                // Ends when the client closes the connection.
                std::thread::spawn(move || std::io::copy(&mut stream, &mut copy));
            }
        });
        address
    })
}

pub fn connect(host: &Host, server: SocketAddr) -> TcpStream {
    host.run(move || wait("a TCP connection over IPv6", || TcpStream::connect_timeout(&server, ATTEMPT).ok()))
}

/// Sends bytes and checks their echo.
pub fn talk(stream: &mut TcpStream) {
    stream.set_read_timeout(Some(PATIENCE)).expect("a timeout");
    let mut writer = stream.try_clone().expect("a second handle");
    let sent: Vec<u8> = (0..AMOUNT).map(|n| (n >> 8 ^ n) as u8).collect();
    let copy = sent.clone();
    let writing = std::thread::spawn(move || writer.write_all(&copy).expect("written"));
    let mut back = vec![0; AMOUNT];
    stream.read_exact(&mut back).expect("all of it comes back");
    writing.join().expect("written");
    assert!(back == sent, "what comes back is what was sent");
}

/// Two hosts on the ports of a gateway, for a client and a router, and the router's credentials.
fn two_hosts() -> (Host, Host, Gateway, String) {
    let ([here, there], gateway) = Gateway::start_with_hosts();
    let credentials = gateway.certify("r", 7, host_address(2));
    (here, there, gateway, credentials)
}

#[test]
fn programs_use_ipv6_where_there_is_none() {
    inside(|| {
        let (here, there, gateway, credentials) = two_hosts();
        let mut first_router = router(&gateway, &there, 2, &credentials);
        let server = serve(&there);
        let mut first = client(&gateway, &here, "client", &[]);
        let mut stream = connect(&here, server);
        talk(&mut stream);
        let address = stream.local_addr().expect("an address").ip();
        assert!(address.to_string().starts_with("2001:db8:7:"), "{address}");
        for process in [&first, &first_router] {
            let status = std::fs::read_to_string(format!("/proc/{}/status", process.pid())).expect("it runs");
            assert!(status.contains("CapPrm:\t0000000000001000\n"), "CAP_NET_ADMIN alone: {status}");
        }

        // The client gets another address, and then the router restarts. The connection survives both.
        here.ip(&format!("address add {}/32 dev cable1", client_address(1, 9)));
        here.ip(&format!("address del {}/32 dev cable1", host_address(1)));
        talk(&mut stream);
        first_router.kill();
        let second_router = router(&gateway, &there, 2, &credentials);
        talk(&mut stream);

        // The kernel's route to the gateway gets a smaller MTU.
        here.ip(&format!("route change default via {GATEWAY} mtu 1400"));
        talk(&mut stream);
        assert!(here.ip("link show dev dmux0").contains("mtu 1364 "), "{}", here.ip("link show dev dmux0"));

        // A killed client leaves no configuration behind, and gets the same address when it restarts. Meanwhile the
        // host has got other IPv6 connectivity, which is used for all destinations except `--route`.
        first.kill();
        assert!(!here.ip("link show").contains("dmux0"));
        assert_eq!(here.ip("-6 route show default"), "");
        here.ip("-6 route add default dev cable1");
        let second = client(&gateway, &here, "client", &["--route", "2001:db8:ffff::/48"]);
        let mut stream = connect(&here, server);
        talk(&mut stream);
        assert_eq!(stream.local_addr().expect("an address").ip(), address);
        assert!(here.ip("-6 route get 2001:db8:eeee::1").contains("dev cable1"));
        let taken = here.command(DMUX).arg("client").output().expect("dmux runs");
        let said = String::from_utf8_lossy(&taken.stderr).into_owned();
        assert!(!taken.status.success() && said.contains("an interface with this name exists already"), "{said}");
        // A second client on this host, with another device name, is independent of the first.
        let other = client(&gateway, &here, "other", &["--tun", "dmux1"]);
        wait("the other client has a prefix of its own", || {
            let shown = here.ip("-6 -o address show scope global");
            let of = |device: &str| {
                shown.lines().find(|line| line.contains(device)).map(|line| line.split_whitespace().nth(3))
            };
            (of("dmux0")? != of("dmux1")?).then_some(())
        });
        talk(&mut stream);
        drop((second, second_router, other));
    });
}

#[test]
fn a_link_that_swallows_long_packets_is_found_out() {
    inside(|| {
        let (here, there, gateway, credentials) = two_hosts();
        // The host's interface has an MTU of 1500, and no ICMP error reports the smaller one of the other end.
        ip("link set port1 mtu 1430");
        let router = router(&gateway, &there, 2, &credentials);
        let server = serve(&there);
        let client = client(&gateway, &here, "client", &[]);
        wait("packets are shorter", || here.ip("link show").contains("mtu 1380 ").then_some(()));
        talk(&mut connect(&here, server));
        drop((client, router));
    });
}

#[test]
#[ignore = "check"]
fn routers_of_one_prefix_hand_a_client_over() {
    inside(|| hand_a_client_over("no", None));
}

#[test]
#[ignore = "long"]
fn routers_that_find_each_other_hand_a_client_over() {
    inside(|| hand_a_client_over("no", Some("auto")));
}

#[test]
#[ignore = "long"]
fn routers_of_one_prefix_hand_an_encrypted_client_over() {
    inside(|| hand_a_client_over("require", None));
}

/// The server's packets arrive at the first router, also after the client has moved to the second.
fn hand_a_client_over(encrypt: &str, peer: Option<&str>) {
    let ([here, first, second], gateway) = Gateway::start_with_hosts();
    let server = serve(&first);
    // The provider's own network, with the server behind the first router.
    first.join("inner", &second, "inner");
    first.ip("address add 2001:db8:fffe::1/64 dev inner nodad");
    second.ip("address add 2001:db8:fffe::2/64 dev inner nodad");
    second.ip(&format!("route add {SERVER} via 2001:db8:fffe::1"));
    second.sysctl("ipv6/conf/all/forwarding", "1");

    let [one, two] = [2, 3]
        .map(|port| (gateway.certify(&format!("r{port}"), 7, host_address(port)), host_address(port).to_string()));
    let first_router =
        router_with(&gateway, &first, 2, &one.0, &["--neighbour", peer.unwrap_or(&two.1), "--encrypt", encrypt]);
    let client = client(&gateway, &here, "client", &["--encrypt", encrypt]);
    let mut stream = connect(&here, server);
    talk(&mut stream);
    let mut second_router =
        router_with(&gateway, &second, 3, &two.0, &["--peer", peer.unwrap_or(&one.1), "--encrypt", encrypt]);
    wait("two routers are registered", || (gateway.api.routers()?.len() == 2).then_some(()));
    let has_peer = |router: &Process| peer.is_none() || router.log().contains("is a neighbour now");
    wait("they know each other", || (has_peer(&first_router) && has_peer(&second_router)).then_some(()));
    // New clients get the second router, and with another address the client counts as new.
    first_router.signal(Signal::USR1).unwrap();
    let moved = ExplainRequest { client: client_address(1, 9).to_string(), protocol: 41, ..ExplainRequest::default() };
    wait("the second router gets the client", || {
        let explained = gateway.api.explain(moved.clone()).ok()?;
        explained.outcome.contains(&two.1).then_some(())
    });
    here.ip(&format!("address add {}/32 dev cable1", client_address(1, 9)));
    here.ip(&format!("address del {}/32 dev cable1", host_address(1)));
    talk(&mut stream);

    second_router.terminate().unwrap();
    assert!(second_router.succeeds().unwrap());
    let log = second_router.log();
    let delivered = log.split_once(" delivered=").and_then(|(_, rest)| rest.split(' ').next()?.parse::<usize>().ok());
    assert!(delivered.is_some_and(|packets| packets > AMOUNT / 1500), "{log}");
    drop((client, first_router));
}

/// Number of a process's open files, and of its resident memory pages.
fn open_files_and_pages(process: &Process) -> (usize, usize) {
    let files = std::fs::read_dir(format!("/proc/{}/fd", process.pid())).expect("it runs").count();
    let memory = std::fs::read_to_string(format!("/proc/{}/statm", process.pid())).expect("it runs");
    (files, memory.split(' ').nth(1).and_then(|pages| pages.parse().ok()).expect("a number"))
}

#[test]
#[ignore = "long"]
fn restarts_leave_nothing_behind() {
    inside(|| {
        let rounds = std::env::var("DMUX_TEST_RESTARTS").map_or(3, |rounds| rounds.parse().expect("a number"));
        let (here, there, mut gateway, credentials) = two_hosts();
        let mut router_process = router(&gateway, &there, 2, &credentials);
        let server = serve(&there);
        let mut client_process = client(&gateway, &here, "client", &[]);
        let mut stream = connect(&here, server);
        talk(&mut stream);
        // Addresses and routes, without their remaining lifetimes.
        let kernels = || {
            [&here, &there].map(|host| {
                let shown = host.ip("-6 -o address show scope global") + &host.ip("-6 route show");
                let lines = shown.lines().map(|line| line.split(" expires ").next().unwrap_or(line));
                let lines = lines.map(|line| line.split(" valid_lft ").next().unwrap_or(line));
                lines.map(|line| line.trim_start_matches(|c: char| c.is_numeric()).to_owned()).collect::<Vec<_>>()
            })
        };
        let before = kernels();
        for what in 0..4 {
            // Memory and open files of the other processes after the first restart, when they have seen the restarted
            // process.
            let mut took = None;
            for round in 0..=rounds {
                match what {
                    0 => {
                        client_process.kill();
                        client_process = client(&gateway, &here, "client", &[]);
                    }
                    1 => {
                        router_process.kill();
                        router_process = router(&gateway, &there, 2, &credentials);
                    }
                    2 => {
                        gateway.restart_switch();
                    }
                    _ => {
                        gateway.restart_controller();
                    }
                }
                // The connection survives all restarts.
                talk(&mut stream);
                let mut others = vec![&client_process, &router_process, &gateway.switch, &gateway.controller];
                others.remove(what);
                let takes = || others.iter().map(|process| open_files_and_pages(process)).collect::<Vec<_>>();
                let Some(took) = &took else {
                    took = Some(takes());
                    continue;
                };
                wait("no files are left open", || {
                    takes()
                        .iter()
                        .zip(took)
                        .all(|(now, before): (_, &(usize, usize))| now.0 <= before.0 + 1)
                        .then_some(())
                });
                if round == rounds {
                    eprintln!(
                        "{what} restarted {rounds} times: files and pages of the others {took:?}, now {:?}",
                        takes()
                    );
                }
            }
        }
        assert_eq!(kernels(), before);
    });
}
