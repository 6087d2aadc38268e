//! The task that keeps this machine's kernel from forwarding the gateway's packets.
//!
//! A port of a software switch may share an interface, and its MAC address, with the machine. The kernel then receives
//! the gateway's packets, too. If it forwards IPv4 on that interface, it sends them back to the upstream router, and
//! each arrives many times. So the task adds a `blackhole` routing rule for each such interface and each of the
//! gateway's prefixes and addresses, and restores it when it disappears.
//!
//! The rules stay when the controller exits, because the switch keeps running.

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;
use std::time::Duration;

use dmux_kernel::link::{Link, Uplink};
use dmux_kernel::netlink::{IfExists, Netlink};
use dmux_kernel::prefix::{Family, Prefix};
use dmux_kernel::rule::{Action, Rule as KernelRule};
use dmux_raft_store::Store;
use tokio::sync::watch;

use crate::actor::site::announcement::served_prefixes;
use crate::config::ConfigFile;
use crate::internal::model::Ipv4Prefix;
use crate::replicated::Replicated;

/// Intervals of the checks with and without a shared interface.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
const IDLE_INTERVAL: Duration = Duration::from_secs(5);

/// `iif INTERFACE to ADDRESS/LENGTH blackhole`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Rule {
    interface: String,
    address: Ipv4Addr,
    length: u8,
}

impl Rule {
    fn for_kernel(&self) -> KernelRule {
        KernelRule {
            destination: Some(Prefix::new(self.address, self.length)),
            interface: Some(self.interface.clone()),
            ..KernelRule::new(Family::Ipv4, Action::Blackhole)
        }
    }

    /// `None` if the kernel's rule has another form.
    fn from_kernel(rule: KernelRule) -> Option<Self> {
        if rule.action != Action::Blackhole {
            return None;
        }
        let Prefix { address: IpAddr::V4(address), length } = rule.destination? else { return None };
        Some(Self { interface: rule.interface?, address, length })
    }
}

/// A rule that the kernel lacks and refuses.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "its machine's kernel also forwards the packets that {} gets for {}/{}, so they arrive many times, and the \
     controller cannot add a rule against that ({refusal})",
    rule.interface, rule.address, rule.length
)]
pub(crate) struct MissingRule {
    rule: Rule,
    refusal: io::ErrorKind,
}

impl MissingRule {
    pub(crate) const REMEDY: &str = "add AmbientCapabilities=CAP_NET_ADMIN and CapabilityBoundingSet=CAP_NET_ADMIN by \
        `systemctl edit dmux-controller`, and restart it";
}

/// Keeps the rules until the controller stops, and publishes the first one that is missing.
pub(crate) async fn keep(
    config: watch::Receiver<Arc<ConfigFile>>,
    store: Store<Replicated>,
    missing: watch::Sender<Option<MissingRule>>,
) {
    let mut kept = KeptRules::default();
    loop {
        let config = config.borrow().clone();
        let prefixes = store.read(|replica| served_prefixes(replica, config.gateway_id()));
        // The kernel may let requests wait while a daemon changes many routes.
        let update = tokio::task::spawn_blocking(move || (kept.update(&config, prefixes), kept));
        let Ok((outcome, updated)) = update.await else { return };
        kept = updated;

        match outcome {
            Ok(first_missing) => {
                let before = missing.send_replace(first_missing.clone());
                if let (None, Some(rule)) = (before, first_missing) {
                    tracing::warn!("gateway: {rule}; {}", MissingRule::REMEDY);
                }
            }
            Err(error) => tracing::debug!(%error, "the kernel's interfaces or rules cannot be read"),
        }
        tokio::time::sleep(if kept.shares_interface { CHECK_INTERVAL } else { IDLE_INTERVAL }).await;
    }
}

#[derive(Default)]
struct KeptRules {
    rules: BTreeSet<Rule>,
    shares_interface: bool,
}

impl KeptRules {
    /// Adds the wanted rules, and removes those that are no longer wanted. Returns the first that the kernel refuses.
    fn update(&mut self, config: &ConfigFile, served: BTreeSet<Ipv4Prefix>) -> io::Result<Option<MissingRule>> {
        let socket = Netlink::for_routing()?;
        let mut interfaces = shared_interfaces(&socket, config)?;
        self.shares_interface = !interfaces.is_empty();
        interfaces.retain(|interface| forwards(interface));
        let wanted = wanted_rules(&interfaces, config, served);

        for rule in self.rules.difference(&wanted) {
            // An error means that the rule is gone, or is an administrator's.
            let _ = rule.for_kernel().remove(&socket);
        }
        self.rules = wanted;
        if self.rules.is_empty() {
            return Ok(None);
        }

        let existing = KernelRule::list(Family::Ipv4)?.into_iter().filter_map(Rule::from_kernel).collect();
        for rule in self.rules.difference(&existing) {
            if let Err(error) = rule.for_kernel().add(&socket, IfExists::AddBeside) {
                return Ok(Some(MissingRule { rule: rule.clone(), refusal: error.kind() }));
            }
            tracing::info!("rule added: iif {} to {}/{} blackhole", rule.interface, rule.address, rule.length);
        }
        Ok(None)
    }
}

fn wanted_rules(interfaces: &[String], config: &ConfigFile, served: BTreeSet<Ipv4Prefix>) -> BTreeSet<Rule> {
    let prefixes = served.into_iter().chain([config.dmux.prefix]).chain(config.gateway.flow_addresses);
    let prefixes = prefixes.map(|prefix| (prefix.address(), prefix.length()));
    let addresses = config.routing.port_addresses.values().map(|own| own.address).chain([config.gateway.address]);

    let mut rules = BTreeSet::new();
    for (address, length) in prefixes.chain(addresses.map(|address| (address, 32))) {
        rules.extend(interfaces.iter().map(|interface| Rule { interface: interface.clone(), address, length }));
    }
    rules
}

/// The names of the interfaces whose Ethernet address a port has.
fn shared_interfaces(socket: &Netlink, config: &ConfigFile) -> io::Result<Vec<String>> {
    let links = Link::all(socket)?;
    let mut names = Vec::new();
    for port in &config.site.ports {
        let own = config.routing.port_addresses.get(&port.number).map_or(config.gateway.address, |own| own.address);
        let is_shared = |link: &&Link| link.address == Some(port.mac.0);
        // All VLANs of a card have its address, but the kernel must go on routing those without the port.
        match Uplink::to(socket, own).map(|uplink| uplink.link).as_ref().filter(is_shared) {
            Some(link) => names.push(link.name.clone()),
            None => names.extend(links.iter().filter(is_shared).map(|link| link.name.clone())),
        }
    }
    Ok(names)
}

fn forwards(interface: &str) -> bool {
    fs::read_to_string(format!("/proc/sys/net/ipv4/conf/{interface}/forwarding")).is_ok_and(|value| value.trim() != "0")
}
