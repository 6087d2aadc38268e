//! The command line of `dmux lab`: the labs' names, and which options fit which lab.

use std::fmt;
use std::path::PathBuf;

use clap::{Args, ValueEnum};
use dmux_cli::api_client::Format;
use dmux_lab::SwitchKind;
use dmux_wire::ProtocolId;
use thiserror::Error;

use crate::control::LabCommand;

/// The protocol of the lab `protocols` unless another is given. It is reserved for experiments (RFC 3692).
const EXPERIMENTAL_PROTOCOL: ProtocolId = ProtocolId(253);
const DEFAULT_SVG: &str = "metalinks.svg";

/// The labs, named after the subjects of their guides. None can be called `start`, `kill` or `exec`, which are commands.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum LabName {
    /// Three gateways, four routers for IPv6 and two clients. A router, a controller and a switch die.
    Tour,
    /// `dmux up` and `dmux join` on three cloud VMs, with a server and a laptop behind NATs (docs/guide/start.md).
    Cloud,
    /// Hosts with only IPv4 get IPv6 for unmodified applications.
    Hosts,
    /// Two servers share an anycast address for HTTP and DNS.
    Groups,
    /// Two metalinks keep their rates beside best-effort traffic that fills the access link.
    Metalinks,
    /// Gateways in three autonomous systems announce one prefix by BGP.
    Routing,
    /// Hosts behind NATs exchange multicast across six domains.
    Multicast,
    /// ssh and rsync reach a laptop by its name, between two NATs, while the laptop moves.
    I3,
    /// Two operators share a prefix, and their clusters peer.
    Peering,
    /// Two of three controllers are destroyed with their disks, and replaced.
    Outages,
    /// Two routers and three hosts for the applications of your own protocol. This lab is always held.
    Protocols,
}

impl fmt::Display for LabName {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(self.to_possible_value().ok_or(fmt::Error)?.get_name())
    }
}

/// Try dmux on this machine: a whole network, without root or configuration.
///
/// A lab builds its network, demonstrates failures and measurements in it, and exits. With --hold it skips the
/// demonstration and keeps running, so that you can use it. docs/labs.md says what each lab needs.
#[derive(Debug, Args)]
#[command(args_conflicts_with_subcommands = true)]
pub struct LabArgs {
    #[command(subcommand)]
    pub(crate) command: Option<LabCommand>,
    /// The lab to run [default: tour].
    #[arg(value_enum, value_name = "LAB")]
    lab: Option<LabName>,
    /// Skip the demonstration, and keep the lab running until Ctrl-C. `dmux status` and the other commands then find it.
    #[arg(long)]
    hold: bool,
    /// Hold the lab, and show it in a browser. The lab `tour` also gets an anycast group, a metalink and steady traffic.
    #[arg(long)]
    dashboard: bool,
    /// Run the demonstration before the lab is held.
    #[arg(long)]
    demo: bool,
    /// Output format: text, or one JSON document at the end.
    #[arg(short, long, value_enum, default_value = "table")]
    output: Format,
    #[arg(long, hide = true)]
    json: bool,
    /// The P4 switches: embedded ones, BMv2 (`simple_switch_grpc` on PATH), or BMv2 at the second gateway only.
    #[arg(long, value_enum, value_name = "KIND", default_value = "embedded")]
    pub(crate) switch: Switches,
    /// Load this compiled P4 program into all switches: what the names of its files begin with, as for `switch.pipeline`
    /// (docs/guide/own-table.md).
    #[arg(long, value_name = "PROGRAM")]
    pub(crate) pipeline: Option<PathBuf>,
    /// In the labs `tour`, `outages` and `protocols`: capture the packets of each link to pcap files in this directory.
    #[arg(long, value_name = "DIR")]
    pub(crate) pcap: Option<PathBuf>,
    /// Work in this new or empty directory and keep its files (certificates, configurations, logs), instead of using a
    /// temporary one.
    #[arg(long, value_name = "DIR")]
    pub(crate) keep: Option<PathBuf>,
    /// In the lab `protocols`: the number of your protocol, by default 253.
    #[arg(long, value_name = "ID")]
    protocol: Option<ProtocolId>,
    /// In the lab `routing`: kill a gateway this many more times, and check how long packets are lost.
    #[arg(long, value_name = "TIMES", default_value_t = 0)]
    pub(crate) repeat: u32,
    /// In the lab `metalinks`: let the hosts send to the gateway, through an Ethernet switch with 802.1p priorities.
    #[arg(long)]
    pub(crate) from_hosts: bool,
    /// In the lab `metalinks`: measure for a fifth of the time.
    #[arg(long)]
    pub(crate) quick: bool,
    /// In the lab `metalinks`: the output file for the drawing of the rates [default: metalinks.svg].
    #[arg(long, value_name = "FILE")]
    svg: Option<PathBuf>,
    #[command(flatten)]
    flags: ReleasedFlags,
}

