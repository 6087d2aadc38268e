//! `dmux dashboard`: a web server on the operator's machine that shows the cluster (docs/guide/dashboard.md).
//!
//! ```text
//!   browser ─▶ server ─▶ guard ─▶ map, table ◀─ cache ◀─ listing ◀──┐
//!   (dmux/dashboard/pages)             charts ◀─ history ◀─┘, prometheus ├─ a controller's API
//!                                 events, trace ◀───────────────────┤
//!                                 changes ─▶ `dmux …` ──────────────┘
//! ```

mod cache;
mod changes;
mod charts;
mod events;
mod guard;
mod history;
mod machines;
mod map;
mod pages;
mod prometheus;
mod requests;
mod server;
mod table;
mod trace;

use std::io::ErrorKind;
use std::net::Ipv4Addr;
use std::process::Stdio;
use std::sync::Arc;

use anyhow::{Context, ensure};
use clap::Args;
use tokio::net::TcpListener;

use crate::api_client::ApiArgs;
use crate::output::{print_line, print_warning};
use guard::Guard;
use prometheus::Prometheus;
use requests::Dashboard;

/// Default port. It is the same on all machines, so that a link opens in a colleague's own dashboard.
const DEFAULT_PORT: u16 = 51780;

/// Show the network in a browser: a map, traces of packets, lists with charts, and changes.
///
/// The pages are served on 127.0.0.1, with the context and certificate of the command line, until Ctrl-C.
#[derive(Debug, Args)]
pub struct DashboardArgs {
    #[command(flatten)]
    api: ApiArgs,
    /// TCP port on 127.0.0.1; 0 for any free one [default: 51780, or a free one if that is in use].
    #[arg(long)]
    port: Option<u16>,
    /// Only print the address; do not open a browser.
    #[arg(long)]
    no_browser: bool,
    /// A Prometheus server that scrapes the cluster, for charts of more than the last hour:
    /// http[s]://[USER:PASSWORD@]HOST[:PORT][/PATH].
    #[arg(long, env = "DMUX_PROMETHEUS", value_name = "URL", hide_env_values = true)]
    prometheus: Option<String>,
}

impl DashboardArgs {
    /// The defaults, for one controller.
    pub fn at(api: String) -> Self {
        Self { api: ApiArgs::at(api), port: None, no_browser: false, prometheus: None }
    }
}

/// Runs `dmux dashboard` until SIGTERM or SIGINT.
pub async fn run(args: DashboardArgs) -> anyhow::Result<()> {
    let stop = crate::signals::terminated().context("signals cannot be waited for")?;
    ensure!(!args.api.is_dry_run(), "omit --dry-run: the dashboard shows a dry run before each change");
    // Not parsed by clap, whose errors would repeat a password.
    let prometheus = args.prometheus.as_deref().map(Prometheus::new).transpose().context("--prometheus")?;
    let api = args.api.pinned()?;
    api.connect().await?;
    let listener = listen(args.port).await?;
    let address = format!("http://{}/", listener.local_addr()?);
    let guard = Guard::new();
    print_line(format_args!("dashboard of {}, until Ctrl-C: {address}#token={}", api.address(), guard.token()))?;
    if !args.no_browser
        && let Some(browser) = browser()
    {
        tokio::spawn(open(browser, format!("{address}#ticket={}", guard.issue_ticket())));
    }
    let dashboard = Arc::new(Dashboard::new(api, prometheus));
    tokio::select! {
        () = server::serve(listener, guard, dashboard.clone()) => {}
        () = dashboard.follow() => {}
        () = stop => {}
    }
    Ok(())
}

async fn listen(port: Option<u16>) -> anyhow::Result<TcpListener> {
    let bind = |port| TcpListener::bind((Ipv4Addr::LOCALHOST, port));
    let wanted = port.unwrap_or(DEFAULT_PORT);
    match bind(wanted).await {
        Err(error) if port.is_none() && error.kind() == ErrorKind::AddrInUse => bind(0).await,
        bound => bound,
    }
    .with_context(|| format!("port {wanted} of 127.0.0.1 cannot be used; give another one with --port"))
}

/// The program that opens an address. `None` without a desktop.
fn browser() -> Option<String> {
    let variable = |name| std::env::var(name).ok().filter(|value| !value.is_empty());
    variable("BROWSER").or_else(|| variable("DISPLAY").or(variable("WAYLAND_DISPLAY")).map(|_| "xdg-open".into()))
}

async fn open(browser: String, address: String) {
    let mut command = tokio::process::Command::new(&browser);
    // A process group of its own, so that Ctrl-C does not end the browser.
    command.arg(address).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()).process_group(0);
    let fault = match command.status().await {
        Ok(status) if status.success() => return,
        Ok(status) => status.to_string(),
        Err(error) => error.to_string(),
    };
    print_warning(format_args!("{browser}: {fault}; open the address in a browser"));
}
