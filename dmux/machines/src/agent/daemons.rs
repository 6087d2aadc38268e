//! The daemons that a machine's grants and settings call for. They become command lines only when they start. Pure.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddrV4};

use dmux_cli::names::GroupPorts;
use dmux_cli::set_up::site_cmd::P4RUNTIME_PORT;
use dmux_controller::config::ConfigFile;
use dmux_controller::machines::{Grant, Network};
use dmux_controller::model::GroupAddress;
use dmux_host_agent::{OwnPorts, OwnServer, Ports};
use dmux_host_base::agent_devices::GROUP_DEVICES;
use dmux_wire::checksum::crc32c;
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
    /// It reads the host and the settings in its own file. They are here to restart it.
    Controller {
        options: Options,
        host: String,
        settings: ControllerSettings,
    },
    Router(Router),
    Member(Member),
    Client {
        service: Ipv4Addr,
        settings: ClientSettings,
    },
    Endpoint {
        mac: MacAddr,
        options: Options,
    },
}

/// The settings in controller.toml that `dmux up` changes, besides the host.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct ControllerSettings {
    cluster_address: Option<Ipv4Addr>,
    admin_group: Option<String>,
    certificate_lifetime_s: Option<u32>,
    has_ipv6: bool,
}

impl ControllerSettings {
    pub fn of(site: &ConfigFile) -> Self {
        Self {
            cluster_address: crate::site::cluster_address(site),
            admin_group: site.admin_group.clone(),
            certificate_lifetime_s: site.issuer.as_ref().map(|issuer| issuer.certificate_lifetime_s),
            has_ipv6: site.routing.ipv6.is_some(),
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Router {
    pub protocol: ProtocolId,
    pub provider: ProviderId,
    pub address: SocketAddrV4,
    registration: Ipv4Addr,
    pub settings: RouterSettings,
}

/// Each group has its own daemon, so that no change of one group disturbs another.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Member {
    pub group: GroupAddress,
    pub last_port: u16,
    /// Neither the agent nor the daemon passes visitors of higher ports.
    pub granted_last_port: u16,
    pub server: SocketAddrV4,
    pub settings: MemberSettings,
}

#[derive(Debug, Error)]
#[error("no interface has the MAC address {0}; connect that NIC")]
pub(super) struct MissingInterface(MacAddr);

/// The switch and the controller, unless an operator has made the site by hand.
pub(super) fn of_site(settings: &Settings, host: &str, controller: &ControllerSettings) -> Vec<Daemon> {
    let mut daemons = Vec::new();
    if let Some(options) = settings.arguments.get(&Subject::Switch) {
        daemons.push(Daemon::Switch(options.clone()));
    }
    if let Some(options) = settings.arguments.get(&Subject::Controller) {
        daemons.push(Daemon::Controller {
            options: options.clone(),
            host: host.to_owned(),
            settings: controller.clone(),
        });
    }
    daemons
}

/// The routers, members, client and endpoints. The `running` routers keep their ports.
pub(super) fn of_grants(network: &Network, settings: &Settings, running: &[Daemon]) -> Vec<Daemon> {
    let mut daemons = Vec::new();
    // Two routers of one protocol would need the same device or ports, so the last provider counts.
    let mut providers = BTreeMap::new();
    for grant in &network.own.grants {
        match *grant {
            Grant::Router { protocol, provider } => drop(providers.insert(protocol, provider)),
            Grant::Member { group } => daemons.push(Daemon::Member(member(group, network, settings))),
            Grant::Client => daemons.push(Daemon::Client { service: network.service, settings: settings.client() }),
            Grant::Endpoint { mac } => {
                daemons.push(Daemon::Endpoint { mac, options: settings.options(&Subject::Endpoint) });
            }
            Grant::Site { .. } | Grant::Operator { .. } => {}
        }
    }

    let mut ports = BTreeMap::new();
    for daemon in running {
        if let Daemon::Router(router) = daemon {
            ports.insert(router.protocol, router.address.port());
        }
    }
    for (protocol, provider) in providers {
        let mut free = FIRST_ROUTER_PORT;
        while ports.values().any(|taken| *taken == free) {
            free += 1;
        }
        let address = SocketAddrV4::new(network.own.address(), *ports.entry(protocol).or_insert(free));
        let settings = settings.router(protocol);
        daemons.push(Daemon::Router(Router {
            protocol,
            provider,
            address,
            registration: network.registration,
            settings,
        }));
    }
    daemons
}

fn member(group: GroupAddress, network: &Network, settings: &Settings) -> Member {
    let last_port = network.last_port(group);
    Member {
        group,
        last_port,
        granted_last_port: settings.granted_last_port(group).unwrap_or(last_port).min(last_port),
        server: SocketAddrV4::new(network.own.address(), settings.server_port(group)),
        settings: settings.member(group),
    }
}

/// The only ports of this machine that the switches reach.
pub(super) fn own_ports(daemons: &[Daemon]) -> OwnPorts {
    let mut ports = OwnPorts::default();
    for daemon in daemons {
        match daemon {
            Daemon::Router(router) => ports.routers.push(router.port()),
            Daemon::Member(member) => ports.servers.push(member.own_server()),
            _ => {}
        }
    }
    ports
}

impl Daemon {
    /// Its name in the log and in options.toml.
    pub fn subject(&self) -> Subject {
        match self {
            Self::Switch(_) => Subject::Switch,
            Self::Controller { .. } => Subject::Controller,
            Self::Router(router) => Subject::Router(router.protocol),
            Self::Member(member) => Subject::Member(member.group),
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
            Self::Switch(_) => {
                line.add("--p4runtime", SocketAddrV4::new(Ipv4Addr::LOCALHOST, P4RUNTIME_PORT));
                // Without systemd, a machine has no directory of its own under /run.
                line.add("--state-dir", files.machine().0.join("switch-state").display());
            }
            Self::Controller { .. } => line.add("--config", files.configuration().display()),
            Self::Router(router) => router.add_options(files, &mut line),
            Self::Member(member) => member.add_options(&mut line),
            Self::Client { service, settings } => {
                line.add("--service", service);
                if settings.carries_ipv6 {
                    line.add("--mtu", MTU);
                    line.add("--inbound", "no");
                    line.add("--identity", files.client_identity().display());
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
            Self::Switch(options) | Self::Controller { options, .. } | Self::Endpoint { options, .. } => options,
            Self::Router(router) => &router.settings.options,
            Self::Member(member) => &member.settings.options,
            Self::Client { settings, .. } => &settings.options,
        }
    }
}

impl Router {
    /// Its port, which its owner's options may have replaced.
    fn port(&self) -> u16 {
        self.settings.options.value("--port").and_then(|port| port.parse().ok()).unwrap_or(self.address.port())
    }

    fn add_options(&self, files: &Files, line: &mut Options) {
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
                line.add("--machine-dir", files.machine().0.display());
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
    fn own_server(&self) -> OwnServer {
        let of_owner = self.settings.options.value("--server").and_then(|server| server.parse().ok());
        let protocol = self.group.transport.number();
        OwnServer {
            group: Ports { first: self.group.address, last: self.granted_last_port, protocol },
            first_port: of_owner.unwrap_or(self.server).port(),
            is_direct: self.settings.is_direct,
        }
    }

    fn add_options(&self, line: &mut Options) {
        line.add("--group", GroupPorts { group: self.group, last: self.granted_last_port });
        line.add("--server", self.server);
        if !self.settings.options.has("--registration") {
            line.add_flag("--at-own-gateways");
        }

        if self.settings.is_direct {
            line.add_flag("--direct");
            // The name depends on this group alone, and leaves room for the suffix of the device for IPv6.
            let hash = crc32c(self.group.to_string().as_bytes()) & 0x0fff_ffff;
            line.add("--tun", format!("{GROUP_DEVICES}{hash:07x}"));
        }
    }
}