// The flags by which earlier releases choose a lab. A doc comment would replace the command's help.
#[derive(Debug, Args)]
struct ReleasedFlags {
    #[arg(long, hide = true)]
    cloud: bool,
    #[arg(long, hide = true)]
    hosts: bool,
    #[arg(long, hide = true)]
    anycast: bool,
    #[arg(long, hide = true)]
    metalinks: bool,
    #[arg(long, hide = true)]
    internet: bool,
    #[arg(long, hide = true)]
    multicast: bool,
    #[arg(long, hide = true)]
    rendezvous: bool,
    #[arg(long, hide = true)]
    federation: bool,
    #[arg(long, hide = true)]
    disaster: bool,
}

impl ReleasedFlags {
    fn labs(&self) -> Vec<LabName> {
        let flags = [
            (self.cloud, LabName::Cloud),
            (self.hosts, LabName::Hosts),
            (self.anycast, LabName::Groups),
            (self.metalinks, LabName::Metalinks),
            (self.internet, LabName::Routing),
            (self.multicast, LabName::Multicast),
            (self.rendezvous, LabName::I3),
            (self.federation, LabName::Peering),
            (self.disaster, LabName::Outages),
        ];
        flags.into_iter().filter(|(is_given, _)| *is_given).map(|(_, lab)| lab).collect()
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Switches {
    Embedded,
    Bmv2,
    Mixed,
}

impl Switches {
    pub(crate) fn kind_at(self, gateway: u16) -> SwitchKind {
        match (self, gateway) {
            (Self::Bmv2, _) | (Self::Mixed, 2) => SwitchKind::CabledBmv2,
            _ => SwitchKind::Embedded,
        }
    }
}

/// What a command line asks for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Plan {
    pub lab: LabName,
    /// Whether failures and measurements follow the set-up.
    pub demonstrates: bool,
    /// Whether the lab keeps running until Ctrl-C.
    pub holds: bool,
    pub shows_dashboard: bool,
}

/// A command line whose parts do not fit together.
#[derive(Debug, PartialEq, Eq, Error)]
pub(crate) enum UsageError {
    #[error("{0} and {1} are two labs; name one of them")]
    TwoLabs(LabName, LabName),
    #[error("{option} cannot be used with the lab {lab}; omit it, or see `dmux lab --help`")]
    Unsupported { option: &'static str, lab: LabName },
    #[error("--protocol 0: protocol numbers start at 1")]
    ProtocolZero,
}

impl LabArgs {
    pub(crate) fn plan(&self) -> Result<Plan, UsageError> {
        let lab = self.chosen_lab()?;
        if let Some(option) = self.unsupported_option(lab) {
            return Err(UsageError::Unsupported { option, lab });
        }
        if self.protocol == Some(ProtocolId(0)) {
            return Err(UsageError::ProtocolZero);
        }

        let holds = self.hold || self.dashboard || lab == LabName::Protocols;
        // These options would have no effect without the demonstration.
        let has_option_of_demonstration = self.repeat > 0 || self.quick || self.svg.is_some();
        let demonstrates = !holds || self.demo || has_option_of_demonstration;
        Ok(Plan { lab, demonstrates, holds, shows_dashboard: self.dashboard })
    }

    fn chosen_lab(&self) -> Result<LabName, UsageError> {
        let mut named = Vec::from_iter(self.lab);
        named.extend(self.flags.labs());
        named.dedup();
        match named[..] {
            [] if self.protocol.is_some() => Ok(LabName::Protocols),
            [] => Ok(LabName::Tour),
            [lab] => Ok(lab),
            [first, second, ..] => Err(UsageError::TwoLabs(first, second)),
        }
    }

