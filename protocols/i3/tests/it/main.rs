//! Servers and hosts on tokio's paused clock. `dmux/tests/it/i3.rs` has the tests with gateways and programs.
#![allow(clippy::unwrap_used, reason = "tests and their helpers may panic")]

mod bad_input;
mod connections;
mod triggers;

use std::collections::HashMap;
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use dmux_i3::server::{Server, Status};
use dmux_i3::{Error, Host, Id, Received, Target};
use dmux_kit::router::{PATH_LEN, Peer, ReturnPath};
use dmux_overlay::daemon::Router;
use ed25519_dalek::SigningKey;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, timeout};

/// The delay of each link, which is also the step of the network.
const DELAY: Duration = Duration::from_millis(10);
const MOMENT: Duration = Duration::from_millis(300);
const SECOND: Duration = Duration::from_secs(1);
const HOST_RATE: u64 = 100_000_000;

fn key(number: usize) -> SigningKey {
    SigningKey::from_bytes(&[number as u8; 32])
}

fn address(server: usize) -> Ipv4Addr {
    Ipv4Addr::new(10, 0, 0, server as u8)
}

fn path(number: usize) -> ReturnPath {
    ReturnPath([number as u8 + 1; PATH_LEN])
}

type Receive = dyn Fn(&[u8]) + Send;

/// A host's place in the network.
struct Place {
    server: usize,
    path: ReturnPath,
    receive: Box<Receive>,
}

#[derive(Default)]
struct State {
    servers: Vec<Option<Server>>,
    places: HashMap<usize, Place>,
    from_hosts: Vec<(usize, Vec<u8>)>,
    /// Further delay of each link.
    queueing: Duration,
}

#[derive(Clone)]
struct Network {
    state: Arc<Mutex<State>>,
    began: Instant,
}

impl Network {
    async fn start(servers: usize) -> Self {
        let state = State { servers: (0..servers).map(|_| None).collect(), ..State::default() };
        let network = Self { state: Arc::new(Mutex::new(state)), began: Instant::now() };
        (0..servers).for_each(|server| network.start_server(server));
        let running = network.clone();
        tokio::spawn(async move {
            loop {
                let queueing = running.state.lock().queueing;
                sleep(DELAY + queueing).await;
                running.step();
            }
        });
        sleep(SECOND).await;
        network
    }

    fn start_server(&self, number: usize) {
        let servers = &mut self.state.lock().servers;
        let peer = |n| Peer::new(address(n), 1, 2, 1, key(100 + n).verifying_key().to_bytes());
        let seed = [number as u8 + self.began.elapsed().as_secs() as u8 * 8; 32];
        let mut server = Server::new(address(number), key(100 + number), HOST_RATE, seed);
        server.set_peers(self.began.elapsed(), &(0..servers.len()).map(peer).collect::<Vec<_>>());
        servers[number] = Some(server);
    }

    /// The host with this number and its key, at a server.
    fn host(&self, number: usize, server: usize) -> Host {
        self.host_with_key(number, server, key(number))
    }

    fn host_with_key(&self, number: usize, server: usize, key: SigningKey) -> Host {
        let state = self.state.clone();
        let (host, shared) = Host::over(key, move |message| state.lock().from_hosts.push((number, message)));
        let receive = Box::new(move |message: &[u8]| shared.receive(message));
        self.state.lock().places.insert(number, Place { server, path: path(number), receive });
        host
    }

    /// Gives a host another path, to this server.
    fn relocate(&self, host: usize, server: usize, path: ReturnPath) {
        self.state.lock().places.entry(host).and_modify(|place| (place.server, place.path) = (server, path));
    }

    /// Moves each datagram over one link.
    fn step(&self) {
        let now = self.began.elapsed();
        let mut state = self.state.lock();
        let State { servers, places, from_hosts, .. } = &mut *state;
        let mut to_hosts = Vec::new();
        let mut to_servers = Vec::new();
        for (from, server) in servers.iter_mut().enumerate().filter_map(|(n, server)| Some((n, server.as_mut()?))) {
            if now >= server.due() {
                server.poll(now);
            }
            to_hosts.append(server.output().0);
            to_servers.extend(server.output().1.drain(..).map(|(to, datagram)| (from, to, datagram)));
        }
        for (from, to, mut datagram) in to_servers {
            if let Some(server) = &mut servers[usize::from(to.octets()[3])] {
                server.receive_from_router(now, address(from), &mut datagram);
            }
        }
        for (place, message) in from_hosts.drain(..).filter_map(|(host, message)| Some((places.get(&host)?, message))) {
            if let Some(server) = &mut servers[place.server] {
                server.receive_from_host(now, place.path, &message);
            }
        }
        // Hosts send while they receive.
        let places = std::mem::take(places);
        drop(state);
        for (paths, message) in to_hosts {
            places.values().filter(|place| paths.contains(&place.path)).for_each(|place| (place.receive)(&message));
        }
        self.state.lock().places = places;
    }

    fn statuses(&self) -> Vec<Status> {
        self.state.lock().servers.iter().flatten().map(Router::status).collect()
    }

    fn dropped(&self, reason: Error) -> u64 {
        self.statuses().iter().filter_map(|status| status.dropped.get(&reason)).sum()
    }

    /// The packets that have passed between servers.
    fn hops(&self) -> u64 {
        self.statuses().iter().flat_map(|status| &status.servers).map(|server| server.sent).sum()
    }
}

/// The messages that a host receives within a moment.
async fn received(host: &Host) -> Vec<Received> {
    let mut all = Vec::new();
    while let Ok(received) = timeout(MOMENT, host.receive()).await {
        all.push(received);
    }
    all
}

fn packet(id: Id, rest: &[Id], data: &[u8]) -> Received {
    Received::Packet { id, rest: rest.to_vec(), data: data.to_vec() }
}
