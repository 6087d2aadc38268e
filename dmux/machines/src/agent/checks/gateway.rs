//! Whether other machines can reach a gateway at its address.

use std::fs;

use dmux_cli::machine_status::{Check, State};
use dmux_controller::machines::replace_file;
use dmux_netdev::kernel;

use super::Plan;
use crate::address::{Destination, wrong_address};
use crate::agent::writer::Writer;
use crate::files::Files;

/// The file with the host that a gateway had when its first machine joined, in the machine's directory.
const CONFIRMED: &str = "confirmed-address";

/// The switch of a gateway with one address has no port on that interface, so its controller cannot see this.
pub(super) fn link(plan: &Plan) -> Option<Check> {
    let own = plan.network.sites.iter().find(|site| site.machine == plan.network.own)?;
    if !own.has_one_address {
        return None;
    }
    let interface = kernel::uplink_without_carrier()?;
    Some(Check::failing(
        format!("{interface}, the interface of its default route, has no link"),
        "check its cable, or ask the provider",
    ))
}

pub(super) async fn check(files: &Files, writer: &Writer, plan: &Plan) -> Option<Check> {
    let own = plan.network.sites.iter().find(|site| site.machine == plan.network.own)?;
    let host = &own.host;

    // Tunnels prove only the first address, because they outlast a change to a wrong one.
    let file = files.machine().0.join(CONFIRMED);
    let mut confirmed = fs::read_to_string(&file).ok();
    if confirmed.is_none() && plan.has_tunnels {
        // Without the file, the warning below only returns while no machine is connected.
        let text = host.clone();
        writer.write(move || replace_file(&file, &text, 0o644));
        confirmed = Some(host.clone());
    }
    let is_confirmed = confirmed.as_ref() == Some(host);

    let destination = if is_confirmed && plan.has_tunnels {
        Destination::Here
    } else {
        Destination::of_running(host, &files.machine().caller().ok()?, own.issuer).await
    };
    Some(match destination {
        Destination::Elsewhere => {
            let (cause, remedy) = wrong_address(host);
            Check::failing(cause, remedy)
        }
        Destination::Unknown if confirmed.is_none() => Check::new(
            State::Warning,
            format!("no machine has reached this gateway at {host} yet, and its NAT does not let it try that itself"),
            "the first `dmux join` tests the address; `dmux up --address` corrects it",
        ),
        Destination::Unknown if !is_confirmed => Check::new(
            State::Note,
            format!("this gateway's NAT does not let it test its new address {host}"),
            format!("`dmux up --gateway {host}` on another machine tests it"),
        ),
        // That says nothing about the firewalls in between.
        Destination::Here | Destination::Unknown => Check::works(format!("{host} is an address of this machine")),
    })
}
