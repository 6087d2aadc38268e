//! The keys of a changed file that a running controller adopts, and those that wait for its restart.
//!
//! A reload starts from the running configuration, and takes over the keys that can change at run time. The mixture is
//! checked again, because a new value may not fit a running one.

use super::{ConfigFile, RemoteApiConfig, TlsConfig};

/// A changed file, as it applies to a running controller.
#[derive(Debug)]
pub struct Reload {
    /// The new file, with the running values of the keys that need a restart.
    pub file: ConfigFile,
    /// The changed keys that need a restart.
    pub needs_restart: Vec<&'static str>,
}

impl Reload {
    /// Applies the `new` file to the `running` configuration.
    ///
    /// # Errors
    /// A new value contradicts the running value of a key that needs a restart.
    pub fn new(running: &ConfigFile, new: &ConfigFile) -> Result<Self, String> {
        let needs_restart = restart_keys(running, new);
        let mut file = running.clone();

        let controller = &mut file.controller;
        controller.authority.clone_from(&new.authority);
        controller.site.clone_from(&new.site);
        controller.site.cpu_port = running.site.cpu_port;

        // The files for TLS can change, but not the name that is expected, nor whether TLS is used.
        if tls_name(&running.cluster.tls) == tls_name(&new.cluster.tls) {
            controller.cluster.tls.clone_from(&new.cluster.tls);
        }
        if tls_name(&running.switch.tls) == tls_name(&new.switch.tls) {
            controller.switch.tls.clone_from(&new.switch.tls);
        }
        if let (Some(remote), Some(new)) = (&mut controller.api.remote, &new.api.remote) {
            *remote = RemoteApiConfig { listen: remote.listen, ..new.clone() };
        }

        if peering_listener(running) == peering_listener(new) {
            file.peering.clone_from(&new.peering);
        }
        file.admin_group.clone_from(&new.admin_group);
        // The listener stays until a restart, and with it the list that guards it.
        if metrics_listener(running) == metrics_listener(new) {
            file.scrapers.clone_from(&new.scrapers);
        }

        // Routing can change, but not the LAN's gateways, whether there is IPv6, or the means of the announcement.
        file.routing.clone_from(&new.routing);
        file.routing.arp_gateways.clone_from(&running.routing.arp_gateways);
        if running.routing.ipv6.is_some() != new.routing.ipv6.is_some() {
            file.routing.ipv6.clone_from(&running.routing.ipv6);
        }
        if announce_via(running) != announce_via(new) {
            file.routing.announce.clone_from(&running.routing.announce);
        }

        let checked = file.controller.check(&file.routing.next_hop_addresses).and_then(|()| file.check());
        checked.map_err(|why| format!("{why}; or restart the controller, to change {}", needs_restart.join(", ")))?;
        Ok(Self { file, needs_restart })
    }
}

fn tls_name(tls: &Option<TlsConfig>) -> Option<&str> {
    tls.as_ref().map(|tls| tls.name.as_str())
}

fn metrics_listener(file: &ConfigFile) -> Option<std::net::SocketAddr> {
    file.metrics.as_ref().map(|metrics| metrics.listen)
}

fn peering_listener(file: &ConfigFile) -> Option<std::net::SocketAddr> {
    file.peering.as_ref().map(|peering| peering.listen)
}

/// The means of the announcement, if there is one.
fn announce_via(file: &ConfigFile) -> Option<super::AnnounceVia> {
    file.routing.announce.as_ref().map(|announce| announce.via)
}

