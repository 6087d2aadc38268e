//! Connections to a group last while routes change and programs are upgraded, and its clients are served while controllers
//! are dead or cut off.

use std::collections::BTreeSet;
use std::io::{Read, Write};
use std::net::SocketAddr;
use std::net::{TcpStream, UdpSocket};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use dmux_api::v1::JoinRequest;
use dmux_api::v1::groups_client::GroupsClient;
use dmux_controller::groups::{GRACE, SHORTEST_LEASE};
use dmux_lab::SwitchKind;

use crate::support::namespace::{inside, ip};
use crate::support::sites::{ALL, CONTROLLER, GROUP, Sites};
use crate::support::{DMUX, PATIENCE, PROGRAM, reserve_processors, wait};

/// Connections that send at once. BMv2 queues more for so long that its probes fail.
const BATCH: usize = 10;

/// A connection, and the server that it has.
type Connection = (TcpStream, u8);

fn answer(mut stream: &TcpStream) -> std::io::Result<u8> {
    let mut server = [0];
    stream.read_exact(&mut server).map(|()| server[0] - b'0')
}

fn connect(timeout: Duration) -> std::io::Result<Connection> {
    let mut stream = TcpStream::connect_timeout(&GROUP.parse().unwrap(), timeout)?;
    stream.set_read_timeout(Some(timeout))?;
    stream.write_all(b"?")?;
    answer(&stream).map(|server| (stream, server))
}

fn open(sites: &Sites, count: usize) -> Vec<Connection> {
    sites.client.run(move || (0..count).map(|_| connect(PATIENCE).unwrap()).collect()).unwrap()
}

fn assert_alive(connections: &[Connection], when: &str) {
    let lost_of = |batch: &[Connection]| {
        batch.iter().for_each(|(stream, _)| drop((&*stream).write_all(b"?")));
        batch.iter().filter(|(stream, server)| answer(stream).ok() != Some(*server)).count()
    };
    assert_eq!(connections.chunks(BATCH).map(lost_of).sum::<usize>(), 0, "lost of {} {when}", connections.len());
}

/// Runs an action while the client uses its connections and opens further ones.
fn under_traffic(sites: &Sites, connections: &mut Vec<Connection>, when: &str, action: impl FnOnce()) {
    let is_over = Arc::new(AtomicBool::new(false));
    let goes_on = {
        let is_over = is_over.clone();
        move || !is_over.load(Ordering::Relaxed)
    };
    let pause = || std::thread::sleep(Duration::from_millis(20));
    let opens = goes_on.clone();
    let opening =
        move || std::iter::from_fn(|| opens().then(pause)).map(|()| connect(PATIENCE).unwrap()).collect::<Vec<_>>();

    let new = std::thread::scope(|scope| {
        scope.spawn(|| {
            connections.chunks(BATCH).cycle().take_while(|_| goes_on()).for_each(|batch| {
                assert_alive(batch, when);
                pause();
            })
        });
        let new = scope.spawn(|| sites.client.run(opening).unwrap());
        let outcome = std::panic::catch_unwind(std::panic::AssertUnwindSafe(action));
        is_over.store(true, Ordering::Relaxed);
        outcome.and(new.join()).unwrap()
    });
    connections.extend(new);
    assert_alive(connections, when);
    println!("{} connections have survived {when}", connections.len());
}

