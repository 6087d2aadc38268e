//! The sites of the page behind a firewall that permits only the page's list, and with cards that coalesce (GRO).

use std::io::{Read, Write};
use std::net::{IpAddr, Shutdown, TcpListener, TcpStream};

use dmux_lab::machine::{HERE, disable_tx_offload, nft};

use super::*;

const SERVER: &str = "10.0.8.10";
/// That server, and the one of the test with IPv6.
const SERVERS: &str = "{ 10.0.8.10, 10.1.2.2 }";
const IPV6_PREFIX: &str = "2001:db8::/48";
const GATEWAYS: &str = "{ 10.0.1.1, 10.0.2.1, 10.0.3.1 }";
const MACHINES: &str = "{ 10.0.1.10, 10.0.2.10, 10.0.3.10 }";
const PREFIX: &str = "198.51.100.0/24";
const UPLOAD_BYTES: usize = 2_000_000;

/// The match of nftables for a name of the table, at the `saddr` or the `daddr` of a packet.
fn selector(name: &str, field: &str) -> String {
    let addresses = match name {
        "any" => return String::new(),
        "IPv6 prefix" => return format!("ip6 {field} {IPV6_PREFIX}"),
        "anycast prefix" => PREFIX,
        "gateways" => GATEWAYS,
        "controllers" => MACHINES,
        "site's router" => "{ 10.0.1.254, 10.0.2.254, 10.0.3.254 }",
        "IPvN routers" | "members" => SERVERS,
        _ => panic!("say here which addresses {name:?} has"),
    };
    format!("ip {field} {addresses}")
}

/// The page's table as rules of nftables.
fn rules() -> String {
    // Answers pass only to hosts, because those to a switch may come by another way than their requests.
    let mut rules = format!("ip daddr != {GATEWAYS} ip daddr != {PREFIX} ct state established accept\n");
    rules += &format!("ip6 daddr != {IPV6_PREFIX} ct state established accept\n");

    let table = manual(INSTALLATION).split_once("| to | from |").expect("a table").1;
    for row in table.lines().skip(2).take_while(|row| row.starts_with('|')) {
        let ["", to, from, protocols, ports, ..] = row.split('|').map(str::trim).collect::<Vec<_>>()[..] else {
            panic!("{row}");
        };
        let protocols = protocols.replace("IP protocol ", "").to_lowercase();
        let ports = match ports {
            "" => String::new(),
            "the group's" | "the server's" => "th dport 80".to_owned(),
            numbers => format!("th dport {}", numbers.replace('–', "-")),
        };
        let to = selector(to, "daddr");
        for from in from.split(", ") {
            rules += &format!("{to} {} meta l4proto {{ {protocols} }} {ports} accept\n", selector(from, "saddr"));
        }
    }
    format!(
        "table inet firewall {{ chain listed {{ type filter hook prerouting priority 0; policy drop\n{rules} }}\n}}"
    )
}

/// Makes a cable carry single frames with complete checksums, which the machine collects for a millisecond.
fn coalesce(machine: &NetNamespace, cable: &str) {
    disable_tx_offload(HERE, cable).unwrap();
    let card = "mount -t sysfs sysfs /sys; ethtool -K eth0 gro on; echo 1000000 >/sys/class/net/eth0/gro_flush_timeout";
    run(machine.command("unshare"), Path::new("/"), &words(&format!("--mount sh -ec \"{card}\"")));
}

/// Answers each upload with the client's address and the number of bytes.
fn serve(listener: &TcpListener) {
    for mut stream in listener.incoming().flatten() {
        std::thread::spawn(move || {
            let bytes = std::io::copy(&mut stream, &mut std::io::sink())?;
            write!(stream, "{} {bytes}", stream.peer_addr()?.ip().to_canonical())
        });
    }
}

fn upload(group: IpAddr) -> std::io::Result<String> {
    let mut stream = TcpStream::connect_timeout(&(group, 80).into(), Duration::from_secs(2))?;
    stream.set_write_timeout(Some(PATIENCE))?;
    stream.set_read_timeout(Some(PATIENCE))?;
    stream.write_all(&vec![7; UPLOAD_BYTES])?;
    stream.shutdown(Shutdown::Write)?;

    let mut answer = String::new();
    stream.read_to_string(&mut answer)?;
    Ok(answer)
}

