//! `dmux endpoint --multipoint`.

use std::cell::Cell;

use anyhow::Context;
use dmux_cli::api_client::Format;
use dmux_cli::{signals, systemd};
use dmux_host_access::multipoint::{self, Channel};
use dmux_host_access::shown;
use dmux_host_base::link::FrameLink;
use serde_json::json;

use super::status::EndpointMonitor;
use super::{Carry, EndpointArgs, report_missing_gateway, say};

/// Runs until SIGTERM or SIGINT.
pub(super) async fn run(args: &EndpointArgs, Carry { metanet, link }: Carry) -> anyhow::Result<()> {
    let program = FrameLink::open(link).context("--multipoint")?;
    let (port, mac) = args.port()?;
    let stop = signals::terminated().context("signals cannot be waited for")?;
    let monitor = EndpointMonitor::start(args);
    let has_gateway = Cell::new(false);
    let carried = multipoint::run(port, mac, metanet, program, |channel| {
        has_gateway.set(true);
        monitor.set_multipoint(metanet, channel);
        say(&line(&shown(metanet), channel, args.output));
    });

    systemd::notify_ready();
    tokio::select! {
        () = stop => Ok(()),
        () = report_missing_gateway(&has_gateway, args.interface.as_deref()) => Ok(()),
        failed = carried => failed.map(drop).context("the access LAN failed; start the endpoint again"),
    }
}

fn line(metanet: &str, channel: Option<Channel>, format: Format) -> String {
    match (format, channel) {
        (Format::Table, Some(Channel { vid, mli, mtu, .. })) => {
            format!("metanet {metanet}: multipoint VLAN {vid}, shared MLI {mli}, packets up to {mtu} bytes")
        }
        (Format::Table, None) => format!(
            "metanet {metanet}: not on the multipoint VLAN; `dmux metanet create {metanet} --multipoint` adds it"
        ),
        (Format::Json, Some(Channel { vid, mli, mtu, .. })) => {
            json!({ "event": "multipoint", "metanet": metanet, "vid": vid, "mli": mli, "mtu": mtu }).to_string()
        }
        (Format::Json, None) => json!({ "event": "no_multipoint", "metanet": metanet }).to_string(),
    }
}
