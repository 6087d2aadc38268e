//! Keeps dmux's rules in this machine's firewall, and words what stands in their way.

use std::time::Duration;

use dmux_cli::machine_status::{Check, State};
use dmux_host_agent::firewall::{Firewall, FirewallFault};
use tokio::sync::watch;
use tokio::time::sleep;

use super::Plan;

const INTERVAL: Duration = Duration::from_secs(1);

/// Runs until the sender of the plans is dropped, and then removes the rules.
pub(super) async fn keep(mut plans: watch::Receiver<Option<Plan>>, faults: watch::Sender<Vec<FirewallFault>>) {
    let mut firewall = Firewall::default();
    loop {
        let needs = plans.borrow_and_update().as_ref().map(Plan::needs);
        if let Some(needs) = needs {
            let found = firewall.follow(&needs);
            if found != *faults.borrow() {
                faults.send_replace(found);
            }
        }

        tokio::select! {
            () = sleep(INTERVAL) => {}
            changed = plans.changed() => {
                if changed.is_err() {
                    return;
                }
            }
        }
    }
}

pub(super) fn check(faults: &[FirewallFault]) -> Vec<Check> {
    let mut checks = Vec::new();
    let mut firewalld_options = Vec::new();
    for fault in faults {
        match fault {
            FirewallFault::Locked { table, device } if table == "firewalld" => {
                firewalld_options.push(format!("--add-interface={device}"));
            }
            FirewallFault::Locked { table, device } => checks.push(Check::new(
                State::Warning,
                format!("another process owns the firewall's table {table}, so dmux cannot add its rules"),
                format!("let that process accept and forward the packets of the interface {device}"),
            )),
            FirewallFault::Failed(error) => checks.push(Check::new(
                State::Warning,
                format!("dmux cannot add its rules to the firewall: {error}"),
                "this needs Linux 5.12 with nftables and connection tracking",
            )),
        }
    }

    if !firewalld_options.is_empty() {
        checks.push(Check::failing(
            "firewalld blocks dmux's devices, and lets no other process change its rules",
            format!(
                "run `firewall-cmd --permanent --zone=trusted {} && firewall-cmd --reload`",
                firewalld_options.join(" ")
            ),
        ));
    }
    checks
}
