//! `dmux switch`: the embedded software switch, and the commands about other switches.

mod audit;
mod bmv2_arguments;
mod bmv2_cables;
mod log;
mod pcap;
mod program;
mod server;
mod tls;
mod tofino;

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, ensure};
use clap::{Args, Subcommand};
use dmux_host_agent::CABLE;
use dmux_softswitch::internal::Listener;
use dmux_softswitch::pipeline::{DEFAULT_DROP_PORT, FlowCaching, MAX_PRIORITIES};
use dmux_softswitch::ports::{Device, Observe, PortSpec};
use dmux_softswitch::switch::Switch;
use dmux_softswitch::trace::TraceConfig;
use dmux_softswitch::{MAX_WORKERS, PortError};
use tokio::net::TcpListener;

pub use bmv2_arguments::from_bmv2;
use bmv2_cables::{Bmv2Args, Settings, become_bmv2, carry_frames};
pub use log::LogArgs;
pub use pcap::spaced_pcap;
use program::ProgramArgs;
use server::ServerArgs;

/// The binary of BMv2.
const BMV2: &str = "simple_switch_grpc";

/// Maximum number of worker threads without `--workers`.
const MAX_DEFAULT_WORKERS: usize = 4;

/// `egress_spec` has nine bits.
const MAX_DROP_PORT: i64 = 511;

/// Run the embedded software switch or the adapter for a Tofino, or compare a gateway's switch with its controller's plan.
#[derive(Debug, Args)]
#[command(args_conflicts_with_subcommands = true, subcommand_negates_reqs = true)]
pub struct SwitchArgs {
    #[command(subcommand)]
    command: Option<SwitchCommand>,
    #[command(flatten)]
    program: ProgramArgs,
    #[command(flatten)]
    server: ServerArgs,
    /// Admit only these users of this machine to the P4Runtime server: root, the switch's own user, and the members of
    /// this group.
    #[arg(long, value_name = "GROUP")]
    local_group: Option<String>,
    /// CPU port: the port number of packet-in and packet-out.
    #[arg(long, value_name = "NUMBER", default_value_t = 510)]
    cpu_port: u16,
    /// Port number that means "drop" in egress_spec; no port may have it.
    #[arg(long, value_name = "NUMBER", default_value_t = DEFAULT_DROP_PORT,
        value_parser = clap::value_parser!(u16).range(..=MAX_DROP_PORT))]
    drop_port: u16,
    /// Number of priorities of each port's egress queues; 0 is the lowest.
    ///
    /// A packet is dropped if its priority (standard_metadata) is N or higher.
    #[arg(long, value_name = "N", default_value_t = MAX_PRIORITIES,
        value_parser = clap::value_parser!(u8).range(1..=i64::from(MAX_PRIORITIES)))]
    priority_queues: u8,
    /// Add a port: NUMBER@INTERFACE, NUMBER@tap:NAME, NUMBER@udp:LOCAL>REMOTE or NUMBER@pcap:IN>OUT, with options after
    /// commas. Repeat for more ports.
    ///
    /// INTERFACE is opened with AF_PACKET (needs CAP_NET_RAW), xdp:INTERFACE with AF_XDP, and xdp-zerocopy:INTERFACE
    /// with AF_XDP in the driver's zero-copy mode. await:INTERFACE is down until the interface exists.
    /// A TAP interface is created if it is missing (needs CAP_NET_ADMIN).
    /// udp exchanges frames in UDP datagrams. pcap reads frames from one file and writes to another.
    ///
    /// Options: delay=5ms, loss=0.1%, rate=10mbit, queue=1000 and seed=7 emulate a link for sent frames.
    /// egress-rate=1000 and egress-depth=64 limit the packets a second that enter egress, and the packets that wait for
    /// it, of each priority. egress-link=100mbit emulates a link behind these queues, which serves the highest priority
    /// first. pcap=FILE captures both directions.
    #[arg(long = "port", short = 'i', visible_alias = "interface", value_name = "PORT")]
    ports: Vec<PortSpec>,
    /// Number of threads that process packets [default: half the CPUs, 1 to 4].
    ///
    /// Packets of a flow (the same pair of IP addresses, at one port) are never reordered, and register accesses of a
    /// packet are atomic. Ports that replay capture files use one thread.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..=MAX_WORKERS as i64))]
    workers: Option<u16>,
    /// Turn off the flow cache and the compilation of hot paths. Affects speed only.
    #[arg(long)]
    no_flow_cache: bool,
    /// Keep all packets with the workers. By default eBPF forwards busy flows, if the switch has CAP_BPF.
    #[arg(long)]
    no_kernel_path: bool,
    /// Keep a copy of the registers in this directory, best under /run, so that flows survive a restart of the switch.
    #[arg(long, env = "DMUX_SWITCH_STATE_DIR", value_name = "DIR")]
    state_dir: Option<PathBuf>,
    /// For tests: have eBPF run each packet that it can, by a system call.
    #[arg(long, hide = true, conflicts_with_all = ["no_kernel_path", "no_flow_cache"])]
    force_kernel_path: bool,
    /// Compile a program to machine code while it is loaded. Affects speed only.
    ///
    /// By default a program is interpreted at once, and compiled in the background after some thousand packets.
    #[arg(long)]
    compile_at_load: bool,
    /// Capture all frames of every port: DIR/NAME_in.pcap and DIR/NAME_out.pcap.
    #[arg(long, value_name = "DIR", num_args = 0..=1, require_equals = true, default_missing_value = ".")]
    pcap: Option<PathBuf>,
    /// Replay capture files, starting after SECONDS: port NUMBER@NAME reads NAME_in.pcap and writes NAME_out.pcap.
    ///
    /// The frames of all files are merged by time stamp and processed as fast as possible. The switch keeps running at
    /// their end.
    #[arg(long, value_name = "SECONDS")]
    use_files: Option<u64>,
    /// Log the first N bytes of every received and sent frame (level info).
    #[arg(long, value_name = "N", default_value_t = 0)]
    dump_packet_data: usize,
    /// Trace up to N packets a second through the program [default: 10].
    ///
    /// Each packet is one block in the log: parser, tables (key, hit or miss, action with its arguments), conditionals,
    /// statements with the fields that they change, and deparser. Tracing makes the whole switch much slower.
    #[arg(long, value_name = "N", num_args = 0..=1, require_equals = true, default_missing_value = "10")]
    trace: Option<u32>,
    /// Trace only packets that arrive at this port. Repeat for more ports.
    #[arg(long, value_name = "NUMBER", requires = "trace")]
    trace_port: Vec<u16>,
    /// Write traces to this file instead of the log. The file is overwritten.
    #[arg(long, value_name = "FILE", requires = "trace")]
    trace_file: Option<PathBuf>,
    /// Serve Prometheus metrics at http://IP:PORT/metrics.
    ///
    /// Counters per port, per table (hits and misses) and per drop reason. There
    /// is no authentication: use a loopback address.
    #[arg(long, value_name = "IP:PORT")]
    #[arg(value_parser = dmux_cli::input::socket_address)]
    metrics: Option<SocketAddr>,
    #[command(flatten)]
    log: LogArgs,
    #[command(flatten)]
    bmv2: Bmv2Args,
}

