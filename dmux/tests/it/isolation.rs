//! What joined machines can reach: each cell of the table in security.md, with real sockets.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener, UdpSocket};
use std::sync::mpsc;
use std::time::Duration;

use dmux_lab::cloud::{INTERNET, INTERNET_V6};
use dmux_lab::namespace::NetNamespace;
use dmux_lab::network::{End, cable};
use dmux_wire::{DMUX_PORT, Origin, ProtocolId, ProviderId, ServiceIndex, Shim, ShimKind, Udp};
use socket2::{Domain, Protocol, Socket, Type};

use crate::support::cloud::{Network, UP};
use crate::support::namespace::inside;
use crate::support::{manual, wait};

/// The port of all listeners, and of the group that the machine `target` serves.
const PORT: u16 = 5432;
const TARGET_GROUP: Ipv4Addr = Ipv4Addr::new(198, 51, 100, 20);
const ROUTER_PORT: u16 = 51_760;
/// The group of the machine `member`, whose server has port 5000. The member forges packets from another port of it.
const MEMBER_GROUP: Ipv4Addr = Ipv4Addr::new(198, 51, 100, 3);
const FORGED_PORT: u16 = 5001;

/// The row and the column of a cell.
type Cell = (String, String);

/// The cells of the manual's table, and whether each is open.
fn table() -> BTreeMap<Cell, bool> {
    let section = manual("reference/security.md").split("### What joined machines can reach").nth(1).unwrap();
    let lines = section.lines().skip_while(|line| !line.starts_with('|')).take_while(|line| line.starts_with('|'));
    let rows: Vec<Vec<_>> = lines.map(|line| line.trim_matches('|').split('|').map(str::trim).collect()).collect();

    let mut cells = BTreeMap::new();
    for row in &rows[2..] {
        let sender = row[0].split(' ').next().unwrap();
        for (column, text) in rows[0].iter().zip(row).skip(1) {
            cells.insert((sender.to_owned(), column.to_string()), *text != "no");
        }
    }
    cells
}

/// Listens in this thread's namespace at all addresses of both families, and passes on the text of each datagram.
fn listen(port: u16, texts: mpsc::Sender<String>) {
    let listener = TcpListener::bind((Ipv6Addr::UNSPECIFIED, port)).unwrap();
    std::thread::spawn(move || listener.incoming().for_each(drop));

    let socket = UdpSocket::bind((Ipv6Addr::UNSPECIFIED, port)).unwrap();
    std::thread::spawn(move || {
        let mut buffer = [0; 200];
        while let Ok(length) = socket.recv(&mut buffer) {
            let _ = texts.send(String::from_utf8_lossy(&buffer[..length]).into_owned());
        }
    });
}

fn listen_on(machine: &NetNamespace, port: u16, texts: &mpsc::Sender<String>) {
    let texts = texts.clone();
    machine.run(move || listen(port, texts)).unwrap();
}

/// A host in a private network of berlin.
fn database(net: &Network) -> NetNamespace {
    let host = NetNamespace::new().unwrap();
    let near = End::of(net.cloud.on("berlin"), "eth1").address("172.16.0.1", 24).address("fd00:db8::1", 64);
    let far = End::of(&host, "eth0").address("172.16.0.5", 24).address("fd00:db8::5", 64);
    cable(near, far.via("172.16.0.1").via("fd00:db8::1")).unwrap();
    host
}

/// The addresses of the devices that dmux has created on a machine.
fn addresses_of_dmux(net: &Network, name: &str) -> Vec<IpAddr> {
    let list = net.sh(name, "ip -brief address show scope global");
    let words = list.lines().filter(|line| line.starts_with("dmux")).flat_map(str::split_whitespace);
    words.filter_map(|word| word.split_once('/')?.0.parse().ok()).collect()
}

/// berlin, a machine for each row of the table, and `target`, which is a client, a member and a router at once.
fn network() -> Network {
    let mut net = Network::new("berlin gateway", "client member router endpoint operator stranger revoked target");
    net.start("berlin", UP);
    net.join("gateway", "site");
    net.join("client", "client");
    net.join("revoked", "client");
    net.join("endpoint", "endpoint --mac 02:00:00:00:00:02");
    net.run("operator", &format!("join --name operator {}", net.run("berlin", "invite operator --role admin")));
    net.join_with("router", "router --protocol 253", "--echo");
    net.join_with("member", "member --group 5000-5001/udp --group 5000-5001/tcp", "--direct");

    net.join_with("target", "router --protocol 253", "--echo");
    net.join_with("target", "client", "--inbound yes");
    let groups = format!("--group {TARGET_GROUP}:{PORT}/udp --group {TARGET_GROUP}:{PORT}/tcp");
    // Its server starts later.
    net.start("target", &format!("join --no-check {}", net.run("berlin", &format!("invite member {groups}"))));
    net
}

