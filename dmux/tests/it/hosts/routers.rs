//! Routers with wrong settings or a wrong clock, and machines with the same identity.

use std::net::{Ipv6Addr, UdpSocket};

use super::network::{Network, set};
use super::{SERVER, router, router_command, serve, two_hosts};
use crate::support::namespace::{Host, inside};
use crate::support::shell::preload_library;
use crate::support::{DMUX, Gateway, Process, host_address, wait};

/// A library for LD_PRELOAD that sets a process's wall clock an hour ahead, as long as a file exists.
const CLOCK: &str = r#"
#define _GNU_SOURCE
#include <dlfcn.h>
#include <stdlib.h>
#include <time.h>
#include <unistd.h>
int clock_gettime(clockid_t clock, struct timespec *time) {
    int (*real)(clockid_t, struct timespec *) = dlsym(RTLD_NEXT, __func__);
    int result = real(clock, time);
    if (result == 0 && clock == CLOCK_REALTIME && access(getenv("DMUX_TEST_AHEAD"), F_OK) == 0) time->tv_sec += 3600;
    return result;
}
"#;
/// Runs `dmux client` on a machine of its own, with this machine id.
const MACHINE: &str = "mount -t tmpfs tmpfs /etc && echo 0123456789abcdef0123456789abcdef >/etc/machine-id && \
                       exec \"$0\" client";

#[test]
#[ignore = "check"]
fn a_router_registers_as_soon_as_its_clock_is_corrected() {
    inside(|| {
        let (_here, there, gateway, credentials) = two_hosts();
        let library = preload_library(gateway.dir.path(), CLOCK);
        let ahead = gateway.dir.path().join("ahead");
        std::fs::write(&ahead, "").expect("written");

        let mut command = router_command(&there, 2, &credentials);
        command.env("LD_PRELOAD", &library).env("DMUX_TEST_AHEAD", &ahead);
        let router = Process::spawn(gateway.dir.path(), "router", &command).unwrap();
        wait("the router is refused", || router.log().contains("ClockSkew").then_some(()));
        std::fs::remove_file(&ahead).expect("removed");
        wait("the router is registered", || (!gateway.api.routers()?.is_empty()).then_some(()));
    });
}

#[test]
#[ignore = "check"]
fn a_router_warns_unless_its_kernel_forwards_and_answers_pings() {
    inside(|| {
        let mut network = Network::start();
        let ping = |network: &Network| {
            wait("the router answers", || {
                let mut command = network.here.command(DMUX);
                let output = command.args(["ping", "--protocol", "41", "--count", "1"]).output().expect("dmux runs");
                output.status.success().then(|| String::from_utf8_lossy(&output.stdout).into_owned())
            })
        };
        let shown = ping(&network);
        assert!(shown.contains("from 2001:db8:7::1"), "{shown}");
        let warnings = |network: &Network| network.router.log().matches("sysctl -w").count();
        assert_eq!(warnings(&network), 1, "{}", network.router.log());

        // The settings of docs/guide/hosts.md.
        set(&network.there, "conf/cable2/accept_ra", "2");
        set(&network.there, "conf/all/forwarding", "1");
        network.restart_router();
        ping(&network);
        assert_eq!(warnings(&network), 1, "{}", network.router.log());
    });
}

/// Starts `dmux client` as on a copied image. As PID 1, it takes its network namespace for the machine's own.
fn copied_machine(gateway: &Gateway, host: &Host, name: &str) -> Process {
    let mut command = host.command("unshare");
    command.args(["--pid", "--fork", "--kill-child", "--mount-proc", "sh", "-c", MACHINE]);
    Process::spawn(gateway.dir.path(), name, command.arg(DMUX)).unwrap()
}

#[test]
#[ignore = "check"]
fn machines_with_one_machine_id_are_reported_on_all_sides() {
    inside(|| {
        let ([first, there, second], gateway) = Gateway::start_with_hosts();
        let credentials = gateway.certify("r", 7, host_address(2));
        let router = router(&gateway, &there, 2, &credentials);
        serve(&there);
        let clients = [(&first, "first"), (&second, "second")].map(|(host, name)| copied_machine(&gateway, host, name));
        let reports = wait("the router and both clients report it", || {
            for host in [&first, &second] {
                host.run(|| {
                    let socket = UdpSocket::bind((Ipv6Addr::UNSPECIFIED, 0)).expect("bound");
                    // There is no route while the other machine gets the answers.
                    let _ = socket.send_to(b"hello", (SERVER, 9));
                });
            }
            let reports = [&router, &clients[0], &clients[1]]
                .map(|process| process.log().matches("systemd-machine-id-setup").count());
            reports.iter().all(|count| *count > 0).then_some(reports)
        });
        assert_eq!(reports, [1; 3]);
    });
}
