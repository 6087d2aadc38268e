//! Checks the values of a [`ControllerConfig`] after parsing, and again after a reload.
//!
//! Each check stops at the first fault. Its error is the text for the operator: the key, what is wrong, and the
//! correction.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use super::{ControllerConfig, MAX_FLOW_ADDRESSES};

/// Minimum value of any timer.
const MIN_TIMER: Duration = Duration::from_millis(10);
/// Maximum heartbeat interval of the replicated store.
const MAX_HEARTBEAT: Duration = Duration::from_secs(5);

impl ControllerConfig {
    /// Returns the first invalid value and its correction as an error. `next_hop_addresses` are the next hops without a
    /// MAC address.
    pub(super) fn check(&self, next_hop_addresses: &BTreeMap<String, Ipv4Addr>) -> Result<(), String> {
        if self.node == 0 {
            return Err("node: 0 is not a node id; give a number from 1".into());
        }
        self.check_gateway()?;
        // These two conversions are made only for their errors.
        self.members()?;
        self.dmux.to_cluster()?;
        self.site.check_with(next_hop_addresses).map_err(|e| format!("site.{e}"))?;

        if !self.api.listen.ip().is_loopback() {
            return Err(format!(
                "api.listen: {} is not a loopback address, and there is no authentication; listen on 127.0.0.1, and give \
                 remote operators [api.remote]",
                self.api.listen
            ));
        }
        self.check_listeners()?;
        self.check_timers()
    }

    fn check_gateway(&self) -> Result<(), String> {
        if self.gateway.id == 0 {
            return Err("gateway.id: 0 is not a gateway id; give a number from 1".into());
        }
        if self.gateway.name.is_empty() || self.gateway.name.len() > 64 {
            return Err("gateway.name: give a name of 1 to 64 bytes".into());
        }

        if let Some(flows) = self.gateway.flow_addresses {
            let shortest_length = 32 - MAX_FLOW_ADDRESSES.ilog2() as u8;
            if flows.length() < shortest_length {
                return Err(format!(
                    "gateway.flow_addresses: {flows} has more than {MAX_FLOW_ADDRESSES} addresses; give a /{shortest_length} at most"
                ));
            }
            if self.dmux.prefix.contains(flows.address()) || flows.contains(self.dmux.prefix.address()) {
                return Err(format!(
                    "gateway.flow_addresses: {flows} and the anycast prefix {} overlap; give addresses that lead to \
                     this gateway alone",
                    self.dmux.prefix
                ));
            }
        }
        Ok(())
    }

    fn check_timers(&self) -> Result<(), String> {
        let timers = &self.timers;
        for (key, ms) in [
            ("timers.probe_ms", timers.probe_ms),
            ("timers.watch_ms", timers.watch_ms),
            ("timers.propose_ms", timers.propose_ms),
            ("cluster.heartbeat_ms", self.cluster.heartbeat_ms),
        ] {
            if Duration::from_millis(ms) < MIN_TIMER {
                return Err(format!("{key}: {ms} ms is too short; give at least {} ms", MIN_TIMER.as_millis()));
            }
        }
        if Duration::from_millis(self.cluster.heartbeat_ms) > MAX_HEARTBEAT {
            return Err(format!(
                "cluster.heartbeat_ms: {} ms is too long; a dead leader would be missed for minutes. Give at most {}",
                self.cluster.heartbeat_ms,
                MAX_HEARTBEAT.as_millis()
            ));
        }

        for (key, count) in [
            ("timers.probe_misses", timers.probe_misses),
            ("timers.watch_misses", timers.watch_misses),
            ("timers.probes_per_second", timers.probes_per_second),
        ] {
            if count == 0 {
                return Err(format!("{key}: 0 would make every gateway unreachable; give at least 1"));
            }
        }
        Ok(())
    }

