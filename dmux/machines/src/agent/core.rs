//! The decisions of the agent, without IO or clock: which daemons run, when to ask the sites, and what to report.

use std::net::Ipv4Addr;
use std::time::Duration;

use dmux_cli::machine_status::{Check, MachineStatus, State};
use dmux_controller::machines::internal::{
    Additions, AgentFinding, FilteredGroups, PERSISTENT_DROPS, PortReport, is_removal,
};
use dmux_controller::machines::{Answer, Grant, Machine, Network, Refused, Report, Site, TunnelReport};
use dmux_host_agent::{DropCount, DropLog, OwnPorts, RelayStatus, TestOrders, TestedPort};
use dmux_wire::internal::AGENT_PORT;
use dmux_wire::units::counted;

use super::checks::{Plan, Round};
use super::connection::Connection;
use super::control::AgentStatus;
use super::daemons::{self, ControllerSettings, Daemon};
use super::silent_sites::SilentSites;
use crate::local_address;
use crate::settings::Settings;

/// The interval of a site's questions, by which revocations take effect. No machine asks more often by itself.
pub(super) const MIN_INTERVAL: Duration = Duration::from_secs(1);
/// Other machines ask at least this often, and [`QUESTIONS_IN_A_LIFETIME`] times while a certificate is valid. Each question
/// costs 5 kB of a line that may be metered, and a change of the sites shows in their probes anyway.
pub(super) const MAX_INTERVAL: Duration = Duration::from_mins(5);
const QUESTIONS_IN_A_LIFETIME: u32 = 20;
/// Time without any site that is logged. It is also the interval of questions then, because an answer may explain it.
pub(super) const WITHOUT_SITE: Duration = Duration::from_secs(5);
/// Minimum interval at which a site has its servers test its public ports, because their lines may be metered.
pub(super) const TESTS_AT_MOST_EVERY: Duration = Duration::from_secs(10);
/// Maximum causes of drops in `dmux status`. `dmux agent status` lists all.
const MAX_REPORTED_DROPS: usize = 8;

/// The machine's files.
#[derive(Debug, Clone, Default)]
pub(super) struct Stored {
    pub settings: Settings,
    /// The last answer of a site. `None` before the machine has joined.
    pub answer: Option<Answer>,
    /// The gateway's host in controller.toml, which `up` and `join` write last.
    pub configured_host: Option<String>,
    pub controller: ControllerSettings,
}

/// A request to the sites for changes and for certificates.
#[derive(Debug, Clone)]
pub(super) struct Question {
    pub known: Answer,
    pub whom: Whom,
    /// The device of this machine's IPv6 router, whose drops are read at the same time.
    pub router_device: Option<String>,
}

/// Whom a question goes to first.
#[derive(Debug, Clone)]
pub(super) enum Whom {
    /// A site asks its own controller, and reports to it.
    OwnController {
        report: Report,
        additions: Additions,
    },
    Nearest(Site),
    /// No site is in use, or the sites disagree.
    All,
}

/// The result of a question.
#[derive(Debug, Clone)]
pub(super) struct Outcome {
    pub answer: Result<Answer, Refused>,
    /// This machine is a site whose controller has answered.
    pub has_controller: bool,
    /// The packets that the IPv6 router has denied, by reason.
    pub router_drops: Vec<(String, u64)>,
}

/// What the relay's map is made from.
#[derive(Debug, Clone)]
pub(super) struct View {
    pub network: Network,
    pub has_controller: bool,
    pub has_tunnel: bool,
    pub own_ports: OwnPorts,
    /// At a site behind a NAT: the addresses at which the tunnels of joined machines arrive.
    pub arrivals: Vec<Ipv4Addr>,
    pub tests: TestOrders,
}

