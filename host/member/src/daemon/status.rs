//! The state of a server's memberships: a line in the log for each change, and a socket at which the agent asks for it.
//!
//! A server has one *membership* of its anycast group at each gateway. The *agent* is `dmux agent` on the same machine.

use std::io;
use std::net::SocketAddrV4;

use dmux_host_base::status::{Json, StatusRequests, listen_as, query_as};
use serde::{Deserialize, Serialize};

use super::Server;

/// The kind of daemon in the name of the socket.
const KIND: &str = "member";

/// State of a server's membership, with the reason.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Status {
    Member,
    /// Its health checks fail, and connections may continue.
    Draining(String),
    /// No health check has succeeded yet.
    Waiting(String),
    /// It has left, because its flows cannot continue.
    Gone(String),
    /// A gateway refuses it.
    Refused(String),
    /// No gateway can make it a member now.
    Unreachable(String),
}

/// One of a server's memberships.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MembershipStatus {
    /// The address at which the server joins; `None` if it joins by a controller's API.
    pub registration: Option<SocketAddrV4>,
    /// `None` before the first health check or answer.
    pub status: Option<Status>,
}

fn socket_name(group: &str, server: SocketAddrV4) -> String {
    format!("{group}@{server}")
}

/// The daemon's end of [`memberships`].
pub(super) fn listen(server: &Server) -> StatusRequests<Json<Vec<MembershipStatus>>> {
    listen_as(KIND, &socket_name(&server.group_name, server.config.member))
}

/// The memberships of the daemon on this machine that keeps `server` in a group, given as `ADDRESS:PORT/PROTOCOL`.
///
/// The daemon answers with what it has last heard from the gateways, and then renews its leases.
pub async fn memberships(group: &str, server: SocketAddrV4) -> io::Result<Vec<MembershipStatus>> {
    query_as(KIND, &socket_name(group, server)).await
}

/// Words the log's lines about one membership, and leaves out repetitions. No IO.
#[derive(Debug)]
pub(super) struct StatusLog {
    server: SocketAddrV4,
    /// The group, with the gateway if the server joins at several.
    group: String,
    /// Its flows move to other members while checks fail.
    closes_flows: bool,
    last: Option<Status>,
}

impl StatusLog {
    pub(super) fn new(server: SocketAddrV4, group: String, closes_flows: bool) -> Self {
        Self { server, group, closes_flows, last: None }
    }

    /// Whether any status has had a line.
    pub(super) fn has_reported(&self) -> bool {
        self.last.is_some()
    }

    /// Records a status, and returns its line if it is new. A new reason why the gateway is unreachable does not count,
    /// because such reasons vary.
    pub(super) fn record(&mut self, status: Status) -> Option<String> {
        let stays_unreachable = matches!((&self.last, &status), (Some(Status::Unreachable(_)), Status::Unreachable(_)));
        if stays_unreachable || self.last.as_ref() == Some(&status) {
            return None;
        }

        let Self { server, group, .. } = self;
        let line = match &status {
            Status::Member => format!("{server} is a member of {group}"),
            Status::Draining(why) => {
                let flows =
                    if self.closes_flows { "loses its flows to healthy members" } else { "keeps its connections" };
                format!("{server} gets no new flows of {group} and {flows}, because {why}")
            }
            Status::Waiting(why) => format!(
                "{server} is not a member of {group} yet, because {why}; it joins when a health check succeeds (--check)"
            ),
            Status::Gone(why) => {
                format!("{server} has left {group}, because {why}; it joins again when its health checks succeed")
            }
            Status::Refused(why) | Status::Unreachable(why) => format!("{server} is not a member of {group}: {why}"),
        };
        self.last = Some(status);
        Some(line)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_change_of_state_gets_one_line() {
        let mut log = StatusLog::new("203.0.113.7:22".parse().unwrap(), "198.51.100.20:22/tcp".into(), false);
        let mut lines = |statuses: &[Status]| -> Vec<String> {
            statuses.iter().filter_map(|status| log.record(status.clone())).collect()
        };
        let refused = "nothing listens on 203.0.113.7:22/tcp".to_owned();
        let expected = [
            "203.0.113.7:22 is a member of 198.51.100.20:22/tcp",
            "203.0.113.7:22 gets no new flows of 198.51.100.20:22/tcp and keeps its connections, because nothing listens \
             on 203.0.113.7:22/tcp",
            "203.0.113.7:22 is a member of 198.51.100.20:22/tcp",
        ];
        let drains = Status::Draining(refused);
        assert_eq!(lines(&[Status::Member, Status::Member, drains.clone(), drains, Status::Member]), expected);
        let [busy, silent] = ["busy", "silent"].map(|why| Status::Unreachable(why.into()));
        let expected = ["203.0.113.7:22 is not a member of 198.51.100.20:22/tcp: busy"];
        assert_eq!(lines(&[busy.clone(), silent, busy]), expected);
    }
}
