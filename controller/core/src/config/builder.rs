//! A builder of configuration files, for labs, benchmarks and tests with many similar controllers.
//!
//! The builder holds a TOML table, and each method sets keys in it. It checks nothing: the controller's parser does
//! that when it reads the text.

use std::fmt;
use std::net::{Ipv4Addr, SocketAddr};

use dmux_wire::MacAddr;
use toml::{Table, Value};

use crate::site::{SiteConfig, SiteError};

/// A configuration file under construction. Its `Display` is TOML.
#[derive(Debug, Clone, Default)]
pub struct ConfigBuilder(Table);

impl ConfigBuilder {
    /// Node and gateway `id`, as the only member of its cluster. The dmux-prefix is one for documentation (RFC 5737).
    pub fn new(id: u16, name: &str, address: Ipv4Addr) -> Self {
        Self::default()
            .set("node", i64::from(id))
            .set("data", format!("controller{id}"))
            .set("authority", "authority/ca.crt")
            .set("gateway.id", i64::from(id))
            .set("gateway.name", name)
            .set("gateway.address", address.to_string())
            .set("switch.pipeline", "gateway")
            .set("dmux.prefix", "198.51.100.0/24")
            .set("dmux.registration", "198.51.100.2")
            .set("dmux.services.1", "198.51.100.1")
    }

    /// Sets the addresses for the other controllers and for operators, and that of the switch's P4Runtime server.
    pub fn listen(self, raft: SocketAddr, api: SocketAddr, p4runtime: SocketAddr) -> Self {
        self.set("cluster.listen", raft.to_string())
            .set("api.listen", api.to_string())
            .set("switch.p4runtime", p4runtime.to_string())
    }

    /// Sets the first members of the cluster.
    pub fn members(mut self, members: impl IntoIterator<Item = (u16, SocketAddr)>) -> Self {
        for (node, raft) in members {
            self = self.set(&format!("cluster.members.{node}"), raft.to_string());
        }
        self
    }

    /// Sets a key by its path, such as `timers.probe_ms`.
    pub fn set(mut self, key: &str, value: impl Into<Value>) -> Self {
        let (path, name) = key.rsplit_once('.').unwrap_or(("", key));
        let path = path.split('.').filter(|part| !part.is_empty());
        table(&mut self.0, path).insert(name.into(), value.into());
        self
    }

    /// Removes a key, which then has its default.
    pub fn without(mut self, key: &str) -> Self {
        let (path, name) = key.rsplit_once('.').unwrap_or(("", key));
        table(&mut self.0, path.split('.').filter(|part| !part.is_empty())).remove(name);
        self
    }

    /// Adds a WAN port, and a neighbour behind it as the next hop of these prefixes.
    pub fn neighbour(self, port: u16, own: MacAddr, name: &str, mac: MacAddr, prefixes: &[impl AsRef<str>]) -> Self {
        self.port(port, "wan", own).next_hop(port, name, mac, prefixes)
    }

    /// Adds a neighbour behind an existing port.
    pub fn next_hop(self, port: u16, name: &str, mac: MacAddr, prefixes: &[impl AsRef<str>]) -> Self {
        self.next_hop_with(port, name, ("mac", mac.to_string()), prefixes)
    }

    /// Adds a neighbour behind an existing port. The controller resolves its address by ARP.
    pub fn resolved_next_hop(self, port: u16, name: &str, address: Ipv4Addr, prefixes: &[impl AsRef<str>]) -> Self {
        self.next_hop_with(port, name, ("address", address.to_string()), prefixes)
    }

    /// Adds a next hop with one key that identifies it, `mac` or `address`, and a route for each prefix.
    fn next_hop_with(self, port: u16, name: &str, (key, value): (&str, String), prefixes: &[impl AsRef<str>]) -> Self {
        let hop = format!("site.next_hops.{name}");
        let draft = self
            .set(&format!("{hop}.port"), i64::from(port))
            .set(&format!("{hop}.{key}"), value)
            .set(&format!("{hop}.mtu"), 1500);
        prefixes.iter().fold(draft, |draft, prefix| draft.route(prefix.as_ref(), &[name]))
    }

    /// Adds a default router for IPv6 behind an existing port, by the key `address` or `mac`.
    pub fn ipv6_next_hop(self, port: u16, name: &str, (key, value): (&str, String), mtu: i64) -> Self {
        let hop = format!("site.ipv6.next_hops.{name}");
        self.set(&format!("{hop}.port"), i64::from(port))
            .set(&format!("{hop}.{key}"), value)
            .set(&format!("{hop}.mtu"), mtu)
    }

