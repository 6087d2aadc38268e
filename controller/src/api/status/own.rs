//! The findings of `dmux status` that only a gateway's own controller can make: about itself, its switch, its
//! announcement, its members and its agent. `gateway.rs` calls these checks, and other files of this directory add
//! further ones to [`OwnChecks`].
//!
//! A finding has a severity, a cause and a remedy. Some checks take `outage`, the severity of a fault that fails
//! clients: critical if the gateway announces its prefixes, and a warning otherwise. The agent is the daemon of
//! `dmux up` that has the tunnels to joined machines.
//!
//! Members are the servers of anycast groups, and metalinks are the rates that hosts lease on the gateway's LANs
//! (access links). The actor is the controller's central task. Each `check_…` method is independent of the others.

use std::collections::BTreeMap;
use std::time::Duration;

use dmux_api::states::{AnnouncementState, BfdState, BgpState, FindingKind as Kind, Severity};
use dmux_api::v1;
use dmux_p4rt::port_faults::PortFaults;
use dmux_wire::internal::INNER_PREFIX;
use dmux_wire::units::counted;

use super::clients::AFTER_REFUSAL;
use super::findings::Findings;
use super::promises::AgentState;
use super::{has_one_address_gateways, switch_advice};
use crate::actor::inbox::Snapshot;
use crate::announce::health::Fault;
use crate::api::services::DmuxService;
use crate::disk::{self, WriteTest};
use crate::groups::MemberState;
use crate::internal::census::CellUse;
use crate::internal::model::NodeId;
use crate::internal::plan::State;
use crate::internal::statistics::ListedMember;
use crate::internal::{Diagnosis, Server};
use crate::kernel_rules::MissingRule;
use crate::machines::internal::{Additions, PERSISTENT_DROPS};
use crate::problem::Problem;

/// Number of missing log entries above which a controller counts as behind.
const MAX_LAG: u64 = 1000;
/// Use above which a table, and the flow cells, count as nearly full. deploy/monitoring/alerts.yml has the same.
const TABLE_PERCENT: u64 = 80;
const FLOW_CELLS_PERCENT: u64 = 60;

/// Time for which the fault of a port is reported.
const PORT_FAULT_MS: u64 = 600_000;

/// Age of a BGP session from which BFD should be up. Its first packets are a second apart.
const BFD_WITHIN_MS: u64 = 5000;
/// Time without a report after which the agent counts as stopped.
const AGENT_SILENCE: Duration = Duration::from_secs(10);
const ASK_THE_SERVER: &str = "check that the server's machine runs; `dmux status` there has the reason";
const WAIT_FOR_SWITCH: &str = "wait; if it lasts, read the controller's log";
const COMPARE_SWITCH: &str =
    "compare `switch.device_id` with the switch's, and `switch.pipeline` with its kind; its log may say more";
const RESTART_SWITCH: &str =
    "restart the switch (for `dmux switch`: `systemctl restart dmux-switch`); its controller then programs it";

/// Whether a BGP session is established without the BFD that is configured for it.
fn lacks_bfd(session: &v1::RoutingSession, now_ms: u64) -> bool {
    let is_settled = session.state() == BgpState::Established && now_ms >= session.since_ms + BFD_WITHIN_MS;
    is_settled && matches!(session.bfd(), BfdState::AdminDown | BfdState::Down | BfdState::Init)
}

/// How a node of a replaced cluster gets into the new one. `joins_by_token`: `dmux up` has made the gateways.
fn rejoin_remedy(node: NodeId, joins_by_token: bool) -> String {
    if joins_by_token {
        return "run `dmux leave --force` on that machine, and let it join with a new token".to_owned();
    }
    format!(
        "stop its switch and controller, and let it join with an empty directory, a new node id and `--replaces {node}`"
    )
}

/// The gateway's own findings. Each cause begins with the gateway's name.
pub(super) struct OwnChecks<'a> {
    /// The handles to all parts of this controller.
    pub controller: &'a DmuxService,
    /// The gateway as commands name it.
    pub name: &'a str,
    pub findings: &'a mut Findings,
}

