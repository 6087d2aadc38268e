//! The local end of a client's tunnel: a TUN device, or a UDP socket for a program.

use std::fs;
use std::io;
use std::net::{IpAddr, SocketAddr};

use dmux_wire::ProtocolId;

use super::ipv6::Ipv6Client;
use super::program::ProgramSocket;
use super::routes::{IpPrefix, add_route};
use super::{IPV6, kernel_config};
use crate::device::{Device, DeviceConfig};
use crate::interface::index_of;

/// The local users of a tunnel.
#[derive(Debug, Clone)]
pub enum Programs {
    /// All packets that the kernel routes to a TUN device. Requires CAP_NET_ADMIN.
    Kernel {
        device: DeviceConfig,
        /// Address and network of the device. With IPv6, the router assigns them.
        address: Option<IpPrefix>,
        /// Additional IPv6 prefixes to route to the device.
        routes: Vec<IpPrefix>,
    },
    /// A program that exchanges packets by UDP, one in each datagram, with this address.
    Socket(SocketAddr),
}

#[derive(Debug)]
pub(super) enum Local {
    Device(Device),
    Socket(ProgramSocket),
}

impl Local {
    /// With IPv6, also returns the configuration of the device. Must be called within a tokio runtime.
    pub(super) async fn open(programs: &Programs, protocol: ProtocolId) -> io::Result<(Self, Option<Ipv6Client>)> {
        let (config, address, routes) = match programs {
            Programs::Kernel { device, address, routes } => (device, address, routes),
            Programs::Socket(at) => return Ok((Self::Socket(ProgramSocket::bind(*at).await?), None)),
        };
        if protocol == IPV6 {
            kernel_config::check_ipv6()?;
        }
        let device = Device::create(config, address.map(|own| (own.address, own.length)))?;
        if protocol == IPV6 {
            let ipv6 = Ipv6Client::start(&device, config, routes)?;
            return Ok((Self::Device(device), Some(ipv6)));
        }
        if address.is_some_and(|own| own.address.is_ipv4()) {
            // Otherwise the kernel would send IPv6 router solicitations, which are packets of another protocol.
            let _ = fs::write(format!("/proc/sys/net/ipv6/conf/{}/disable_ipv6", config.name), "1");
        }
        device.up()?;
        let named = |what: &IpPrefix, error: io::Error| io::Error::new(error.kind(), format!("{what}: {error}"));
        let interface = index_of(&config.name).unwrap_or_default();
        for route in routes {
            let IpAddr::V6(prefix) = route.address else {
                let why = io::Error::new(io::ErrorKind::InvalidInput, "routes are for IPv6 prefixes");
                return Err(named(route, why));
            };
            add_route(prefix, route.length, interface).map_err(|error| named(route, error))?;
        }
        Ok((Self::Device(device), None))
    }

    /// Waits for packets and passes each to `each`: one, or many of one length except for the last. Cancel safe.
    pub(super) async fn receive(&mut self, mut each: impl FnMut(&[u8])) -> io::Result<()> {
        match self {
            Self::Device(device) => device.receive(each).await,
            Self::Socket(program) => {
                each(program.receive().await);
                Ok(())
            }
        }
    }

    /// Passes a packet to the programs, at [`flush`](Self::flush) at the latest.
    pub(super) fn send(&mut self, packet: &[u8]) {
        match self {
            Self::Device(device) => device.send(packet),
            Self::Socket(program) => program.send(packet),
        }
    }

    pub(super) fn program(&mut self) -> Option<&mut ProgramSocket> {
        if let Self::Socket(program) = self { Some(program) } else { None }
    }

    pub(super) fn flush(&mut self) {
        if let Self::Device(device) = self {
            device.flush();
        }
    }

    /// Reduces the device's MTU for a while.
    pub(super) fn reduce_mtu(&mut self, longest: usize) {
        match self {
            Self::Device(device) => device.reduce_mtu(longest),
            Self::Socket(_) => tracing::debug!(longest, "a packet of the program exceeds the path MTU"),
        }
    }
}