    fn unsupported_option(&self, lab: LabName) -> Option<&'static str> {
        use LabName::{Cloud, Metalinks, Outages, Protocols, Routing, Tour};
        // Released command lines, which choose the lab by a flag, could give the last four options to any lab.
        let is_named = self.lab.is_some();
        let misfits = [
            ("--switch", self.switch != Switches::Embedded && lab == Cloud),
            ("--pipeline", self.pipeline.is_some() && matches!(lab, Cloud | Metalinks)),
            ("--pcap", self.pcap.is_some() && !matches!(lab, Tour | Outages | Protocols)),
            ("--protocol", self.protocol.is_some() && lab != Protocols),
            ("--repeat", is_named && self.repeat > 0 && lab != Routing),
            ("--from-hosts", is_named && self.from_hosts && lab != Metalinks),
            ("--quick", is_named && self.quick && lab != Metalinks),
            ("--svg", is_named && self.svg.is_some() && lab != Metalinks),
        ];
        misfits.into_iter().find(|(_, is_misfit)| *is_misfit).map(|(option, _)| option)
    }

    pub(crate) fn is_json(&self) -> bool {
        self.json || self.output == Format::Json
    }

    pub(crate) fn protocol(&self) -> ProtocolId {
        self.protocol.unwrap_or(EXPERIMENTAL_PROTOCOL)
    }

    pub(crate) fn svg(&self) -> PathBuf {
        self.svg.clone().unwrap_or_else(|| DEFAULT_SVG.into())
    }
}

#[cfg(test)]
mod tests {
    use clap::{Command, FromArgMatches};

    use super::*;

    fn command() -> Command {
        LabArgs::augment_args(Command::new("lab").no_binary_name(true))
    }

    fn parse(line: &str) -> Result<LabArgs, clap::Error> {
        LabArgs::from_arg_matches(&command().try_get_matches_from(line.split_whitespace())?)
    }

    fn plan(line: &str) -> Result<Plan, UsageError> {
        parse(line).unwrap().plan()
    }

    #[test]
    fn the_released_flags_are_hidden_aliases_of_the_names() {
        let help = command().render_long_help().to_string();
        for (flag, name) in [
            ("--cloud", "cloud"),
            ("--hosts", "hosts"),
            ("--anycast", "groups"),
            ("--metalinks", "metalinks"),
            ("--internet", "routing"),
            ("--multicast", "multicast"),
            ("--rendezvous", "i3"),
            ("--federation", "peering"),
            ("--disaster", "outages"),
        ] {
            assert_eq!(plan(flag).unwrap(), plan(name).unwrap());
            assert!(!help.contains(flag), "{flag}");
        }
        assert_eq!(plan("--protocol 254 --hold").unwrap(), plan("protocols").unwrap());
        assert_eq!(plan("").unwrap(), plan("tour").unwrap());
    }

    #[test]
    fn the_help_and_the_error_for_an_unknown_name_list_all_labs() {
        let help = command().render_long_help().to_string();
        let error = parse("anything").unwrap_err().to_string();
        for lab in LabName::value_variants() {
            assert!(help.contains(&format!("- {lab}:")), "{help}");
            assert!(error.contains(&lab.to_string()), "{error}");
        }
    }

    #[test]
    fn start_remains_the_command_that_starts_a_process() {
        assert!(matches!(parse("start r1").unwrap().command, Some(LabCommand::Start { .. })));
    }

    #[test]
    fn a_held_lab_runs_its_demonstration_only_on_request() {
        assert!(plan("groups").unwrap().demonstrates);
        for line in ["groups --hold", "cloud --dashboard", "protocols"] {
            let plan = plan(line).unwrap();
            assert!(plan.holds && !plan.demonstrates, "{line}");
        }
        for line in ["groups --hold --demo", "metalinks --hold --quick", "routing --dashboard --repeat 2"] {
            let plan = plan(line).unwrap();
            assert!(plan.holds && plan.demonstrates, "{line}");
        }
    }

    #[test]
    fn a_released_flag_still_accepts_the_options_of_another_lab() {
        assert_eq!(plan("--hosts --quick --svg rates.svg --from-hosts"), plan("hosts"));
        assert_eq!(plan("--anycast --repeat 2"), plan("groups"));
    }

    #[test]
    fn two_labs_and_the_options_of_another_lab_are_refused() {
        assert_eq!(plan("hosts --anycast"), Err(UsageError::TwoLabs(LabName::Hosts, LabName::Groups)));
        assert_eq!(plan("tour --quick"), Err(UsageError::Unsupported { option: "--quick", lab: LabName::Tour }));
        assert_eq!(
            plan("cloud --switch bmv2"),
            Err(UsageError::Unsupported { option: "--switch", lab: LabName::Cloud })
        );
    }
}
