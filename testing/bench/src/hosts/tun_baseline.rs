//! A baseline without dmux, the cost of a TUN device alone: the client's packets go to a TUN device and back to the
//! kernel, which sends them over the direct cable.

use std::net::Ipv6Addr;
use std::thread;

use anyhow::{Context, Result};
use dmux_lab::namespace::NetNamespace;
use tun_rs::DeviceBuilder;

/// The server's address that is routed to the device.
pub const CAPTURED: Ipv6Addr = Ipv6Addr::new(0x2001, 0xdb8, 3, 0, 0, 0, 0, 2);
/// The client's address on the device.
const CLIENT: &str = "2001:db8:4::1";
const MTU: u16 = 1456;
/// Maximum size of a read: 64 KiB and an offload header.
const ROOM: usize = (1 << 16) + 100;

/// Captures until this process ends. The cable `direct` connects both namespaces.
pub fn start(client: &NetNamespace, server: &NetNamespace) -> Result<()> {
    let device = client.run(|| {
        let builder = DeviceBuilder::new().name("capture").mtu(MTU).ipv6(CLIENT, 64);
        builder.with(|builder| _ = builder.offload(true)).build_sync()
    })?;
    let device = device.context("no TUN device")?;
    client.run(|| std::fs::write("/proc/sys/net/ipv6/conf/all/forwarding", "1"))??;
    client.ip(&format!("-6 route add {CAPTURED} dev capture"))?;
    client.ip(&format!("-6 route add {CAPTURED} via 2001:db8:1::2 dev direct table 100"))?;
    client.ip("-6 rule add iif capture lookup 100")?;
    server.ip(&format!("address add {CAPTURED}/128 dev direct nodad"))?;
    server.ip(&format!("-6 route add {CLIENT} via 2001:db8:1::1 dev direct"))?;
    thread::Builder::new().name("capture".into()).spawn(move || {
        let mut buffer = vec![0; ROOM];
        while let Ok(length) = device.recv(&mut buffer) {
            // Packets that the kernel refuses are lost.
            let _ = device.send(&buffer[..length]);
        }
    })?;
    Ok(())
}
