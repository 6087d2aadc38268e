//! The choices of this machine's owner, which machine/options.toml keeps. Pure.
//!
//! The file has the form of 0.1.1, so that release can still read it.

use std::collections::BTreeMap;
use std::fmt;

use dmux_controller::machines::{Grant, Network};
use dmux_controller::model::{GroupAddress, Transport};
use dmux_host_client::IPV6;
use dmux_wire::ProtocolId;
use serde::{Deserialize, Serialize};

use crate::options::Options;

/// The device of an IPv6 router, unless its owner names another.
const ROUTER_DEVICE: &str = "dmux-ipv6";
/// The same for a client, which is the default of `dmux client`.
const CLIENT_DEVICE: &str = "dmux0";

/// What a list of options is for: a key of the table `[arguments]`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(from = "String", into = "String")]
pub(crate) enum Subject {
    Switch,
    Controller,
    Client,
    Endpoint,
    Router(ProtocolId),
    Member(GroupAddress),
    /// The groups without a list of their own.
    OtherMembers,
    /// A key that has no effect, and is written back as it was.
    Unknown(String),
}

impl Subject {
    /// The subject of the options that `dmux join` gets with this grant.
    pub fn of(grant: &Grant) -> Option<Self> {
        match *grant {
            Grant::Router { protocol, .. } => Some(Self::Router(protocol)),
            Grant::Member { group } => Some(Self::Member(group)),
            Grant::Client => Some(Self::Client),
            Grant::Endpoint { .. } => Some(Self::Endpoint),
            Grant::Site { .. } | Grant::Operator { .. } => None,
        }
    }

    /// The subcommand of `dmux` that takes the options.
    pub fn command(&self) -> &'static [&'static str] {
        match self {
            Self::Switch => &["switch"],
            Self::Controller => &["controller"],
            Self::Client => &["client"],
            Self::Endpoint => &["endpoint"],
            Self::Router(ProtocolId(dmux_frm::PROTOCOL)) => &["frm"],
            Self::Router(ProtocolId(dmux_i3::PROTOCOL)) => &["i3", "server"],
            Self::Router(_) => &["router"],
            Self::Member(_) | Self::OtherMembers => &["member"],
            Self::Unknown(_) => &[],
        }
    }
}

impl fmt::Display for Subject {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Switch => f.write_str("switch"),
            Self::Controller => f.write_str("controller"),
            Self::Client => f.write_str("client"),
            Self::Endpoint => f.write_str("endpoint"),
            Self::Router(protocol) => write!(f, "router-{protocol}"),
            Self::Member(group) => write!(f, "member-{group}"),
            Self::OtherMembers => f.write_str("member"),
            Self::Unknown(key) => f.write_str(key),
        }
    }
}

impl From<String> for Subject {
    fn from(key: String) -> Self {
        if let Some(Ok(protocol)) = key.strip_prefix("router-").map(str::parse) {
            return Self::Router(protocol);
        }
        if let Some(Ok(group)) = key.strip_prefix("member-").map(str::parse) {
            return Self::Member(group);
        }
        match key.as_str() {
            "switch" => Self::Switch,
            "controller" => Self::Controller,
            "client" => Self::Client,
            "endpoint" => Self::Endpoint,
            "member" => Self::OtherMembers,
            _ => Self::Unknown(key),
        }
    }
}

impl From<Subject> for String {
    fn from(subject: Subject) -> Self {
        subject.to_string()
    }
}

/// Where a router delivers the packets of its clients.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Delivery {
    /// To the kernel, which forwards IPv6. Without a routed prefix, the clients share the machine's address.
    Kernel { device: String, has_routed_prefix: bool },
    /// To an application at the usual socket.
    Application,
    /// The daemon implements the protocol: multicast or i3.
    BuiltIn,
    /// The owner's options say where.
    ByOwner,
}

/// The settings of one protocol's router.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct RouterSettings {
    pub delivery: Delivery,
    pub serves_anybody: bool,
    pub options: Options,
}

impl RouterSettings {
    /// Whether its clients would reach nothing unless this machine has IPv6.
    pub fn needs_ipv6_uplink(&self) -> bool {
        matches!(self.delivery, Delivery::Kernel { .. }) && !self.options.has("--allow-prefix")
    }
}

/// The settings of one group's member, besides its port.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct MemberSettings {
    /// The server sees its visitors' addresses.
    pub is_direct: bool,
    pub options: Options,
}

/// The settings of the client.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ClientSettings {
    /// It has a device for IPv6, as opposed to multicast or the socket of an application.
    pub carries_ipv6: bool,
    pub options: Options,
}

impl ClientSettings {
    /// The name of its device for IPv6.
    pub fn ipv6_device(&self) -> Option<&str> {
        if self.carries_ipv6 { Some(self.options.value("--tun").unwrap_or(CLIENT_DEVICE)) } else { None }
    }
}

