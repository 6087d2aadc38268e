//! The command lines of the daemons that a machine's grants call for. Pure.

use std::collections::BTreeMap;
use std::path::Path;

use dmux_controller::machines::{Grant, Network};
use dmux_controller::model::GroupAddress;
use dmux_controller::model::Transport;
use dmux_host::tunnel::IPV6;
use dmux_wire::{MacAddr, ProtocolId};

use crate::files::Options;
use dmux_cli::names::GroupPorts;

/// The IPv6 packets that fit a cloud's MTU of 1460 bytes with all headers.
const MTU: &str = "1356";
/// The prefix of routers without a routed one. All have the same, so a client keeps its address.
const PRIVATE_PREFIX: &str = "fd64:6d75:7800::/48";
/// The port of a machine's first router.
const FIRST_ROUTER_PORT: u16 = 51_740;

/// The arguments of `dmux`, by the name of the daemon.
pub(crate) type Daemons = BTreeMap<String, Vec<String>>;

/// The name of a grant's daemon, also in [`Options::arguments`].
pub(crate) fn name_of(grant: &Grant) -> Option<String> {
    match grant {
        Grant::Router { protocol, .. } => Some(format!("router-{protocol}")),
        Grant::Member { .. } => Some("member".into()),
        Grant::Client => Some("client".into()),
        Grant::Endpoint { .. } => Some("endpoint".into()),
        Grant::Site { .. } | Grant::Operator { .. } => None,
    }
}

fn router_command(protocol: ProtocolId) -> &'static str {
    match protocol.0 {
        dmux_frm::PROTOCOL => "frm",
        dmux_i3::PROTOCOL => "i3 server",
        _ => "router",
    }
}

/// The first words of a grant's daemon.
pub(crate) fn command_of(grant: &Grant) -> Vec<String> {
    match grant {
        Grant::Router { protocol, .. } => router_command(*protocol).split(' ').map(str::to_owned).collect(),
        _ => Vec::from_iter(name_of(grant)),
    }
}

/// A command line, in which the owner's options replace those of the same name.
struct Line<'a> {
    words: Vec<String>,
    given: &'a [String],
}

impl Line<'_> {
    fn has(&self, option: &str) -> bool {
        self.given.iter().any(|word| word.split('=').next() == Some(option))
    }

    fn flag(&mut self, option: &str, is_set: bool) -> &mut Self {
        self.words.extend((is_set && !self.has(option)).then(|| option.to_owned()));
        self
    }

    fn set(&mut self, option: &str, value: impl ToString) -> &mut Self {
        if !self.has(option) {
            self.words.extend([option.to_owned(), value.to_string()]);
        }
        self
    }

    fn router(&mut self, protocol: ProtocolId) {
        if router_command(protocol) != "router" {
            return;
        }

        self.set("--protocol", protocol);
        match protocol {
            _ if self.has("--echo") || self.has("--socket") => self,
            IPV6 if self.has("--prefix") => self.set("--tun", "dmux-ipv6").set("--mtu", MTU).set("--peer", "auto"),
            IPV6 => self
                .set("--tun", "dmux-ipv6")
                .set("--mtu", MTU)
                .set("--prefix", PRIVATE_PREFIX)
                .flag("--masquerade", true),
            _ => self.set("--socket", "127.0.0.1:6000").flag("--events", true),
        };
    }

    fn member(&mut self, network: &Network, groups: impl Iterator<Item = (GroupAddress, u16)>) {
        for (group, port) in groups {
            self.set("--group", GroupPorts { group, last: network.last_port(group) })
                .set("--server", format!("{}:{port}", network.own.address()));
        }

        // A site with one address needs members of its own, because no other site can answer from that address.
        if network.sites.iter().any(|site| site.has_one_address) {
            let gateways: Vec<_> = network.sites.iter().map(|site| site.gateway.to_string()).collect();
            self.set("--registration", gateways.join(","));
        } else {
            self.set("--registration", network.registration);
        }
    }
}

pub(crate) fn of_grants(
    network: &Network,
    options: &Options,
    credentials: &Path,
    interfaces: &[(String, MacAddr)],
) -> Daemons {
    let port_of = |group: GroupAddress| options.ports.get(&group.to_string()).copied().unwrap_or(group.address.port());
    // Most UDP servers would not answer from the group's address, so their owners must ask for it.
    let asks = options.arguments.get("member").is_some_and(|given| given.iter().any(|word| word == "--direct"));
    let is_direct =
        |group: GroupAddress| port_of(group) == group.address.port() && (asks || group.transport == Transport::Tcp);

    let mut all = Daemons::new();
    for grant in &network.own.grants {
        let Some(mut name) = name_of(grant) else { continue };
        let mut line =
            Line { words: command_of(grant), given: options.arguments.get(&name).map_or(&[], Vec::as_slice) };

        match *grant {
            Grant::Router { protocol, provider } => {
                line.router(protocol);
                line.set("--address", network.own.address()).set("--port", FIRST_ROUTER_PORT + all.len() as u16);
                line.set("--provider", provider)
                    .set("--registration", network.registration)
                    .flag("--only-joined", !options.serves_anybody);
            }
            Grant::Member { group } => {
                let alike = network
                    .own
                    .grants
                    .iter()
                    .filter_map(Grant::group)
                    .filter(|other| is_direct(*other) == is_direct(group));
                line.member(network, alike.map(|group| (group, port_of(group))));
                line.flag("--direct", is_direct(group));
                name += if is_direct(group) { "" } else { "-translated" };
            }
            Grant::Endpoint { mac } => {
                let Some((interface, _)) = interfaces.iter().find(|(_, own)| *own == mac) else { continue };
                line.set("--interface", interface);
            }
            _ => {
                line.set("--service", network.service);
                if !line.has("--multicast") && !line.has("--socket") {
                    line.set("--mtu", MTU).set("--inbound", "no");
                }
            }
        }

        if *grant != Grant::Client {
            line.set("--credentials", credentials.display());
        }
        all.insert(name, [&line.words, line.given].concat());
    }
    all
}
