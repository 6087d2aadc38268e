//! What a machine's owner should know although nothing fails: what is open, and what dmux does not use yet.

use dmux_cli::machine_status::{Check, State};
use dmux_controller::config::ConfigFile;
use dmux_host_agent::firewall::has_allow_list;

use super::Plan;
use super::member::port_of;
use crate::agent::daemons::{Daemon, Member, Router};
use crate::files::Files;
use crate::site;

pub(super) fn all(files: &Files, plan: &Plan) -> Vec<Check> {
    let mut checks = Vec::new();
    for daemon in &plan.daemons {
        match daemon {
            Daemon::Router(router) => checks.extend(of_router(router)),
            Daemon::Member(member) => checks.extend(void_allow_list(member).into_iter().chain(wider_group(member))),
            _ => {}
        }
    }
    if plan.network.own.gateway().is_some() {
        checks.extend(unused_ipv6(files));
        checks.extend(read_only_gateway(files));
    }
    checks
}

fn of_router(router: &Router) -> Vec<Check> {
    let mut notes = Vec::new();
    if router.settings.serves_anybody {
        let text = format!("the router of protocol {} serves anybody (--serve-anybody)", router.protocol);
        notes.push(Check::new(State::Note, text, "`sudo dmux up --only-joined` ends that"));
    }

    let prefixes: Vec<_> = router.settings.options.values("--allow-prefix").collect();
    if !prefixes.is_empty() {
        let text = format!("IPv6 clients reach {} (--allow-prefix)", prefixes.join(", "));
        notes.push(Check::new(State::Note, text, "`sudo dmux up --internet-only` ends that"));
    }
    notes
}

/// `None` also if the firewall cannot be read, which is a warning of its own.
fn void_allow_list(member: &Member) -> Option<Check> {
    if !has_allow_list(member.group.transport.number(), member.server.port()).ok()? {
        return None;
    }
    Some(Check::new(
        State::Note,
        format!(
            "this machine's firewall opens port {} only for some sources, but that does not hold for the visitors of {}",
            member.server.port(),
            port_of(member.group)
        ),
        "admit only those sources with `dmux filter` on a gateway",
    ))
}

fn wider_group(member: &Member) -> Option<Check> {
    if member.last_port <= member.granted_last_port {
        return None;
    }
    Some(Check::new(
        State::Note,
        format!(
            "the group {} now reaches up to port {}, and this machine has granted it the ports up to {}",
            port_of(member.group),
            member.last_port,
            member.granted_last_port
        ),
        "to open the others, join it again with a new token",
    ))
}

fn unused_ipv6(files: &Files) -> Option<Check> {
    let configuration = ConfigFile::read(&files.configuration()).ok()?;
    if !files.settings().ok()?.has_own_site() || !site::lacks_ipv6(&configuration) {
        return None;
    }
    Some(Check::new(State::Note, "this machine has IPv6 now, and visitors cannot use it yet", "run `sudo dmux up`"))
}

/// A controller reads its certificates in /etc, so the agent's copy is of no use to it.
fn read_only_gateway(files: &Files) -> Option<Check> {
    if !files.is_read_only() {
        return None;
    }
    Some(Check::new(
        State::Warning,
        format!("{} is read-only, so the controller's certificate cannot be renewed", files.stored_machine().display()),
        "run `dmux down`, move that directory to /var/lib/dmux-machine, leave a link to it, and run `dmux up`",
    ))
}
