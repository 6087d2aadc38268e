//! The MTU of each tunnel: the length of the longest inner packet that passes in both directions without fragments.
//!
//! A machine measures its tunnels to the sites with probes of several lengths, which the sites echo. It reports the
//! result in its other probes, so a site measures only its tunnels to other sites.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::time::Duration;

use dmux_host_base::path_mtu::PathMtuDiscovery;

use super::probe::Probe;
use crate::map::Map;

/// The headers of IPv4, UDP and WireGuard.
const OVERHEAD: u16 = 60;
pub(super) const MAX_MTU: u16 = 1500 - OVERHEAD;
const MIN_MTU: u16 = 1000 - OVERHEAD;
/// For the path MTUs of PPPoE, of clouds, of VPNs and mobile networks, and of IPv6's minimum with further tunnels.
const STEPS: [u16; 8] = [
    1492 - OVERHEAD,
    1460 - OVERHEAD,
    1420 - OVERHEAD,
    1400 - OVERHEAD,
    1340 - OVERHEAD,
    1280 - OVERHEAD,
    1200 - OVERHEAD,
    MIN_MTU,
];

/// A probe that is due.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct MtuProbe {
    pub site: Ipv4Addr,
    pub length: u16,
}

/// The core's measurements and their results, by the machines' inner addresses.
#[derive(Debug, Default)]
pub(super) struct Mtus {
    /// For each site that has answered, and echoes probes.
    discoveries: BTreeMap<Ipv4Addr, PathMtuDiscovery>,
    /// The MTUs that were measured or reported.
    known: BTreeMap<Ipv4Addr, u16>,
}

impl Mtus {
    /// `None` before the first result, and for an agent of a release without these probes.
    pub fn of(&self, machine: Ipv4Addr) -> Option<u16> {
        self.known.get(&machine).copied()
    }

    /// Forgets the machines that have left.
    pub fn set_map(&mut self, map: &Map) {
        self.discoveries.retain(|site, _| map.is_site(*site));
        self.known.retain(|machine, _| map.peers.contains_key(machine));
    }

    /// Takes the MTU that a machine reports, or the echo of a site. A probe without a `sender` is from an earlier
    /// release.
    pub fn on_probe(&mut self, now: Duration, map: &Map, from: Ipv4Addr, probe: Probe) {
        let Some(sender) = probe.sender else {
            self.discoveries.remove(&from);
            self.known.remove(&from);
            return;
        };

        if !map.is_site(from) {
            if let Some(reported) = sender.mtu {
                self.known.insert(from, reported.clamp(MIN_MTU, MAX_MTU));
            }
        } else if probe.is_answer {
            let discovery =
                self.discoveries.entry(from).or_insert_with(|| PathMtuDiscovery::with_steps(MAX_MTU, &STEPS));
            discovery.set_round_trip(now.saturating_sub(probe.requested_at));
            // No probe is shorter, whatever a site claims.
            if let Some(length @ MIN_MTU..) = probe.echo_length {
                discovery.returned(length.into());
            }
        }
    }

    /// Measures a tunnel anew, because its path may be another one after an outage.
    pub fn restart(&mut self, now: Duration, site: Ipv4Addr) {
        if let Some(discovery) = self.discoveries.get_mut(&site) {
            discovery.restart(now);
        }
    }

    /// Makes the probes of a tunnel more frequent while packets depend on its MTU.
    pub fn on_traffic(&mut self, now: Duration, machine: Ipv4Addr, length: usize) {
        if length > MIN_MTU.into()
            && let Some(discovery) = self.discoveries.get_mut(&machine)
        {
            discovery.carried(now, length);
        }
    }

    /// Takes the results of the probes. Returns the sites whose MTU has changed.
    pub fn settle(&mut self, now: Duration) -> Vec<Ipv4Addr> {
        let mut changed = Vec::new();
        for (&site, discovery) in &self.discoveries {
            let Some(mtu) = discovery.found_mtu(now) else { continue };
            if self.known.insert(site, mtu) != Some(mtu) {
                changed.push(site);
            }
        }
        changed
    }

    /// The probes to send now. To be called after [`settle`](Self::settle).
    pub fn probes(&mut self, now: Duration) -> Vec<MtuProbe> {
        let mut due = Vec::new();
        for (&site, discovery) in &mut self.discoveries {
            due.extend(discovery.take_due_lengths(now).into_iter().map(|length| MtuProbe { site, length }));
        }
        due
    }

    /// The time of the next probe.
    pub fn due(&self) -> Option<Duration> {
        self.discoveries.values().map(PathMtuDiscovery::due).min()
    }
}
