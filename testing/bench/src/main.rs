//! `make bench`: the speed of dmux, compared with similar programs, in one run on one machine.
//!
//! The sections ([`Name`]) run in turn. All their rows go to the terminal, and those that users ask for to
//! docs/benchmarks.md.
//!
//! Modules that sections share, and others:
//!
//! | module | content |
//! | --- | --- |
//! | `gateway`, `router` | the measured P4 programs, with their entries and frames |
//! | `baseline` | the section pipeline of an earlier commit |
//! | `test_network` | a test network of three gateways |
//! | `switches`, `etcd`, `raft_node`, `process` | the measured processes |
//! | `generator`, `load`, `search` | frames at a given rate; requests in a closed loop; the highest rate without loss |
//! | `netns` | a network namespace with veth pairs |
//! | `churn`, `keepalives`, `flood`, `meters_live` | parts of the sections veth, registrations and meters |
//! | `table`, `page`, `machine` | the results, their page, and the conditions of a run |
//! | `stretch`, `federation`, `anycast`, `rocketfuel`, `learners`, `multicast`, `triggers` | research runs, with their results in docs/evaluation.md |
//! | `soak` | two hours of all services under faults |
//! | `flow_lifetime_tests` | tests of the lifetime of flows in the switch |
//!
//! No time makes a run fail: figures are medians with their spread, and ratios to a peer that was measured in the same
//! run. The row of a figure that cannot be measured contains the reason.

mod anycast;
mod baseline;
mod churn;
mod commands;
mod dashboard;
mod etcd;
mod failover;
mod federation;
mod flood;
mod flow_cache;
#[cfg(test)]
mod flow_lifetime_tests;
mod gateway;
mod generator;
mod groups;
mod hardships;
mod health;
mod hosts;
mod ipv6;
mod joined;
mod joining;
mod keepalives;
mod learners;
mod leases;
mod load;
mod machine;
mod metalinks;
mod meters;
mod meters_live;
mod multicast;
mod nat;
mod netns;
mod page;
mod peering;
mod pipeline;
mod process;
mod raft;
mod raft_node;
mod registration;
mod registrations;
mod rocketfuel;
mod router;
mod routing;
mod scale;
mod search;
mod services;
mod soak;
mod sockets;
mod startup;
mod stretch;
mod switches;
mod table;
mod test_network;
mod triggers;
mod veth;
mod writes;

use std::path::{Path, PathBuf};
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use clap::{Args, Parser, Subcommand, ValueEnum};
// It only selects the features of libraries, so Cargo would call it unused.
#[cfg(test)]
use dmux_workspace_hack as _;

use crate::gateway::Pipeline;
use crate::page::{Chapter, Run};
use crate::table::Section;
use crate::veth::{Subject, capacity};

/// The allocator of dmux, because the client of table writes is part of their measurement.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

#[derive(Debug, Parser)]
#[command(version, about = "The speed of dmux, beside BMv2 and etcd where they are on PATH")]
struct Cli {
    #[command(flatten)]
    options: Options,
    #[command(subcommand)]
    command: Option<Command>,
}

