//! Netlink sockets (netlink(7)) for the messages of `netlink-packet-route`, and for any other `NetlinkMessagePayload`.
//!
//! Answers are returned unparsed, and callers parse only the parts that they need. The library's parser of whole
//! messages fails on a single attribute that it misreads, such as one of a newer kernel, and allocates for each route
//! of a dump.

use std::ffi::c_int;
use std::io::{self, Read, Write};
use std::net::IpAddr;
use std::time::Duration;

use netlink_packet_core::{
    Emitable, ErrorBuffer, NLM_F_ACK, NLM_F_CREATE, NLM_F_DUMP, NLM_F_EXCL, NLM_F_REPLACE, NLM_F_REQUEST,
    NetlinkBuffer, NetlinkHeader, NetlinkMessagePayload, NlasIterator,
};
use netlink_packet_route::link::LinkHeader;
use netlink_packet_route::route::RouteHeader;
use rustix::net::netlink::SocketAddrNetlink;
use socket2::{Domain, Protocol, Socket, Type};

/// Maximum time for one datagram of the kernel, which is queued by the time the previous call returns.
const TIMEOUT: Duration = Duration::from_secs(1);
/// Length of the kernel's longest datagram in a dump.
const MAX_DATAGRAM: usize = 32 * 1024;
/// Messages begin at multiples of this length.
const NLMSG_ALIGNTO: usize = 4;
/// The type of the message with the result of a request.
pub const NLMSG_ERROR: u16 = libc::NLMSG_ERROR as u16;
/// The type of the message that ends a dump.
pub const NLMSG_DONE: u16 = libc::NLMSG_DONE as u16;

/// What the kernel does with a new object if it has one with the same key, such as a route to the same destination.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum IfExists {
    /// It fails with `EEXIST`.
    Fail,
    /// It keeps both, unless they are equal in everything. A class of traffic control is changed instead.
    AddBeside,
    Replace,
}

/// A socket for one request at a time, so messages need no sequence numbers.
#[derive(Debug)]
pub struct Netlink(Socket);

impl Netlink {
    /// Opens a socket to a subsystem, such as `NETLINK_ROUTE`, in this thread's network namespace.
    pub fn open(subsystem: c_int) -> io::Result<Self> {
        let socket = socket(subsystem)?;
        socket.set_read_timeout(Some(TIMEOUT))?;
        Ok(Self(socket))
    }

    /// Opens a socket for links, addresses, routes, rules and traffic control (rtnetlink(7)).
    pub fn for_routing() -> io::Result<Self> {
        Self::open(libc::NETLINK_ROUTE)
    }

    /// Sends a request that adds an object, and returns the kernel's error.
    pub(crate) fn create(&self, message: &impl NetlinkMessagePayload, if_exists: IfExists) -> io::Result<()> {
        let conflict = match if_exists {
            IfExists::Fail => NLM_F_EXCL,
            IfExists::AddBeside => 0,
            IfExists::Replace => NLM_F_REPLACE,
        };
        self.request(&encode(message, NLM_F_ACK | NLM_F_CREATE | conflict)?)
    }

    /// Sends a request that changes or removes an object, and returns the kernel's error.
    pub(crate) fn change(&self, message: &impl NetlinkMessagePayload) -> io::Result<()> {
        self.request(&encode(message, NLM_F_ACK)?)
    }

    /// Sends [encoded](encode) messages, of which one has `NLM_F_ACK`, and returns the kernel's error.
    pub fn request(&self, request: &[u8]) -> io::Result<()> {
        acknowledgement(&self.exchange(request)?)
    }

    /// Sends a query for one object, and returns the payload of the answer.
    pub fn get(&self, query: &impl NetlinkMessagePayload) -> io::Result<Vec<u8>> {
        let answer = self.exchange(&encode(query, 0)?)?;
        let message = messages(&answer).next().ok_or_else(invalid_answer)?;
        if message.message_type() == NLMSG_ERROR {
            return Err(error_of(message.payload()).unwrap_or_else(invalid_answer));
        }
        Ok(message.payload().to_vec())
    }