/// The keys that differ between the files, among those that need a restart.
fn restart_keys(old: &ConfigFile, new: &ConfigFile) -> Vec<&'static str> {
    let remote = |file: &ConfigFile| file.api.remote.as_ref().map(|remote| remote.listen);
    let keys = [
        ("node", old.node != new.node),
        ("data", old.data != new.data),
        ("gateway.id", old.gateway.id != new.gateway.id),
        ("gateway.name", old.gateway.name != new.gateway.name),
        ("gateway.address", old.gateway.address != new.gateway.address),
        ("gateway.flow_addresses", old.gateway.flow_addresses != new.gateway.flow_addresses),
        ("switch.p4runtime", old.switch.p4runtime != new.switch.p4runtime),
        ("switch.device_id", old.switch.device_id != new.switch.device_id),
        ("switch.pipeline", old.switch.pipeline != new.switch.pipeline),
        ("switch.tls.name", tls_name(&old.switch.tls) != tls_name(&new.switch.tls)),
        ("cluster.listen", old.cluster.listen != new.cluster.listen),
        ("cluster.members", old.cluster.members != new.cluster.members),
        ("cluster.heartbeat_ms", old.cluster.heartbeat_ms != new.cluster.heartbeat_ms),
        ("cluster.tls.name", tls_name(&old.cluster.tls) != tls_name(&new.cluster.tls)),
        ("api.listen", old.api.listen != new.api.listen),
        ("api.remote.listen", remote(old) != remote(new)),
        ("metrics.listen", metrics_listener(old) != metrics_listener(new)),
        ("peering.listen", peering_listener(old) != peering_listener(new)),
        ("issuer", old.issuer != new.issuer),
        ("site.arp_gateways", old.routing.arp_gateways != new.routing.arp_gateways),
        ("site.ipv6", old.routing.ipv6.is_some() != new.routing.ipv6.is_some()),
        ("timers", old.timers != new.timers),
        ("site.cpu_port", old.site.cpu_port != new.site.cpu_port),
        ("announce", announce_via(old).is_some() != announce_via(new).is_some()),
        ("announce.via", announce_via(old).zip(announce_via(new)).is_some_and(|(old, new)| old != new)),
    ];
    keys.into_iter().filter_map(|(key, has_changed)| has_changed.then_some(key)).collect()
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;
    use crate::config::file::tests::edited;

    fn reload(edits: &[(&str, &str)]) -> Result<Reload, String> {
        Reload::new(&edited(&[]).unwrap(), &edited(edits).unwrap())
    }

    #[test]
    fn keys_that_need_a_restart_are_named_and_the_others_are_adopted() {
        let edits = [("51710", "51711"), ("[site]", "[site]\ncpu_port = 9"), ("ca.crt", "new.crt"), ("1500", "1400")];
        let Reload { file, needs_restart } = reload(&edits).unwrap();
        assert_eq!(needs_restart, ["api.listen", "site.cpu_port"]);
        assert_eq!((file.api.listen.port(), file.site.cpu_port), (51710, 510));
        assert_eq!((file.authority.as_path(), file.site.next_hops["first"].mtu), (Path::new("new.crt"), 1400));
    }

    #[test]
    fn the_gateways_of_the_lan_stay_until_a_restart() {
        let Reload { file, needs_restart } = reload(&[("[site]", "[site]\narp_gateways = [1, 2]")]).unwrap();
        assert_eq!(needs_restart, ["site.arp_gateways"]);
        assert!(file.routing.arp_gateways.is_empty());
    }

    #[test]
    fn neighbours_change_but_the_announcement_does_not_end() {
        let Reload { file, needs_restart } = reload(&[("65001", "65002")]).unwrap();
        assert!(needs_restart.is_empty(), "{needs_restart:?}");
        assert_eq!(file.routing.announce.unwrap().neighbours[0].remote_as, 65002);

        let Reload { file, needs_restart } = reload(&[("announce =", "#")]).unwrap();
        assert_eq!(needs_restart, ["announce"]);
        assert!(file.routing.announce.is_some());
    }

    #[test]
    fn a_value_that_contradicts_the_running_controller_is_refused() {
        let error = reload(&[("\"10.0.1.1\"", "\"10.0.1.2\""), ("10.0.1.254", "10.0.1.1")]).unwrap_err();
        assert!(error.contains("is the gateway's own address") && error.ends_with("gateway.address"), "{error}");
    }
}
