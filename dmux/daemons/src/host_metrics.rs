//! The metrics of clients, routers and i3 hosts. They come from the daemon's status, so both agree.

use std::net::SocketAddr;

use anyhow::Context;
use clap::Args;
use dmux_host_base::status::query_as;
use dmux_metrics::{Text, build_info};
use serde_json::Value;
use tokio::net::TcpListener;

/// The end of a metric's name, its help, and its value in a status. A status has those for which it has a value.
type Metric = (&'static str, &'static str, fn(&Value) -> Option<f64>);

const METRICS: &[Metric] = &[
    ("connected", "1 while a router answers.", |status| {
        Some((!status["silent"].as_bool()? && status["last_answer_ms"].is_number()).into())
    }),
    ("problem", "1 while the status names a problem.", |status| Some(status.get("problem")?.is_string().into())),
    ("round_trip_seconds", "Smoothed round trip to the router.", |status| {
        Some(status["smoothed_rtt_ms"].as_f64()? / 1000.0)
    }),
    ("registrations", "Protocols that are registered.", |status| {
        count(&status["registrations"], |each| !each["gateway"].is_null())
    }),
    ("sessions", "Sessions with other routers.", |status| {
        count(status.get("neighbours").or(status.get("servers"))?, |each| each["state"] == "established")
    }),
    ("hosts", "Attached hosts.", |status| status["hosts"].as_f64()),
    ("groups", "Groups with members.", |status| status["groups"].as_f64().or(count(&status["groups"], |_| true))),
    ("triggers", "Stored triggers.", |status| status["triggers"].as_f64()),
    ("received_packets_total", "Packets from the tunnel.", |status| {
        first(status, &["received", "delivered", "from_hosts"])
    }),
    ("sent_packets_total", "Packets into the tunnel.", |status| first(status, &["sent", "returned", "to_hosts"])),
    ("open_connections", "Connections that are carried now.", |status| status["open"].as_f64()),
    ("connections_total", "Connections that have begun.", |status| status["connections"].as_f64()),
    ("failed_connections_total", "Connections that have ended with a reset.", |status| status["failed"].as_f64()),
];

fn count(list: &Value, counts: fn(&&Value) -> bool) -> Option<f64> {
    Some(list.as_array()?.iter().filter(counts).count() as f64)
}

fn first(status: &Value, keys: &[&str]) -> Option<f64> {
    keys.iter().find_map(|key| status[key].as_f64())
}

// Without a doc comment, so that the help is that of the command.
#[derive(Debug, Clone, PartialEq, Eq, Args)]
pub struct MetricsArgs {
    /// Serve Prometheus metrics at this address, such as 127.0.0.1:9560.
    #[arg(long, value_name = "ADDRESS:PORT", value_parser = dmux_cli::input::socket_address)]
    metrics: Option<SocketAddr>,
}

impl MetricsArgs {
    /// Serves the metrics of the status sockets with these kinds and names.
    pub(crate) async fn serve(&self, sockets: &[(&str, &str)]) -> anyhow::Result<()> {
        let Some(address) = self.metrics else { return Ok(()) };
        let listener =
            TcpListener::bind(address).await.with_context(|| format!("--metrics {address}: cannot be bound"))?;
        let sockets: Vec<_> = sockets.iter().map(|&(kind, name)| (kind.to_owned(), name.to_owned())).collect();
        tokio::spawn(dmux_metrics::serve_async(listener, move || render(sockets.clone())));
        Ok(())
    }
}

async fn render(sockets: Vec<(String, String)>) -> String {
    let mut text = Text::default();
    build_info::write(&mut text);
    for (kind, name) in sockets {
        let status: Value = query_as(&kind, &name).await.unwrap_or_default();
        for (metric, help, value) in METRICS {
            if let Some(value) = value(&status) {
                text.family(&format!("dmux_{kind}_{metric}"), help).sample(&[], value);
            }
        }
        if let Some(dropped) = status["dropped"].as_object() {
            let name = format!("dmux_{kind}_dropped_packets_total");
            let mut family = text.family(&name, "Dropped packets and requests.");
            dropped.iter().for_each(|(reason, count)| family.sample(&[("reason", reason)], count));
        }
    }
    text.finish()
}