/// Selection and duration of the measurements.
#[derive(Debug, Clone, Args)]
pub struct Options {
    /// Measure only these sections; docs/benchmarks.md is then left alone, except with --fill
    #[arg(long, value_enum, value_name = "SECTION", value_delimiter = ',')]
    only: Vec<Name>,
    /// With `--only leases` or `--only failover,peering,health,routing,hardships`: write their tables to docs/benchmarks.md,
    /// and leave the other tables alone
    #[arg(long, requires = "only", conflicts_with_all = ["quick", "out"])]
    fill: bool,
    /// Short runs, one repetition, to check that everything works; docs/benchmarks.md is left alone
    #[arg(long)]
    quick: bool,
    /// The gateway program: path without .json and .p4info.txtpb [default: bmv2-configs/gateway]
    #[arg(long, value_name = "PREFIX", default_value_os_t = root().join("bmv2-configs/gateway"), hide_default_value = true)]
    pipeline: PathBuf,
    /// Write all rows and their methods to this file, and leave docs/benchmarks.md alone; the section sockets draws
    /// sockets.svg beside it
    #[arg(long, value_name = "FILE")]
    out: Option<PathBuf>,
    /// A checkout of an earlier commit, after `cargo build --release` in it: the peer of the section pipeline
    #[arg(long, value_name = "DIR")]
    baseline: Option<PathBuf>,
    /// Duration of the busy machine in the section routing; 0 leaves that part out
    #[arg(long, value_name = "MINUTES", default_value_t = 0.0)]
    busy_minutes: f64,
    /// Time for short connections on each path in the section services
    #[arg(long, value_name = "MINUTES", default_value_t = 0.25)]
    service_minutes: f64,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Write docs/benchmarks.md again from the results of the last whole run
    Publish,
    /// Error of network coordinates on the Rocketfuel maps
    Rocketfuel {
        /// Folder with ASN.latencies files
        maps: PathBuf,
    },
    /// Messages of a large anycast group that grows and shrinks, and path stretch through two gateways
    Anycast {
        /// Folder with ASN.latencies files, for the path stretch
        maps: Option<PathBuf>,
        /// Output file for the diagram of the messages
        #[arg(long, value_name = "FILE")]
        svg: Option<PathBuf>,
    },
    /// Length of paths through dmux on the Rocketfuel maps: figures 10, 11 and 13 of the IPdmux paper
    Stretch {
        /// Folder with ASN.latencies files
        maps: PathBuf,
        /// Output folder for the drawings
        #[arg(long, value_name = "DIR")]
        drawings: Option<PathBuf>,
    },
    /// State and messages of a cluster with up to 19 peers and a million routers, in simulated time (needs 6 GB)
    Federation,
    /// Cost of a change in a cluster with many learners, in simulated time
    Learners {
        /// Maximum number of learners
        #[arg(long, default_value_t = 1000)]
        most: usize,
    },
    /// Multicast: 100,000 groups in 100 domains in simulated time, and a router's rate beside a loop of sendmmsg
    Multicast,
    /// An i3 server with a million triggers, beside one with a thousand
    Triggers,
    /// Keep the machine busy and check that no controller marks a running gateway, router or member as unreachable
    Quiet {
        /// Duration in minutes
        #[arg(long, default_value_t = 10)]
        minutes: u64,
        /// Number of spinning threads
        #[arg(long, default_value_t = 4)]
        load: usize,
    },
    /// All services under traffic and seeded faults; fails if one does not recover, or a daemon grows (needs root, nft and BIRD)
    Soak {
        /// A new folder for the logs and the machines' files
        dir: PathBuf,
        /// Duration in minutes
        #[arg(long, default_value_t = 120, value_parser = clap::value_parser!(u64).range(1..))]
        minutes: u64,
        /// Seed of the faults
        #[arg(long, default_value_t = 1)]
        seed: u64,
    },
    /// Parts of a run that need a separate process.
    #[command(subcommand, hide = true)]
    Internal(Internal),
}

#[derive(Debug, Subcommand)]
enum Internal {
    /// The section veth, inside a network namespace.
    Veth {
        #[arg(long, value_enum, default_value = "gateway")]
        subject: Subject,
        #[arg(long)]
        pipeline: PathBuf,
        #[arg(long)]
        quick: bool,
    },
    /// A section capacity, inside a network namespace.
    Capacity {
        #[arg(long, value_enum, default_value = "gateway")]
        subject: Subject,
        #[arg(long)]
        pipeline: PathBuf,
        #[arg(long)]
        quick: bool,
    },
    /// The section nat, inside a network namespace.
    Nat {
        #[arg(long)]
        pipeline: PathBuf,
        #[arg(long)]
        quick: bool,
    },
    /// Forwards frames from one interface to another by AF_XDP, without a program.
    Forward { from: String, to: String },
    /// The memory of a controller in the section registrations.
    RegistrationMemory { distribution: usize },
    /// The memory measurements of the section groups.
    Memory,
    /// The section hosts, inside a network namespace.
    Hosts {
        #[arg(long)]
        pipeline: PathBuf,
        #[arg(long)]
        dir: PathBuf,
        #[arg(long)]
        quick: bool,
    },
    /// One switch of the section leases, inside a network namespace.
    Leases {
        #[arg(value_enum)]
        switch: leases::Switch,
        #[arg(long)]
        pipeline: PathBuf,
        #[arg(long)]
        dir: PathBuf,
        #[arg(long)]
        quick: bool,
    },
    /// The section joined, inside a network namespace.
    Joined {
        #[arg(long)]
        dir: PathBuf,
        #[arg(long)]
        quick: bool,
    },
    /// A trial of the section hardships, inside a network namespace.
    Hardship {
        trial: usize,
        #[arg(long)]
        dir: PathBuf,
        #[arg(long)]
        quick: bool,
    },
    /// A part of the section routing, inside a network namespace.
    Routing {
        #[arg(value_enum)]
        part: routing::Part,
        #[arg(long)]
        pipeline: PathBuf,
        #[arg(long)]
        busy_minutes: f64,
        #[arg(long)]
        quick: bool,
    },
    /// The section services, inside a network namespace.
    Services {
        #[arg(long)]
        pipeline: PathBuf,
        #[arg(long)]
        dir: PathBuf,
        #[arg(long)]
        minutes: f64,
        #[arg(long)]
        quick: bool,
    },
    Health {
        #[arg(long)]
        pipeline: PathBuf,
        #[arg(long)]
        dir: PathBuf,
        #[arg(long)]
        quick: bool,
        #[arg(long)]
        bmv2: bool,
    },
    Quiet {
        #[arg(long)]
        pipeline: PathBuf,
        #[arg(long)]
        dir: PathBuf,
        #[arg(long)]
        minutes: u64,
    },
    /// A Raft node.
    RaftNode {
        #[arg(long)]
        id: u64,
        #[arg(long)]
        dir: PathBuf,
    },
}

