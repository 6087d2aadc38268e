//! Parses the values in requests about anycast groups. A wrong value becomes the status `InvalidArgument`.

use std::net::SocketAddrV4;

use tonic::Status;

use crate::api::refusals::invalid_argument;
use crate::internal::model::{GroupAddress, Ipv4Prefix};

/// Parses a group's address, such as `198.51.100.20:80/tcp`.
pub(crate) fn parse_group(address: &str) -> Result<GroupAddress, Status> {
    address.parse().map_err(invalid_argument)
}

/// Parses an IPv4 prefix, such as `198.51.100.0/24`.
pub(crate) fn parse_prefix(text: &str) -> Result<Ipv4Prefix, Status> {
    text.parse().map_err(invalid_argument)
}

/// Parses the address of a group's server, which must be a unicast address and a port.
pub(crate) fn parse_member(address: &str) -> Result<SocketAddrV4, Status> {
    match address.parse() {
        Ok(member) if can_be_server(member) => Ok(member),
        _ => Err(Status::invalid_argument(format!(
            "`{address}` is not the address of a server; write its IPv4 address and port, such as 203.0.113.7:8080"
        ))),
    }
}

fn can_be_server(address: SocketAddrV4) -> bool {
    let ip = address.ip();
    let is_special = ip.is_unspecified() || ip.is_loopback() || ip.is_multicast() || ip.is_broadcast();
    address.port() != 0 && !is_special
}

/// Checks that a member's weight fits into 16 bits.
pub(crate) fn parse_weight(weight: u32) -> Result<u16, Status> {
    u16::try_from(weight)
        .map_err(|_| Status::invalid_argument(format!("a weight of {weight} is more than {}", u16::MAX)))
}
