//! The daemons that a machine's grants and settings call for. They become command lines only when they start. Pure.

use std::net::{Ipv4Addr, SocketAddrV4};

use dmux_cli::names::GroupPorts;
use dmux_cli::set_up::site_cmd::P4RUNTIME_PORT;
use dmux_controller::machines::{Grant, Network};
use dmux_controller::model::GroupAddress;
use dmux_wire::{MacAddr, ProtocolId, ProviderId};
use thiserror::Error;

use crate::files::Files;
use crate::options::Options;
use crate::settings::{ClientSettings, Delivery, MemberSettings, RouterSettings, Settings, Subject};

/// The IPv6 packets that fit a cloud's MTU of 1460 bytes with all headers.
const MTU: u16 = 1356;
/// The prefix of routers without a routed one. All have the same, so a client keeps its address.
const PRIVATE_PREFIX: &str = "fd64:6d75:7800::/48";
/// The port of a machine's first router.
const FIRST_ROUTER_PORT: u16 = 51_740;
/// Where a router finds the application of its protocol.
const APPLICATION: SocketAddrV4 = SocketAddrV4::new(Ipv4Addr::LOCALHOST, 6000);

/// A child process of the agent. Any change of this value restarts it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Daemon {
    Switch(Options),
    Controller(Options),
    Router(Router),
    Member(Member),
    Client { service: Ipv4Addr, settings: ClientSettings },
    Endpoint { mac: MacAddr, options: Options },
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Router {
    protocol: ProtocolId,
    provider: ProviderId,
    address: SocketAddrV4,
    registration: Ipv4Addr,
    settings: RouterSettings,
}

/// The groups with equal settings share a daemon.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Member {
    servers: Vec<Server>,
    gateways: Vec<Ipv4Addr>,
    /// The name of its devices, if another daemon has the usual one.
    device: Option<String>,
    settings: MemberSettings,
}

#[derive(Debug, Clone, PartialEq, Eq)]
struct Server {
    group: GroupAddress,
    last_port: u16,
    address: SocketAddrV4,
}

#[derive(Debug, Error)]
#[error("no interface has the MAC address {0}; connect that NIC")]
pub(super) struct MissingInterface(MacAddr);

/// The switch and the controller, unless an operator has made the site by hand.
pub(super) fn of_site(settings: &Settings) -> Vec<Daemon> {
    let switch = settings.arguments.get(&Subject::Switch).cloned().map(Daemon::Switch);
    let controller = settings.arguments.get(&Subject::Controller).cloned().map(Daemon::Controller);
    switch.into_iter().chain(controller).collect()
}

/// The routers, members, client and endpoints.
pub(super) fn of_grants(network: &Network, settings: &Settings) -> Vec<Daemon> {
    let mut daemons = Vec::new();
    let mut routers: Vec<Router> = Vec::new();
    let mut members = Vec::new();
    for grant in &network.own.grants {
        match *grant {
            Grant::Router { protocol, provider } => {
                // Two routers of one protocol would need the same device or ports, so the last provider counts.
                routers.retain(|router| router.protocol != protocol);
                routers.push(Router {
                    protocol,
                    provider,
                    address: SocketAddrV4::new(network.own.address(), FIRST_ROUTER_PORT + routers.len() as u16),
                    registration: network.registration,
                    settings: settings.router(protocol),
                });
            }
            Grant::Member { group } => add_server(&mut members, group, network, settings),
            Grant::Client => daemons.push(Daemon::Client { service: network.service, settings: settings.client() }),
            Grant::Endpoint { mac } => {
                daemons.push(Daemon::Endpoint { mac, options: settings.options(&Subject::Endpoint) });
            }
            Grant::Site { .. } | Grant::Operator { .. } => {}
        }
    }

    daemons.extend(routers.into_iter().map(Daemon::Router));
    daemons.extend(members.into_iter().map(Daemon::Member));
    daemons
}

fn add_server(members: &mut Vec<Member>, group: GroupAddress, network: &Network, all: &Settings) {
    let address = SocketAddrV4::new(network.own.address(), all.server_port(group));
    let server = Server { group, last_port: network.last_port(group), address };
    let settings = all.member(group);
    if let Some(alike) = members.iter_mut().find(|member| member.settings == settings) {
        alike.servers.push(server);
        return;
    }

    // A site with one address needs members of its own, because no other site can answer from that address.
    let gateways = if network.sites.iter().any(|site| site.has_one_address) {
        network.sites.iter().map(|site| site.gateway).collect()
    } else {
        vec![network.registration]
    };

    let with_devices = members.iter().filter(|member| member.settings.is_direct).count();
    let device = if settings.is_direct && with_devices > 0 { Some(format!("dmux{with_devices}-mem")) } else { None };
    members.push(Member { servers: vec![server], gateways, device, settings });
}