/// The addresses of a column, without those that the sender has itself.
fn destinations(column: &str, sender: &str, addresses: &BTreeMap<String, Vec<IpAddr>>) -> Vec<SocketAddr> {
    let parsed = |texts: &[&str]| texts.iter().map(|text| text.parse().unwrap()).collect::<Vec<IpAddr>>();
    let mut all = match column {
        "services and groups" => vec![TARGET_GROUP.into()],
        "routers' dmux ports" => addresses["target"].iter().copied().filter(IpAddr::is_ipv4).collect(),
        "other ports of joined machines" => addresses.values().flatten().copied().collect(),
        "a gateway's own ports" => {
            [addresses["berlin"].clone(), parsed(&["172.16.0.1", "203.0.113.1", "fd00:db8::1", "2001:db8:1::2"])]
                .concat()
        }
        "a gateway's private networks" => parsed(&["172.16.0.5", "fd00:db8::5"]),
        "IPv4 internet" => vec![INTERNET.into()],
        "IPv6 internet" => vec![INTERNET_V6.into()],
        _ => panic!("the test lacks the column {column}"),
    };
    all.retain(|address| !addresses[sender].contains(address));
    if column != "services and groups" {
        all.retain(|address| *address != TARGET_GROUP);
    }

    let port = if column == "routers' dmux ports" { ROUTER_PORT } else { PORT };
    all.into_iter().map(|address| SocketAddr::new(address, port)).collect()
}

/// One way to try a cell.
struct Attempt {
    cell: Cell,
    from: SocketAddr,
    to: SocketAddr,
    udp: Socket,
    tcp: Socket,
}

impl Attempt {
    fn new(machine: &NetNamespace, cell: Cell, from: SocketAddr, to: SocketAddr) -> Self {
        let [udp, tcp] = machine.run(move || [Type::DGRAM, Type::STREAM].map(|kind| bound(kind, from))).unwrap();
        Self { cell, from, to, udp, tcp }
    }

    fn text(&self) -> String {
        format!("{:?} from {} to {}", self.cell, self.from, self.to)
    }

    /// Errors are results here: the cell stays closed.
    fn repeat(&self) {
        let _ = self.udp.send_to(self.text().as_bytes(), &self.to.into());
        let _ = self.tcp.connect(&self.to.into());
    }
}

fn bound(kind: Type, address: SocketAddr) -> Socket {
    let socket = Socket::new(Domain::for_address(address), kind, None).unwrap();
    socket.set_reuse_address(true).unwrap();
    socket.set_nonblocking(true).unwrap();
    socket.bind(&address.into()).unwrap();
    socket
}

fn attempts(net: &Network, cells: &BTreeMap<Cell, bool>) -> Vec<Attempt> {
    let addresses = net.cloud.machines.keys().map(|name| (name.clone(), addresses_of_dmux(net, name))).collect();
    let mut attempts = Vec::new();
    for cell @ (sender, column) in cells.keys() {
        for to in destinations(column, sender, &addresses) {
            // What a machine reaches by its own uplink is not dmux's business.
            let is_by_uplink = match to.ip() {
                IpAddr::V4(to) => to.octets().starts_with(&[203, 0, 113]),
                IpAddr::V6(_) => sender == "gateway",
            };
            let mut sources = addresses[sender].clone();
            if !is_by_uplink {
                sources.extend([IpAddr::from(Ipv4Addr::UNSPECIFIED), Ipv6Addr::UNSPECIFIED.into()]);
            }

            for source in sources.into_iter().filter(|source| source.is_ipv4() == to.is_ipv4()) {
                let port = if sender == "member" { FORGED_PORT } else { 0 };
                attempts.push(Attempt::new(net.cloud.on(sender), cell.clone(), SocketAddr::new(source, port), to));
            }
        }
    }
    attempts
}

