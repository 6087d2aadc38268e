//! `dmux endpoint status`, and the state that a running endpoint keeps for it.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use dmux_cli::api_client::Format;
use dmux_host_access::interface::InterfaceFault;
use dmux_host_access::multipoint::Channel;
use dmux_host_access::{Event, shown};
use dmux_host_base::status::{self, Status};
use dmux_host_endpoint::sockets::SocketsEvent;
use dmux_wire::Rate;
use dmux_wire::metalink::MetanetId;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use super::{EndpointArgs, printable, text};
use crate::status_rows::{self, Rows, age};

const NO_GATEWAY: &str = "no gateway answers; check that this is an access LAN, and that the gateway's controller runs";
const NO_MULTIPOINT: &str = "the metanet is not on the multipoint VLAN; `dmux metanet create --multipoint` adds it";

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
struct EndpointStatus {
    /// The interface or link on the access LAN.
    port: Option<String>,
    /// Service address of the tunnel.
    tunnel: Option<String>,
    /// The gateway to which the endpoint is attached.
    gateway: Option<u16>,
    /// Reason why it is not attached.
    problem: Option<String>,
    metanets: BTreeMap<String, MetanetStatus>,
}

impl Status for EndpointStatus {}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
struct MetanetStatus {
    metalink: Option<MetalinkStatus>,
    /// The channel of `--multipoint`, which takes the place of a metalink.
    #[serde(skip_serializing_if = "Option::is_none")]
    multipoint: Option<MultipointStatus>,
    /// Name of the protocol that a control daemon has registered.
    protocol: Option<String>,
    /// Reason why there is no metalink.
    problem: Option<String>,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
struct MetalinkStatus {
    mli: u32,
    /// In bit/s.
    rate: u64,
    /// Rest of the lease.
    lease_ms: u64,
    /// It does not answer.
    silent: bool,
    #[serde(skip)]
    end: Option<Instant>,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
struct MultipointStatus {
    vid: u16,
    mli: u32,
}

/// Collects the status of an endpoint.
#[derive(Debug, Clone, Default)]
pub(super) struct EndpointMonitor(Arc<Mutex<EndpointStatus>>);

impl EndpointMonitor {
    /// Answers `dmux endpoint status` from now on.
    pub fn start(args: &EndpointArgs) -> Self {
        let port = args.interface.clone().or_else(|| args.link.map(|link| link.to_string()));
        let monitor = Self(Arc::new(Mutex::new(EndpointStatus {
            problem: port.as_ref().map(|_| NO_GATEWAY.into()),
            port,
            tunnel: args.tunnel.map(|service| service.to_string()),
            gateway: None,
            metanets: args.connect.iter().map(|connect| (shown(connect.0.metanet), MetanetStatus::default())).collect(),
        })));
        // Several endpoints may use one interface, with other MAC addresses.
        let mut requests = status::listen_as("endpoint", &std::process::id().to_string());
        let shared = monitor.clone();
        let interface = args.interface.clone();
        tokio::spawn(async move {
            loop {
                let request = requests.next().await;
                let mut status = shared.status();
                if let Some(fault) = interface.as_deref().and_then(InterfaceFault::of) {
                    status.problem = Some(fault.to_string());
                }

                // The command that requested it may have ended.
                let _ = request.send(status);
            }
        });
        monitor
    }

    fn status(&self) -> EndpointStatus {
        let mut status = self.0.lock().clone();
        for metalink in status.metanets.values_mut().filter_map(|metanet| metanet.metalink.as_mut()) {
            let rest = metalink.end.map(|end| end.saturating_duration_since(Instant::now())).unwrap_or_default();
            metalink.lease_ms = u64::try_from(rest.as_millis()).unwrap_or(u64::MAX);
        }
        status
    }

    fn change(&self, metanet: MetanetId, change: impl FnOnce(&mut MetanetStatus)) {
        change(self.0.lock().metanets.entry(shown(metanet)).or_default());
    }

    fn set_gateway(&self, gateway: Result<u16, String>) {
        let mut status = self.0.lock();
        status.gateway = gateway.as_ref().ok().copied();
        status.problem = gateway.err();
    }

    pub fn on(&self, now: Duration, event: &Event) {
        match event {
            Event::Found(_) => {}
            Event::Attached { gateway } => self.set_gateway(Ok(gateway.0)),
            Event::Lost => self.set_gateway(Err(NO_GATEWAY.into())),
            Event::NoCertificate | Event::Refused { metanet: None, .. } => self.set_gateway(Err(text(now, event))),
            Event::Connected(held) | Event::Adjusted(held) | Event::Renewed(held) => {
                self.change(held.metanet, |status| {
                    let silent = status.metalink.as_ref().is_some_and(|old| old.mli == held.mli && old.silent);
                    let end = Instant::now().checked_add(held.until.saturating_sub(now));
                    status.metalink = Some(MetalinkStatus { mli: held.mli, rate: held.rate, lease_ms: 0, silent, end });
                    status.problem = None;
                })
            }
            Event::Gone { held, why } => self.change(held.metanet, |status| {
                status.metalink = None;
                status.problem = Some(format!("its metalink has ended: {why}"));
            }),
            Event::Pending { metanet, .. } => {
                self.change(*metanet, |status| status.problem = Some("its owner has not decided yet".into()));
            }
            Event::Refused { metanet: Some(metanet), code, text, .. } => {
                let why = if text.is_empty() { format!("{code:?}") } else { text.clone() };
                self.change(*metanet, |status| status.problem = Some(format!("refused: {why}")));
            }
        }
    }

