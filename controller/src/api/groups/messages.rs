//! Conversions between the messages of the `Groups` service and the model.

use std::net::SocketAddrV4;

use tonic::Status;

use crate::model::{GroupAddress, Ipv4Prefix};

pub(crate) fn group(address: &str) -> Result<GroupAddress, Status> {
    address.parse().map_err(|error: crate::model::NoGroupAddress| Status::invalid_argument(error.to_string()))
}

pub(crate) fn prefix(text: &str) -> Result<Ipv4Prefix, Status> {
    text.parse().map_err(|error: crate::model::PrefixError| Status::invalid_argument(error.to_string()))
}

/// Parses a member's address, which must be a unicast address and a port.
pub(crate) fn member(address: &str) -> Result<SocketAddrV4, Status> {
    let member = address.parse().ok().filter(|member: &SocketAddrV4| {
        let ip = member.ip();
        member.port() != 0 && !ip.is_unspecified() && !ip.is_loopback() && !ip.is_multicast() && !ip.is_broadcast()
    });
    member.ok_or_else(|| {
        Status::invalid_argument(format!(
            "`{address}` is not the address of a server; write its IPv4 address and port, such as 203.0.113.7:8080"
        ))
    })
}