#[derive(Debug, Subcommand)]
enum SwitchCommand {
    /// Serve P4Runtime in front of bf_switchd, the driver of a Tofino 1. Run it on the switch.
    Tofino(Box<tofino::TofinoArgs>),
    #[command(flatten)]
    Audit(audit::AuditCommand),
}

impl SwitchArgs {
    pub(crate) fn log(&self) -> &LogArgs {
        match &self.command {
            Some(SwitchCommand::Tofino(args)) => &args.log,
            _ => &self.log,
        }
    }

    /// Whether this is the switch of `dmux up`, which has small tables and often a small machine.
    pub(crate) fn serves_only_its_agent(&self) -> bool {
        matches!(&self.ports[..], [PortSpec { device: Device::Interface(name), .. }] if name.ends_with(CABLE))
    }
}

/// Runs until SIGTERM or SIGINT.
pub(crate) async fn run(args: SwitchArgs) -> anyhow::Result<()> {
    match args.command {
        Some(SwitchCommand::Tofino(args)) => return tofino::run(*args).await,
        Some(SwitchCommand::Audit(command)) => return audit::run(command).await,
        None => {}
    }
    if let Some(dataplane) = args.bmv2.bmv2_dataplane {
        let SwitchArgs { server: ServerArgs { p4runtime, device_id, .. }, cpu_port, priority_queues, ports, .. } = args;
        let settings = Settings { dataplane, p4runtime, device_id, cpu_port, priority_queues, ports };
        return if args.bmv2.cables { carry_frames(&settings).await } else { become_bmv2(&settings) };
    }
    dmux_kernel::file_limit::raise_file_limit();
    let stop = dmux_cli::signals::terminated()?;
    let program = args.program.read()?;
    let has_program = program.is_some();
    let certificates = args.server.tls.watch();
    let tls = args.server.tls.acceptor()?;
    let listener = args.server.listen().await?;
    // Huge pages speed up lookups in large tables.
    dmux_cli::memory::allow_huge_pages(!args.serves_only_its_agent());

    let mut builder = Switch::builder(args.server.device_id, args.cpu_port)
        .drop_port(args.drop_port)
        .priority_queues(args.priority_queues)
        .flow_cache(if args.no_flow_cache { FlowCaching::Off } else { FlowCaching::On })
        .workers(workers(args.workers, args.use_files.is_some()))
        .observe(Observe { capture_dir: args.pcap, dump_bytes: args.dump_packet_data });
    if args.compile_at_load {
        builder = builder.compile_at_load();
    }
    if args.force_kernel_path {
        builder = builder.flow_cache(FlowCaching::Kernel);
    } else if !args.no_kernel_path {
        builder = builder.kernel_path();
    }
    if let Some(directory) = args.state_dir {
        builder = builder.state_directory(directory);
    }
    let ports = args.ports.len();
    for port in args.ports {
        builder = builder.port(if args.use_files.is_some() { port_of_files(port)? } else { port });
    }
    if let Some(per_second) = args.trace {
        builder = builder.trace(TraceConfig { per_second, ports: args.trace_port, file: args.trace_file });
    }
    let mut metrics = None;
    if let Some(address) = args.metrics {
        let listener = TcpListener::bind(address)
            .await
            .with_context(|| format!("--metrics {address}: cannot listen there (is the port in use?)"))?;
        metrics = Some(listener);
        builder = builder.count_tables();
    }
    let switch = Arc::new(builder.start()?);
    // Ends with the process.
    let _scrapes = metrics.map(|listener| {
        let switch = Arc::clone(&switch);
        tokio::spawn(dmux_metrics::serve(listener, move || dmux_softswitch::metrics::render(&switch)))
    });
    if let Some((p4info, json)) = program {
        switch.load_pipeline(p4info, json)?;
    }
    switch.replay_after(Duration::from_secs(args.use_files.unwrap_or(0)));
    tracing::info!(
        p4runtime = %listener.local_addr()?,
        device_id = args.server.device_id,
        cpu_port = args.cpu_port,
        ports,
        pipeline = has_program,
        "switch started"
    );
    dmux_cli::systemd::notify_ready();
    let served = switch.serve_at(Listener { socket: listener, group: args.local_group }, tls.clone(), stop);
    match tls {
        Some(acceptor) => tokio::select! {
            served = served => served?,
            () = args.server.tls.follow(acceptor, certificates) => {}
        },
        None => served.await?,
    }
    for (number, port) in switch.port_statistics() {
        tracing::info!(
            port = number,
            received = port.received_frames,
            sent = port.sent_frames,
            receive_drops = port.receive_drops,
            send_failures = port.send_failures,
            queue_drops = port.queue_drops,
            "port"
        );
    }
    tracing::info!(kernel_packets = switch.kernel_packets(), "switch stopped");
    Ok(())
}

/// Number of worker threads. The default leaves processors to other programs that process packets, such as the switch's
/// neighbours.
fn workers(asked: Option<u16>, use_files: bool) -> usize {
    if use_files {
        // Merged capture files are one sequence of frames.
        return 1;
    }
    let processors = std::thread::available_parallelism().map_or(1, usize::from);
    asked.map_or((processors / 2).clamp(1, MAX_DEFAULT_WORKERS), usize::from)
}

/// The port with the capture files of `--use-files` as its device.
fn port_of_files(mut port: PortSpec) -> anyhow::Result<PortSpec> {
    let (Device::Interface(_), Some(name)) = (&port.device, port.device.interface()) else {
        return Err(PortError::Grammar {
            text: port.to_string(),
            reason: "with --use-files a port is NUMBER@NAME, for the files NAME_in.pcap and NAME_out.pcap".to_owned(),
        }
        .into());
    };
    let (input, output) = (PathBuf::from(format!("{name}_in.pcap")), PathBuf::from(format!("{name}_out.pcap")));
    ensure!(input.is_file(), "--use-files: port {port} reads {}, which does not exist", input.display());
    port.device = Device::Files { input, output };
    Ok(port)
}