    /// The addresses at which the controller listens, with their keys.
    pub(super) fn listeners(&self) -> impl Iterator<Item = (&'static str, SocketAddr)> {
        let remote = self.api.remote.as_ref().map(|remote| ("api.remote.listen", remote.listen));
        let metrics = self.metrics.as_ref().map(|metrics| ("metrics.listen", metrics.listen));
        [("cluster.listen", self.cluster.listen), ("api.listen", self.api.listen)]
            .into_iter()
            .chain(remote)
            .chain(metrics)
    }

    /// Checks that the listener for other controllers is protected, and that each listener has its own port.
    fn check_listeners(&self) -> Result<(), String> {
        let cluster = self.cluster.listen;
        if self.cluster.tls.is_none() && !cluster.ip().is_loopback() {
            return Err(format!(
                "cluster.listen: {cluster} is not a loopback address, and there is no [cluster.tls]; give the files that `dmux ca controller` \
                 writes, or listen on 127.0.0.1"
            ));
        }

        let mut seen: Vec<(&str, SocketAddr)> = Vec::new();
        for (key, listen) in self.listeners() {
            if let Some((other, _)) = seen.iter().find(|(_, other)| is_taken(listen, *other)) {
                return Err(format!("{key}: {listen} is taken by {other}; give each a port of its own"));
            }
            seen.push((key, listen));
        }
        Ok(())
    }
}

/// Whether a listener at `other` prevents one at `address`.
pub(super) fn is_taken(address: SocketAddr, other: SocketAddr) -> bool {
    let is_same_family = address.is_ipv4() == other.is_ipv4();
    let has_wildcard = address.ip().is_unspecified() || other.ip().is_unspecified();
    let overlap = address.ip() == other.ip() || (is_same_family && has_wildcard);
    // For port 0 the system chooses a free port.
    address.port() != 0 && address.port() == other.port() && overlap
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;
    use crate::config::ConfigBuilder;

    #[test]
    fn invalid_values_are_refused_with_their_key() {
        let [raft, api, p4runtime] = [51720, 51710, 9559].map(|port| ([127, 0, 0, 1], port).into());
        let mac = |text: &str| text.parse().expect("an address");
        let draft = ConfigBuilder::new(1, "berlin", [10, 0, 1, 1].into()).listen(raft, api, p4runtime).neighbour(
            1,
            mac("02:00:00:00:00:01"),
            "up",
            mac("02:00:00:00:00:02"),
            &["0.0.0.0/0"],
        );
        let parse = |draft: &ConfigBuilder| ControllerConfig::parse(&draft.to_string(), Path::new("c.toml"));
        parse(&draft).expect("a configuration");
        for (key, value, why) in [
            ("cluster.listen", "0.0.0.0:51720".into(), "cluster.listen: 0.0.0.0:51720 is not a loopback address"),
            ("api.listen", raft.to_string().into(), "api.listen: 127.0.0.1:51720 is taken by cluster.listen"),
            ("metrics.listen", api.to_string().into(), "metrics.listen: 127.0.0.1:51710 is taken by api.listen"),
            ("cluster.heartbeat_ms", toml::Value::from(6000), "at most 5000"),
            ("dmux.registration", "192.0.2.9".into(), "dmux.registration 192.0.2.9 is outside prefix 198.51.100.0/24"),
            ("dmux.keepalive_ms", toml::Value::from(10), "dmux.keepalive_ms is 10"),
            ("dmux.drain_idle_ms", toml::Value::from(1), "dmux.drain_learn_ms is 10000 and drain_idle_ms 1"),
        ] {
            let error = parse(&draft.clone().set(key, value)).expect_err(key).to_string();
            assert!(error.contains(why), "{error}");
        }
        let error = parse(&draft.clone().route("10.0.0.0/8", &["uplink"])).expect_err("no such next hop").to_string();
        assert!(error.contains("site.routes[1].next_hops: no next hop is called `uplink`"), "{error}");
        assert!(error.contains("add [site.next_hops.uplink]"), "{error}");
    }
}
