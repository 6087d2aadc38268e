//! The state of a server's memberships: a line in the log for each change, and a socket at which the agent asks for it.

use std::io;
use std::mem::discriminant;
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
pub async fn memberships(group: &str, server: SocketAddrV4) -> io::Result<Vec<MembershipStatus>> {
    query_as(KIND, &socket_name(group, server)).await
}

/// Selects and words the lines. Pure.
#[derive(Debug)]
pub(super) struct StatusLog {
    server: SocketAddrV4,
    /// The group, with the gateway if the server joins at several.
    group: String,
    /// Its flows move to other members while checks fail.
    closes: bool,
    last: Option<Status>,
}

impl StatusLog {
    pub(super) fn new(server: SocketAddrV4, group: String, closes: bool) -> Self {
        Self { server, group, closes, last: None }
    }

    /// Whether there was no line yet.
    pub(super) fn is_empty(&self) -> bool {
        self.last.is_none()
    }

    /// The line for a status, if it is new. Reasons of the network vary without a change of state.
    pub(super) fn line(&mut self, status: Status) -> Option<String> {
        let is_same = match (&self.last, &status) {
            (Some(last), Status::Unreachable(_)) => discriminant(last) == discriminant(&status),
            (last, status) => last.as_ref() == Some(status),
        };
        if is_same {
            return None;
        }
        let Self { server, group, .. } = self;
        let line = match &status {
            Status::Member => format!("{server} is a member of {group}"),
            Status::Draining(why) => {
                let flows = if self.closes { "loses its flows to healthy members" } else { "keeps its connections" };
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
            statuses.iter().filter_map(|status| log.line(status.clone())).collect()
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