#[derive(Debug)]
pub(super) enum Event {
    /// The files have been read: at the start, for a command, or after an edit.
    Loaded(Stored),
    Relay(RelayStatus),
    Answered(Outcome),
    Checked(Round),
    /// A user wants the machine's status, and the last results are old.
    StatusWanted,
    /// A user of a gateway wants its status.
    TestsWanted,
    Deadline,
}

#[derive(Debug)]
pub(super) enum Action {
    /// Replaces a question that is under way.
    Ask(Question),
    /// `asked_as` is this machine before the answer.
    Store {
        asked_as: Machine,
        answer: Answer,
    },
    /// Starts the relay, or gives it a new map.
    SetView(View),
    /// These two replace the switch and the controller, and all other daemons.
    RunSite(Vec<Daemon>),
    RunHosts(Vec<Daemon>),
    /// Stop everything and begin again, because the machine has another key or address.
    StartOver,
    Inform(String),
    Warn(String),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
enum Asking {
    #[default]
    AtOnce,
    UnderWay,
    AnsweredAt(Duration),
}

/// The state of an agent with one key.
#[derive(Debug, Default)]
pub(super) struct Core {
    /// No units run the site's switch and controller.
    runs_site: bool,
    stored: Stored,
    relay: RelayStatus,
    /// Routers, members and clients start with the first tunnel, and then outlast it.
    has_had_tunnel: bool,
    site_daemons: Vec<Daemon>,
    host_daemons: Vec<Daemon>,
    asking: Asking,
    silent_sites: SilentSites,
    /// Why the last question has failed.
    refusal: Option<Refused>,
    /// When to log that no site answers.
    warn_at: Option<Duration>,
    router_drops: DropLog<String>,
    had_persistent_drops: bool,
    /// This machine is a site whose controller has answered the last question.
    has_controller: bool,
    /// How often the files have been read, and that count when the last answer came.
    reloads: u64,
    answered_after: u64,
    /// The last results of the checks.
    round: Option<Round>,
    tests: TestOrders,
    next_tests: Duration,
}

impl Core {
    pub fn new(runs_site: bool) -> Self {
        Self { runs_site, ..Self::default() }
    }

    pub fn on_event(&mut self, now: Duration, event: Event) -> Vec<Action> {
        let mut actions = Vec::new();
        match event {
            Event::Loaded(stored) if self.is_of_another_machine(&stored) => return vec![Action::StartOver],
            Event::Loaded(stored) => self.on_loaded(now, stored, &mut actions),
            Event::Relay(status) => self.on_relay(now, status, &mut actions),
            Event::Answered(outcome) => self.on_answered(now, outcome, &mut actions),
            Event::Checked(round) => self.on_checked(round, &mut actions),
            Event::TestsWanted => self.request_tests(now, &mut actions),
            Event::StatusWanted if self.asking != Asking::UnderWay => self.asking = Asking::AtOnce,
            Event::StatusWanted | Event::Deadline => {}
        }

        self.reconcile_daemons(&mut actions);
        self.ask_if_due(now, &mut actions);
        if self.warn_at.is_some_and(|due| now >= due) {
            self.warn_at = None;
            actions.push(Action::Warn(format!(
                "no gateway answers in its tunnel; check that one runs, and that firewalls pass UDP to its port \
                 {AGENT_PORT}"
            )));
        }
        actions
    }

    /// When [`Event::Deadline`] is due.
    pub fn deadline(&self) -> Option<Duration> {
        self.next_question().into_iter().chain(self.warn_at).min()
    }

    fn network(&self) -> Option<&Network> {
        self.stored.answer.as_ref().map(|answer| &answer.network)
    }

    fn site_in_use(&self) -> Option<&Site> {
        let nearest = self.relay.nearest?;
        self.network()?.sites.iter().find(|site| site.machine.address() == nearest)
    }

