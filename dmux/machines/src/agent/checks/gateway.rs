//! Whether other machines can reach a gateway at its address.

use std::fs;

use dmux_cli::machine_status::{Check, State};
use dmux_controller::machines::replace_file;

use super::Plan;
use crate::address::{Destination, wrong_address};
use crate::files::Files;

/// The file with the last host at which another machine has reached this one, in the machine's directory.
const CONFIRMED: &str = "confirmed-address";

pub(super) async fn check(files: &Files, plan: &Plan) -> Option<Check> {
    let own = plan.network.sites.iter().find(|site| site.machine == plan.network.own)?;
    let host = &own.host;
    let confirmed = files.machine().0.join(CONFIRMED);

    let destination = match files.machine().caller() {
        Ok(caller) if !plan.is_reached => Destination::of_running(host, &caller, own.issuer).await,
        _ => Destination::Unknown,
    };
    if plan.is_reached {
        // Without the file, the warning below only returns while no machine is connected.
        let _ = replace_file(&confirmed, host, 0o644);
    }
    let is_confirmed = plan.is_reached || fs::read_to_string(&confirmed).is_ok_and(|text| text == *host);

    Some(match destination {
        Destination::Elsewhere => {
            let (cause, remedy) = wrong_address(host);
            Check::failing(cause, remedy)
        }
        Destination::Unknown if !is_confirmed => Check::new(
            State::Warning,
            format!("no machine has reached this gateway at {host} yet, and its NAT does not let it try that itself"),
            "the first `dmux join` tests the address; `dmux up --address` corrects it",
        ),
        Destination::Here | Destination::Unknown => Check::works(format!("machines reach this gateway at {host}")),
    })
}
