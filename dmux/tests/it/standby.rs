//! Two gateways at one site. The router uses the one with `standby = true` only while the other one is gone.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::time::Instant;

use dmux_controller::speaker::CollectedRoutes;
use dmux_lab::namespace::NetNamespace;
use dmux_lab::network::{End, cable};
use dmux_lab::{Switch, Testbed, run};

use crate::next_hops::{answered, pinger};
use crate::support::bgp::{ROUTER_AS, SITE_AS, start_router};
use crate::support::namespace::{inside, ip};
use crate::support::{DMUX, Process, testbed, wait};

const PREFIX: &str = "198.51.100.0/24";
const SERVICE: Ipv4Addr = Ipv4Addr::new(198, 51, 100, 1);
const ROUTER: Ipv4Addr = Ipv4Addr::new(10, 0, 1, 254);
/// Address of the kernel and of the gateway, for each machine. The second one is the standby.
const MACHINES: [(Ipv4Addr, Ipv4Addr); 2] = [
    (Ipv4Addr::new(10, 0, 1, 10), Ipv4Addr::new(10, 0, 1, 1)),
    (Ipv4Addr::new(10, 0, 1, 11), Ipv4Addr::new(10, 0, 1, 2)),
];

/// Makes the site's router use the shortest path of all BGP sessions.
fn route(routes: &CollectedRoutes) {
    match routes.values().flat_map(BTreeMap::values).min_by_key(|route| route.as_path.len()) {
        Some(nearest) => ip(&format!("route replace {PREFIX} via {}", nearest.next_hop)),
        None => ip(&format!("route flush {PREFIX}")),
    };
}

/// A machine of the site, on the network of its router.
struct Machine {
    host: NetNamespace,
    switch: Process,
    _controller: Process,
}

impl Machine {
    /// Configures and starts a gateway as an operator would. The first node is 1.
    fn start(testbed: &Testbed, node: usize) -> Self {
        let dir = &testbed.dir;
        let (host, name) = (NetNamespace::new().expect("a machine"), format!("g{node}"));
        let (kernel, gateway) = MACHINES[node - 1];
        cable(End::here(&name).in_bridge("lan"), End::of(&host, "eth0").address(kernel, 24).via(ROUTER)).unwrap();
        let [(first, _), (second, _)] = MACHINES;
        let controllers = format!("1={first}:51720,2={second}:51720");
        let new = format!("site new --id {node} --name {name} --address {gateway} --interface eth0 --out {name}");
        let credentials = format!("cert{node}");
        let more = ["--credentials", &credentials, "--controller", &controllers, "--authority", "authority/ca.crt"];
        run(host.command(DMUX).args(new.split(' ')).args(more).current_dir(dir)).unwrap();
        let file = dir.join(&name).join("controller.toml");
        let config = std::fs::read_to_string(&file).expect("a configuration");
        let standby = node == 2;
        let announce = format!(
            "{config}\n[announce]\nas = {SITE_AS}\nstandby = {standby}\n\
             [[announce.neighbours]]\naddress = \"{ROUTER}\"\nas = {ROUTER_AS}\n"
        );
        std::fs::write(&file, announce).expect("written");
        let mut switch = Switch::new().unwrap();
        // The address in the configuration.
        switch.p4runtime = ([127, 0, 0, 1], 9559).into();
        switch.add_port(1, &"eth0");
        let testbed = testbed.on(&host);
        let switch = testbed.start_switch(&format!("{name}-switch"), &switch).unwrap();
        let controller = ["controller", "--bootstrap", "--config", file.to_str().unwrap()];
        let controller = testbed.start(&format!("{name}-controller"), &controller).unwrap();
        Self { host, switch, _controller: controller }
    }

    /// `dmux get announcements` on this machine.
    fn announcements(&self) -> Option<serde_json::Value> {
        let mut get = self.host.command(DMUX);
        serde_json::from_slice(&get.args(["get", "announcements", "--local", "-o", "json"]).output().ok()?.stdout).ok()
    }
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
    inside(|| {
        ip("link add lan type bridge");
        ip("link set lan up");
        ip(&format!("address add {ROUTER}/24 dev lan"));
        start_router((ROUTER, 179).into(), &MACHINES.map(|(kernel, _)| kernel), route);
        let (dir, testbed) = testbed();
        let dmux = |line: &str| run(testbed.command(&[]).args(line.split(' ')).current_dir(&dir)).unwrap();
        dmux("ca init --out controllers");
        for (node, (kernel, _)) in (1..).zip(MACHINES) {
            dmux(&format!("ca controller --ca controllers --name g{node} --host {kernel} --out cert{node}"));
        }
        let [mut first, second] = [1, 2].map(|node| Machine::start(&testbed, node));
        let [preferred, standby] = MACHINES.map(|(_, gateway)| gateway);
        wait("both announce", || {
            let mut get = second.host.command(DMUX);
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

        first.switch.restart().unwrap();
        wait_for_route(preferred);
        answered(&socket);
    });
}
