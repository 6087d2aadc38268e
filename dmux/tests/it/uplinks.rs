//! A gateway with two uplinks to one neighbour: when one fails, its flows use the other.

use std::net::{Ipv4Addr, Ipv6Addr, SocketAddrV4, UdpSocket};
use std::time::{Duration, Instant};

use dmux_api::v1::ExplainRequest;
use dmux_wire::frame::Datagram;
use dmux_wire::ipv6::Echo;
use dmux_wire::{DMUX_PORT, ProtocolId, ProviderId, Shim, ShimKind};

use crate::support::namespace::{Host, inside};
use crate::support::{DMUX, Gateway, Process, host_address, wait};

const SERVICE: SocketAddrV4 = SocketAddrV4::new(Ipv4Addr::new(198, 51, 100, 1), DMUX_PORT);

/// The port through which the gateway forwards packets from a client's UDP port.
fn port_of(gateway: &Gateway, client_port: u16) -> Option<u16> {
    let client = host_address(1).to_string();
    let question =
        ExplainRequest { client, client_port: client_port.into(), protocol: 41, ..ExplainRequest::default() };
    let outcome = gateway.api.explain(question).ok().filter(|explained| !explained.differs)?.outcome;
    let (_, port) = outcome.split_once("by port ")?;
    port.split(' ').next()?.parse().ok()
}

/// Sends until the router answers. Returns the time that it took.
fn answered(client: &UdpSocket) -> Duration {
    let (me, you) = (Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 1), Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 2));
    let echo = Echo { reply: false, identifier: 1, sequence: 1, data: b"flow" }.packet(me, you).expect("a packet");
    let shim = Shim::new(ShimKind::Data, ProtocolId(41), ProviderId::ANY);
    let request = Datagram { shim, origin: None, payload: &echo }.to_vec();
    client.set_nonblocking(true).expect("a socket");
    while client.recv(&mut [0; 2048]).is_ok() {}
    client.set_nonblocking(false).expect("a socket");
    client.set_read_timeout(Some(Duration::from_millis(20))).expect("a timeout");
    let began = Instant::now();
    wait("the router answers", || {
        client.send_to(&request, SERVICE).ok()?;
        client.recv(&mut [0; 2048]).ok()
    });
    began.elapsed()
}

#[test]
fn a_flow_goes_on_by_the_other_uplink_when_a_cable_is_pulled() {
    inside(|| {
        let (here, there) = (Host::on(1, "port1"), Host::on(2, "port2"));
        there.plug(3, "port3");
        let mut gateway = Gateway::start_on(&["port1", "port2", "port3"], 3);
        let credentials = gateway.certify("r", 7, host_address(2));
        let own = host_address(2).to_string();
        let mut command = there.command(DMUX);
        command.args(["router", "--protocol", "41", "--provider", "7", "--port", "4000", "--echo"]);
        command.args(["--address", &own, "--credentials", &credentials]);
        let _router = Process::spawn(gateway.dir.path(), "router", &command).unwrap();
        wait("the router is registered", || gateway.api.routers().filter(|routers| routers.len() == 1));

        // An operator adds the second uplink.
        gateway.controller.kill();
        let file = gateway.dir.path().join("controller1.toml");
        let config = std::fs::read_to_string(&file).expect("a configuration");
        let (one, both) = (r#"next_hops = ["h2"]"#, r#"next_hops = ["h2", "h3"]"#);
        assert!(config.contains(one), "{config}");
        std::fs::write(&file, config.replace(one, both)).expect("written");
        gateway.restart_controller();
        gateway.api.synced();

        let client_port = (5000..5100).find(|&port| port_of(&gateway, port) == Some(3)).expect("half of all flows");
        let client = here.run(move || UdpSocket::bind((host_address(1), client_port)).expect("a socket"));
        answered(&client);
        there.ip("link set cable3 down");
        eprintln!("without the cable, the flow went on after {:?}", answered(&client));
        wait("it is explained", || port_of(&gateway, client_port).filter(|port| *port == 2));
        let detail = gateway.api.switch().expect("a switch").detail;
        let only_there = format!("WAN port 3 has no link: no other next hop leads to {}/32", host_address(3));
        assert!(detail.contains(&only_there) && !detail.contains(&own), "{detail}");

        there.ip("link set cable3 up");
        wait("the flow uses port 3 again", || port_of(&gateway, client_port).filter(|port| *port == 3));
        answered(&client);
        // An uplink that fails while the controller is down.
        gateway.controller.kill();
        there.ip("link set cable3 down");
        gateway.restart_controller();
        answered(&client);
        wait("it is explained", || port_of(&gateway, client_port).filter(|port| *port == 2));
    });
}
