//! `dmux client --multicast`: the program of the client's socket, in the same process.

use std::io;
use std::net::IpAddr;
use std::time::Duration;

use dmux_frm::host::daemon::Daemon;
use dmux_frm::host::{State, Status};
use dmux_frm::membership::SourceFilter;
use dmux_host_base::status::{self, Json};

use crate::status_rows::{Rows, counts};

/// The name of these programs' status sockets.
pub const KIND: &str = "multicast";
/// Time for the client to send the program's last message.
const LAST_MESSAGE: Duration = Duration::from_millis(20);

pub(super) fn group(text: &str) -> Result<IpAddr, &'static str> {
    text.parse().ok().filter(IpAddr::is_multicast).ok_or("give a multicast address, such as 239.255.0.1 or ff05::2")
}

/// Runs the program of the device with this name until `stop`.
pub(super) async fn run(mut daemon: Daemon, name: String, stop: impl Future<Output = ()>) -> io::Result<()> {
    let mut requests = status::listen_as(KIND, &name);
    let mut stop = std::pin::pin!(stop);
    loop {
        tokio::select! {
            stepped = daemon.step() => stepped?,
            // The command that requested it may have ended.
            request = requests.next() => drop(request.send(Json(daemon.status()))),
            () = &mut stop => break,
        }
    }
    daemon.detach();
    tokio::time::sleep(LAST_MESSAGE).await;
    Ok(())
}

pub fn rows(status: &Status) -> Rows {
    let state = match status.state {
        State::Attached => "attached to a router",
        State::Refused => "the router refuses this host",
        State::NoRouter => "no router answers",
    };
    let mut rows = vec![
        ("multicast", format!("{state}; {} packets sent, {} received", status.sent, status.received)),
        ("sources", format!("{} and {}", status.sources.ipv4, status.sources.ipv6)),
        ("MTU", format!("{} bytes", status.mtu)),
    ];
    rows.extend(status.groups.iter().map(|(group, SourceFilter { excludes, sources })| {
        let sources = sources.iter().map(IpAddr::to_string).collect::<Vec<_>>().join(", ");
        let text = match excludes {
            false => format!("{group} from {sources}"),
            true if sources.is_empty() => group.to_string(),
            true => format!("{group} except from {sources}"),
        };
        ("group", text)
    }));
    rows.extend(counts("dropped", &status.dropped));
    rows.extend(status.problem.clone().map(|problem| ("problem", problem)));
    rows
}