impl Daemon {
    /// Its name in the log and in options.toml.
    pub fn subject(&self) -> Subject {
        match self {
            Self::Switch(_) => Subject::Switch,
            Self::Controller(_) => Subject::Controller,
            Self::Router(router) => Subject::Router(router.protocol),
            Self::Member(member) => match member.servers.as_slice() {
                [only] => Subject::Member(only.group),
                _ => Subject::OtherMembers,
            },
            Self::Client { .. } => Subject::Client,
            Self::Endpoint { .. } => Subject::Endpoint,
        }
    }

    /// For an IPv6 router: the device whose packets the kernel has to forward.
    pub fn forwarded_device(&self) -> Option<&str> {
        let Self::Router(router) = self else { return None };
        let Delivery::Kernel { device, .. } = &router.settings.delivery else { return None };
        Some(device)
    }

    /// The arguments of `dmux`. The owner's options replace the agent's options of the same name.
    pub fn command_line(
        &self,
        files: &Files,
        interfaces: &[(String, MacAddr)],
    ) -> Result<Vec<String>, MissingInterface> {
        let mut line = Options::default();
        match self {
            Self::Switch(_) => line.add("--p4runtime", SocketAddrV4::new(Ipv4Addr::LOCALHOST, P4RUNTIME_PORT)),
            Self::Controller(_) => line.add("--config", files.configuration().display()),
            Self::Router(router) => router.add_options(&mut line),
            Self::Member(member) => member.add_options(&mut line),
            Self::Client { service, settings } => {
                line.add("--service", service);
                if settings.carries_ipv6 {
                    line.add("--mtu", MTU);
                    line.add("--inbound", "no");
                }
            }
            Self::Endpoint { mac, .. } => {
                let (interface, _) = interfaces.iter().find(|(_, own)| own == mac).ok_or(MissingInterface(*mac))?;
                line.add("--interface", interface);
            }
        }
        if matches!(self, Self::Router(_) | Self::Member(_) | Self::Endpoint { .. }) {
            line.add("--credentials", files.machine().0.display());
        }
        line.override_with(self.options_of_owner());

        let command = self.subject().command().iter().map(ToString::to_string);
        Ok(command.chain(line.words()).collect())
    }

    fn options_of_owner(&self) -> &Options {
        match self {
            Self::Switch(options) | Self::Controller(options) | Self::Endpoint { options, .. } => options,
            Self::Router(router) => &router.settings.options,
            Self::Member(member) => &member.settings.options,
            Self::Client { settings, .. } => &settings.options,
        }
    }
}

impl Router {
    fn add_options(&self, line: &mut Options) {
        if self.settings.delivery != Delivery::BuiltIn {
            line.add("--protocol", self.protocol);
        }
        line.add("--provider", self.provider);
        line.add("--address", self.address.ip());
        line.add("--port", self.address.port());
        line.add("--registration", self.registration);
        if !self.settings.serves_anybody {
            line.add_flag("--only-joined");
        }

        match &self.settings.delivery {
            Delivery::Kernel { device, has_routed_prefix } => {
                line.add("--tun", device);
                line.add("--mtu", MTU);
                line.add_flag("--internet-only");
                if *has_routed_prefix {
                    line.add("--peer", "auto");
                } else {
                    line.add("--prefix", PRIVATE_PREFIX);
                    line.add_flag("--masquerade");
                }
            }
            Delivery::Application => {
                line.add("--socket", APPLICATION);
                line.add_flag("--events");
            }
            Delivery::BuiltIn | Delivery::ByOwner => {}
        }
    }
}

impl Member {
    fn add_options(&self, line: &mut Options) {
        for server in &self.servers {
            line.add("--group", GroupPorts { group: server.group, last: server.last_port });
            line.add("--server", server.address);
        }
        let gateways: Vec<_> = self.gateways.iter().map(Ipv4Addr::to_string).collect();
        line.add("--registration", gateways.join(","));

        if self.settings.is_direct {
            line.add_flag("--direct");
        }
        if let Some(device) = &self.device {
            line.add("--tun", device);
        }
    }
}