    fn is_of_another_machine(&self, stored: &Stored) -> bool {
        let Some(known) = self.network() else { return false };
        let Some(Answer { network, .. }) = &stored.answer else { return true };
        // A network has no identity besides the CAs of its sites.
        let shares_a_site = network.sites.iter().any(|site| known.sites.iter().any(|old| old.issuer == site.issuer));
        let is_another_network = network.sites != known.sites && !shares_a_site;
        network.own.public_key != known.own.public_key || network.own.number != known.own.number || is_another_network
    }

    fn on_loaded(&mut self, now: Duration, stored: Stored, actions: &mut Vec<Action>) {
        self.stored.settings = stored.settings;
        self.stored.configured_host = stored.configured_host;
        self.stored.controller = stored.controller;
        self.reloads += 1;
        // A question that is under way may be older than a join.
        self.asking = Asking::AtOnce;

        let Some(answer) = stored.answer else { return };
        match &self.stored.answer {
            // The file is news only after a join. Otherwise it may be behind, as on a full disk.
            Some(known) if known.network.own == answer.network.own && known.applied >= answer.applied => return,
            Some(_) => {}
            None => self.warn_at = Some(now + WITHOUT_SITE),
        }
        actions.push(Action::SetView(View { has_controller: false, has_tunnel: false, ..self.view(&answer.network) }));
        self.stored.answer = Some(answer);
    }

    fn view(&self, network: &Network) -> View {
        // A site may have begun its tunnel to another site itself, from any of its addresses.
        let is_site = |machine| network.sites.iter().any(|site| site.machine.address() == machine);
        let of_machines = self.relay.tunnels.iter().filter(|tunnel| !is_site(tunnel.machine));
        View {
            network: network.clone(),
            has_controller: self.has_controller,
            has_tunnel: self.site_in_use().is_some(),
            own_ports: daemons::own_ports(&daemons::of_grants(network, &self.stored.settings, &self.host_daemons)),
            arrivals: of_machines.filter_map(local_address::behind_nat).collect(),
            tests: self.tests.clone(),
        }
    }

    fn update_view(&self, actions: &mut Vec<Action>) {
        if let Some(network) = self.network() {
            actions.push(Action::SetView(self.view(network)));
        }
    }

    fn on_checked(&mut self, round: Round, actions: &mut Vec<Action>) {
        if !round.tests.is_empty() {
            self.tests.rounds += 1;
            self.tests.results.clone_from(&round.tests);
            self.update_view(actions);
        }
        self.round = Some(round);
    }

    fn request_tests(&mut self, now: Duration, actions: &mut Vec<Action>) {
        if now >= self.next_tests {
            self.next_tests = now + TESTS_AT_MOST_EVERY;
            self.tests.requests += 1;
            self.update_view(actions);
        }
    }

    fn on_relay(&mut self, now: Duration, status: RelayStatus, actions: &mut Vec<Action>) {
        let has_moved = status.nearest != self.relay.nearest;
        self.silent_sites.update(now, &status.silent_sites);
        self.relay = status;
        if has_moved {
            match self.site_in_use() {
                Some(site) => {
                    actions.push(Action::Inform(format!("this machine uses gateway {}", site.machine.name)));
                    self.has_had_tunnel = true;
                    self.warn_at = None;
                }
                None => self.warn_at = Some(now + WITHOUT_SITE),
            }
        }

        let persistent = self.persistent_drops(now);
        let has_persistent_drops = !persistent.is_empty();
        if !self.had_persistent_drops {
            actions.extend(persistent.into_iter().map(Action::Warn));
        }
        self.had_persistent_drops = has_persistent_drops;
    }