#[test]
#[ignore = "needs nft"]
fn each_cell_of_the_table_holds() {
    inside(|| {
        // Each attempt has two sockets.
        let mut descriptors = rustix::process::getrlimit(rustix::process::Resource::Nofile);
        descriptors.current = descriptors.maximum;
        rustix::process::setrlimit(rustix::process::Resource::Nofile, descriptors).unwrap();

        let net = network();
        let database = database(&net);
        let _stranger =
            net.spawn("stranger", "client --service 203.0.113.1 --address fd64:6d75:7800:7::7/64 --route ::/0");
        let (texts, arrivals) = mpsc::channel();
        listen(PORT, texts.clone());
        for machine in net.cloud.machines.values().map(|machine| &machine.namespace).chain([&database]) {
            listen_on(machine, PORT, &texts);
        }
        listen_on(net.cloud.on("target"), ROUTER_PORT, &texts);

        // The member has answered a visitor of each family, so its paths work.
        net.serve("member", &format!("{MEMBER_GROUP}:5000"));
        wait("the member is direct", || (net.reaches("gateway", "203.0.113.1:5000") == "203.0.113.2").then_some(()));
        let twin = wait("its IPv6 address", || addresses_of_dmux(&net, "member").into_iter().find(IpAddr::is_ipv6));
        net.serve("member", &format!("[{twin}]:5000"));
        let visitor = UdpSocket::bind((INTERNET_V6, 0)).unwrap();
        visitor.set_read_timeout(Some(Duration::from_millis(100))).unwrap();
        wait("an IPv6 answer", || visitor.send_to(b"?", "[2001:db8:1::2]:5000").and(visitor.recv(&mut [0; 64])).ok());

        for name in ["client", "target", "revoked"] {
            net.has_ipv6(name);
        }
        net.run("berlin", "revoke --machine revoked");
        for site in ["berlin", "gateway"] {
            net.forgets(site, "revoked");
        }
        net.misses("revoked", &format!("[{INTERNET_V6}]:7"));

        // All attempts go on until the open cells have passed, and until dmux reports the others, which takes ten seconds.
        let cells = table();
        let attempts = attempts(&net, &cells);
        let mut arrived = BTreeSet::new();
        wait("the open cells pass, and the status names the senders of the others", || {
            attempts.iter().for_each(Attempt::repeat);
            std::thread::sleep(Duration::from_millis(500));
            arrived.extend(arrivals.try_iter());

            let mut passed = BTreeSet::new();
            for attempt in attempts.iter().filter(|one| arrived.contains(&one.text()) || one.tcp.peer_addr().is_ok()) {
                assert!(cells[&attempt.cell], "a closed cell is open: {}", attempt.text());
                passed.insert(&attempt.cell);
            }
            let missing: Vec<_> = cells.iter().filter(|(cell, is_open)| **is_open && !passed.contains(cell)).collect();
            let status = net.output("berlin", "status");
            println!("not yet open: {missing:?}\n{status}");

            let reports = ["from member, because they answer no visitor", "from router, because", "from IPv6 clients"];
            (missing.is_empty() && reports.iter().all(|report| status.contains(report))).then_some(())
        });
    });
}

fn shim(kind: ShimKind) -> Vec<u8> {
    let mut bytes = Vec::new();
    Shim::new(kind, ProtocolId(253), ProviderId(2)).emit(&mut bytes);
    bytes
}

/// A router names the receiver of its answer in the origin header, so it could name any host.
#[test]
#[ignore = "needs nft"]
fn a_router_cannot_have_its_answers_delivered_to_other_ports() {
    inside(|| {
        let mut net = Network::new("berlin", "router laptop");
        net.start("berlin", "up --address 203.0.113.1");
        net.join_with("router", "router --protocol 253", "--echo");
        net.join("laptop", "client");
        net.shows("berlin", "status", "1 router");
        let database = database(&net);
        let (texts, arrivals) = mpsc::channel();
        for machine in [net.cloud.on("berlin"), net.cloud.on("laptop"), &database] {
            listen_on(machine, PORT, &texts);
        }

        // A raw socket can send from the router's port.
        let [berlin, router, laptop] = [1, 2, 3].map(|number| Ipv4Addr::new(198, 19, 0, number));
        let switch = Ipv4Addr::new(198, 19, 128, 1);
        let raw =
            net.cloud.on("router").run(|| Socket::new(Domain::IPV4, Type::RAW, Some(Protocol::UDP))).unwrap().unwrap();
        let answer_to = |address, port| {
            let mut payload = shim(ShimKind::Return);
            Origin::Client { address, port, service: ServiceIndex(1) }.emit(&mut payload);
            payload.extend(b"from the router");
            let mut datagram = Vec::new();
            Udp { src_port: 51_740, dst_port: DMUX_PORT }.emit_v4(router, switch, &payload, &mut datagram).unwrap();
            raw.send_to(&datagram, &SocketAddr::from((switch, 0)).into()).unwrap();
        };

        // The real client gets its answer last, so the others have been decided by then.
        let client = net.cloud.on("laptop").run(|| UdpSocket::bind("0.0.0.0:0")).unwrap().unwrap();
        client.set_read_timeout(Some(Duration::from_millis(200))).unwrap();
        wait("the client gets the answer", || {
            client.send_to(&shim(ShimKind::Data), ("198.51.100.1", DMUX_PORT)).unwrap();
            for victim in [berlin, laptop, Ipv4Addr::new(172, 16, 0, 1), Ipv4Addr::new(172, 16, 0, 5)] {
                answer_to(victim, PORT);
            }
            answer_to(laptop, client.local_addr().unwrap().port());

            let mut buffer = [0; 64];
            let length = client.recv(&mut buffer).ok()?;
            buffer[..length].ends_with(b"from the router").then_some(())
        });
        net.shows("berlin", "agent status", "answer no visitor");
        net.shows("laptop", "agent status", "answer no visitor");
        assert_eq!(arrivals.try_iter().count(), 0);
    });
}
