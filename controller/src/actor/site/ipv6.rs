//! The site's IPv6 next hops. `next_hops`, which does the same for IPv4, calls it.
//!
//! The pure [`Ipv6Resolver`] finds their MAC addresses by neighbour discovery (RFC 4861). This module sends its
//! solicitations through the switch, passes it the advertisements, and plans the routes of the next hops that answer.

use std::collections::BTreeSet;
use std::time::Duration;

use dmux_api::states::NextHopState;
use dmux_api::v1;
use dmux_tables::internal::{AnyEntry, PortId};

use crate::actor::context::Context;
use crate::internal::NextHopContact;
use crate::internal::{Ipv6Resolver, Ipv6Site};
use crate::next_hops::State;
use crate::site::SiteConfig;

/// Resolves the IPv6 next hops.
#[derive(Debug)]
pub(crate) struct Ipv6NextHops {
    resolver: Ipv6Resolver,
    /// The configuration was reloaded, and its new next hops are not resolved yet. The earlier routes stay planned
    /// meanwhile.
    is_reloading: bool,
}

impl Ipv6NextHops {
    /// `ports` is the site's configuration, and `site` its IPv6 section.
    pub fn new(ports: &SiteConfig, site: Ipv6Site) -> Self {
        Self { resolver: Ipv6Resolver::default().with_site(ports, site), is_reloading: false }
    }

    /// Adopts a changed configuration. Next hops that stay keep their state.
    pub fn reload(&mut self, ports: &SiteConfig, site: Ipv6Site) {
        *self = Self { resolver: self.resolver.with_site(ports, site), is_reloading: true };
    }

    /// Adopts the routes that the switch had when this controller started.
    pub fn adopt<'a>(&mut self, cx: &mut Context, now: Duration, held: impl Iterator<Item = &'a AnyEntry>) {
        self.resolver.adopt(now, held);
        let no_ports_down = BTreeSet::new();
        self.plan(cx, &no_ports_down);
    }

    /// Handles a punted frame, if it is a neighbour advertisement.
    pub fn on_advertisement(&mut self, now: Duration, port: PortId, frame: &[u8]) {
        if let Some([held, other]) = self.resolver.on_advertisement(now, port, frame) {
            tracing::warn!(%port, "{other} answers for an IPv6 next hop, too; {held} stays in use");
        }
    }

    /// Sends the solicitations that are due, and plans changed routes. `is_ready` says whether the switch punts the
    /// answers. Returns when to call again.
    pub fn tick(
        &mut self,
        cx: &mut Context,
        ports_down: &BTreeSet<u16>,
        is_ready: bool,
        now: Duration,
    ) -> Option<Duration> {
        if cx.is_switch_overloaded {
            // An overloaded switch may have dropped the answers, so their absence does not count.
            self.resolver.excuse_silence();
        }
        let (frames, due) = self.resolver.tick(now, |port| is_ready && !ports_down.contains(&port.get()));
        for frame in &frames {
            cx.send(frame);
        }

        if is_ready && !self.resolver.is_resolving() {
            self.is_reloading = false;
        }
        if !self.is_reloading {
            self.plan(cx, ports_down);
        }
        due
    }

    /// Plans the routes of the usable next hops, if they have changed.
    fn plan(&self, cx: &mut Context, ports_down: &BTreeSet<u16>) {
        let addresses = &self.resolver.site.addresses;
        let routes = self.resolver.routes(ports_down);
        if cx.planner.ipv6() != Some((addresses, &routes)) {
            let usable: BTreeSet<_> = routes.iter().map(|route| route.mac.to_string()).collect();
            tracing::info!(?usable, "IPv6 next hops");
            cx.replan(|planner, model| planner.set_ipv6(model, addresses.clone(), routes));
        }
    }

    /// The next hops with an address, by name.
    pub fn contacts(&self) -> impl Iterator<Item = (&str, NextHopContact)> {
        self.resolver.contacts()
    }

    /// All IPv6 next hops, for the operator API.
    pub fn list(&self, cx: &Context, ports_down: &BTreeSet<u16>, now: Duration) -> impl Iterator<Item = v1::NextHop> {
        self.resolver.site.next_hops.iter().map(move |(name, hop)| {
            let (state, mac, since_ms) = match self.resolver.state(name) {
                Some((state, since, mac)) => {
                    let age_ms = now.saturating_sub(since).as_millis() as u64;
                    (self.shown_state(state), mac, cx.clock.unix_ms().saturating_sub(age_ms))
                }
                // The configuration gives its MAC address.
                None => (NextHopState::Static, hop.mac, 0),
            };
            let state = if ports_down.contains(&hop.port) { NextHopState::NoLink } else { state };

            v1::NextHop {
                gateway: cx.gateway().0.into(),
                name: name.clone(),
                port: hop.port.into(),
                address: hop.address.map(|address| address.to_string()).unwrap_or_default(),
                mac: mac.map(|mac| mac.to_string()).unwrap_or_default(),
                state: state.into(),
                since_ms,
                ipv6: true,
            }
        })
    }

    /// A next hop that has left its first solicitations unanswered is shown as unreachable.
    fn shown_state(&self, state: State) -> NextHopState {
        match state {
            State::Resolving if self.resolver.is_resolving() => NextHopState::Resolving,
            State::Reachable => NextHopState::Reachable,
            State::Resolving | State::Unreachable => NextHopState::Unreachable,
        }
    }
}