impl OwnChecks<'_> {
    /// Adds a finding about this gateway.
    pub fn add(&mut self, severity: Severity, kind: Kind, cause: &str, remedy: &str) {
        let gateway = Some(self.controller.config.gateway_id());
        self.findings
            .add(severity, kind, gateway, || Problem::new(format!("{}: {cause}", self.name), remedy.to_owned()));
    }

    /// Adds a warning about this gateway.
    pub fn warn(&mut self, kind: Kind, cause: &str, remedy: &str) {
        self.add(Severity::Warning, kind, cause, remedy);
    }

    /// Reports that the actor has not answered `within` its deadline, so that the further checks are missing.
    pub fn report_silent_actor(&mut self, within: Duration) {
        let cause = format!("its controller is overloaded, and has not listed its state within {within:?}");
        self.add(Severity::Unknown, Kind::Unchecked, &cause, "repeat the command; check the load of its machine");
    }

    /// Names the most specific reason why this node has no quorum. `is_left_out`: other voters have one. `refusal`: the
    /// reason why one of them refuses this node.
    pub fn check_quorum(&mut self, is_left_out: bool, refusal: Option<&str>, disk: &WriteTest) {
        let DmuxService { store, config, .. } = self.controller;
        // `check_replacement` reports that case.
        if store.replaced_by().is_some() {
            return;
        }
        if let Some(warning) = store.rollback_warning() {
            let remedy = "see \"A machine is rolled back\" in the manual; until then this gateway serves an old state";
            return self.warn(Kind::NoQuorum, &warning, remedy);
        }
        if store.has_quorum() {
            return;
        }

        if let Some(member) = store.awaited_member() {
            let cause = format!("its controller belongs to no cluster yet, and waits for {member}");
            return self.warn(Kind::NoQuorum, &cause, "see `dmux status` and the controller's log at that address");
        }
        if let Some(refusal) = refusal {
            let cause = format!("the other controllers have a quorum, and refuse this one: {refusal}");
            let remedy = "stop it, and let it `--join` with an empty data directory and a new node id";
            return self.warn(Kind::NoQuorum, &cause, remedy);
        }

        if store.failure().is_some() {
            self.warn(Kind::NoQuorum, "its controller has left the quorum after a failed write", "mend its disk");
        } else if disk.is_slow() {
            let cause = "its controller has no quorum, and its disk has not finished a write";
            self.warn(Kind::NoQuorum, cause, "check its disk");
        } else if is_left_out {
            let cause = "the other controllers have a quorum, but this one and their leader cannot call each other";
            let remedy = format!("open TCP port {} between them in both directions", config.cluster.listen.port());
            self.warn(Kind::NoQuorum, cause, &remedy);
        } else {
            let cause = "its controller reaches no majority of the voters; gateways go on serving, and changes fail";
            let remedy = "start the missing controllers; if most are lost for good, `dmux node force-new-cluster`";
            self.warn(Kind::NoQuorum, cause, remedy);
        }
    }

    /// Reports an old cluster that `dmux node force-new-cluster` has replaced: either this node belongs to the old one,
    /// or it belongs to the new one and a node of the old one runs again.
    pub fn check_replacement(&mut self, outage: Severity) {
        let store = &self.controller.store;
        let joins_by_token = self.controller.store.read(|r| has_one_address_gateways(r));

        if let Some(by) = store.replaced_by() {
            let cause = format!(
                "the new cluster of node {by} has replaced this one, which neither announces nor takes changes"
            );
            self.add(outage, Kind::OldCluster, &cause, &rejoin_remedy(store.id(), joins_by_token));
        }
        for node in store.retired_nodes() {
            self.findings.add(Severity::Warning, Kind::OldCluster, None, || {
                Problem::new(
                    format!("node {node} of the replaced cluster runs again"),
                    rejoin_remedy(node, joins_by_token),
                )
            });
        }
    }

    /// Reports a failed store or a nearly full disk. Returns whether it has.
    pub fn check_disk(&mut self) -> bool {
        if let Some(failure) = self.controller.store.failure() {
            self.warn(Kind::Disk, &failure.to_string(), "free space or repair the disk; the controller then returns");
            return true;
        }
        let Some(problem) =
            disk::low_space(&self.controller.config.data, self.controller.status_memory.free_space.bytes())
        else {
            return false;
        };
        self.warn(Kind::Disk, &problem.cause, &problem.remedy);
        true
    }

    /// Failed reloads, nodes that lag behind this leader, the clock and the certificates.
    pub fn check_controller(&mut self) {
        let DmuxService { store, clocks, expiries, wall, status_memory, .. } = self.controller;
        for (what, failed, remedy) in [
            ("configuration", &status_memory.failed_reload, "correct the file, and `systemctl reload dmux-controller`"),
            ("certificate", &status_memory.failed_renewal, "correct the file; the controller then loads it"),
        ] {
            if let Some(error) = failed.lock().clone() {
                self.warn(
                    Kind::Reload,
                    &format!("its new {what} is unusable, so the previous one stays in use: {error}"),
                    remedy,
                );
            }
        }

        for (node, contact) in store.status().contacts {
            if let Some(behind) = contact.behind.filter(|behind| *behind > MAX_LAG) {
                let cause = format!("node {node} lacks {behind} entries of this leader's log");
                self.warn(Kind::ControllerBehind, &cause, "wait; if it lasts, check its disk and its connection");
            }
        }

        let offset = clocks.borrow().own;
        if let Some(offset) = offset.filter(|offset| offset.is_wrong) {
            self.warn(Kind::Clock, &format!("its clock is {offset}"), "set it, and keep it synchronised by NTP");
        }
        // A certificate that is not valid yet points to a clock that is behind.
        let early = expiries.read().iter().find_map(|expiry| expiry.earliness(wall.now()));
        if let Some(cause) = early {
            self.warn(Kind::Clock, &cause, "set the clock, and keep it synchronised by NTP");
        }

        let causes: Vec<_> = expiries.read().iter().filter_map(|expiry| expiry.cause(wall.now())).collect();
        for cause in causes {
            self.warn(Kind::Certificate, &cause, "`dmux ca renew --ca DIR --cert FILE`; the controller then loads it");
        }
    }

    /// The announcement and its sessions. Returns whether the gateway may get clients.
    pub fn check_announcement(&mut self) -> bool {
        let DmuxService { announcement, config, wall, .. } = self.controller;
        let own = announcement.to_message(config.gateway_id(), wall);
        let is_withdrawn = own.state() == AnnouncementState::Withdrawn;
        if own.drained {
            self.warn(Kind::Drained, "the gateway is drained", &format!("`dmux gateway undrain {}`", self.name));
        } else if is_withdrawn {
            let cause = format!("its anycast prefixes are withdrawn: {}", own.detail);
            self.warn(Kind::NotAnnounced, &cause, "remove this cause; they are then announced again");
        }

        for session in own.sessions.iter().filter(|session| session.state() != BgpState::Established) {
            let error = if session.last_error.is_empty() { &session.state } else { &session.last_error };
            self.warn(
                Kind::BgpSession,
                &format!("the BGP session with {} is down: {error}", session.address),
                "compare addresses, AS numbers and passwords with the router's; `dmux get announcements -o wide`",
            );
        }
        for session in own.sessions.iter().filter(|session| lacks_bfd(session, wall.unix_ms())) {
            self.warn(
                Kind::BgpSession,
                &format!("BFD with {} is {}, so a failure takes the hold time of BGP", session.address, session.bfd),
                "enable single-hop BFD on the router and open UDP port 3784, or delete bfd_ms",
            );
        }
        !is_withdrawn
    }

    /// The switch and its tables. `outage` is the severity of a gateway that forwards nothing. Returns whether the
    /// switch is down.
    pub fn check_switch(&mut self, outage: Severity) -> bool {
        let Snapshot { switch, silent_since, tables, groups, .. } = self.controller.snapshot.borrow().clone();
        // The announcement sends test frames through the switch, and names their loss as its reason for a withdrawal.
        let loses_frames = self.controller.announcement.status.borrow().reason.starts_with(&Fault::Hangs.to_string());
        let hangs = silent_since.is_some() || loses_frames;
        if hangs {
            self.report_hung_switch(outage);
        } else {
            self.report_unready_switch(switch.state, &switch.detail, outage);
        }

        if switch.refused > 0 {
            let cause = format!("its switch refuses {}: {}", counted(switch.refused, "update"), switch.detail);
            let remedy = format!("`dmux switch validate --gateway {}` lists them", self.name);
            self.add(outage, Kind::SwitchRefuses, &cause, &remedy);
        }

        for v1::TableUse { table, entries, size } in tables {
            if size > 0 && entries * 100 > size * TABLE_PERCENT {
                let cause = format!("table {table} of its switch has {entries} of {size} entries");
                self.warn(Kind::TableFull, &cause, "remove objects, or load a program with a larger table");
            }
        }
        if let Some([tcp, udp]) = groups.cells {
            self.check_flow_cells("TCP", tcp);
            self.check_flow_cells("UDP", udp);
        }

        hangs || matches!(switch.state, State::Disconnected | State::Pipeline)
    }

    /// Reports a switch that is not connected or not programmed yet. `why` is the detail of its state, and may be
    /// empty.
    fn report_unready_switch(&mut self, state: State, why: &str, outage: Severity) {
        let at = &self.controller.config.switch.p4runtime;
        let detail = if why.is_empty() { String::new() } else { format!(": {why}") };
        match state {
            State::Disconnected => {
                let cause = format!("its switch at {at} is disconnected{detail}");
                let remedy = switch_advice::for_disconnection(why, self.controller.is_tofino);
                self.add(outage, Kind::SwitchDown, &cause, remedy);
            }
            State::Pipeline => {
                let cause = format!("its switch at {at} has not loaded the P4 program yet{detail}");
                let remedy = if why.is_empty() { WAIT_FOR_SWITCH } else { COMPARE_SWITCH };
                self.add(outage, Kind::SwitchDown, &cause, remedy);
            }
            State::Reading => {
                let cause = format!("its switch at {at} is being programmed{detail}");
                self.warn(Kind::SwitchDown, &cause, WAIT_FOR_SWITCH);
            }
            State::Writing | State::Verifying | State::Refused | State::Synced => {}
        }
    }

    /// Reports a nearly full flow table. Each flow to a group's member takes one of its cells, which stands for one
    /// source port of the gateway.
    fn check_flow_cells(&mut self, protocol: &str, cells: CellUse) {
        if cells.used * 100 > cells.all * FLOW_CELLS_PERCENT {
            let cause = format!("{protocol} flows of groups use {} of {} ports", cells.used, cells.all);
            self.warn(Kind::TableFull, &cause, "give the gateway more `flow_addresses`");
        }
    }

    /// Reports a switch that has a session, but does not answer.
    pub fn report_hung_switch(&mut self, outage: Severity) {
        self.add(
            outage,
            Kind::SwitchDown,
            &format!("its switch at {} hangs", self.controller.config.switch.p4runtime),
            RESTART_SWITCH,
        );
    }

    /// The recent faults that dmux's own switch reports for its ports.
    pub fn check_ports(&mut self, ports: &BTreeMap<u32, PortFaults>) {
        if ports.values().any(|faults| faults.has_lost_kernel_path) {
            self.warn(
                Kind::Port,
                "its switch forwards more slowly, because the tc filter of its kernel path was removed or gets no packets",
                "check `tc filter show dev INTERFACE ingress`, and restart the switch",
            );
        }

        let is_recent = |age_ms: Option<u64>| age_ms.is_some_and(|ms| ms < PORT_FAULT_MS);
        for (port, faults) in ports {
            if is_recent(faults.last_stall_ms) {
                let times = counted(faults.stalls, "time");
                let cause = format!("port {port} received nothing although frames arrived, and was reopened {times}");
                self.warn(
                    Kind::Port,
                    &cause,
                    "if it recurs, read `sudo journalctl -u dmux-switch`, and upgrade the kernel",
                );
            }
            if is_recent(faults.last_unusable_ms) {
                let packets = counted(faults.unusable, "packet");
                self.warn(
                    Kind::Port,
                    &format!("port {port} has dropped {packets} with an offload that it cannot undo"),
                    "before Linux 6.2, run `ethtool -K INTERFACE tx-udp-segmentation off` for senders on its machine; \
                     `sudo journalctl -u dmux-switch` has other reasons",
                );
            }
        }
    }

    /// Wrong checksums, which are reported only beside another finding. So call it after all other checks.
    pub fn check_checksums(&mut self) {
        let last_ago = self.controller.snapshot.borrow().last_bad_checksum.map(|at| at.elapsed());
        if let Some(problem) = switch_advice::for_bad_checksums(last_ago, !self.findings.is_empty()) {
            self.warn(Kind::Port, &problem.cause, &problem.remedy);
        }
    }

    /// A routing rule that this machine needs and lacks.
    pub fn check_kernel_rules(&mut self) {
        let missing = self.controller.status_memory.missing_rule.borrow().clone();
        if let Some(missing) = missing {
            self.warn(Kind::KernelForwards, &missing.to_string(), MissingRule::REMEDY);
        }
    }

    /// The members of anycast groups at this gateway that fail. `diagnosis` has the reasons for which some are refused.
    pub fn check_members(&mut self, members: &[ListedMember], diagnosis: &Diagnosis) {
        let gateway = Some(self.controller.config.gateway_id());
        for ListedMember { group, member, status, .. } in members {
            let refusal =
                diagnosis.refused.get(&Server::Member(*group, *member)).map(|why| format!("is refused: {why}"));
            // A machine that has joined by a token has an inner address, and its agent runs the member.
            let has_joined = INNER_PREFIX.contains(*member.ip());
            let (fault, remedy) = match status.state {
                MemberState::Failing if has_joined => ("fails its health checks", ASK_THE_SERVER),
                MemberState::Silent if has_joined && refusal.is_none() => ("has stopped its renewals", ASK_THE_SERVER),
                MemberState::Unreachable if has_joined => ("fails the gateway's checks", ASK_THE_SERVER),
                MemberState::Failing => ("fails its health checks", "the log of its `dmux member` has the reason"),
                MemberState::Unreachable => ("fails the gateway's checks", "check its firewall, and its route back"),
                MemberState::Silent if let Some(refusal) = &refusal => (refusal.as_str(), AFTER_REFUSAL),
                MemberState::Silent => ("has stopped its renewals", "start its `dmux member` again"),
                _ => continue,
            };
            self.findings.add(Severity::Warning, Kind::MemberFailing, gateway, || {
                Problem::new(format!("{}: member {member} of {group} {fault}", self.name), remedy.to_owned())
            });
        }
    }

    /// Adds the problems that the gateway's agent reports. Returns its state, or `None` if the gateway has no agent.
    pub fn check_agent(&mut self, outage: Severity) -> Option<AgentState> {
        // Only the gateways that issue certificates have an agent.
        self.controller.current_config.borrow().issuer.as_ref()?;

        let last = self
            .controller
            .status_memory
            .agent_report
            .lock()
            .as_ref()
            .map(|(at, report)| (at.elapsed(), report.problems.clone()));
        let Some((age, problems)) = last.filter(|(age, _)| *age < AGENT_SILENCE) else {
            let remedy = "`dmux up` there starts it; see `sudo journalctl -u dmux-agent`";
            self.add(outage, Kind::Agent, "its agent does not report", remedy);
            return Some(AgentState::Failing);
        };

        for problem in &problems {
            if problem.starts_with(PERSISTENT_DROPS) {
                self.warn(Kind::Agent, problem, "check the sender; `dmux machine remove` shuts a machine out");
            } else {
                self.add(outage, Kind::Agent, problem, "mend that, and `systemctl restart dmux-agent`");
            }
        }
        let Additions { findings, is_checking, .. } = self.controller.status_memory.agent_additions.lock().clone();
        for finding in &findings {
            let severity = if finding.is_outage { outage } else { Severity::Warning };
            self.add(severity, Kind::Agent, &finding.cause, &finding.remedy);
        }

        Some(if !problems.is_empty() || !findings.is_empty() {
            AgentState::Failing
        } else if is_checking {
            AgentState::Checking
        } else {
            AgentState::Reporting(age)
        })
    }

    /// Access links that the cluster has for this gateway, but that the site's file lacks.
    pub fn check_access_links(&mut self) {
        let DmuxService { store, config, current_config, .. } = self.controller;
        let site = &current_config.borrow().clone().site;
        let links: Vec<_> =
            store.read(|r| r.access_links_of(config.gateway_id()).map(|link| link.key.name.clone()).collect());
        for link in links.iter().filter(|link| site.access_links.iter().all(|known| known.name != **link)) {
            self.warn(
                Kind::AccessLinkMissing,
                &format!("its configuration has no access link {link}, so metalinks on it are rolled back"),
                &format!(
                    "add it to [[site.access_links]], or `dmux access-link remove {link} --gateway {}`",
                    self.name
                ),
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bfd_is_missed_only_if_it_is_configured_and_has_had_its_time() {
        let lacks = |state: &str, bfd: &str, now_ms| {
            lacks_bfd(&v1::RoutingSession { state: state.into(), bfd: bfd.into(), ..Default::default() }, now_ms)
        };
        assert!(lacks("established", "down", BFD_WITHIN_MS));
        assert!(!lacks("established", "down", BFD_WITHIN_MS - 1));
        for (state, bfd) in [("established", "up"), ("established", ""), ("idle", "down")] {
            assert!(!lacks(state, bfd, BFD_WITHIN_MS), "{state}, {bfd}");
        }
    }
}
