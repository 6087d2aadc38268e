//! The local end of a client's tunnel: a TUN device, or a UDP socket for a program.

use std::io;
use std::net::SocketAddr;

use dmux_netdev::tun::{Device, DeviceConfig, Settings, Sysctl};
use dmux_wire::ProtocolId;

use super::ipv6::{Ipv6Client, ipv6_prefix};
use super::program::{Port, Program};
use super::routes::IpPrefix;
use super::shared_socket::SharedSocket;
use super::{IPV6, kernel_config};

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
    Socket(Program),
}

impl Local {
    /// With IPv6, also returns the configuration of the device. Must be called within a tokio runtime.
    pub(super) async fn open(
        programs: &Programs,
        protocol: ProtocolId,
        identity: Option<&str>,
    ) -> io::Result<(Self, Option<Ipv6Client>)> {
        let (config, address, routes) = match programs {
            Programs::Kernel { device, address, routes } => (device, address, routes),
            Programs::Socket(at) => {
                return Ok((Self::Socket(Program::new(Port::Socket(SharedSocket::bind(*at).await?.into()))), None));
            }
        };
        if protocol == IPV6 {
            kernel_config::check_ipv6()?;
        }

        let mut device = Device::create(config)?;
        let address = address.map(|own| (own.address, own.length));
        let routes = routes.iter().map(ipv6_prefix).collect::<io::Result<_>>()?;
        if protocol == IPV6 {
            let ipv6 = Ipv6Client::start(&mut device, config, address, routes, identity)?;
            return Ok((Self::Device(device), Some(ipv6)));
        }

        // With IPv6 the kernel would send router solicitations, which are packets of another protocol.
        let ipv6 = address.map(|(own, _)| if own.is_ipv4() { Sysctl::IPV6_OFF } else { Sysctl::IPV6_ON });
        device.up(Settings { sysctls: ipv6.into_iter().collect(), address, routes })?;
        Ok((Self::Device(device), None))
    }

    /// Waits for packets and passes each to `each`: one, or many of one length except for the last. Cancel safe.
    pub(super) async fn receive(&mut self, each: impl FnMut(&[u8])) -> io::Result<()> {
        match self {
            Self::Device(device) => device.receive(each).await,
            Self::Socket(program) => {
                program.receive(each).await;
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

    pub(super) fn program(&mut self) -> Option<&mut Program> {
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
            Self::Socket(program) => program.set_mtu(longest),
        }
    }
}