    pub fn set_silent(&self, metanet: MetanetId, is_silent: bool) {
        self.change(metanet, |status| status.metalink.iter_mut().for_each(|metalink| metalink.silent = is_silent));
    }

    /// Records the gateway's offer to an endpoint with `--multipoint`, which never attaches.
    pub fn set_multipoint(&self, metanet: MetanetId, channel: Option<Channel>) {
        self.0.lock().problem = None;
        self.change(metanet, |status| {
            status.multipoint = channel.map(|Channel { vid, mli, .. }| MultipointStatus { vid, mli });
            status.problem = match channel {
                Some(_) => None,
                None => Some(NO_MULTIPOINT.into()),
            };
        });
    }

    pub fn on_sockets(&self, event: &SocketsEvent) {
        match event {
            SocketsEvent::Registered { metanet, name, .. } => {
                self.change(*metanet, |status| status.protocol = Some(name.clone()));
            }
            SocketsEvent::Unregistered { metanet, .. } => {
                let mut status = self.0.lock();
                status.metanets.entry(shown(*metanet)).or_default().protocol = None;
                // Control daemons may register any number of metanets in turn.
                status.metanets.retain(|name, metanet_status| {
                    *name != shown(*metanet) || *metanet_status != MetanetStatus::default()
                });
            }
            _ => {}
        }
    }
}

/// Runs `dmux endpoint status`.
pub(super) async fn show(format: Format) -> anyhow::Result<()> {
    status_rows::show_all("endpoint", format, rows).await
}

fn rows(status: &EndpointStatus) -> Rows {
    let mut rows = vec![("endpoint", status.port.clone().unwrap_or_else(|| "without an access LAN".into()))];
    rows.extend(status.gateway.map(|gateway| ("gateway", gateway.to_string())));
    rows.extend(status.problem.clone().map(|problem| ("problem", problem)));
    rows.extend(status.tunnel.clone().map(|service| ("tunnel", service)));
    let fallback = if status.tunnel.is_some() { "packets use the tunnel" } else { "packets are lost" };
    for (name, metanet) in &status.metanets {
        let protocol = metanet.protocol.as_ref().map(|protocol| format!(" ({protocol})")).unwrap_or_default();
        let path = match &metanet.metalink {
            Some(MetalinkStatus { mli, silent: true, .. }) => format!("metalink {mli} does not answer; {fallback}"),
            Some(MetalinkStatus { mli, rate, lease_ms, .. }) => {
                format!("metalink {mli}, {}, leased for {}", Rate(*rate), age(*lease_ms))
            }
            None => match metanet.multipoint {
                Some(MultipointStatus { vid, mli }) => format!("multipoint VLAN {vid}, shared MLI {mli}"),
                None => format!("no metalink; {fallback}"),
            },
        };
        rows.push(("metanet", format!("{name}{protocol}: {path}")));
        rows.extend(metanet.problem.clone().map(|problem| ("problem", problem)));
    }
    rows.into_iter().map(|(label, value)| (label, printable(&value))).collect()
}

#[cfg(test)]
mod tests {
    use dmux_host_access::ActiveMetalink;
    use dmux_wire::metalink::Lease;
    use dmux_wire::{GatewayId, ProtocolId, ProviderId};

    use super::*;

    #[test]
    fn the_status_follows_a_metalink_that_falls_silent() {
        let monitor = EndpointMonitor::default();
        let shown = || status_rows::text(&rows(&monitor.status()));
        let metanet = MetanetId { protocol: ProtocolId(253), provider: ProviderId::ANY };
        let until = Duration::from_secs(5430);
        let held = ActiveMetalink { metanet, mli: 3, rate: 15_000_000, lease: Lease::Long, until, yields: false };
        monitor.on(Duration::ZERO, &Event::Attached { gateway: GatewayId(2) });
        monitor.on(Duration::ZERO, &Event::Connected(held));
        assert!(
            shown().contains("gateway     2\nmetanet     253: metalink 3, 15 Mbit/s, leased for 1 h"),
            "{}",
            shown()
        );
        monitor.set_silent(metanet, true);
        monitor.on(Duration::ZERO, &Event::Renewed(held));
        monitor.on(Duration::ZERO, &Event::Lost);
        assert!(shown().contains(NO_GATEWAY) && shown().ends_with("metalink 3 does not answer; packets are lost"));
    }
}