/// The content of options.toml.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct Settings {
    /// Its routers also serve clients that have not joined.
    pub serves_anybody: bool,
    /// By GROUP: the server's port, where it is not the group's own. By last-GROUP: the group's last port when it was granted.
    ports: BTreeMap<String, u16>,
    /// The agent runs a switch and a controller only if these have an entry. A hand-configured site has its own.
    pub arguments: BTreeMap<Subject, Options>,
}

impl Settings {
    pub fn options(&self, subject: &Subject) -> Options {
        self.arguments.get(subject).cloned().unwrap_or_default()
    }

    /// Whether `dmux up` or `dmux join` has made this machine's gateway, as opposed to an operator by hand.
    pub fn has_own_site(&self) -> bool {
        self.arguments.contains_key(&Subject::Controller)
    }

    pub fn router(&self, protocol: ProtocolId) -> RouterSettings {
        let options = self.options(&Subject::Router(protocol));
        let delivery = if matches!(protocol.0, dmux_frm::PROTOCOL | dmux_i3::PROTOCOL) {
            Delivery::BuiltIn
        } else if options.has("--echo") || options.has("--socket") {
            Delivery::ByOwner
        } else if protocol == IPV6 {
            let device = options.value("--tun").unwrap_or(ROUTER_DEVICE).to_owned();
            Delivery::Kernel { device, has_routed_prefix: options.has("--prefix") }
        } else {
            Delivery::Application
        };
        RouterSettings { delivery, serves_anybody: self.serves_anybody, options }
    }

    pub fn server_port(&self, group: GroupAddress) -> u16 {
        self.ports.get(&group.to_string()).copied().unwrap_or(group.address.port())
    }

    pub fn member(&self, group: GroupAddress) -> MemberSettings {
        let options = match self.arguments.get(&Subject::Member(group)) {
            Some(own) => own.clone(),
            None => self.options(&Subject::OtherMembers),
        };

        let is_tcp = group.transport == Transport::Tcp;
        let is_direct = if self.server_port(group) == group.address.port() {
            // Most UDP servers would not answer from the group's address, so their owners must ask for it.
            is_tcp || options.has("--direct")
        } else {
            // A server that has joined with an earlier release keeps seeing the gateways as its clients.
            is_tcp && options.has("--direct")
        };
        MemberSettings { is_direct, options }
    }

    /// The last port of a group that this machine has granted. `None` after a join with an earlier release.
    pub fn granted_last_port(&self, group: GroupAddress) -> Option<u16> {
        self.ports.get(&last_port_key(group)).copied()
    }

    /// Grants the ports that a group has now. Whoever widens the group later opens no further port here.
    pub fn grant_ports(&mut self, group: GroupAddress, network: &Network) {
        self.ports.insert(last_port_key(group), network.last_port(group));
    }

    /// The same for the groups that were joined with an earlier release.
    pub fn grant_ports_of_earlier_joins(&mut self, network: &Network) {
        for group in network.own.grants.iter().filter_map(Grant::group) {
            if self.granted_last_port(group).is_none() {
                self.grant_ports(group, network);
            }
        }
    }

    pub fn client(&self) -> ClientSettings {
        let options = self.options(&Subject::Client);
        ClientSettings { carries_ipv6: !options.has("--multicast") && !options.has("--socket"), options }
    }

    /// Keeps what `dmux join` was given for a grant. Without options, a grant that the machine has had keeps its own.
    pub fn on_join(&mut self, grant: &Grant, is_new: bool, port: Option<u16>, options: &Options) {
        let Some(subject) = Subject::of(grant) else { return };
        let Subject::Member(group) = subject else {
            self.replace_options(subject, options);
            return;
        };

        let was_translated = self.server_port(group) != group.address.port() && self.member(group).is_direct;
        if let Some(port) = port {
            self.ports.insert(group.to_string(), port);
        }
        // The health check of an earlier group would fail for this one.
        if is_new && self.arguments.contains_key(&Subject::OtherMembers) {
            self.arguments.entry(subject.clone()).or_default();
        }
        self.replace_options(subject, options);
        if port.is_some() || was_translated {
            self.keep_visitors_addresses(group);
        }
    }

    fn replace_options(&mut self, subject: Subject, options: &Options) {
        if !options.is_empty() {
            self.arguments.insert(subject, options.clone());
        }
    }

    /// Makes a TCP server at another port a direct member, unless its owner's options rule that out.
    fn keep_visitors_addresses(&mut self, group: GroupAddress) {
        let MemberSettings { is_direct, mut options } = self.member(group);
        let is_ruled_out = options.has("--local-address") || options.has("--registration");
        if group.transport == Transport::Tcp && !is_direct && !is_ruled_out {
            options.add_flag("--direct");
            self.arguments.insert(Subject::Member(group), options);
        }
    }
}

fn last_port_key(group: GroupAddress) -> String {
    format!("last-{group}")
}
