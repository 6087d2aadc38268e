//! The files of a site with an agent.

use std::net::{Ipv4Addr, SocketAddr, SocketAddrV4, TcpListener, UdpSocket};

use anyhow::Context;
use dmux_cli::directories::STATE;
use dmux_cli::input::{read_text, unix_now};
use dmux_cli::machine_folder::KEY;
use dmux_cli::machine_status::Check;
use dmux_cli::output::print_line;
use dmux_cli::set_up::ca_cmd::CONTROLLERS;
use dmux_cli::set_up::site_cmd::{API_PORT, CLUSTER_PORT, P4RUNTIME_PORT, comments};
use dmux_controller::config::{ConfigBuilder, ConfigFile};
use dmux_controller::machines::{
    AGENT_HOP, Grant, JOIN_PORT, Machine, Network, SiteIssuer, inner_gateway_address, replace_file,
};
use dmux_host_agent::{AGENT_MAC, CABLE, firewall};
use dmux_kernel::file::create_directories;
use dmux_netdev::kernel::Ipv6Uplink;
use dmux_wire::internal::{AGENT_PORT, INNER_PREFIX};
use dmux_wire::{DMUX_PORT, GatewayId, Ipv4Prefix, MacAddr};

use crate::admin_group;
use crate::files::Files;
use crate::options::Options;
use crate::settings::Subject;

const REMOTE_API_PORT: u16 = 51_711;
/// The switch's port to the agent. Lower ones are left for interfaces.
const SWITCH_PORT: u16 = 100;
const SWITCH_MAC: MacAddr = MacAddr([2, 0x64, 0, 0, 0, 1]);
/// As that of the agent's device.
const MTU: i64 = 9000;

/// The option that closes a switch to the machine's other users, and its value: the group of the controller's user.
pub(crate) const SWITCH_USERS: (&str, &str) = ("--local-group", "dmux");

/// A site with one address.
pub(crate) struct NewSite {
    pub gateway: GatewayId,
    pub name: String,
    pub host: String,
    /// Where the other controllers reach its own.
    pub cluster_address: Ipv4Addr,
    pub prefix: Ipv4Prefix,
    pub certificate_lifetime_s: u32,
    pub admin_group: String,
    /// The hosts of the running sites.
    pub others: Vec<String>,
}

/// The value of `dmux switch --port` for the agent.
pub(crate) fn switch_port() -> String {
    format!("{SWITCH_PORT}@await:{CABLE}")
}

pub(crate) fn open_ports() -> String {
    format!("UDP {DMUX_PORT} and {AGENT_PORT}; TCP {REMOTE_API_PORT}, {JOIN_PORT} and {CLUSTER_PORT}")
}

/// Prints the commands that open those ports in this machine's own firewall, if it has one that denies by default.
pub(crate) fn print_firewall_commands() -> anyhow::Result<()> {
    let Some(guard) = firewall::guard() else { return Ok(()) };
    print_line(format_args!(
        "This machine has a firewall of its own. If it does not pass dmux's ports yet, run:\n  {}\n  {}",
        guard.command_to_open("udp", &[DMUX_PORT, AGENT_PORT]),
        guard.command_to_open("tcp", &[REMOTE_API_PORT, JOIN_PORT, CLUSTER_PORT])
    ))
}

/// The failure of an IPv6 router on a machine that has no IPv6 itself.
pub(crate) fn missing_ipv6() -> Option<Check> {
    if Ipv6Uplink::find().is_some_and(|uplink| uplink.source.is_some()) {
        return None;
    }
    Some(Check::failing(
        "this machine has no IPv6 address with a default route, so the clients of its IPv6 router reach nothing",
        "enable IPv6 for it at its provider",
    ))
}

/// Fails if the data directory has another network's state, with which a new gateway could not start.
pub(crate) fn check_no_data(files: &Files) -> anyhow::Result<()> {
    anyhow::ensure!(
        !files.has_data(),
        "{} has the data of an earlier gateway; put that gateway's {} back, or delete the data",
        files.data().display(),
        files.dir.display()
    );
    Ok(())
}

