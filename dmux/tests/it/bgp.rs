//! Routes of a BGP neighbour while the gateway's controller restarts, and when its machine shuts down.

use std::fs;
use std::net::Ipv4Addr;
use std::process::Command;
use std::time::{Duration, Instant};

use dmux_controller::speaker::CollectedRoutes;

use crate::support::bgp::start_router;
use crate::support::{DMUX, Gateway, Process, free_addresses, wait};

#[test]
#[ignore = "check"]
fn a_neighbour_keeps_the_routes_of_a_restarting_controller_but_not_of_a_machine_that_shuts_down() {
    let mut gateway = Gateway::start(1);
    gateway.controller.kill();
    let file = gateway.dir.path().join("controller1.toml");
    let config = fs::read_to_string(&file).expect("a configuration");
    let address = free_addresses(1)[0];
    let (ip, port) = (address.ip(), address.port());
    let neighbour = format!("[[announce.neighbours]]\naddress = \"{ip}\"\nas = 65001\nport = {port}\n");
    fs::write(&file, format!("{config}\n[announce]\nas = 64512\n{neighbour}")).expect("written");
    let mut routes = start_router(address, &[Ipv4Addr::LOCALHOST], |_| ());
    gateway.restart_controller();
    let prefix = "198.51.100.0/24".parse().expect("a prefix");
    let has_route = |routes: &CollectedRoutes| routes.values().any(|routes| routes.contains_key(&prefix));
    wait("the prefix is announced", || has_route(&routes.borrow_and_update()).then_some(()));
    let route = routes.borrow().values().find_map(|routes| routes.get(&prefix).cloned()).expect("the route");
    assert_eq!((route.as_path, route.next_hop), (vec![64512], Ipv4Addr::new(192, 0, 2, 1)));

    gateway.controller.terminate().unwrap();
    wait("the controller ends", || gateway.controller.succeeds().unwrap().then_some(()));
    gateway.restart_controller();
    gateway.api.synced();
    let restarted = Instant::now();
    while restarted.elapsed() < Duration::from_secs(1) {
        std::thread::sleep(Duration::from_millis(10));
        assert!(!routes.has_changed().expect("a router"), "a restart changes no route");
    }

    // `make test-machines` has the unit that writes this file.
    let shutdown = gateway.dir.path().join("shutdown");
    gateway.controller.kill();
    let mut controller = Command::new(DMUX);
    controller.env("DMUX_SHUTDOWN_FILE", &shutdown);
    controller.args(["controller", "--config"]).arg(&file);
    let mut controller = Process::spawn(gateway.dir.path(), "controller-again", &controller).unwrap();
    gateway.api.synced();
    assert!(has_route(&routes.borrow_and_update()));
    fs::write(shutdown, "").expect("a file");
    controller.terminate().unwrap();
    wait("the prefix is withdrawn", || (!has_route(&routes.borrow_and_update())).then_some(()));
    wait("the controller ends", || controller.succeeds().unwrap().then_some(()));
}
