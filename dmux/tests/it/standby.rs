//! Two gateways at one site. The router uses the one with `standby = true` only while the other one is gone.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::path::Path;
use std::process::Command;
use std::time::Instant;

use dmux_controller::speaker::{CollectedRoutes, CollectorConfig, collect};
use dmux_host::namespace::NetNamespace;
use tokio::net::TcpListener;
use tokio::sync::watch;

use crate::next_hops::{answered, pinger};
use crate::support::namespace::{inside, ip};
use crate::support::{Process, wait};

const PREFIX: &str = "198.51.100.0/24";
const SERVICE: Ipv4Addr = Ipv4Addr::new(198, 51, 100, 1);
const ROUTER: Ipv4Addr = Ipv4Addr::new(10, 0, 1, 254);
const ROUTER_AS: u32 = 65001;
const SITE_AS: u32 = 64512;
/// Address of the kernel and of the gateway, for each machine. The second one is the standby.
const MACHINES: [(Ipv4Addr, Ipv4Addr); 2] = [
    (Ipv4Addr::new(10, 0, 1, 10), Ipv4Addr::new(10, 0, 1, 1)),
    (Ipv4Addr::new(10, 0, 1, 11), Ipv4Addr::new(10, 0, 1, 2)),
];

/// Runs the site's router, which selects the shortest path of all BGP sessions.
fn route() {
    let neighbours = MACHINES.map(|(kernel, _)| (kernel, SITE_AS)).into();
    let config = CollectorConfig { local_as: ROUTER_AS, router_id: ROUTER, neighbours, max_routes: 10 };
    let (routes, mut changed) = watch::channel(CollectedRoutes::new());
    std::thread::spawn(move || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
        runtime.block_on(async {
            let listener = TcpListener::bind((ROUTER, 179)).await.expect("the port of BGP");
            tokio::spawn(collect(listener, config, routes));
            loop {
                let routes = changed.borrow_and_update().clone();
                match routes.values().flat_map(BTreeMap::values).min_by_key(|route| route.as_path.len()) {
                    Some(nearest) => ip(&format!("route replace {PREFIX} via {}", nearest.next_hop)),
                    None => ip(&format!("route flush {PREFIX}")),
                };
                changed.changed().await.expect("the collector runs");
            }
        });
    });
}

/// A machine of the site, on the network of its router.
struct Machine {
    host: NetNamespace,
    name: String,
    switch: Process,
    _controller: Process,
}

impl Machine {
    /// Configures and starts a gateway as an operator would. The first node is 1.
    fn start(dir: &Path, node: usize) -> Self {
        let (host, name) = (NetNamespace::new().expect("a machine"), format!("g{node}"));
        let (kernel, gateway) = MACHINES[node - 1];
        host.cable(&name, "eth0").expect("a cable");
        ip(&format!("link set {name} master lan"));
        for set in [format!("address add {kernel}/24 dev eth0"), format!("route add default via {ROUTER}")] {
            host.ip(&set).expect("an address and a route");
        }
        let [(first, _), (second, _)] = MACHINES;
        let controllers = format!("1={first}:51720,2={second}:51720");
        let new = format!("site new --id {node} --name {name} --address {gateway} --interface eth0 --out {name}");
        let credentials = format!("cert{node}");
        let more = ["--credentials", &credentials, "--controller", &controllers];
        run(host.command(env!("CARGO_BIN_EXE_dmux")).args(new.split(' ')).args(more), dir);
        let file = dir.join(&name).join("controller.toml");
        let config = std::fs::read_to_string(&file).expect("a configuration");
        let standby = node == 2;
        let announce = format!(
            "{config}\n[announce]\nas = {SITE_AS}\nstandby = {standby}\n\
             [[announce.neighbours]]\naddress = \"{ROUTER}\"\nas = {ROUTER_AS}\n"
        );
        std::fs::write(&file, announce).expect("written");
        std::fs::create_dir_all(dir.join(&name).join("authority")).expect("a folder");
        std::fs::copy(dir.join("authority/ca.crt"), dir.join(&name).join("authority/ca.crt")).expect("copied");
        let switch = Self::switch(&host, dir, &name);
        let mut controller = host.command(env!("CARGO_BIN_EXE_dmux"));
        controller.args(["controller", "--bootstrap", "--config"]).arg(&file);
        let controller = Process::run(dir, &format!("{name}-controller"), &mut controller);
        Self { host, name, switch, _controller: controller }
    }