/// Fails if another program has one of a site's ports.
pub(crate) fn check_ports() -> anyhow::Result<()> {
    for port in [P4RUNTIME_PORT, API_PORT, REMOTE_API_PORT, JOIN_PORT, CLUSTER_PORT] {
        TcpListener::bind((Ipv4Addr::UNSPECIFIED, port)).with_context(|| taken_port("TCP", port))?;
    }
    for port in [DMUX_PORT, AGENT_PORT] {
        UdpSocket::bind((Ipv4Addr::UNSPECIFIED, port)).with_context(|| taken_port("UDP", port))?;
    }
    Ok(())
}

/// Linux also gives dmux's ports to outgoing connections, and keeps them for a minute after their end.
fn taken_port(protocol: &str, port: u16) -> String {
    format!(
        "{protocol} port {port} is not free; `ss -tuanp sport {port}` shows its process. If that is only a closed \
         connection, repeat the command in a minute"
    )
}

fn with_agent(draft: ConfigBuilder, host: &str, lifetime_s: u32, routed: &[String]) -> ConfigBuilder {
    draft
        .set("issuer.host", host)
        .set("issuer.authorities", "issuer")
        .set("issuer.certificate_lifetime_s", i64::from(lifetime_s))
        .neighbour(SWITCH_PORT, SWITCH_MAC, AGENT_HOP, AGENT_MAC, routed)
        .set(&format!("site.next_hops.{AGENT_HOP}.mtu"), MTU)
}

fn with_ipv6(draft: ConfigBuilder) -> ConfigBuilder {
    draft.ipv6_next_hop(SWITCH_PORT, AGENT_HOP, ("mac", AGENT_MAC.to_string()), MTU)
}

/// Whether this machine has got IPv6 since its configuration was written.
pub(crate) fn lacks_ipv6(site: &ConfigFile) -> bool {
    site.routing.ipv6.is_none() && crate::address::has_ipv6_uplink()
}

fn with_tls(draft: ConfigBuilder, section: &str, authority: &str) -> ConfigBuilder {
    let files = [("cert", "controller.crt"), ("key", KEY), ("ca", authority)];
    files.iter().fold(draft, |draft, (key, file)| draft.set(&format!("{section}.{key}"), format!("machine/{file}")))
}

fn with_remote_api(draft: ConfigBuilder) -> ConfigBuilder {
    with_tls(draft, "api.remote", "operators.crt").set("api.remote.listen", format!("0.0.0.0:{REMOTE_API_PORT}"))
}

impl NewSite {
    /// The site of a machine that has joined as one.
    pub async fn of(network: &Network, host: &str) -> anyhow::Result<Option<Self>> {
        let Some(gateway) = network.own.gateway() else { return Ok(None) };
        Ok(Some(Self {
            gateway,
            cluster_address: crate::address::for_cluster(host, None).await?,
            name: network.own.name.clone(),
            host: host.to_owned(),
            prefix: network.prefix,
            certificate_lifetime_s: network.certificate_lifetime_s,
            admin_group: admin_group::DEFAULT.to_owned(),
            others: network.sites.iter().map(|site| site.host.clone()).collect(),
        }))
    }