#[test]
#[ignore = "long, needs root and nft and ethtool"]
fn routers_and_groups_work_with_the_listed_ports_and_behind_gro() {
    let _processors = reserve_processors();
    dmux_lab::testing::inside_as_root(|| {
        let mut sites = Sites::new();
        let server = machine("server", 8);
        let dir = &sites.folder.path().to_owned();
        nft(HERE, &rules()).unwrap();
        for (machine, cable) in sites.machines.iter().zip(SITES).chain([(&server, "server"), (&sites.client, "client")])
        {
            coalesce(machine, cable);
        }
        // The server is close to Berlin, and the client to Paris.
        for (cable, site) in [("server", 1), ("client", 2)] {
            ip(&format!("route add {PREFIX} via 10.0.{site}.1 table {site}"));
            ip(&format!("rule add iif {cable} table {site}"));
        }
        sites.follow(manual(INSTALLATION).split_once("## 5. Later changes").expect("a heading").0);

        let issue = |line: &str| run(Command::new(DMUX), dir, &words(&format!("ca {line}")));
        let start = |name: &str, line: &str| {
            Process::spawn(dir, name, server.command(DMUX).args(words(line)).current_dir(dir)).unwrap()
        };
        issue("provider --ca dmux/authority --id 7 --protocol 41 --name p --out p");
        issue(&format!("router --ca p --address {SERVER} --name r1 --out r1"));
        let mut daemons =
            vec![start("r1", &format!("router --protocol 41 --provider 7 --address {SERVER} --credentials r1 --echo"))];
        wait("the router answers", || {
            let ping = sites.client.command(DMUX).args(words("ping --protocol 41 --count 1")).output();
            ping.expect("dmux").status.success().then_some(())
        });

        let listener = server.run(|| TcpListener::bind("0.0.0.0:80")).expect("entered").expect("a port");
        std::thread::spawn(move || serve(&listener));
        for (last, option, seen_as) in [(20, "", "10.0.1.1"), (21, "--direct", "10.0.9.10")] {
            let group = Ipv4Addr::new(198, 51, 100, last);
            let name = format!("s{last}");
            sites.run_at(0, &format!("dmux group create {group}:80/tcp --name {name}"));
            issue(&format!(
                "member --ca dmux/authority --group {group}:80/tcp --address {SERVER} --name {name} --out {name}"
            ));
            daemons.push(start(
                &name,
                &format!("member --group {group}:80/tcp --server {SERVER}:80 --credentials {name} {option}"),
            ));

            let expected = format!("{seen_as} {UPLOAD_BYTES}");
            wait(&expected, || {
                sites
                    .client
                    .run(move || upload(group.into()))
                    .expect("entered")
                    .ok()
                    .filter(|answer| *answer == expected)
            });
        }

        let errors = run(server.command("nstat"), dir, &words("-asz TcpInCsumErrors"));
        assert_eq!(errors.split_whitespace().nth(2), Some("0"), "{errors}");
        // The checks of the new member have to pass the firewall, too. This test's router lacks the page's BFD.
        wait("a status without other findings", || {
            let status = sites.read(0, &["status"]);
            let mut findings = status.lines().filter(|line| line.contains(" ["));
            let is_well =
                status.contains("3 of 3 take clients") && findings.all(|finding| finding.contains("BFD with"));
            is_well.then_some(())
        });
    });
}

#[test]
#[ignore = "long, needs nft"]
fn ipv6_clients_are_served_with_the_listed_ports() {
    let _processors = reserve_processors();
    inside(|| {
        // The client's packets enter at g1, and router and members are at g2.
        let sites = crate::support::sites::Sites::with(true);
        nft(HERE, &rules()).unwrap();
        let _gateways = sites.start();
        sites.run(1, &format!("prefix create {IPV6_PREFIX}"));

        let _router =
            sites.on_server(2, "router --protocol 41 --provider 7 --address 10.1.2.2 --credentials router --echo");
        wait("the router answers", || {
            let ping = words("ping --protocol 41 --count 1 --service 2001:db8::1");
            sites.client.command(DMUX).args(ping).output().expect("dmux").status.success().then_some(())
        });

        let listener = sites.servers[1].run(|| TcpListener::bind("[::]:80")).expect("entered").expect("a port");
        std::thread::spawn(move || serve(&listener));
        for (last, option, seen_as) in [(20, "", "10.0.2.1"), (21, " --direct", "2001:db8:c::2")] {
            let address: IpAddr = format!("2001:db8::{last}").parse().expect("an address");
            let group = format!("[{address}]:80/tcp");
            sites.run(1, &format!("group create {group} --name s{last}"));
            sites.run(
                2,
                &format!("ca member --ca ../authority --group {group} --address 10.1.2.2 --name s --out s{last}"),
            );
            let _member = sites
                .on_server(2, &format!("member --group {group} --server 10.1.2.2:80 --credentials s{last}{option}"));

            let expected = format!("{seen_as} {UPLOAD_BYTES}");
            wait(&expected, || {
                sites.client.run(move || upload(address)).expect("entered").ok().filter(|answer| *answer == expected)
            });
        }
    });
}
