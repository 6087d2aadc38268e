//! Warnings about two machines that count as one client, because they are copies with the same /etc/machine-id. Each
//! takes the return path from the other, so both lose packets.
//!
//! `clients.rs` detects such a pair, the first hop adds its report here, and the TUN sink logs it.

use std::fmt;
use std::net::Ipv6Addr;
use std::time::Duration;

use dmux_host_encryption::session_at;
use dmux_wire::Origin;

/// Minimum time between two reports, because forged packets can cause them.
const REPORT_INTERVAL: Duration = Duration::from_secs(60);

/// A client whose return path alternates between two origins.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DuplicateClient {
    /// The client's /64 prefix.
    pub prefix: Ipv6Addr,
    /// The present origin and the previous one.
    pub origins: [Origin; 2],
}

impl fmt::Display for DuplicateClient {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [first, second] = self.origins.map(describe);
        write!(
            f,
            "{first} and {second} take client prefix {}/64 from each other and lose packets: probably two machines have \
             the same /etc/machine-id, as copied images do; on one, run `rm -f /etc/machine-id \
             /var/lib/dbus/machine-id; systemd-machine-id-setup`, and restart `dmux client`",
            self.prefix
        )
    }
}

/// An origin in the words of the log.
fn describe(origin: Origin) -> String {
    // The made-up origin of a session has the form of a metalink.
    if let Some(session) = session_at(&origin) {
        return format!("encrypted session {session}");
    }
    match origin {
        Origin::Client { address, port, .. } => format!("{address}:{port}"),
        Origin::Metalink { mli, gateway } => format!("metalink {mli} of gateway {gateway}"),
    }
}

/// Reports that are not logged yet.
#[derive(Debug, Default)]
pub(super) struct DuplicateReports {
    pending: Vec<DuplicateClient>,
    last: Option<Duration>,
}

impl DuplicateReports {
    /// Adds a report, unless there was one recently. Returns whether it was added.
    pub(super) fn add(&mut self, now: Duration, duplicate: DuplicateClient) -> bool {
        if self.last.is_some_and(|last| now.saturating_sub(last) < REPORT_INTERVAL) {
            return false;
        }
        self.last = Some(now);
        self.pending.push(duplicate);
        true
    }

    /// The reports since the last call.
    pub(super) fn take(&mut self) -> Vec<DuplicateClient> {
        std::mem::take(&mut self.pending)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_report_names_both_machines_and_the_remedy() {
        let origin =
            |port| Origin::Client { address: [192, 0, 2, 7].into(), port, service: dmux_wire::ServiceIndex(1) };
        let prefix = Ipv6Addr::new(0x2001, 0xdb8, 7, 9, 0, 0, 0, 0);
        let text = DuplicateClient { prefix, origins: [origin(1000), origin(2000)] }.to_string();
        assert!(text.starts_with("192.0.2.7:1000 and 192.0.2.7:2000 take client prefix 2001:db8:7:9::/64"), "{text}");
        assert!(text.contains("systemd-machine-id-setup"), "{text}");
    }
}
