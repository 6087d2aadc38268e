//! Whether a client has IPv6: an address, and answers from its router to its probes.

use std::time::Duration;

use dmux_cli::machine_status::{Check, State};
use dmux_controller::machines::{Grant, Network};
use dmux_host_base::status::{self, Daemon};
use dmux_host_client::IPV6;
use dmux_host_client::status::ClientStatus;

use super::{PATIENCE, not_running};
use crate::settings::ClientSettings;

/// Time for the answer of a router that may not exist.
const UNKNOWN_ROUTER_WITHIN: Duration = Duration::from_secs(2);

/// `None` for a client of another protocol, because only an application of that protocol can test it.
pub(super) async fn check(settings: &ClientSettings, network: &Network) -> Option<Check> {
    let device = settings.ipv6_device()?;
    let Ok(client) = status::query::<ClientStatus>(Daemon::Client, device).await else {
        return Some(not_running("the client"));
    };

    let is_answered = client.path.last_answer_ms.is_some() && !client.path.silent;
    if is_answered
        && client.problem.is_none()
        && let Some(address) = client.address
    {
        return Some(Check::works(format!("this machine has the IPv6 address {address}")));
    }

    // A network may offer only other protocols. A client cannot see the routers on machines that are no gateways.
    if client.path.last_answer_ms.is_none() && !has_gateway_with_ipv6_router(network) {
        let check = Check::new(
            State::Warning,
            "this machine has no IPv6, because no gateway runs an IPv6 router, and no other router answers",
            "if it should have IPv6, run `dmux up --ipv6` on a gateway",
        );
        return Some(check.waiting_for("an IPv6 router", UNKNOWN_ROUTER_WITHIN));
    }

    let cause = client.problem.unwrap_or_else(|| "no router has given it an address".to_owned());
    let check = Check::failing(format!("this machine has no IPv6: {cause}"), "see also `dmux status` on a gateway");
    Some(check.waiting_for("an IPv6 address", PATIENCE))
}

fn has_gateway_with_ipv6_router(network: &Network) -> bool {
    let mut grants = network.sites.iter().flat_map(|site| &site.machine.grants);
    grants.any(|grant| matches!(grant, Grant::Router { protocol: IPV6, .. }))
}
