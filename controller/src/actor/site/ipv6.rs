//! The site's IPv6 next hops: solicitations through the switch, and their results for the plan.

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

#[derive(Debug)]
pub(crate) struct Ipv6NextHops {
    resolver: Ipv6Resolver,
    /// The routes of the earlier configuration stay until new next hops are resolved.
    is_reloading: bool,
}

impl Ipv6NextHops {
    pub fn new(ports: &SiteConfig, site: Ipv6Site) -> Self {
        Self { resolver: Ipv6Resolver::default().with_site(ports, site), is_reloading: false }
    }

    pub fn reload(&mut self, ports: &SiteConfig, site: Ipv6Site) {
        *self = Self { resolver: self.resolver.with_site(ports, site), is_reloading: true };
    }

    /// Adopts the routes that the switch had when this controller started.
    pub fn adopt<'a>(&mut self, cx: &mut Context, now: Duration, held: impl Iterator<Item = &'a AnyEntry>) {
        self.resolver.adopt(now, held);
        self.plan(cx, &BTreeSet::new());
    }

    pub fn on_advertisement(&mut self, now: Duration, port: PortId, frame: &[u8]) {
        if let Some([held, other]) = self.resolver.on_advertisement(now, port, frame) {
            tracing::warn!(%port, "{other} answers for an IPv6 next hop, too; {held} stays in use");
        }
    }

    /// `is_ready`: the switch punts answers.
    pub fn tick(
        &mut self,
        cx: &mut Context,
        ports_down: &BTreeSet<u16>,
        is_ready: bool,
        now: Duration,
    ) -> Option<Duration> {
        if cx.is_switch_overloaded {
            self.resolver.excuse_silence();
        }
        let (frames, due) = self.resolver.tick(now, |port| is_ready && !ports_down.contains(&port.get()));
        frames.iter().for_each(|frame| cx.send(frame));
        self.is_reloading &= !is_ready || self.resolver.is_resolving();
        if !self.is_reloading {
            self.plan(cx, ports_down);
        }
        due
    }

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

    /// For the operator API.
    pub fn list(&self, cx: &Context, ports_down: &BTreeSet<u16>, now: Duration) -> impl Iterator<Item = v1::NextHop> {
        self.resolver.site.next_hops.iter().map(move |(name, hop)| {
            let resolved = self.resolver.state(name);
            let state = match resolved {
                _ if ports_down.contains(&hop.port) => NextHopState::NoLink,
                None => NextHopState::Static,
                Some((State::Resolving, ..)) if self.resolver.is_resolving() => NextHopState::Resolving,
                Some((State::Reachable, ..)) => NextHopState::Reachable,
                Some(_) => NextHopState::Unreachable,
            };
            v1::NextHop {
                gateway: cx.gateway().0.into(),
                name: name.clone(),
                port: hop.port.into(),
                address: hop.address.map(|address| address.to_string()).unwrap_or_default(),
                mac: resolved.map_or(hop.mac, |(.., mac)| mac).map(|mac| mac.to_string()).unwrap_or_default(),
                state: state.into(),
                since_ms: resolved.map_or(0, |(_, since, _)| {
                    cx.clock.unix_ms().saturating_sub(now.saturating_sub(since).as_millis() as u64)
                }),
                ipv6: true,
            }
        })
    }
}
