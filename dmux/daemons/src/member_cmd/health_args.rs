//! Options of a server's health check.

use std::net::{Ipv4Addr, SocketAddrV4, UdpSocket};
use std::ops::RangeInclusive;
use std::time::Duration;

use anyhow::{Context, anyhow};
use clap::Args;
use dmux_controller::model::{GroupAddress, Transport};
use dmux_host_member::check::{Check, HttpRequest};
use dmux_host_member::health::HealthPolicy;
use dmux_host_member::probe::Probe;
use dmux_wire::control::MemberBody;

/// Shortest and longest interval or timeout.
const TIMES: RangeInclusive<Duration> = Duration::from_millis(10)..=Duration::from_secs(3600);

#[derive(Debug, Args)]
#[command(next_help_heading = "Health check")]
pub(super) struct HealthArgs {
    /// Check of the server's health [default: the group's protocol]. `tcp`: it accepts connections. `http:/PATH` or
    /// `https:/PATH`: it responds to a GET request. `udp`: something listens on its port, or it responds to --send.
    /// `dns:NAME`: it resolves the name. `script:FILE`: the script exits with status 0. `tcp:PORT`, `udp:PORT` and
    /// `https://NAME:PORT/PATH` set another port, and the name in the request.
    #[arg(long, value_name = "CHECK", conflicts_with = "unchecked")]
    check: Option<String>,
    /// Request to send in a check by tcp or udp, with \r, \n, \0 and \x7f for other bytes.
    #[arg(long, value_name = "TEXT", conflicts_with = "unchecked")]
    send: Option<String>,
    /// Part of the response to --send; for http and https the accepted statuses, such as 200 or 200-299,401 [default:
    /// 200-399].
    #[arg(long, value_name = "TEXT", conflicts_with = "unchecked")]
    expect: Option<String>,
    /// Part of the body that a check by http or https expects.
    #[arg(long, value_name = "TEXT", conflicts_with = "unchecked")]
    expect_body: Option<String>,
    /// Time between the starts of two checks, such as 500ms, 2s or 1m.
    #[arg(long, alias = "inter", value_name = "TIME", default_value = "750ms", value_parser = time)]
    interval: Duration,
    /// Time after which a check has failed.
    #[arg(long, value_name = "TIME", default_value = "1s", value_parser = time)]
    timeout: Duration,
    /// Consecutive failed checks after which the server gets no new flows. Its connections continue.
    #[arg(long, alias = "unhealthy-threshold", value_name = "N", default_value_t = 3,
        value_parser = clap::value_parser!(u32).range(1..=1000))]
    fall: u32,
    /// Consecutive successful checks after which it gets new flows again.
    #[arg(long, alias = "healthy-threshold", value_name = "N", default_value_t = 2,
        value_parser = clap::value_parser!(u32).range(1..=1000))]
    rise: u32,
    /// Disable all checks, also those by the gateway.
    #[arg(long = "no-health-check", alias = "unchecked")]
    unchecked: bool,
}

/// Parses a number with a unit.
fn time(text: &str) -> Result<Duration, String> {
    let time = dmux_wire::units::parse_time(text).ok().filter(|time| TIMES.contains(time));
    time.ok_or_else(|| "give a time with its unit from 10ms to 60m, such as 500ms, 2s or 1m".into())
}

impl HealthArgs {
    /// The request for the gateway's checks: empty for TCP, a question for UDP. `None` if there can be none.
    pub(super) fn gateway_check(&self, group: GroupAddress) -> Option<Vec<u8>> {
        match group.transport {
            _ if self.unchecked => None,
            Transport::Tcp => Some(Vec::new()),
            Transport::Udp => {
                self.check(group).ok()?.udp_question().filter(|asked| asked.len() <= MemberBody::MAX_QUESTION)
            }
        }
    }

    fn check(&self, group: GroupAddress) -> anyhow::Result<Check> {
        let default = if group.transport == Transport::Udp { "udp" } else { "tcp" };
        let check = self.check.as_deref().unwrap_or(default);
        Check::parse(check, self.send.as_deref(), self.expect.as_deref()).context("--check")
    }

    /// The check, unless it is disabled. Fails if it cannot work. With `is_direct` it asks the group's address on this
    /// host, as clients do.
    pub(super) fn probe(
        &self,
        group: GroupAddress,
        server: SocketAddrV4,
        is_direct: bool,
    ) -> anyhow::Result<Option<(Probe, HealthPolicy)>> {
        if self.unchecked {
            return Ok(None);
        }
        let check = self.check(group)?;
        let policy = HealthPolicy {
            interval: self.interval,
            fall: self.fall,
            rise: self.rise,
            refusal_ends_flows: group.transport == Transport::Udp && matches!(check, Check::Udp { port: None, .. }),
            is_local: is_local(*server.ip()),
        };
        // Another port is for checks only, and need not be open at the group's address.
        let has_own_port = matches!(
            &check,
            Check::Tcp { port: Some(_), .. }
                | Check::Udp { port: Some(_), .. }
                | Check::Http(HttpRequest { port: Some(_), .. })
        );
        let asked =
            if is_direct && !has_own_port { SocketAddrV4::new(*group.address.ip(), server.port()) } else { server };
        let mut probe = Probe::new(check, asked, self.timeout).map_err(|why| anyhow!("--check: {why}"))?;
        if let Some(text) = &self.expect_body {
            probe = probe.expect_body(text)?;
        }
        Ok(Some((probe, policy)))
    }
}

/// Whether this host has the address.
fn is_local(address: Ipv4Addr) -> bool {
    UdpSocket::bind((address, 0)).is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_time_has_a_unit_and_bounds() {
        let millis = ["10ms", "750ms", "2s", "1h"].map(|text| time(text).unwrap().as_millis());
        assert_eq!(millis, [10, 750, 2_000, 3_600_000]);
        for text in ["", "s", "2", "9ms", "61m", "-1s", "99999999999s"] {
            assert!(time(text).unwrap_err().contains("500ms"), "{text}");
        }
    }
}