    fn on_answered(&mut self, now: Duration, outcome: Outcome, actions: &mut Vec<Action>) {
        self.asking = Asking::AnsweredAt(now);
        self.has_controller = outcome.has_controller;
        self.answered_after = self.reloads;
        for (reason, packets) in outcome.router_drops {
            self.router_drops.set_total(now, reason, packets);
        }

        match outcome.answer {
            Ok(answer) => {
                self.refusal = None;
                if let Some(before) = self.stored.answer.replace(answer.clone()) {
                    actions.push(Action::Store { asked_as: before.network.own, answer });
                }
            }
            Err(refusal) => {
                if self.refusal.as_ref() != Some(&refusal) {
                    actions.push(Action::Warn(not_renewed(&refusal)));
                }
                self.refusal = Some(refusal);
            }
        }

        // Also after a refusal, because the map has addresses of this machine and from the DNS, which may have changed.
        self.update_view(actions);
    }

    fn reconcile_daemons(&mut self, actions: &mut Vec<Action>) {
        if self.runs_site
            && let Some(host) = &self.stored.configured_host
        {
            let wanted = daemons::of_site(&self.stored.settings, host, &self.stored.controller);
            if wanted != self.site_daemons {
                self.site_daemons = wanted.clone();
                actions.push(Action::RunSite(wanted));
            }
        }

        if self.has_had_tunnel
            && let Some(network) = self.network()
        {
            let wanted = daemons::of_grants(network, &self.stored.settings, &self.host_daemons);
            if wanted != self.host_daemons {
                self.host_daemons = wanted.clone();
                actions.push(Action::RunHosts(wanted));
            }
        }
    }

    fn next_question(&self) -> Option<Duration> {
        let Answer { network, issue, .. } = self.stored.answer.as_ref()?;
        let last = match self.asking {
            Asking::AtOnce => return Some(Duration::ZERO),
            Asking::UnderWay => return None,
            Asking::AnsweredAt(last) => last,
        };

        // A site that has not yet applied a join issues a certificate without the new grant.
        let lacks_a_grant = !issue.grants.is_superset(&network.own.grants);
        // The tunnel may work although the question has failed, as just after a boot.
        let has_failed = matches!(self.refusal, Some(Refused::Unreachable(_) | Refused::Unavailable(_)));
        let longest = if network.own.gateway().is_some() || self.relay.is_map_disputed {
            MIN_INTERVAL
        } else if self.site_in_use().is_none() || lacks_a_grant || has_failed {
            WITHOUT_SITE
        } else {
            MAX_INTERVAL
        };
        let for_renewals = Duration::from_secs(network.certificate_lifetime_s.into()) / QUESTIONS_IN_A_LIFETIME;
        let routine = last + for_renewals.clamp(MIN_INTERVAL, longest);

        let for_silent_site = self.silent_sites.next_question(last).unwrap_or(Duration::MAX);
        Some(routine.min(for_silent_site))
    }

    fn ask_if_due(&mut self, now: Duration, actions: &mut Vec<Action>) {
        let Some(known) = &self.stored.answer else { return };
        if self.next_question().is_none_or(|due| now < due) {
            return;
        }

        let whom = if known.network.own.gateway().is_some() {
            Whom::OwnController { report: self.report(now), additions: self.additions() }
        } else if self.relay.is_map_disputed {
            // The site in use may be the one that the others have revoked.
            Whom::All
        } else {
            self.site_in_use().cloned().map_or(Whom::All, Whom::Nearest)
        };
        let router_device = self.host_daemons.iter().find_map(Daemon::forwarded_device).map(str::to_owned);
        actions.push(Action::Ask(Question { known: known.clone(), whom, router_device }));
        self.asking = Asking::UnderWay;
    }

    /// What a site's controller shows in `dmux status` and `dmux get machines`.
    fn report(&self, now: Duration) -> Report {
        let mut report = Report { problems: self.relay.problems.clone(), tunnels: Vec::new() };
        report.problems.extend(self.persistent_drops(now));
        for tunnel in &self.relay.tunnels {
            report.tunnels.push(TunnelReport {
                machine: tunnel.machine,
                source: tunnel.outer,
                sent: tunnel.bytes_from,
                received: tunnel.bytes_to,
            });
        }
        report
    }