    /// `dmux get announcements` on this machine.
    fn announcements(&self) -> Option<serde_json::Value> {
        let mut get = self.host.command(env!("CARGO_BIN_EXE_dmux"));
        serde_json::from_slice(&get.args(["get", "announcements", "--local", "-o", "json"]).output().ok()?.stdout).ok()
    }

    fn switch(host: &NetNamespace, dir: &Path, name: &str) -> Process {
        let mut switch = host.command(env!("CARGO_BIN_EXE_dmux"));
        switch.args(["switch", "--p4runtime", "127.0.0.1:9559", "--device-id", "1", "--port", "1@eth0"]);
        Process::run(dir, &format!("{name}-switch"), &mut switch)
    }
}

/// Runs a command, which must succeed.
fn run(command: &mut Command, dir: &Path) {
    let output = command.current_dir(dir).output().expect("dmux runs");
    assert!(output.status.success(), "{command:?}: {}", String::from_utf8_lossy(&output.stderr));
}

/// Waits until the router forwards the prefix to a gateway.
fn wait_for_route(gateway: Ipv4Addr) {
    let next_hop = format!("via {gateway} ");
    wait(&format!("the route leads to {gateway}"), || {
        ip(&format!("route show {PREFIX}")).contains(&next_hop).then_some(())
    });
}

#[test]
fn the_standby_takes_over_by_a_withdrawal_and_gives_back() {
    inside("the_standby_takes_over_by_a_withdrawal_and_gives_back", || {
        ip("link set lo up");
        ip("link add lan type bridge");
        ip("link set lan up");
        ip(&format!("address add {ROUTER}/24 dev lan"));
        route();
        let folder = tempfile::tempdir().expect("a folder");
        let dir = folder.path();
        let dmux = |arguments: &str| run(Command::new(env!("CARGO_BIN_EXE_dmux")).args(arguments.split(' ')), dir);
        dmux("ca init --out authority");
        dmux("ca init --out controllers");
        for (node, (kernel, _)) in (1..).zip(MACHINES) {
            dmux(&format!("ca controller --ca controllers --name g{node} --host {kernel} --out cert{node}"));
        }
        let [mut first, second] = [1, 2].map(|node| Machine::start(dir, node));
        let [preferred, standby] = MACHINES.map(|(_, gateway)| gateway);
        wait("both announce", || {
            let mut get = second.host.command(env!("CARGO_BIN_EXE_dmux"));
            let list = String::from_utf8(get.args(["get", "announcements"]).output().ok()?.stdout).ok()?;
            ["announced", "established"].iter().all(|word| list.matches(word).count() == 2).then_some(())
        });
        wait_for_route(preferred);
        let socket = pinger(SERVICE);
        answered(&socket);

        let killed = Instant::now();
        first.switch.kill();
        wait_for_route(standby);
        answered(&socket);
        eprintln!("the standby answered after {:?}", killed.elapsed());
        // The router has not waited for a hold timer, because the BGP session lives on.
        wait("the prefix is withdrawn in the session", || {
            let list = first.announcements()?;
            let own = list.as_array()?.iter().find(|announcement| announcement["gateway"] == 1)?;
            let session = &own["sessions"][0];
            (own["state"] == "withdrawn" && session["state"] == "established").then_some(())
        });

        first.switch = Machine::switch(&first.host, dir, &first.name);
        wait_for_route(preferred);
        answered(&socket);
    });
}
