//! The local end of a client's tunnel, at which this machine's applications send and receive: a TUN device, or a socket
//! for one application. The run loop reads and writes both kinds through [`LocalEnd`].

pub(crate) mod application;
mod shared_socket;

use std::io;
use std::net::{IpAddr, SocketAddr};

use dmux_netdev::tun::{Device, DeviceConfig, Settings, Sysctl};
use dmux_wire::ProtocolId;

use self::application::{Application, Channel};
use self::shared_socket::SharedSocket;
use super::ipv6::{Ipv6Client, ipv6_prefix};
use super::routes::IpPrefix;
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
    /// An application that exchanges packets by UDP, one in each datagram, with this address.
    Socket(SocketAddr),
}

/// The opened device or socket.
#[derive(Debug)]
pub(super) enum LocalEnd {
    Device(Device),
    Socket(Application),
}

impl LocalEnd {
    /// Creates the device or binds the socket. A device for IPv6 comes with the [`Ipv6Client`] that configures it,
    /// whose addresses follow from `identity` or else from the machine id. Must be called within a tokio runtime.
    pub(super) async fn open(
        programs: &Programs,
        protocol: ProtocolId,
        identity: Option<&str>,
    ) -> io::Result<(Self, Option<Ipv6Client>)> {
        let (config, address, routes) = match programs {
            Programs::Kernel { device, address, routes } => (device, address, routes),
            Programs::Socket(address) => {
                let socket = SharedSocket::bind(*address).await?;
                let application = Application::new(Channel::Socket(Box::new(socket)));
                return Ok((Self::Socket(application), None));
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

        // On a device with an IPv4 address, the kernel's router solicitations would be packets of another protocol.
        let sysctls = match address {
            Some((IpAddr::V4(_), _)) => vec![Sysctl::IPV6_OFF],
            Some((IpAddr::V6(_), _)) => vec![Sysctl::IPV6_ON],
            None => Vec::new(),
        };
        device.up(Settings { sysctls, address, routes })?;
        Ok((Self::Device(device), None))
    }

    /// Waits for packets and passes each to `each`: one, or many of one length except for the last. Cancel safe.
    pub(super) async fn receive(&mut self, each: impl FnMut(&[u8])) -> io::Result<()> {
        match self {
            Self::Device(device) => device.receive(each).await,
            Self::Socket(application) => {
                application.receive(each).await;
                Ok(())
            }
        }
    }

    /// Passes a packet to the applications, at [`flush`](Self::flush) at the latest.
    pub(super) fn send(&mut self, packet: &[u8]) {
        match self {
            Self::Device(device) => device.send(packet),
            Self::Socket(application) => application.send(packet),
        }
    }

    /// The application on the socket; `None` for a device.
    pub(super) fn application(&mut self) -> Option<&mut Application> {
        if let Self::Socket(application) = self { Some(application) } else { None }
    }

    /// Writes the packets that the device has held back to merge them.
    pub(super) fn flush(&mut self) {
        if let Self::Device(device) = self {
            device.flush();
        }
    }

    /// Adapts to a path that carries packets of at most `longest` bytes. A device reduces its MTU for a while.
    pub(super) fn reduce_mtu(&mut self, longest: usize) {
        match self {
            Self::Device(device) => device.reduce_mtu(longest),
            Self::Socket(application) => application.set_mtu(longest),
        }
    }
}