    /// What the checks should try now. `None` before the machine has joined.
    pub fn plan(&self) -> Option<Plan> {
        let network = self.network()?;
        let mut answering_sites = Vec::new();
        for site in &network.sites {
            if self.relay.tunnels.iter().any(|tunnel| tunnel.machine == site.machine.address() && tunnel.mtu.is_some())
            {
                answering_sites.push(site.machine.name.clone());
            }
        }

        let network = Network {
            own: network.own.clone(),
            sites: network.sites.clone(),
            last_ports: Vec::new(),
            public_groups: Vec::new(),
            machines: Vec::new(),
            ..*network
        };
        let has_tunnels = self.relay.tunnels.iter().any(|tunnel| tunnel.outer.is_some());
        let filtered = FilteredGroups::in_answer(self.stored.answer.as_ref()?);
        let daemons = self.host_daemons.clone();
        Some(Plan { reloads: self.reloads, network, daemons, has_tunnels, answering_sites, filtered })
    }

    fn connection_problem(&self) -> Option<Check> {
        let connection = Connection {
            network: self.network()?,
            site_in_use: self.site_in_use(),
            refusal: self.refusal.as_ref(),
            has_controller: self.has_controller,
            configured_host: self.stored.configured_host.as_deref(),
        };
        connection.problem()
    }

    /// The results for a command. `None` until all of them are newer than the last change of the files.
    fn current_checks(&self) -> Option<Vec<Check>> {
        let own = &self.network()?.own;
        let checks = self.last_checks();
        if self.connection_problem().is_some_and(|problem| problem.state == State::Failing) {
            return Some(checks);
        }

        // A gateway's tunnels outlast its controller, so only a new answer shows that the controller runs.
        let is_answered = own.gateway().is_none() || self.answered_after == self.reloads;
        let round = &self.round.as_ref()?.plan;
        let is_checked = Some(round) == self.plan().as_ref();
        if is_answered && is_checked { Some(checks) } else { None }
    }

    fn last_checks(&self) -> Vec<Check> {
        let mut checks: Vec<_> = self.connection_problem().into_iter().collect();
        // Without a connection, the failures of the services would only hide their cause.
        if checks.iter().all(|check| check.state != State::Failing) {
            checks.extend(self.round.iter().flat_map(|round| round.checks.clone()));
        }
        checks.extend(self.missing_guard());
        checks
    }

    fn missing_guard(&self) -> Option<Check> {
        let error = self.relay.guard_error.as_ref()?;
        let cause = format!("neighbours and containers of this machine can pose as its gateways: {error}");
        Some(Check::new(State::Warning, cause, "this needs Linux 5.12 with nftables"))
    }

    fn additions(&self) -> Additions {
        // The notes about one service are for the command that adds it.
        let checks = self.round.iter().flat_map(|round| &round.checks);
        let notes = checks.filter(|check| check.state == State::Note && check.grant.is_none());
        Additions {
            findings: self.findings(),
            is_checking: self.round.is_none(),
            notes: notes.map(Check::sentence).collect(),
            ipv6_ports: self.relay.ipv6_ports.clone(),
            port_tests: self.relay.tests.results.iter().map(|tested| self.port_report(*tested)).collect(),
            silent_servers: self.relay.tests.silent_servers.clone(),
            ..Additions::default()
        }
    }

    fn port_report(&self, TestedPort { server, protocol, port, misses, age }: TestedPort) -> PortReport {
        PortReport { server: self.name_of(server), protocol, port, misses, age }
    }