    /// The checked text of its configuration.
    pub fn text(&self, files: &Files) -> anyhow::Result<String> {
        let here = |port| SocketAddr::from((Ipv4Addr::LOCALHOST, port));
        let in_prefix = |n| Ipv4Addr::from_bits(self.prefix.address().to_bits() | n).to_string();
        let draft = ConfigBuilder::new(self.gateway.0, &self.name, inner_gateway_address(self.gateway))
            .listen((Ipv4Addr::UNSPECIFIED, CLUSTER_PORT).into(), here(API_PORT), here(P4RUNTIME_PORT))
            .without("switch.pipeline")
            .set("data", if files.is_default() { STATE } else { "data" })
            .set("admin_group", self.admin_group.as_str())
            .set("dmux.prefix", self.prefix.to_string())
            .set("dmux.services.1", in_prefix(1))
            .set("dmux.registration", in_prefix(2))
            .set(&format!("cluster.members.{}", self.gateway), format!("{}:{CLUSTER_PORT}", self.cluster_address))
            .set("cluster.tls.name", CONTROLLERS);
        let mut draft = with_remote_api(with_tls(draft, "cluster.tls", "ca.crt"));
        if Ipv6Uplink::find().is_some() {
            draft = with_ipv6(draft);
        }
        let routed = [INNER_PREFIX.to_string(), "0.0.0.0/0".to_owned()];
        let text =
            comments::commented(&with_agent(draft, &self.host, self.certificate_lifetime_s, &routed).to_string());
        ConfigFile::parse(&text, &files.configuration())?;
        Ok(text)
    }

    pub fn write(&self, files: &Files) -> anyhow::Result<()> {
        let mut switch = Options::default();
        switch.add("--device-id", 1);
        switch.add("--port", switch_port());
        switch.add(SWITCH_USERS.0, SWITCH_USERS.1);

        let mut controller = Options::default();
        if self.others.is_empty() {
            controller.add_flag("--bootstrap");
        }
        for host in &self.others {
            controller.add("--join", format!("{host}:{CLUSTER_PORT}"));
        }

        files.change_settings(|settings| {
            settings.arguments.insert(Subject::Switch, switch);
            settings.arguments.insert(Subject::Controller, controller);
        })?;
        install(files, &self.text(files)?)
    }
}

/// The configuration of a site that was made by hand, with the sections for an agent.
pub(crate) fn extended(files: &Files, site: &ConfigFile, host: &str, lifetime_s: u32) -> anyhow::Result<String> {
    let added = with_agent(ConfigBuilder::default(), host, lifetime_s, &[INNER_PREFIX.to_string()]);
    let added = if site.api.remote.is_none() { with_remote_api(added) } else { added };
    let text = format!("{}\n{added}", read_text(&files.configuration())?);
    ConfigFile::parse(&text, &files.configuration())
        .with_context(|| format!("these sections cannot be appended; add them by hand:\n{added}"))?;
    Ok(text)
}

/// The address of a site's own controller in its configuration, unless that is a name.
pub(crate) fn cluster_address(site: &ConfigFile) -> Option<Ipv4Addr> {
    let own: SocketAddrV4 = site.cluster.members.get(&site.node.to_string())?.parse().ok()?;
    Some(*own.ip())
}

/// What `dmux up` changes in the configuration of a site that exists.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Changes {
    pub host: Option<String>,
    /// A site that was made by hand keeps the address that its operator gave to the controller.
    pub cluster_address: Option<Ipv4Addr>,
    pub certificate_lifetime_s: Option<u32>,
    pub admin_group: Option<String>,
    pub adds_ipv6: bool,
}

impl Changes {
    /// The checked text of the changed configuration. Comments and all other lines stay.
    pub fn applied_to(&self, files: &Files, site: &ConfigFile) -> anyhow::Result<String> {
        let mut text = read_text(&files.configuration())?;
        if let Some(host) = &self.host {
            text = with_value(&text, "issuer", "host", host.as_str());
        }
        if let Some(address) = self.cluster_address {
            text = with_value(&text, "cluster.members", &site.node.to_string(), format!("{address}:{CLUSTER_PORT}"));
        }
        if let Some(lifetime_s) = self.certificate_lifetime_s {
            text = with_value(&text, "issuer", "certificate_lifetime_s", lifetime_s);
        }
        if let Some(group) = &self.admin_group {
            text = with_value(&text, TOP_TABLE, "admin_group", group.as_str());
        }
        if self.adds_ipv6 {
            text = format!("{text}\n{}", with_ipv6(ConfigBuilder::default()));
        }

        let changed = ConfigFile::parse(&text, &files.configuration())?;
        anyhow::ensure!(
            self.are_in(&changed),
            "{} has been rearranged, so change its [issuer] by hand, and repeat the command",
            files.configuration().display()
        );
        Ok(text)
    }

