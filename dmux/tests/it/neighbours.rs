//! A host next to the gateway resolves it by ARP, pings it, and uses its services, all through the kernel.

use std::net::{Ipv4Addr, SocketAddrV4};

use crate::support::namespace::{inside, ip};
use crate::support::{GATEWAY, GATEWAY_MAC, Gateway, host_address, host_mac, succeed, wait};
use dmux_lab::network::{End, cable};
use dmux_wire::checksum::Sum;

const SERVICE: Ipv4Addr = Ipv4Addr::new(198, 51, 100, 1);
/// Length of type, code, checksum, identifier and sequence number.
const ECHO_HEADER: usize = 8;
const ECHO_REQUEST: u8 = 8;
const ECHO_REPLY: u8 = 0;
/// Length of the IPv4 header that a raw socket returns, without options.
const IPV4_HEADER: usize = 20;

/// Pings an address of the gateway through the kernel until it answers.
fn ping(address: Ipv4Addr) {
    let socket = dmux_lab::icmp_socket(address).expect("a route");
    socket.set_read_timeout(Some(std::time::Duration::from_millis(100))).expect("a timeout");
    let mut request = [0; ECHO_HEADER + 32];
    request[0] = ECHO_REQUEST;
    request[4] = 0x77;
    let sum = Sum::default().bytes(&request).finish();
    request[2..4].copy_from_slice(&sum.to_be_bytes());
    wait(&format!("{address} answers a ping"), || {
        // Fails if ARP gets no answer.
        socket.send_to(&request, SocketAddrV4::new(address, 0)).ok()?;
        let mut packet = [0; 256];
        let length = socket.recv(&mut packet).ok()?;
        let message = packet.get(IPV4_HEADER..length)?;
        let right =
            message[0] == ECHO_REPLY && message[4..] == request[4..] && Sum::default().bytes(message).finish() == 0;
        (packet[12..16] == address.octets() && right).then_some(())
    });
}

#[test]
fn a_gateway_is_found_pinged_and_used_while_its_controller_is_down() {
    inside(|| {
        cable(End::here("host").mac(host_mac(1)).address(host_address(1), 32), End::here("port")).unwrap();
        // A route without a gateway, so that the kernel sends ARP requests for these addresses.
        ip(&format!("route add {GATEWAY} dev host"));
        ip("route add 198.51.100.0/24 dev host");
        let mut gateway = Gateway::start_on(&["port"], 2);
        let router = gateway.named_router(2, "r", 7);
        wait("the router is in the switch", || {
            gateway.api.switch()?.tables.iter().any(|t| t.table == "router" && t.entries == 1).then_some(())
        });
        let service = SERVICE.to_string();
        let tunnelled = || succeed(&["ping", "--protocol", "41", "--service", &service, "--count", "3"]);
        tunnelled();

        gateway.controller.kill();
        ip("neighbour flush dev host");
        assert_eq!(ip("-4 neighbour show dev host"), "");
        let said = tunnelled();
        assert!(said.contains("3 sent, 3 answered"), "{said}");
        ping(GATEWAY);
        ping(SERVICE);
        let known = ip("-4 neighbour show dev host");
        assert_eq!(known.matches(&GATEWAY_MAC.to_string()).count(), 2, "{known}");
        drop(router);
    });
}