    /// Sends a query for all objects of a kind, and passes the payload of each to `each`. The memory in use is one
    /// datagram, however many objects there are.
    pub fn dump(&self, query: &impl NetlinkMessagePayload, mut each: impl FnMut(&[u8])) -> io::Result<()> {
        (&self.0).write_all(&encode(query, NLM_F_DUMP)?)?;
        let mut datagram = vec![0; MAX_DATAGRAM];
        loop {
            let length = (&self.0).read(&mut datagram)?;
            for message in messages(&datagram[..length]) {
                match message.message_type() {
                    NLMSG_DONE => return Ok(()),
                    NLMSG_ERROR => return Err(error_of(message.payload()).unwrap_or_else(invalid_answer)),
                    _ => each(message.payload()),
                }
            }
        }
    }

    fn exchange(&self, request: &[u8]) -> io::Result<Vec<u8>> {
        (&self.0).write_all(request)?;
        let mut answer = vec![0; MAX_DATAGRAM];
        let length = (&self.0).read(&mut answer)?;
        answer.truncate(length);
        Ok(answer)
    }
}

/// A socket that receives a subsystem's notifications in this thread's network namespace. `groups` has a bit for each
/// multicast group, such as `RTMGRP_IPV4_ROUTE`.
pub fn subscribe(subsystem: c_int, groups: u32) -> io::Result<Socket> {
    let socket = socket(subsystem)?;
    rustix::net::bind(&socket, &SocketAddrNetlink::new(0, groups))?;
    Ok(socket)
}

/// The bytes of a request, with `NLM_F_REQUEST` and these flags. Fails if an attribute is too long for netlink.
pub fn encode(message: &impl NetlinkMessagePayload, flags: u16) -> io::Result<Vec<u8>> {
    let invalid = |error| io::Error::new(io::ErrorKind::InvalidInput, error);
    let mut payload = Vec::new();
    message.emit(&mut payload).map_err(invalid)?;

    let mut header = NetlinkHeader::default();
    header.length = (NetlinkHeader::LEN + payload.len()) as u32;
    header.message_type = message.message_type();
    header.flags = NLM_F_REQUEST | flags;

    let mut bytes = Vec::new();
    header.emit(&mut bytes).map_err(invalid)?;
    bytes.extend(payload);
    Ok(bytes)
}

/// The fixed part of a route's payload (`struct rtmsg`).
pub(crate) fn route_header(payload: &[u8]) -> io::Result<RouteHeader> {
    RouteHeader::parse(payload).map_err(|_| invalid_answer())
}

/// The fixed part of a link's payload (`struct ifinfomsg`).
pub(crate) fn link_header(payload: &[u8]) -> io::Result<LinkHeader> {
    LinkHeader::parse(payload).map_err(|_| invalid_answer())
}

/// The messages of a datagram, until the first invalid one.
pub fn messages(mut datagram: &[u8]) -> impl Iterator<Item = NetlinkBuffer<&[u8]>> {
    std::iter::from_fn(move || {
        let message = NetlinkBuffer::new(datagram).ok()?;
        let length = (message.length() as usize).next_multiple_of(NLMSG_ALIGNTO);
        datagram = datagram.get(length..).unwrap_or_default();
        Some(message)
    })
}

/// The type of a message, such as `RTM_DELROUTE`, from its header alone.
pub fn message_type(header: &[u8; size_of::<libc::nlmsghdr>()]) -> u16 {
    const AT: usize = std::mem::offset_of!(libc::nlmsghdr, nlmsg_type);
    u16::from_ne_bytes([header[AT], header[AT + 1]])
}

/// The type and the value of each attribute after the first `skipped` bytes. None of them if one is malformed. The
/// types are without the flags for nesting and byte order, which differ between kernels.
pub fn attributes(bytes: &[u8], skipped: usize) -> impl Iterator<Item = (u16, &[u8])> {
    let all = NlasIterator::new(bytes.get(skipped..).unwrap_or_default());
    all.into_iter().flatten().map(|attribute| (attribute.kind_bare(), attribute.value()))
}

/// The value of the first of these [`attributes`] that has this type.
pub(crate) fn attribute(bytes: &[u8], skipped: usize, kind: u16) -> Option<&[u8]> {
    attributes(bytes, skipped).find(|(found, _)| *found == kind).map(|(_, value)| value)
}

/// The value of an attribute with an address of either family.
pub(crate) fn ip_address(value: &[u8]) -> Option<IpAddr> {
    match <[u8; 4]>::try_from(value) {
        Ok(octets) => Some(octets.into()),
        Err(_) => <[u8; 16]>::try_from(value).ok().map(IpAddr::from),
    }
}