    /// Adds an ECMP route over these next hops.
    pub fn route(self, prefix: &str, next_hops: &[&str]) -> Self {
        let next_hops = next_hops.iter().map(|&name| name.into()).collect();
        self.push("routes", [("prefix", prefix.into()), ("next_hops", Value::Array(next_hops))])
    }

    /// Adds an access LAN on these ports. The gateway has the same MAC on all of them.
    pub fn access_lan(self, name: &str, ports: impl IntoIterator<Item = u16>, own: MacAddr, queue: u8) -> Self {
        let ports: Vec<u16> = ports.into_iter().collect();
        let draft = ports.iter().fold(self, |draft, &port| draft.port(port, "access", own));
        draft.access_link(name, &ports, queue)
    }

    /// Adds an access link on existing ports, with this queue, VLAN 100 for metalinks (channels with a promised rate)
    /// and VLAN 200 for best effort between endpoints.
    pub fn access_link(self, name: &str, ports: &[u16], queue: u8) -> Self {
        let link = [
            ("name", name.into()),
            ("ports", ports.iter().map(|&port| i64::from(port)).collect::<Vec<_>>().into()),
            ("provisioned_vid", 100.into()),
            ("multipoint_vid", 200.into()),
            ("pcp", 5.into()),
            ("queue", i64::from(queue).into()),
        ];
        self.push("access_links", link)
    }

    /// Adds a port with its role, `wan` or `access`.
    pub fn port(self, number: u16, role: &str, mac: MacAddr) -> Self {
        let number = i64::from(number).into();
        self.push("ports", [("number", number), ("role", role.into()), ("mac", mac.to_string().into())])
    }

    /// Appends a table with these keys to an array of `[site]`.
    fn push<const N: usize>(mut self, list: &str, item: [(&str, Value); N]) -> Self {
        let item: Table = item.into_iter().map(|(key, value)| (key.to_owned(), value)).collect();
        let list = table(&mut self.0, ["site"].into_iter()).entry(list).or_insert_with(|| Value::Array(Vec::new()));
        if let Value::Array(items) = list {
            items.push(item.into());
        }
        self
    }

    /// Returns the site section only.
    ///
    /// # Errors
    /// The fault of the section.
    pub fn site(&self) -> Result<SiteConfig, SiteError> {
        let section = self.0.get("site");
        let text = section.and_then(|site| toml::to_string(site).ok()).unwrap_or_default();
        SiteConfig::parse(&text)
    }
}

/// The table at a path. Replaces other values on the way.
fn table<'t, 'p>(root: &'t mut Table, path: impl Iterator<Item = &'p str>) -> &'t mut Table {
    let mut table = root;
    for part in path {
        let below = table.entry(part).or_insert_with(|| Table::new().into());
        if !below.is_table() {
            *below = Table::new().into();
        }
        table = below.as_table_mut().expect("a table was put there");
    }
    table
}

impl fmt::Display for ConfigBuilder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&toml::to_string(&self.0).map_err(|_| fmt::Error)?)
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;
    use crate::config::{ConfigFile, ControllerConfig};

    #[test]
    fn a_built_configuration_can_be_loaded() {
        let [raft, api, p4runtime] = [51720, 51710, 9559].map(|port| ([127, 0, 0, 1], port).into());
        let mac = |n| MacAddr([2, 0, 0, 0, 0, n]);
        let draft = ConfigBuilder::new(1, "paris", [192, 0, 2, 1].into())
            .listen(raft, api, p4runtime)
            .members([(1, raft), (2, api)])
            .set("timers.probe_ms", 100)
            .neighbour(1, mac(1), "upstream", mac(2), &["0.0.0.0/0"])
            .access_lan("lan", [3, 4], mac(1), 0);
        let config = ControllerConfig::parse(&draft.to_string(), Path::new("paris.toml")).unwrap();
        assert_eq!((config.gateway.name.as_str(), config.timers.probe_ms, config.site.ports.len()), ("paris", 100, 3));
        assert_eq!(config.members().unwrap(), [(1, raft.to_string()), (2, api.to_string())].into());
        assert_eq!(config.site, draft.site().unwrap());

        let draft = draft.resolved_next_hop(1, "second", [192, 0, 2, 9].into(), &["10.0.0.0/8"]);
        let file = ConfigFile::parse(&draft.to_string(), Path::new("paris.toml")).unwrap();
        assert_eq!(file.routing.next_hop_addresses, [("second".to_owned(), [192, 0, 2, 9].into())].into());
    }
}