/// The sections, in the order of the table.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Name {
    /// The program in memory, without IO
    Pipeline,
    /// The programs in memory, with and without the flow cache
    FlowCache,
    /// The gateway in memory, over IPv6 beside IPv4.
    Ipv6,
    /// Lookups among up to a million entries, and their memory
    Scale,
    /// Accuracy of meters
    Meters,
    /// Packets of the gateway through a switch process, over veth
    Veth,
    /// Packets of the router through a switch process, over veth
    VethRouter,
    /// The highest rate of the gateway over veth: by AF_PACKET and AF_XDP, with one and two workers (needs root)
    Capacity,
    /// The highest rate of the router over veth, beside Open vSwitch (needs root)
    CapacityRouter,
    /// Packets to a group's member over veth, through the switch and through the kernel's NAT
    Nat,
    /// Loading the program, and an idle gateway
    Startup,
    /// Table writes over P4Runtime
    Writes,
    /// Durable replicated writes
    Raft,
    /// Time from a router's registration until all switches are programmed
    Registration,
    /// Time from a router's registration until the switches of another cluster are programmed
    Peering,
    /// 100,000 registrations: memory, one more, planning, filling a switch
    Registrations,
    /// A controller joins a cluster that has 100,000 registrations
    Joining,
    /// A million flows to anycast groups, and the controller's cost of members
    Groups,
    /// 10,000 metalinks on one gateway: connecting, and renewing their leases
    Metalinks,
    /// TCP, pings and a video on a metalink, beside tc tbf and CAKE
    Leases,
    /// Sockets of a metanet beside UDP sockets: CPU, isolation, 10,000 sockets (needs root)
    Sockets,
    /// Programs of two hosts over dmux, and over wireguard-go
    Hosts,
    /// A server and a client behind a gateway of `dmux up`, beside wireguard-go with nftables
    Joined,
    /// Client connectivity after the failure of a site, a gateway or a router
    Failover,
    /// Clients leave a dead router or member, beside HAProxy
    Health,
    /// Routes of FRR and BIRD to a gateway that fails, restarts or is drained, and on a busy machine
    Routing,
    /// False failovers and recovery of each service on slow lines, under floods and on busy CPUs (needs root, nft and BIRD)
    Hardships,
    /// nginx and a DNS server in anycast groups, behind nftables, and directly
    Services,
    /// `dmux apply` and `export` with 100,000 groups, and `dmux status` with 1,000 gateways
    Commands,
    /// The dashboard with 1,000 gateways and 100,000 routers (needs Chromium, Node.js and `npm ci` in dmux/dashboard/)
    Dashboard,
}

impl Name {
    /// The sections of the tables under "Failover".
    const OF_FAILOVER: [Self; 5] = [Self::Failover, Self::Peering, Self::Health, Self::Routing, Self::Hardships];

    /// Whether a whole run has the section. The others are for work on their subject.
    fn is_on_page(self) -> bool {
        !matches!(self, Self::FlowCache | Self::Scale | Self::Meters | Self::VethRouter | Self::Dashboard)
    }
}

