//! The next hops that the site's configuration gives by IPv4 address. The actor calls it.
//!
//! The pure [`Resolver`] finds their MAC addresses by ARP, and keeps checking that they answer. This module sends its
//! requests through the switch, passes it the replies, and gives the results to the [`Observations`], which plan the
//! routes. `ipv6` does the same for IPv6.
//!
//! A reload of the configuration takes two steps, so that no route leads to an unresolved next hop: `prepare` starts a
//! second resolver for the new next hops, and `adopt_prepared` makes it the current one.

use std::collections::BTreeMap;
use std::time::Duration;

use dmux_api::states::NextHopState;
use dmux_api::v1;
use dmux_tables::internal::{NexthopAction, PortId};

use super::ipv6::Ipv6NextHops;
use crate::actor::clock::earliest;
use crate::actor::context::Context;
use crate::actor::observations::Observations;
use crate::config::{ConfigFile, ControllerConfig, RoutingConfig};
use crate::internal::plan::Entry;
use crate::internal::{NextHopContact, Reachability, own_cells};
use crate::next_hops::{Ignored, Resolver, State, Status};
use crate::site::SiteConfig;
use crate::switch::links::silent_next_hop;

/// Resolves the next hops.
#[derive(Debug)]
pub(crate) struct NextHops {
    resolver: Resolver,
    /// The resolver of a reloaded configuration. It runs beside the other one until the plan has that configuration.
    prepared: Option<Resolver>,
    /// `None` if the site or the program has no IPv6.
    pub ipv6: Option<Ipv6NextHops>,
}

impl NextHops {
    pub fn new(config: &ControllerConfig, routing: &RoutingConfig) -> Self {
        Self {
            resolver: Resolver::with_routing(&config.site, routing, config.gateway.address),
            prepared: None,
            ipv6: routing.ipv6.clone().map(|ipv6| Ipv6NextHops::new(&config.site, ipv6)),
        }
    }

    /// Begins to resolve the next hops of a reloaded configuration.
    pub fn prepare(&mut self, file: &ConfigFile) {
        let mut resolver = Resolver::with_routing(&file.site, &file.routing, file.gateway.address);
        resolver.inherit(&self.resolver);
        self.prepared = Some(resolver);
        if let Some(hops) = &mut self.ipv6
            && let Some(ipv6) = &file.routing.ipv6
        {
            hops.reload(&file.site, ipv6.clone());
        }
    }

    /// Whether each new next hop has answered, or has left its first requests unanswered.
    pub fn is_prepared(&self) -> bool {
        !self.prepared.as_ref().is_some_and(Resolver::is_resolving)
    }

    /// Replaces the next hops by those of the reloaded configuration.
    pub fn adopt_prepared(&mut self, observations: &mut Observations) {
        if let Some(resolver) = self.prepared.take() {
            observations.next_hops = resolver.entries();
            self.resolver = resolver;
        }
    }

