//! Gateways and routers at random cities, and the router that the controllers choose for the clients of each city.

use std::net::{Ipv4Addr, SocketAddrV4};
use std::time::Duration;

use anyhow::{Context, Result};
use dmux_controller::model::{Command, Config, Destination, Model, Policy, ProtocolConfig, RegistrationKey};
use dmux_controller::selection::{LocalState, Selection, select};
use dmux_wire::{GatewayId, ProviderId};

use crate::federation::cluster::{Connection, PROTOCOL, Received, peered};
use crate::registrations::apply;
use crate::rocketfuel::Random;

/// The address of the router in the first city.
const FIRST_ROUTER: u32 = 0x0b00_0001;

/// How the gateways are run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Operators {
    /// Their number. Each has an equal share of the gateways, routers and clients.
    pub count: usize,
    /// The margin of their peerings in ms, if they peer.
    pub margin_ms: Option<u32>,
    /// All announce one prefix, so anycast brings hosts to the closest gateway of any.
    pub share_prefix: bool,
    pub policy: Policy,
}

impl Operators {
    /// The paper's deployment.
    pub const ONE: Self = Self { count: 1, margin_ms: None, share_prefix: true, policy: Policy::Closest };
}

/// The cities with gateways and with routers. The `n`th of each belongs to operator `n % count`.
pub struct Deployment<'a> {
    /// Round trips between all cities, in µs.
    pub rtts: &'a [Vec<f64>],
    pub gateways: Vec<usize>,
    pub routers: Vec<usize>,
}

/// The way of a city's clients to their first router.
pub struct Way {
    pub gateway: usize,
    /// The city of each bucket's router.
    pub routers: Vec<usize>,
}

/// Distinct random cities.
fn cities(all: usize, count: usize, random: &mut Random) -> Vec<usize> {
    let mut left: Vec<_> = (0..all).collect();
    (0..count.min(all)).map(|_| left.swap_remove(random.below(left.len()))).collect()
}

fn router_at(city: usize) -> SocketAddrV4 {
    SocketAddrV4::new(Ipv4Addr::from(FIRST_ROUTER + city as u32), 4_000)
}

impl<'a> Deployment<'a> {
    pub fn random(rtts: &'a [Vec<f64>], gateways: usize, routers: usize, random: &mut Random) -> Self {
        let routers = cities(rtts.len(), routers, random);
        Self { rtts, gateways: cities(rtts.len(), gateways, random), routers }
    }

    /// The city of the router that is closest to a city.
    pub fn closest_router(&self, city: usize) -> usize {
        let by_distance = |a: &usize, b: &usize| self.rtts[city][*a].total_cmp(&self.rtts[city][*b]);
        self.routers.iter().copied().min_by(by_distance).unwrap_or(city)
    }

    /// The index of the gateway to which anycast brings an operator's host.
    fn anycast(&self, operators: Operators, operator: usize, city: usize) -> Result<usize> {
        let announcing = (0..self.gateways.len()).filter(|n| operators.share_prefix || n % operators.count == operator);
        let distance = |n: &usize| self.rtts[city][self.gateways[*n]];
        announcing.min_by(|a, b| distance(a).total_cmp(&distance(b))).context("an operator has no gateway")
    }

    /// The replicated state of each operator, after all routers have registered and been imported.
    fn models(&self, operators: Operators) -> Result<Vec<Model>> {
        let count = operators.count;
        let sizes: Vec<_> = (0..count).map(|operator| (self.gateways.len() - operator).div_ceil(count)).collect();
        let mut clusters = peered(&sizes, operators.margin_ms.unwrap_or(0))?;
        for cluster in &mut clusters {
            let protocols = [(PROTOCOL, ProtocolConfig { policy: operators.policy, ..ProtocolConfig::default() })];
            let config = cluster.model.config().clone();
            let config = Config { version: config.version + 1, protocols: protocols.into(), ..config };
            apply(&mut cluster.model, &Command::PutConfig { at: 0, config })?;
        }
        for (n, &city) in self.routers.iter().enumerate() {
            let at = self.anycast(operators, n % count, city)?;
            let cluster = &mut clusters[at % count];
            let gateway = GatewayId((1 + at / count) as u16);
            cluster.register(router_at(city), ProviderId(7), gateway)?;
            let key = RegistrationKey { protocol: PROTOCOL, router: router_at(city) };
            let samples = vec![(key, self.rtts[self.gateways[at]][city] as u32)];
            apply(&mut cluster.model, &Command::RecordRouterRtts { at: 0, gateway, samples })?;
        }
        if operators.margin_ms.is_some() {
            for mut connection in Connection::open_all(&clusters)? {
                connection.carry(Duration::ZERO, &mut clusters, &mut Received::default())?;
            }
        }
        Ok(clusters.into_iter().map(|cluster| cluster.model).collect())
    }

    /// The selection of the gateway with this index, which has measured the gateways that it probes.
    fn way_from(&self, model: &Model, count: usize, at: usize) -> Result<Way> {
        let index = |address: Ipv4Addr| {
            let [_, number, high, low] = address.octets();
            usize::from(u16::from_be_bytes([high, low]) - 1) * count + usize::from(number - 1)
        };
        let mut local = LocalState::new(GatewayId((1 + at / count) as u16));
        let own = model.gateway(local.gateway).context("an unknown gateway")?.unicast;
        let probed = model.gateways().map(|gateway| (gateway.id, gateway.unicast)).chain(model.probed_gateways(own));
        let rtt = |to| Duration::from_micros(self.rtts[self.gateways[at]][self.gateways[index(to)]] as u64);
        local.rtts = probed.map(|(id, address)| (id, rtt(address))).collect();
        let selection = select(model, &local, &Selection::default());
        let chosen = selection.chosen(Destination::any(PROTOCOL)).context("no router is chosen")?;
        let buckets = chosen.owners[chosen.side.number()].buckets().iter().flatten();
        let routers = buckets.map(|key| (key.router.ip().to_bits() - FIRST_ROUTER) as usize).collect();
        Ok(Way { gateway: self.gateways[at], routers })
    }

    /// The way of each city's clients, by city. The clients of city `n` are those of operator `n % count`.
    pub fn ways(&self, operators: Operators) -> Result<Vec<Way>> {
        let models = self.models(operators)?;
        let way = |city: usize| {
            let at = self.anycast(operators, city % operators.count, city)?;
            self.way_from(&models[at % operators.count], operators.count, at)
        };
        (0..self.rtts.len()).map(way).collect()
    }
}
