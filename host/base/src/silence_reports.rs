//! Reports that no gateway answers a daemon: when they are due, and the cause.
//!
//! A *registration address* is the address, normally anycast, at which a daemon registers with a gateway.

use std::net::{Ipv4Addr, SocketAddrV4, UdpSocket};
use std::time::Duration;

use tokio::time::Instant;

use crate::gateway_check::{Finding, GatewayCheck};

/// Silence before the first report: longer than a controller needs to fail over.
const FIRST_REPORT: Duration = Duration::from_secs(3);
/// Interval of later reports.
const REPORT_INTERVAL: Duration = Duration::from_secs(600);
/// Interval at which [`find_cause`] looks for ICMP errors.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Time without an answer, and when to report it. Pure.
#[derive(Debug, Clone, Copy)]
pub struct Silence {
    since: Duration,
    due: Duration,
}

impl Silence {
    /// Starts the measurement: an answer is pending from now on.
    pub fn new(now: Duration) -> Self {
        Self { since: now, due: now + FIRST_REPORT }
    }

    /// As [`new`](Self::new), but the first report is due after the longer interval. For a caller that reports the
    /// start of a silence by itself.
    pub fn reported(now: Duration) -> Self {
        Self { since: now, due: now + REPORT_INTERVAL }
    }

    /// The time without an answer in whole seconds, if a report is due.
    pub fn report(&mut self, now: Duration) -> Option<Duration> {
        if now < self.due {
            return None;
        }
        self.due = now + REPORT_INTERVAL;
        Some(Duration::from_secs(now.saturating_sub(self.since).as_secs()))
    }
}

/// Finds where the packets to a registration address end, by the ICMP errors for two empty datagrams: one to its port,
/// and one to a closed port. Takes a second at most.
#[doc(hidden)]
pub async fn find_cause(registration: SocketAddrV4) -> String {
    find_cause_at(registration.into()).await
}

/// The same for an address of either family.
pub async fn find_cause_at(registration: std::net::SocketAddr) -> String {
    let began = Instant::now();
    let mut check = GatewayCheck::new(registration);
    let finding = loop {
        match check.poll(began.elapsed()) {
            Some(finding) => break finding,
            None => tokio::time::sleep(POLL_INTERVAL).await,
        }
    };
    if finding == Finding::NoGateway {
        return "neither an answer nor an ICMP error comes back; check that UDP gets there and back".into();
    }
    // No problem of the path means that the closed port was refused, so something at the address answers.
    finding.path_problem(registration, "--registration").unwrap_or_else(|| {
        format!("the address is reached, but its port {} does not respond; check --registration", registration.port())
    })
}

/// Likely reason why an anycast address of the dmux network does not answer this host. Sends nothing: `connect` only
/// looks up the route.
#[deprecated = "use `find_cause`, which names one cause"]
pub fn likely_cause(to: SocketAddrV4) -> String {
    let route = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).and_then(|socket| socket.connect(to));
    match route {
        Err(error) => format!("this host has no route there ({error})"),
        Ok(()) => "check that this is the dmux network's address, that a gateway announces it, that it has a route back, and that firewalls \
                   let UDP pass both ways"
            .into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn silence_is_reported_soon_and_then_rarely() {
        let second = Duration::from_secs(1);
        let mut silence = Silence::new(10 * second);
        let reports: Vec<_> = (10..3610).filter_map(|now| silence.report(now * second)).collect();
        assert_eq!(reports, [3, 603, 1203, 1803, 2403, 3003].map(Duration::from_secs));
        assert_eq!(Silence::reported(Duration::ZERO).report(599 * second), None);
    }
}
