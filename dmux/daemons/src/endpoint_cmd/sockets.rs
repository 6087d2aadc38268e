//! `dmux endpoint --sockets`: sockets of metanets' protocols for the programs of this host.

use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind;
use std::path::PathBuf;

use anyhow::{Context, ensure};
use clap::Args;
use dmux_cli::api_client::Format;
use dmux_cli::output::print_warning;
use dmux_cli::{signals, systemd};
use dmux_host_access::{AccessPort, Event, shown};
use dmux_host_endpoint::sockets::{
    AccessLan, CONTROL_PRIORITY, DEFAULT_DAEMON_GROUP, Metalink, MetalinkTracker, PacketCounters, SocketService,
    SocketsConfig, SocketsError, SocketsEvent,
};
use dmux_wire::metalink::MetanetId;
use dmux_wire::{MacAddr, Rate};
use serde_json::json;
use tokio::task::JoinHandle;

use super::{EndpointArgs, EndpointMonitor, say};

#[derive(Debug, Args)]
#[command(next_help_heading = "Sockets")]
pub(super) struct SocketsArgs {
    /// Offer sockets to applications, for each protocol that a control daemon registers at this Unix socket [default:
    /// /run/dmux-endpoint/sockets]. Requires root and Linux 6.6. With --tunnel alone, no access LAN is needed.
    #[arg(
        long, value_name = "PATH", num_args = 0..=1, default_missing_value = dmux_metanet::DEFAULT_PATH,
        conflicts_with_all = ["link", "carry"],
    )]
    sockets: Option<PathBuf>,
    /// Group whose members may register protocols, besides root.
    #[arg(long, value_name = "GROUP", requires = "sockets", default_value = DEFAULT_DAEMON_GROUP)]
    daemon_group: String,
    /// Group whose members may open sockets, besides root [default: all users may].
    #[arg(long, value_name = "GROUP", requires = "sockets")]
    socket_group: Option<String>,
    /// Rate of the access link, such as 100M, if it is below the interface's. Legacy traffic gets what the metalinks
    /// leave of it.
    #[arg(long, value_name = "RATE", requires = "sockets", requires = "connect")]
    link_rate: Option<Rate>,
}

impl SocketsArgs {
    pub(super) fn are_enabled(&self) -> bool {
        self.sockets.is_some()
    }
}

/// The running service.
pub(super) struct Sockets {
    service: SocketService,
    tracker: MetalinkTracker,
    metalinks: BTreeMap<MetanetId, Metalink>,
    /// Metanets whose packets use the tunnel, because their metalinks do not answer.
    silent: BTreeSet<MetanetId>,
    printer: JoinHandle<()>,
}

impl Sockets {
    /// Starts the service on an access LAN, if it is enabled.
    pub(super) fn start_on(
        args: &EndpointArgs,
        port: &AccessPort,
        mac: MacAddr,
        monitor: &EndpointMonitor,
    ) -> anyhow::Result<Option<Self>> {
        let (true, Some(name), AccessPort::Interface(interface)) = (args.sockets.are_enabled(), &args.interface, port)
        else {
            return Ok(None);
        };
        let link_rate = args.sockets.link_rate.map(|Rate(rate)| rate);
        let requested = args.connect.iter().fold(0, |sum, connect| connect.0.rate.saturating_add(sum));
        ensure!(
            link_rate.is_none_or(|link| requested <= link),
            "--link-rate: the metalinks of --connect need {}; lower their rates",
            Rate(requested)
        );
        let metanets = args.connect.iter().map(|connect| connect.0.metanet).collect();
        let sockets =
            Self::start(args, Some(AccessLan { interface: name.clone(), mac, metanets, link_rate }), monitor.clone())?;
        interface.restrict_to_control_messages(CONTROL_PRIORITY).context("--interface")?;
        Ok(Some(sockets))
    }