fn main() -> Result<()> {
    let mut cli = Cli::parse();
    // A controller takes a relative path from the folder of its configuration.
    cli.options.pipeline = std::path::absolute(&cli.options.pipeline).context("--pipeline")?;
    match cli.command {
        None => bench(&cli.options),
        Some(Command::Internal(Internal::Veth { subject, pipeline, quick })) => veth::run(subject, &pipeline, quick),
        Some(Command::Internal(Internal::Capacity { subject, pipeline, quick })) => {
            capacity::run(subject, &pipeline, quick)
        }
        Some(Command::Internal(Internal::Nat { pipeline, quick })) => nat::run(&pipeline, quick),
        Some(Command::Internal(Internal::Memory)) => groups::measure_memory(),
        Some(Command::Internal(Internal::Hosts { pipeline, dir, quick })) => hosts::run(&pipeline, &dir, quick),
        Some(Command::Internal(Internal::Leases { switch, pipeline, dir, quick })) => {
            leases::run(switch, &pipeline, &dir, quick)
        }
        Some(Command::Internal(Internal::Joined { dir, quick })) => joined::run(&dir, quick),
        Some(Command::Internal(Internal::Hardship { trial, dir, quick })) => hardships::run(trial, &dir, quick),
        Some(Command::Internal(Internal::Routing { part, pipeline, busy_minutes, quick })) => {
            routing::run(part, &pipeline, quick, busy_minutes)
        }
        Some(Command::Internal(Internal::Services { pipeline, dir, minutes, quick })) => {
            services::run(&pipeline, &dir, minutes, quick)
        }
        Some(Command::Internal(Internal::Health { pipeline, dir, quick, bmv2 })) => {
            health::run(&pipeline, &dir, quick, bmv2)
        }
        Some(Command::Internal(Internal::Quiet { pipeline, dir, minutes })) => {
            health::no_false_alarms(&pipeline, &dir, std::time::Duration::from_secs(60 * minutes))
        }
        Some(Command::Internal(Internal::RaftNode { id, dir })) => raft_node::run(id, dir),
        Some(Command::Rocketfuel { maps }) => rocketfuel::run(&maps),
        Some(Command::Anycast { maps, svg }) => anycast::run(maps.as_deref(), svg.as_deref()),
        Some(Command::Stretch { maps, drawings }) => stretch::run(&maps, drawings.as_deref()),
        Some(Command::Publish) => {
            let results = std::fs::read(last_results()?).context("there are no results: run `make bench` first")?;
            serde_json::from_slice::<Run>(&results)?.publish(&root())
        }
        Some(Command::Internal(Internal::Forward { from, to })) => capacity::forward(&from, &to),
        Some(Command::Internal(Internal::RegistrationMemory { distribution })) => {
            registrations::print_memory(distribution)
        }
        Some(Command::Federation) => federation::run(),
        Some(Command::Learners { most }) => learners::run(most),
        Some(Command::Multicast) => multicast::run(&cli.options.pipeline, cli.options.quick),
        Some(Command::Soak { dir, minutes, seed }) => soak::run(&process::dmux_binary()?, &dir, minutes, seed),
        Some(Command::Triggers) => triggers::run(),
        Some(Command::Quiet { minutes, load }) => failover::no_false_alarms(&cli.options.pipeline, minutes, load),
    }
}

/// The workspace's folder: from cargo, or else the current one.
fn root() -> PathBuf {
    let package = std::env::var_os("CARGO_MANIFEST_DIR").map(PathBuf::from);
    package.and_then(|p| p.ancestors().nth(2).map(Path::to_path_buf)).unwrap_or_else(|| PathBuf::from("."))
}

/// Folder of the small P4 programs that are measured beside the gateway.
fn programs() -> PathBuf {
    root().join("softswitch/tests/programs")
}

/// The file with the results of the last whole run.
fn last_results() -> Result<PathBuf> {
    Ok(std::env::current_exe().context("cannot find the path of this program")?.with_file_name("benchmarks.json"))
}