/// `DMUX_TEST_CONNECTIONS` sets their number.
#[test]
#[ignore = "long"]
fn connections_survive_a_drain_an_undrain_and_a_change_of_paths() {
    let _processors = reserve_processors();
    inside(|| {
        let sites = Sites::new();
        let _gateways = sites.start();
        let _servers = ALL.map(|n| sites.serve(n, &["tcp"]));
        let count = std::env::var("DMUX_TEST_CONNECTIONS").map_or(300, |count| count.parse().unwrap());
        let mut connections = open(&sites, count);
        assert_eq!(connections.iter().map(|(_, server)| *server).collect::<BTreeSet<_>>(), [1, 2, 3].into());

        under_traffic(&sites, &mut connections, "a drain", || {
            sites.run(1, "gateway drain g3");
            sites.until_routes(&[1, 2]);
            wait("the member has moved", || sites.run(1, "get members").contains("moved").then_some(()));
            // A member that had only left would be removed by then.
            std::thread::sleep(SHORTEST_LEASE + GRACE);
        });
        under_traffic(&sites, &mut connections, "an undrain", || {
            sites.run(1, "gateway undrain g3");
            sites.until_routes(&ALL);
        });
        under_traffic(&sites, &mut connections, "a change of ECMP", || {
            ip("route replace 198.51.100.0/24 nexthop via 10.0.3.1 nexthop via 10.0.1.1 nexthop via 10.0.2.1");
        });

        drop(connections);
        if SwitchKind::of_tests() == SwitchKind::Embedded {
            wait("the member has left its former gateway", || {
                (!sites.run(1, "get members").contains("moved")).then_some(())
            });
        }
    });
}

/// `DMUX_EARLIER_CONTROLLER` and `DMUX_EARLIER_SWITCH` name the programs to begin with. BMv2 starts empty after a change.
#[test]
#[ignore = "long"]
fn connections_survive_a_change_of_the_p4_program() {
    let _processors = reserve_processors();
    inside(|| {
        let sites = Sites::new().embedded();
        let [switch, controller] =
            ["SWITCH", "CONTROLLER"].map(|part| std::env::var(format!("DMUX_EARLIER_{part}")).unwrap_or(DMUX.into()));
        let gateways = sites.start_with(&switch, &controller);
        let _servers = ALL.map(|n| sites.serve(n, &["tcp"]));
        let mut connections = open(&sites, 300);
        for extension in ["json", "p4info.txtpb"] {
            let program = std::fs::read_to_string(format!("{PROGRAM}.{extension}")).unwrap();
            std::fs::write(sites.folder.path().join(format!("next.{extension}")), program.replace("66560", "66561"))
                .unwrap();
        }

        let mut upgraded = Vec::new();
        for (n, mut site) in ALL.into_iter().zip(gateways) {
            under_traffic(&sites, &mut connections, "an upgrade", || {
                sites.edit(n, |text| text.replace("[switch]", "[switch]\npipeline = '../../next'"));
                site.controller.terminate().unwrap();
                assert!(site.controller.succeeds().unwrap());
                site.controller = sites.daemon(n, DMUX, CONTROLLER);
                wait("the new program", || site.switch.log().contains("state carried over").then_some(()));
                sites.until_status(&[n], 0, "all is well");
            });
            upgraded.push(site);
        }

        // This needs the newest format version.
        wait("all controllers are upgraded", || {
            (sites.output(1, "prefix create 2001:db8::/48").0 == Some(0)).then_some(())
        });
    });
}

/// Waits until the client gets one of these servers, by TCP and by UDP.
fn until_served_by(sites: &Sites, servers: &[u8]) {
    let ask = || {
        let timeout = Duration::from_secs(1);
        let socket = UdpSocket::bind("0.0.0.0:0").ok()?;
        let mut server = [0];
        socket.set_read_timeout(Some(timeout)).and(socket.send_to(b"?", GROUP)).and(socket.recv(&mut server)).ok()?;
        Some([connect(timeout).ok()?.1, server[0] - b'0'])
    };
    wait(&format!("answers of {servers:?}"), || {
        sites.client.run(ask).unwrap().filter(|got| got.iter().all(|n| servers.contains(n)))
    });
}