    fn are_in(&self, site: &ConfigFile) -> bool {
        let Some(issuer) = &site.issuer else { return false };
        self.host.as_ref().is_none_or(|host| *host == issuer.host)
            && self.certificate_lifetime_s.is_none_or(|lifetime_s| lifetime_s == issuer.certificate_lifetime_s)
    }
}

/// The name of the keys before a TOML file's first header.
const TOP_TABLE: &str = "";

/// Replaces the line of a key in one table of a TOML file. A missing key becomes the table's first line.
fn with_value(text: &str, table: &str, key: &str, value: impl Into<toml::Value>) -> String {
    let new_line = format!("{key} = {}", value.into());
    let mut lines: Vec<&str> = text.lines().collect();

    let mut current_table = TOP_TABLE;
    let mut table_start = if table == TOP_TABLE { Some(0) } else { None };
    let mut old_line = None;
    for (n, line) in lines.iter().enumerate() {
        if let Some(header) = line.trim().strip_prefix('[') {
            current_table = header.split(']').next().unwrap_or(header);
            if current_table == table {
                table_start = Some(n + 1);
            }
        }
        let has_key = line.split_once('=').is_some_and(|(name, _)| name.trim().trim_matches('"') == key);
        if current_table == table && has_key {
            old_line = Some(n);
        }
    }

    match (old_line, table_start) {
        (Some(n), _) => lines[n] = &new_line,
        (None, Some(n)) => lines.insert(n, &new_line),
        (None, None) => {}
    }
    lines.join("\n") + "\n"
}

/// Writes the authorities, the first certificates, and last the configuration, which thus shows that all is there.
pub(crate) fn install(files: &Files, text: &str) -> anyhow::Result<()> {
    let site = ConfigFile::parse(text, &files.configuration())?;
    let config = site.issuer.as_ref().context("the configuration has no [issuer]")?;
    create_directories(&config.authorities)?;
    let issuer = SiteIssuer::create(config)?;
    if !site.authority.exists() {
        site.authority.parent().map(create_directories).transpose()?;
        replace_file(&site.authority, &issuer.public.machines_authority, 0o644)?;
    }

    let folder = files.machine();
    if folder.answer()?.is_none() {
        // The controller needs a certificate before this machine can join at it.
        folder.caller()?;
        let public_key = dmux_cli::key_file::load_or_create(&folder.0.join(KEY))?.verifying_key().to_bytes();
        let own = Machine {
            name: site.gateway.name.clone(),
            number: 0,
            public_key,
            grants: [Grant::Site { gateway: site.gateway_id() }].into(),
        };
        let (_, mut first) = issuer.issue(&own, config.host.clone(), unix_now().as_secs())?;
        first.extend([
            ("ca.crt".to_owned(), issuer.public.controllers_authority),
            ("operators.crt".to_owned(), issuer.public.machines_authority),
        ]);
        folder.store_files(&first)?;
    }
    Ok(replace_file(&files.configuration(), text, 0o644)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_key_of_one_table_is_replaced() {
        let before = "[a]\nhost = 'x'\n# host = 'y'\n[issuer] # mine\n\"host\" = 'x'\nghost = 'x'\n[b]\nhost = 'x'\n";
        assert_eq!(with_value(before, "issuer", "host", "z"), before.replace("\"host\" = 'x'", "host = \"z\""));
    }

    #[test]
    fn a_missing_key_is_added_to_its_table() {
        let before = "node = 1\n[issuer]\nhost = 'x'\n";
        assert_eq!(with_value(before, TOP_TABLE, "a", 1), "a = 1\nnode = 1\n[issuer]\nhost = 'x'\n");
        assert_eq!(with_value(before, "issuer", "a", 1), "node = 1\n[issuer]\na = 1\nhost = 'x'\n");
    }
}