fn bench(options: &Options) -> Result<()> {
    ensure!(
        !options.fill || options.only == [Name::Leases] || options.only == Name::OF_FAILOVER,
        "--fill needs `--only leases` or `--only failover,peering,health,routing,hardships`: the other tables share the \
         conditions of one whole run"
    );

    let root = root();
    let pipeline = Pipeline::load(&options.pipeline)?;
    let plain = Pipeline::load(&programs().join("router"))?;
    // Beside this binary, because /tmp may be on another disk than the project.
    let own = std::env::current_exe().context("cannot find the path of this program")?;
    let beside = own.parent().context("cannot find this program's folder")?;
    let dir = tempfile::Builder::new().prefix("bench-").tempdir_in(beside)?;

    let is_whole = options.only.is_empty() && !options.quick;
    let out = options.out.clone().or_else(|| is_whole.then(|| root.join("docs/benchmarks.md")));
    let mut about = machine::describe(&root);
    let began = Instant::now();
    let disturbed = if options.quick { None } else { machine::wait_until_calm() };
    let mut sections = Vec::new();
    for name in Name::value_variants() {
        let is_wanted = if options.only.is_empty() { name.is_on_page() } else { options.only.contains(name) };
        if !is_wanted {
            continue;
        }
        eprintln!("{:4} s  {name:?}", began.elapsed().as_secs());
        let veth = |subject, pipeline: &Path| veth::measure(options, subject, pipeline);
        let capacity =
            |subject, pipeline: &Path| (capacity::title(subject), capacity::measure(options, subject, pipeline));
        let (title, measured) = match name {
            Name::Pipeline => ("pipeline in memory", pipeline::measure(options, &pipeline, &plain)),
            Name::Ipv6 => (ipv6::TITLE, ipv6::measure(options, &pipeline)),
            Name::FlowCache => (flow_cache::TITLE, flow_cache::measure(options, &pipeline, &plain)),
            Name::Scale => ("table lookups by table size", scale::measure(options)),
            Name::Meters => ("meters", meters::measure(options)),
            Name::Veth => ("packets over veth, gateway", veth(Subject::Gateway, &options.pipeline)),
            Name::VethRouter => ("packets over veth, router", veth(Subject::Router, &programs().join("router"))),
            Name::Capacity => capacity(Subject::Gateway, &options.pipeline),
            Name::CapacityRouter => capacity(Subject::Router, &programs().join("router")),
            Name::Nat => ("packets over veth, anycast group", nat::measure(options)),
            Name::Startup => (startup::TITLE, startup::measure(options, &pipeline, dir.path())),
            Name::Writes => ("table writes over P4Runtime", writes::measure(options, &pipeline, dir.path())),
            Name::Raft => ("durable Raft writes, three nodes", raft::measure(options, dir.path())),
            Name::Registrations => ("100 000 registrations", registrations::measure(options, &pipeline, dir.path())),
            Name::Joining => {
                ("a controller joins a cluster with 100 000 registrations", joining::measure(options, dir.path()))
            }
            Name::Groups => ("anycast groups", groups::measure(options, dir.path())),
            Name::Metalinks => ("10 000 metalinks on one gateway", metalinks::measure(options, dir.path())),
            Name::Leases => (leases::TITLE, Ok(leases::measure(options, dir.path()))),
            Name::Sockets => {
                let svg = out.as_ref().map(|out| out.with_file_name("sockets.svg"));
                (sockets::TITLE, sockets::measure(options, svg.as_deref()))
            }
            Name::Hosts => ("two hosts over dmux", hosts::measure(options, dir.path())),
            Name::Joined => (joined::TITLE, joined::measure(options, dir.path())),
            Name::Failover => ("failover, three sites", failover::measure(options, dir.path())),
            Name::Health => (health::TITLE, health::measure(options, dir.path())),
            Name::Routing => (routing::TITLE, routing::measure(options)),
            Name::Hardships => (hardships::TITLE, Ok(hardships::measure(options, dir.path()))),
            Name::Services => (services::TITLE, services::measure(options, dir.path())),
            Name::Commands => (commands::TITLE, commands::measure(options, dir.path())),
            Name::Dashboard => (dashboard::TITLE, dashboard::measure(options, &root, dir.path())),
            Name::Peering => (peering::TITLE, peering::measure(options, dir.path())),
            Name::Registration => ("registration, three gateways", registration::measure(options, dir.path())),
        };
        // If a section fails, the others are still reported.
        sections.push(measured.unwrap_or_else(|error| Section::absent(title, format!("{error:#}"))));
    }
    about.push(("duration".to_owned(), format!("{} minutes", began.elapsed().as_secs().div_ceil(60))));
    let conditions: Vec<_> = about.iter().map(|(name, value)| format!("{name} {value}")).chain(disturbed).collect();
    println!("{}\n{}", table::terminal(&sections), conditions.join("\n"));
    if let Some(out) = &options.out {
        let parts = [conditions.join(", "), table::markdown(&sections), table::methods(&sections)];
        std::fs::write(out, parts.join("\n\n")).with_context(|| format!("{} cannot be written", out.display()))?;
    } else if is_whole {
        let run = Run { conditions, sections };
        std::fs::write(last_results()?, serde_json::to_vec(&run)?).context("the results cannot be saved")?;
        run.publish(&root)?;
        println!("written to docs/benchmarks.md");
    } else if options.fill {
        let chapter = if options.only == [Name::Leases] { Chapter::Leases } else { Chapter::Failover };
        Run { conditions, sections }.publish_chapter(&root, chapter)?;
        println!("written to docs/benchmarks.md");
    }
    Ok(())
}