    fn start(args: &EndpointArgs, access_lan: Option<AccessLan>, monitor: EndpointMonitor) -> anyhow::Result<Self> {
        let mut config = SocketsConfig::new(args.sockets.sockets.clone().unwrap_or_default());
        (config.access_lan, config.tunnel) = (access_lan, args.tunnel);
        (config.daemon_group, config.socket_group) =
            (args.sockets.daemon_group.clone(), args.sockets.socket_group.clone());
        config.waits_for_interface = true;
        let (path, format) = (config.path.display().to_string(), args.output);
        let (service, mut events) = SocketService::start(config).map_err(start_error)?;
        say(&match format {
            Format::Table => format!("listening for applications and control daemons at {path}"),
            Format::Json => json!({ "event": "listening", "path": path }).to_string(),
        });
        let printer = tokio::spawn(async move {
            while let Some(event) = events.recv().await {
                monitor.on_sockets(&event);
                line(&event, format).inspect(|line| say(line));
            }
        });
        Ok(Self {
            service,
            tracker: MetalinkTracker::default(),
            metalinks: BTreeMap::new(),
            silent: BTreeSet::new(),
            printer,
        })
    }

    pub(super) fn on(&mut self, event: &Event) {
        if let Event::Gone { held, .. } = event {
            self.silent.remove(&held.metanet);
        }
        self.metalinks = self.tracker.on(event);
        self.update();
    }

    pub(super) fn set_silent(&mut self, metanet: MetanetId, is_silent: bool) {
        if is_silent {
            self.silent.insert(metanet);
        } else {
            self.silent.remove(&metanet);
        }
        self.update();
    }

    pub(super) fn set_interface(&self, index: i32, mac: MacAddr) {
        if let Err(error) = self.service.set_interface(index, mac) {
            print_warning(format_args!("sockets cannot use metalinks: {error}; then plug the interface in again"));
        }
    }

    fn update(&self) {
        let mut usable = self.metalinks.clone();
        usable.retain(|metanet, _| !self.silent.contains(metanet));
        self.service.set_metalinks(usable);
    }

    /// Ends all sockets, and waits until devices and queues are removed.
    pub(super) async fn stop(self) {
        drop(self.service);
        let _ = self.printer.await;
    }
}

fn start_error(error: SocketsError) -> anyhow::Error {
    match &error {
        // EINVAL is the answer of a kernel without tcx.
        SocketsError::Kernel(cause) if matches!(cause.kind(), ErrorKind::InvalidInput | ErrorKind::Unsupported) => {
            anyhow::Error::new(error).context(systemd::Unsupported("--sockets"))
        }
        _ => anyhow::Error::new(error).context("--sockets"),
    }
}

/// Runs the service without an access LAN, until SIGTERM or SIGINT.
pub(super) async fn run_through_tunnel(args: &EndpointArgs, monitor: &EndpointMonitor) -> anyhow::Result<()> {
    ensure!(args.interface.is_none(), "--sockets: give --connect for each metanet on this --interface");
    ensure!(args.tunnel.is_some(), "--sockets: give --interface and --connect for metalinks, or --tunnel, or both");
    let terminated = signals::terminated().context("signals cannot be waited for")?;
    let sockets = Sockets::start(args, None, monitor.clone())?;
    systemd::notify_ready();
    terminated.await;
    sockets.stop().await;
    Ok(())
}

fn line(event: &SocketsEvent, format: Format) -> Option<String> {
    let (text, value) = match event {
        SocketsEvent::Registered { metanet, name, daemon } => (
            format!("metanet {}: process {} of user {} has registered {name}", shown(*metanet), daemon.pid, daemon.uid),
            json!({ "event": "registered", "metanet": shown(*metanet), "name": name, "pid": daemon.pid, "uid": daemon.uid }),
        ),
        SocketsEvent::Unregistered { metanet, name, sockets, counters } => {
            let PacketCounters { sent, received, tunnelled, rejected, dropped, .. } = counters;
            let text = format!(
                "metanet {}: {name} has ended (open sockets: {sockets}): {sent} packets sent, {received} received, \
                 {tunnelled} tunnelled, {rejected} rejected, {dropped} dropped",
                shown(*metanet)
            );
            let value = json!({
                "event": "unregistered", "metanet": shown(*metanet), "name": name, "sockets": sockets, "sent": sent,
                "received": received, "tunnelled": tunnelled, "rejected": rejected, "dropped": dropped,
            });
            (text, value)
        }
        _ => return None,
    };
    Some(match format {
        Format::Table => text,
        Format::Json => value.to_string(),
    })
}
