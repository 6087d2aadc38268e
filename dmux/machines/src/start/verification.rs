//! The last step of `dmux up` and `dmux join`: waits for the agent's checks of the services, and reports them.

use std::fs;

use anyhow::{Context, bail};
use dmux_cli::machine_status::{Check, State};
use dmux_cli::output::{print_line, print_warning};
use tokio::time::{Instant, sleep};

use super::args::StartArgs;
use super::launch::NOT_CONNECTED;
use super::patience::{POLL_INTERVAL, patiently};
use crate::agent::connection::PATIENCE;
use crate::agent::control::{AgentStatus, Request};
use crate::site;
use crate::waiting::{Step, Waiting};

/// What a command has seen of this machine's services.
pub(crate) struct Outcome {
    /// The name of the site in use.
    pub site: Option<String>,
    checks: Vec<Check>,
}

impl Outcome {
    pub fn works(&self) -> bool {
        self.checks.iter().all(|check| check.state != State::Failing)
    }

    /// Prints what works, and the warnings.
    pub fn print(&self) -> anyhow::Result<()> {
        for check in &self.checks {
            match check.state {
                State::Works => print_line(&check.text)?,
                State::Note => print_warning(format_args!("note: {}", check.sentence())),
                State::Warning => print_warning(format_args!("warning: {}", check.sentence())),
                State::Failing => {}
            }
        }
        Ok(())
    }

    /// The causes and remedies of all that fails, a line for each.
    fn failures(&self) -> String {
        let failing = self.checks.iter().filter(|check| check.state == State::Failing);
        failing.map(|check| format!("\n  {}", check.sentence())).collect()
    }
}

impl StartArgs {
    /// Waits for the agent's checks. If `grants` are given, the failure of another grant is only a warning.
    ///
    /// `done` says what has been done in any case, such as "laptop has joined". The result is an error if a service fails,
    /// except in a process that runs the daemons itself and has reached a gateway: that one must go on, so that they work
    /// once the cause is mended.
    pub(crate) async fn verify(&self, done: &str, grants: Option<&[String]>) -> anyhow::Result<Outcome> {
        let began = Instant::now();
        let mut waiting = Waiting::default();
        let outcome = loop {
            let status = patiently(async || self.agent()?.call(Request::Status).await).await.context(NOT_CONNECTED)?;
            let outcome = Outcome { site: status.site.clone(), checks: self.relevant_checks(status, grants) };
            match waiting.step(began.elapsed(), &outcome.checks) {
                Step::Wait(news) => news.into_iter().for_each(print_warning),
                Step::Succeed | Step::Fail => break outcome,
            }
            sleep(POLL_INTERVAL).await;
        };

        legacy_firewall_warning().into_iter().for_each(print_warning);
        if outcome.works() {
            return Ok(outcome);
        }

        let text = format!("{done}, but it does not work yet:{}", outcome.failures());
        let is_own_process = self.agent()?.pid() == Some(rustix::process::getpid());
        if !is_own_process || outcome.site.is_none() {
            outcome.print()?;
            bail!("{text}\n`dmux status` shows when this is mended");
        }
        print_warning(text);
        outcome.print()?;
        Ok(outcome)
    }

    fn relevant_checks(&self, status: AgentStatus, grants: Option<&[String]>) -> Vec<Check> {
        if !status.runs_checks {
            return vec![check_of_earlier_agent(&status)];
        }
        let Some(mut checks) = status.checks else {
            let check = Check::failing("the agent's checks do not finish", "see `sudo journalctl -u dmux-agent`");
            return vec![check.waiting_for("the agent's checks", PATIENCE)];
        };

        if self.no_check && status.site.is_some() {
            checks.retain(|check| check.grant.is_none());
            // A gateway's own start is still waited for.
            for check in checks.iter_mut().filter(|check| check.wait.is_none()) {
                check.state = check.state.min(State::Warning);
            }
        }
        let Some(grants) = grants else { return checks };

        // Of the grants that earlier commands have added, only the problems are shown, and none of them fails this command.
        let is_of_other_grant = |check: &Check| check.grant.as_ref().is_some_and(|own| !grants.contains(own));
        checks.retain(|check| !is_of_other_grant(check) || check.state >= State::Warning);
        for check in checks.iter_mut().filter(|check| is_of_other_grant(check)) {
            check.state = State::Warning;
            check.wait = None;
        }
        checks
    }
}

/// An agent goes on running after an upgrade, and one of an earlier release knows only its tunnel.
fn check_of_earlier_agent(status: &AgentStatus) -> Check {
    if status.site.is_some() {
        let cause = "the agent still runs an earlier release, which does not test the services";
        return Check::new(State::Warning, cause, "run `dmux down` and `dmux up`");
    }
    let remedy = format!("let firewalls pass {} to all gateways", site::open_ports());
    Check::failing("no gateway answers in its tunnel", remedy).waiting_for("a tunnel to a gateway", PATIENCE)
}

/// The agent can neither read nor change the tables of the legacy iptables.
fn legacy_firewall_warning() -> Option<&'static str> {
    let has_filter = |file| fs::read_to_string(file).is_ok_and(|tables| tables.lines().any(|table| table == "filter"));
    if !has_filter("/proc/net/ip_tables_names") && !has_filter("/proc/net/ip6_tables_names") {
        return None;
    }
    Some(
        "warning: this machine uses iptables-legacy, to which dmux adds no rules. If its policy is to drop, run these \
         commands with iptables and with ip6tables:
  iptables -I INPUT -i dmux-agent -j ACCEPT; iptables -I INPUT -i dmux-g+ -j ACCEPT
  iptables -I FORWARD -i dmux-agent -j ACCEPT; iptables -I FORWARD -i dmux-g+ -j ACCEPT
and for an IPv6 client or router:
  ip6tables -I INPUT -i dmux0 -p ipv6-icmp -j ACCEPT
  ip6tables -I FORWARD -i dmux-ipv6 -j ACCEPT; ip6tables -I FORWARD -o dmux-ipv6 -j ACCEPT",
    )
}