    /// What a site's controller cannot find by itself.
    fn findings(&self) -> Vec<AgentFinding> {
        let mut findings = Vec::new();
        for check in self.round.iter().flat_map(|round| &round.checks).chain(&self.missing_guard()) {
            // The controller sees the routers and members that are missing.
            if check.state >= State::Warning && check.wait.is_none() {
                let is_outage = check.state == State::Failing;
                findings.push(AgentFinding { is_outage, cause: check.text.clone(), remedy: check.remedy.clone() });
            }
        }

        for tunnel in &self.relay.tunnels {
            let (Some(holder), Some(rival)) = (tunnel.outer, tunnel.rival) else { continue };
            findings.push(AgentFinding {
                is_outage: false,
                cause: format!(
                    "two machines have the key of {}, as after cloning a disk: the one at {holder} is served, and the one at \
                     {rival} is kept out",
                    self.name_of(tunnel.machine)
                ),
                remedy: "on the copy, and only there, run `dmux leave --only-here`, and join with a new token".to_owned(),
            });
        }
        findings
    }

    /// What `dmux status` shows on this machine.
    pub fn machine_status(&self) -> MachineStatus {
        let Some(network) = self.network() else {
            let check = Check::failing("this machine has not joined", "repeat `dmux up` or `dmux join`");
            return MachineStatus {
                is_gateway: self.stored.configured_host.is_some(),
                checks: vec![check],
                ..MachineStatus::default()
            };
        };
        let tunnel = self.relay.tunnels.iter().find(|tunnel| Some(tunnel.machine) == self.relay.nearest);
        // The controller of a removed gateway knows nothing of that, and would blame the other gateways.
        let is_removed = self.refusal.as_ref().is_some_and(is_removal);
        MachineStatus {
            name: network.own.name.clone(),
            grants: Grant::list(&network.own.grants),
            is_gateway: network.own.gateway().is_some() && !is_removed,
            gateway: self.site_in_use().map(|site| site.machine.name.clone()),
            mtu: tunnel.and_then(|tunnel| tunnel.mtu),
            checks: self.last_checks(),
            is_checking: false,
        }
    }

    /// The response to a command.
    pub fn status(&self, now: Duration) -> AgentStatus {
        let mut problems = self.relay.problems.clone();
        problems.extend(self.refusal.iter().map(not_renewed));
        AgentStatus {
            site: self.site_in_use().map(|site| site.machine.name.clone()),
            problems,
            runs_checks: true,
            translates_ports: true,
            checks: self.current_checks(),
            drops: self.drops(now).into_iter().map(|drops| drops.sentence).collect(),
        }
    }

    fn persistent_drops(&self, now: Duration) -> Vec<String> {
        let alarming = self.drops(now).into_iter().filter(|drops| drops.is_alarming);
        alarming.take(MAX_REPORTED_DROPS).map(|drops| format!("{PERSISTENT_DROPS}{}", drops.sentence)).collect()
    }

    fn drops(&self, now: Duration) -> Vec<Drops> {
        let mut all = Vec::new();
        for DropCount { cause, packets, is_persistent } in &self.relay.drops {
            let sender = cause.machine.map(|machine| format!(" from {}", self.name_of(machine))).unwrap_or_default();
            all.push(Drops {
                sentence: format!("{}{sender}, because {}", counted(*packets, "packet"), cause.reason),
                is_alarming: *is_persistent && cause.reason.is_violation(),
            });
        }
        for DropCount { cause, packets, is_persistent } in self.router_drops.counts(now) {
            let sentence = format!("{} from IPv6 clients, because {cause}", counted(packets, "packet"));
            all.push(Drops { sentence, is_alarming: is_persistent });
        }
        all
    }

    fn name_of(&self, address: Ipv4Addr) -> String {
        let Some(network) = self.network() else { return address.to_string() };
        let mut machines = network.sites.iter().map(|site| &site.machine).chain(&network.machines);
        match machines.find(|machine| machine.address() == address) {
            Some(machine) => machine.name.clone(),
            None => address.to_string(),
        }
    }
}

/// The dropped packets of one cause.
struct Drops {
    sentence: String,
    /// A machine keeps trying what it must not.
    is_alarming: bool,
}

fn not_renewed(refusal: &Refused) -> String {
    format!("this machine's certificates cannot be renewed: {refusal}")
}
