//! Whether a protocol router is registered, and has a way for its clients' packets.

use dmux_cli::machine_status::{Check, State};
use dmux_host_base::status::{self, Daemon};
use dmux_host_router::status::RouterStatus;

use super::{PATIENCE, not_running};
use crate::agent::daemons::Router;
use crate::settings::Delivery;
use crate::site::missing_ipv6;

pub(super) async fn check(router: &Router) -> Vec<Check> {
    let name = format!("the router of protocol {}", router.protocol);
    let Ok(status) = status::query::<RouterStatus>(Daemon::Router, &router.address.to_string()).await else {
        return vec![not_running(&name)];
    };

    let mut checks = Vec::new();
    if router.settings.needs_ipv6_uplink() {
        checks.extend(missing_ipv6());
    }
    checks
        .extend(status.kernel_warning.map(|warning| Check::failing(format!("{name}: {warning}"), "mend that setting")));

    for registration in status.registrations {
        let is_registered = registration.gateway.is_some() && !registration.path.silent;
        let has_application = matches!(router.settings.delivery, Delivery::Application | Delivery::ByOwner);
        checks.push(match registration.problem {
            None if is_registered => Check::works(format!("{name} is registered")),
            // The application of a new protocol usually starts after its router.
            Some(problem) if has_application && !registration.path.silent => {
                Check::new(State::Warning, format!("{name} serves no clients: {problem}"), "see `dmux router status`")
            }
            problem => {
                let cause = problem.unwrap_or_else(|| "no gateway has answered".to_owned());
                Check::failing(format!("{name} serves no clients: {cause}"), "see `dmux router status`")
                    .waiting_for(format!("{name} to register"), PATIENCE)
            }
        });
    }
    checks
}