/// The value of an attribute with a number of 32 bits.
pub(crate) fn number(value: &[u8]) -> Option<u32> {
    value.try_into().ok().map(u32::from_ne_bytes)
}

/// The value of an attribute with a terminated string.
pub(crate) fn text(value: &[u8]) -> Option<String> {
    Some(String::from_utf8_lossy(value.strip_suffix(&[0])?).into_owned())
}

fn socket(subsystem: c_int) -> io::Result<Socket> {
    Socket::new(Domain::from(libc::AF_NETLINK), Type::RAW.cloexec(), Some(Protocol::from(subsystem)))
}

/// The result of a request. The kernel also reports success by `NLMSG_ERROR`.
fn acknowledgement(answer: &[u8]) -> io::Result<()> {
    let message = messages(answer).next().filter(|message| message.message_type() == NLMSG_ERROR);
    error_of(message.ok_or_else(invalid_answer)?.payload()).map_or(Ok(()), Err)
}

/// The error in the payload of `NLMSG_ERROR`. `None` for success.
fn error_of(payload: &[u8]) -> Option<io::Error> {
    let Ok(error) = ErrorBuffer::new(payload, 0) else { return Some(invalid_answer()) };
    (error.code() != 0).then(|| io::Error::from_raw_os_error(error.code().saturating_neg()))
}

pub(crate) fn invalid_answer() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, "the kernel's answer is invalid")
}

#[cfg(test)]
mod tests {
    use netlink_packet_core::DefaultMessage;
    use netlink_packet_route::RouteNetlinkMessage;
    use netlink_packet_route::link::{LinkFlags, LinkMessage};

    use super::*;

    const LOOPBACK: u32 = 1;

    /// A message of any type, with an error code as its payload.
    fn answer(kind: u16, code: i32) -> Vec<u8> {
        encode(&DefaultMessage::new(kind, code.to_ne_bytes().into()), 0).unwrap()
    }

    fn link_query(index: u32) -> RouteNetlinkMessage {
        let mut link = LinkMessage::default();
        link.header.index = index;
        RouteNetlinkMessage::GetLink(link)
    }

    #[test]
    fn only_an_error_message_is_an_answer() {
        let refused = answer(NLMSG_ERROR, -libc::EEXIST);
        assert_eq!(acknowledgement(&refused).unwrap_err().raw_os_error(), Some(libc::EEXIST));
        acknowledgement(&answer(NLMSG_ERROR, 0)).unwrap();
        let route = answer(libc::RTM_NEWROUTE, 0);
        for invalid in [&route[..], &refused[..19]] {
            assert_eq!(acknowledgement(invalid).unwrap_err().kind(), io::ErrorKind::InvalidData);
        }
    }

    #[test]
    fn the_type_of_an_attribute_has_no_flags() {
        let nested = [4_u16.to_ne_bytes(), (7 | netlink_packet_core::NLA_F_NESTED).to_ne_bytes()].concat();
        assert_eq!(attribute(&nested, 0, 7), Some(&[][..]));
    }

    #[test]
    fn the_type_of_a_message_is_read_without_its_payload() {
        let route = answer(libc::RTM_DELROUTE, 0);
        assert_eq!(message_type(route.first_chunk().unwrap()), libc::RTM_DELROUTE);
    }

    #[test]
    fn a_link_is_found_by_a_query_and_in_a_dump() {
        let netlink = Netlink::open(libc::NETLINK_ROUTE).unwrap();
        let loopback = link_header(&netlink.get(&link_query(LOOPBACK)).unwrap()).unwrap();
        assert!(loopback.flags.contains(LinkFlags::Loopback));
        let mut links = Vec::new();
        netlink.dump(&link_query(0), |payload| links.push(link_header(payload).unwrap())).unwrap();
        assert!(links.contains(&loopback));
    }

    #[test]
    fn a_query_for_a_missing_link_returns_the_kernels_error() {
        let netlink = Netlink::open(libc::NETLINK_ROUTE).unwrap();
        let error = netlink.get(&link_query(i32::MAX.cast_unsigned())).unwrap_err();
        assert_eq!(error.raw_os_error(), Some(libc::ENODEV));
    }
}
