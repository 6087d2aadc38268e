//! Checks of the values that only a controller's first start uses: the first members of a new cluster, and the
//! gateway's address.
//!
//! The cluster stores these values, and a mistake in them is hard to undo. Later starts ignore `cluster.members`. Each
//! error is the text for the operator.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::{fs, io};

use super::ControllerConfig;
use crate::model::is_host;

impl ControllerConfig {
    /// Whether this controller has never started: its data directory is empty or missing.
    pub fn is_new(&self) -> bool {
        match fs::read_dir(&self.data) {
            Ok(mut files) => files.next().is_none(),
            Err(error) => error.kind() == io::ErrorKind::NotFound,
        }
    }

    /// The first members, if they and this gateway can form a new cluster.
    ///
    /// # Errors
    /// The invalid key, and its correction.
    pub fn first_members(&self) -> Result<BTreeMap<u64, String>, String> {
        let members = self.members()?;
        let node = self.node;
        if !members.contains_key(&node) {
            return Err(format!(
                "cluster.members does not list node {node} itself: add {node} = \"HOST:{}\", or join a running cluster with --join",
                self.cluster.listen.port()
            ));
        }

        let mut seen = BTreeMap::new();
        for (id, address) in &members {
            let wrong = |why: String| format!("cluster.members.{id}: {address:?} {why}");
            if *id == 0 {
                return Err(wrong("is that of node 0; node ids begin with 1".into()));
            }
            self.check_member(address).map_err(wrong)?;
            if let Some(other) = seen.insert(address, id) {
                return Err(wrong(format!("is node {other}'s address as well; each controller has its own")));
            }
        }

        self.check_gateway_address()?;
        Ok(members)
    }

    /// Checks the `HOST:PORT` of a first member. The error continues a sentence that begins with that address.
    fn check_member(&self, address: &str) -> Result<(), String> {
        let Some((host, port)) = address.rsplit_once(':').filter(|(host, _)| !host.is_empty()) else {
            return Err(format!("has no port; write \"{address}:{}\"", self.cluster.listen.port()));
        };
        if port.parse::<u16>().unwrap_or(0) == 0 {
            return Err("has no port from 1 to 65535; write HOST:PORT".into());
        }

        // The host may also be a DNS name, which cannot be checked here.
        let ip = host.trim_start_matches('[').trim_end_matches(']').parse::<IpAddr>();
        if ip.as_ref().is_ok_and(IpAddr::is_unspecified) {
            return Err("is not an address of a machine; write the one at which the others reach the controller".into());
        }
        let is_local = ip.as_ref().map_or(host == "localhost", IpAddr::is_loopback);
        if self.cluster.tls.is_none() && !is_local {
            return Err(
                "is on another machine, and there is no [cluster.tls]; give the files that `dmux ca controller` writes"
                    .into(),
            );
        }
        if ip == Ok(self.gateway.address.into()) {
            return Err(
                "is the gateway's address, which the switch has; write the machine's own, at which the others reach its controller".into(),
            );
        }
        Ok(())
    }

    /// Rejects addresses that the cluster refuses for a gateway.
    fn check_gateway_address(&self) -> Result<(), String> {
        let address = self.gateway.address;
        let prefix = self.dmux.prefix;
        let wrong = |why: &str| Err(format!("gateway.address: {address} {why}"));
        if !is_host(address) {
            return wrong("is not an address that a host can have");
        }
        if prefix.contains(address) {
            return wrong(&format!(
                "lies in the anycast prefix {prefix}, which every gateway announces; give one that leads to this \
                 gateway alone"
            ));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;
    use crate::config::ConfigBuilder;

    fn members(change: impl FnOnce(ConfigBuilder) -> ConfigBuilder) -> Result<BTreeMap<u64, String>, String> {
        let [raft, api, p4runtime] = [51720, 51710, 9559].map(|port| ([127, 0, 0, 1], port).into());
        let draft = ConfigBuilder::new(1, "berlin", [10, 0, 1, 1].into()).listen(raft, api, p4runtime);
        let draft = draft.neighbour(
            1,
            "02:00:00:00:00:01".parse().unwrap(),
            "up",
            "02:00:00:00:00:02".parse().unwrap(),
            &["0.0.0.0/0"],
        );
        let draft = draft.set("cluster.members.1", "10.0.1.10:51720").set("cluster.members.2", "paris.example:51720");
        let draft = ["cert", "key", "ca", "name"]
            .into_iter()
            .fold(draft, |draft, key| draft.set(&format!("cluster.tls.{key}"), "controllers"));
        let config = ControllerConfig::parse(&change(draft).to_string(), Path::new("c.toml"));
        config.expect("a configuration").first_members()
    }

    #[test]
    fn a_cluster_does_not_start_with_unreachable_members() {
        assert_eq!(members(|draft| draft).map(|members| members.len()), Ok(2));
        for (key, value, why) in [
            (
                "cluster.members.2",
                "10.0.2.10",
                "cluster.members.2: \"10.0.2.10\" has no port; write \"10.0.2.10:51720\"",
            ),
            ("cluster.members.2", "10.0.2.10:x", "no port from 1 to 65535"),
            ("cluster.members.1", "0.0.0.0:51720", "is not an address of a machine"),
            ("cluster.members.1", "10.0.1.1:51720", "the gateway's address"),
            ("cluster.members.2", "10.0.1.10:51720", "is node 1's address as well"),
            ("cluster.members.0", "10.0.3.10:51720", "node ids begin with 1"),
            ("gateway.address", "198.51.100.9", "lies in the anycast prefix 198.51.100.0/24"),
            ("gateway.address", "224.0.0.5", "not an address that a host can have"),
        ] {
            let error = members(|draft| draft.set(key, value)).expect_err(value);
            assert!(error.contains(why), "{error}");
        }
        let error = members(|draft| draft.without("cluster.tls")).expect_err("without TLS");
        assert!(error.contains("10.0.1.10:51720") && error.contains("no [cluster.tls]"), "{error}");
        let error = members(|draft| draft.without("cluster.members.1")).expect_err("without itself");
        assert!(error.contains("does not list node 1 itself: add 1 = \"HOST:51720\""), "{error}");
    }
}
