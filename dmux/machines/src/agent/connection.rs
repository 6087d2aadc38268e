//! The checks of a machine's place in the network: whether the sites know it, and whether it has a tunnel. Pure.

use std::time::Duration;

use dmux_cli::machine_status::{Check, State};
use dmux_controller::machines::internal::Denial;
use dmux_controller::machines::{Network, Refused, Site};
use dmux_wire::internal::AGENT_PORT;

use crate::site::open_ports;

/// Time in which the daemons start and find each other, also on a small and busy machine.
pub(crate) const PATIENCE: Duration = Duration::from_mins(1);
/// Time in which a controller that has just started knows all that its data directory has.
const LOADS_WITHIN: Duration = Duration::from_secs(15);

/// What the agent knows about its connection.
pub(super) struct Connection<'a> {
    pub network: &'a Network,
    pub site_in_use: Option<&'a Site>,
    /// Why the last question to the sites has failed.
    pub refusal: Option<&'a Refused>,
    /// For a gateway: its own controller has answered the last question.
    pub has_controller: bool,
    /// For a gateway: its public address or name in controller.toml.
    pub configured_host: Option<&'a str>,
}

impl Connection<'_> {
    /// `None` if all is well.
    pub fn problem(&self) -> Option<Check> {
        if let Some(Refused::Final(why)) = self.refusal {
            // A site sends a refusal as one text: "CAUSE; REMEDY".
            return Some(match why.split_once("; ") {
                Some((cause, remedy)) => Check::failing(cause, remedy),
                None => Check::failing(why, "see `dmux status` on a gateway"),
            });
        }
        if self.network.own.gateway().is_some() { self.problem_of_gateway() } else { self.problem_of_tunnel() }
    }

    fn is_unknown(&self) -> bool {
        self.refusal == Some(&Denial::Unknown.into())
    }

    fn problem_of_gateway(&self) -> Option<Check> {
        if self.is_unknown() {
            let check = Check::failing(
                "the controller does not know this machine, so its data directory is lost, or is of another network",
                "run `dmux leave --force`, and then restore a backup with `dmux up --restore`, or start over",
            );
            return Some(check.waiting_for("the controller to load its data", LOADS_WITHIN));
        }

        if !self.has_controller {
            return Some(missing_controller());
        }
        let Some(own) = self.network.sites.iter().find(|site| site.machine == self.network.own) else {
            return Some(missing_controller());
        };

        if let Some(host) = self.configured_host
            && host != own.host
        {
            let check = Check::failing(
                format!("the cluster knows this gateway at {}, and its configuration has {host}", own.host),
                format!(
                    "the change needs a quorum; let firewalls pass {} to {host}, and repeat `dmux up`",
                    open_ports()
                ),
            );
            return Some(check.waiting_for("the cluster to learn the new address", PATIENCE));
        }

        // A site uses itself once its switch forwards, unless it is drained.
        if own.is_drained {
            return self.problem_of_tunnel();
        }
        if self.site_in_use != Some(own) {
            let check = Check::failing(
                "this machine's switch does not forward",
                "see `dmux status`, and `sudo journalctl -u dmux-switch`",
            );
            return Some(check.waiting_for("the switch to forward", PATIENCE));
        }
        None
    }

    fn problem_of_tunnel(&self) -> Option<Check> {
        if self.is_unknown() && self.site_in_use.is_none() {
            let check =
                Check::failing("the network does not know this machine", "run `dmux leave`, and join with a new token");
            return Some(check.waiting_for("the gateways to learn of this machine", LOADS_WITHIN));
        }

        let check = match (self.site_in_use, self.refusal) {
            (Some(_), None) => return None,
            (Some(_), Some(refusal)) => {
                let cause = format!("this machine's certificates cannot be renewed: {refusal}");
                return Some(Check::new(State::Warning, cause, "see `dmux status` on a gateway"));
            }
            (None, Some(refusal)) => Check::failing(
                format!("no gateway answers in its tunnel, and {refusal}"),
                "if a gateway has a new address, run `dmux up --gateway ADDRESS`",
            ),
            (None, None) => Check::failing(
                "no gateway answers in its tunnel",
                format!(
                    "let firewalls pass UDP {AGENT_PORT} to the gateways; `dmux status` there shows whether a copy of this \
                     machine has the tunnel"
                ),
            ),
        };
        Some(check.waiting_for(format!("a tunnel to a gateway (UDP port {AGENT_PORT})"), PATIENCE))
    }
}

fn missing_controller() -> Check {
    let remedy =
        format!("see `sudo journalctl -u dmux-controller`, and let firewalls pass {} to all gateways", open_ports());
    let check = Check::failing("this machine's controller does not run, or is not in the cluster", remedy);
    check.waiting_for("the controller to start and to enter the cluster", PATIENCE)
}