    /// Adopts the MAC addresses that the switch had when this controller started, so that a restart interrupts nothing.
    pub fn adopt<'a>(&mut self, site: &SiteConfig, now: Duration, entries: impl Iterator<Item = &'a Entry>) {
        // Each next hop has a numbered cell in the switch, with its port and its MAC address.
        let mut in_switch = BTreeMap::new();
        for entry in entries {
            if let Entry::Nexthop(key, NexthopAction::SetNexthop { port, dst_mac, .. }) = entry {
                in_switch.insert(key.nexthop.0, (port.get(), *dst_mac));
            }
        }

        for (cell, name, hop) in own_cells(site) {
            // An earlier configuration may have used the cell for a next hop behind a different port.
            if let Some(&(port, mac)) = in_switch.get(&cell)
                && port == hop.port
            {
                self.resolver.adopt(now, name, mac);
            }
        }
    }

    /// Handles a punted ARP frame. Returns `false` if it is not a reply, so that a different handler answers it.
    pub fn on_arp(&mut self, now: Duration, ingress: PortId, frame: &[u8]) -> bool {
        // The switch punts neighbour advertisements with the same punt reason as ARP frames.
        if let Some(ipv6) = &mut self.ipv6 {
            ipv6.on_advertisement(now, ingress, frame);
        }
        if let Some(prepared) = &mut self.prepared {
            // The other resolver reports the frames that are ignored.
            let _ = prepared.on_arp(now, ingress, frame);
        }
        match self.resolver.on_arp(now, ingress, frame) {
            Ok(()) => true,
            Err(Ignored::NoReply | Ignored::Malformed(_)) => false,
            Err(why @ Ignored::Duplicate { .. }) => {
                tracing::warn!(port = %ingress, "{why}");
                true
            }
            Err(why) => {
                tracing::debug!(%why, port = %ingress, "ARP reply ignored");
                true
            }
        }
    }

    /// Sends the requests that are due, and passes changes to the observations.
    pub fn tick(&mut self, cx: &mut Context, observations: &mut Observations, now: Duration) -> Option<Duration> {
        // Requests are sent only while the switch can pass the replies to the controller in time.
        let is_answering = cx.switch.is_connected() && cx.switch.silent_since().is_none();
        let is_ready = is_answering && cx.reconciler.is_fully_programmed() && !cx.is_switch_in_long_audit();
        let ports_down = &observations.ports_down;

        let mut due = self.ipv6.as_mut().and_then(|ipv6| ipv6.tick(cx, ports_down, is_ready, now));
        for resolver in self.prepared.iter_mut().chain([&mut self.resolver]) {
            if cx.is_switch_overloaded {
                // An overloaded switch may have dropped the answers, so their absence does not count.
                resolver.excuse_silence();
            }
            let (frames, next) = resolver.tick(now, |port| is_ready && !ports_down.contains(&port.get()));
            for frame in &frames {
                cx.send(frame);
            }
            due = earliest([due, next]);
        }

        let entries = self.resolver.entries();
        if entries != observations.next_hops {
            observations.next_hops = entries;
        }
        let reachability = Reachability { ports_down: &observations.ports_down, arp: &observations.next_hops };
        for change in self.resolver.take_changes() {
            log(&cx.config.site, reachability, &change);
        }
        due
    }

    /// Whether a next hop with an address has answered ARP at some time, and has not been given up since.
    pub fn may_be_alive(&self, name: &str) -> bool {
        self.resolver.may_be_alive(name)
    }

    /// The IPv4 next hops with an address, by name.
    pub fn contacts(&self) -> impl Iterator<Item = (&str, NextHopContact)> {
        self.resolver.contacts()
    }

    /// All next hops of the site, for the operator API.
    pub fn list(&self, cx: &Context, observations: &Observations, now: Duration) -> Vec<v1::NextHop> {
        let resolved: BTreeMap<_, _> = self.resolver.statuses().map(|status| (status.name.clone(), status)).collect();
        let unix_ms = cx.clock.unix_ms();

        let mut listed = Vec::new();
        for (name, hop) in &cx.config.site.next_hops {
            // A next hop whose MAC address is configured has no status.
            let status = resolved.get(name);
            let (state, since_ms) = match status {
                _ if observations.ports_down.contains(&hop.port) => (NextHopState::NoLink, 0),
                None => (NextHopState::Static, 0),
                Some(status) => {
                    let age_ms = u64::try_from(now.saturating_sub(status.since).as_millis()).unwrap_or(u64::MAX);
                    (shown_state(status.state), unix_ms.saturating_sub(age_ms))
                }
            };
            let mac = status.map_or(Some(hop.mac), |status| status.mac);
            listed.push(v1::NextHop {
                gateway: cx.gateway().0.into(),
                name: name.clone(),
                port: hop.port.into(),
                ipv6: false,
                address: status.map(|status| status.address.to_string()).unwrap_or_default(),
                mac: mac.map(|mac| mac.to_string()).unwrap_or_default(),
                state: state.into(),
                since_ms,
            });
        }

        if let Some(ipv6) = &self.ipv6 {
            listed.extend(ipv6.list(cx, &observations.ports_down, now));
        }
        listed
    }
}

fn shown_state(state: State) -> NextHopState {
    match state {
        State::Resolving => NextHopState::Resolving,
        State::Reachable => NextHopState::Reachable,
        State::Unreachable => NextHopState::Unreachable,
    }
}

/// Logs that a next hop has begun or ceased to answer.
fn log(site: &SiteConfig, reachability: Reachability<'_>, change: &Status) {
    let Status { name, address, mac, state, .. } = change;
    match (state, mac) {
        (State::Reachable, Some(mac)) => tracing::info!(next_hop = name, %address, %mac, "a next hop answers"),
        _ => tracing::warn!("{}", silent_next_hop(site, reachability, name)),
    }
}