#[test]
#[ignore = "long"]
fn a_cut_off_gateway_finds_live_members_also_at_a_dead_controller() {
    inside(|| {
        let sites = Sites::new();
        let [mut first, mut second, _third] = sites.start();
        let [mut two, mut three] = [2, 3].map(|n| sites.serve(n, &["tcp", "udp"]));
        ip("rule add iif client priority 100 table 1");
        until_served_by(&sites, &[2, 3]);

        ip("rule add iif g1 ipproto tcp dport 51720 blackhole");
        ip("rule add to 10.0.1.10 ipproto tcp dport 51720 blackhole");
        two[0].kill();
        until_served_by(&sites, &[3]);
        two[0].restart().unwrap();
        three[0].kill();
        until_served_by(&sites, &[2]);

        // Now only the second switch knows the live member.
        second.controller.kill();
        two[1..].iter_mut().for_each(|member| member.kill());
        first.controller.kill();
        first.switch.restart().unwrap();
        first.controller.restart().unwrap();
        until_served_by(&sites, &[2]);

        two[0].kill();
        three[0].restart().unwrap();
        until_served_by(&sites, &[3]);
    });
}

/// Joins or renews. Returns the time of the next renewal.
async fn join_all(
    api: &mut GroupsClient<tonic::transport::Channel>,
    joins: &[JoinRequest],
) -> tonic::Result<tokio::time::Instant> {
    let began = tokio::time::Instant::now();
    let mut shortest_ms = u32::MAX;
    for join in joins {
        shortest_ms = shortest_ms.min(api.join(join.clone()).await?.get_ref().lease_ms);
    }
    Ok(began + Duration::from_millis(shortest_ms.into()) * 3 / 4)
}

/// `DMUX_TEST_GROUPS` sets their number.
#[test]
#[ignore = "long, alone"]
fn thousands_of_groups_have_members() {
    let _processors = reserve_processors();
    inside(|| {
        let sites = Sites::new().embedded();
        let gateways = sites.start();
        let _server = sites.serve(1, &[]);
        let count: u32 = std::env::var("DMUX_TEST_GROUPS").map_or(4200, |count| count.parse().unwrap());
        let groups =
            (0..count).map(|n| SocketAddr::from(([198, 51, 100, 20 + (n / 1000) as u8], 1 + (n % 1000) as u16)));
        let settings =
            groups.clone().zip(0..).map(|(group, n)| format!("[[groups]]\naddress = '{group}/udp'\nname = 'g{n}'\n"));
        std::fs::write(sites.path(1, "groups.toml"), settings.collect::<String>()).unwrap();
        sites.run(1, "apply -f groups.toml");

        let runtime = sites.gateways[0].run(tokio::runtime::Runtime::new).unwrap().unwrap();
        let joins = groups.clone().map(|group| JoinRequest {
            group: format!("{group}/udp"),
            member: "10.1.1.2:7".into(),
            ..Default::default()
        });
        // Few calls at once, and rare renewals, because an unoptimised build takes a millisecond for each.
        const CALLERS: usize = 16;
        let api = runtime
            .block_on(async { tokio::spawn(GroupsClient::connect("http://127.0.0.1:51710")).await })
            .unwrap()
            .unwrap();
        let (joined, rounds) = std::sync::mpsc::channel();
        for caller in 0..CALLERS {
            let joins: Vec<_> = joins.clone().skip(caller).step_by(CALLERS).collect();
            let mut api = api.clone();
            let mut joined = Some(joined.clone());
            runtime.spawn(async move {
                while let Ok(next) = join_all(&mut api, &joins).await {
                    joined.take().map(|joined| joined.send(()));
                    tokio::time::sleep_until(next).await;
                }
            });
        }
        drop(joined);
        assert_eq!(rounds.iter().count(), CALLERS);

        let socket = sites.client.run(|| UdpSocket::bind("0.0.0.0:0")).unwrap().unwrap();
        socket.set_read_timeout(Some(Duration::from_millis(100))).unwrap();
        for group in groups {
            socket.connect(group).unwrap();
            wait(&group.to_string(), || socket.send(b"?").and_then(|_| socket.recv(&mut [0])).ok());
        }
        sites.until_status(&ALL, i32::from(count > 50_000), "");

        let withdrawals = || gateways[1].controller.log().matches("withdrawn").count();
        let before = withdrawals();
        sites.run(2, "switch sync");
        assert_eq!(withdrawals(), before, "an audit is no hang");
    });
}
