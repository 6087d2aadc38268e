//! The hashes by which the switch distributes packets (`p4src/arch/v1model/objects.p4`), with identical results.
//!
//! The controller computes them only to explain a packet's path (`explain/`). The switch hashes at three places:
//!
//! - [`client_hash`] selects the client's bucket in a *set*: a range of hash buckets, each of which leads to a protocol
//!   router.
//! - [`client_cell`] selects the element (*cell*) of the register `client_seen` that has the time of the client's last
//!   packet to a draining router.
//! - [`flow_hash`] selects the next hop of an ECMP route.
//!
//! A draining router keeps its clients and gets no new ones. The register tells the switch which clients are new.

use std::net::{Ipv4Addr, SocketAddrV4};

use crate::model::RouterIndex;

/// IP protocol number of UDP, which carries every tunnelled packet.
const UDP: u8 = 17;
/// Cells of `client_seen` (p4src/arch/v1model/sizes.p4).
const CLIENT_SEEN_CELLS: u32 = 1 << 18;

/// The hash that selects a client's bucket in a set: the low 16 bits of the CRC-32 (IEEE 802.3) of its address
/// (`ClientBucket`). A set has a power of two of buckets and uses as many low bits.
pub fn client_hash(client: Ipv4Addr) -> u16 {
    low_16(crc32fast::hash(&client.octets()))
}

/// The cell of `client_seen` that records a client of a draining router: the low 18 bits of the CRC-32 of the client's
/// address and the router's index (`ClientPresence`).
pub fn client_cell(client: Ipv4Addr, leaving: RouterIndex) -> u32 {
    client_and_router_hash(client, leaving) & (CLIENT_SEEN_CELLS - 1)
}

/// All 32 bits of the hash behind [`client_cell`], for switches whose `client_seen` has another size.
pub(crate) fn client_and_router_hash(client: Ipv4Addr, leaving: RouterIndex) -> u32 {
    let mut crc = crc32fast::Hasher::new();
    crc.update(&client.octets());
    crc.update(&leaving.0.to_be_bytes());
    crc.finalize()
}

/// The hash that selects the ECMP member for a client's datagram: the low 16 bits of the CRC-32 of the five-tuple as
/// received (`ChooseMember`).
pub fn flow_hash(client: SocketAddrV4, service: SocketAddrV4) -> u16 {
    let mut crc = crc32fast::Hasher::new();
    crc.update(&client.ip().octets());
    crc.update(&service.ip().octets());
    crc.update(&[UDP]);
    crc.update(&client.port().to_be_bytes());
    crc.update(&service.port().to_be_bytes());
    low_16(crc.finalize())
}

fn low_16(hash: u32) -> u16 {
    (hash & 0xffff) as u16
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_hash_is_the_low_half_of_zlibs_crc32() {
        // zlib.crc32(b"1234") = 0x9be3e0a3
        assert_eq!(client_hash(Ipv4Addr::new(0x31, 0x32, 0x33, 0x34)), 0xe0a3);
        // zlib.crc32(bytes([10,0,0,1, 198,51,100,1, 17, 0x15,0xb3, 0xc9,0xf4])) = 0xf364dd41
        let (client, service) = ("10.0.0.1:5555".parse().unwrap(), "198.51.100.1:51700".parse().unwrap());
        assert_eq!(flow_hash(client, service), 0xdd41);
        // zlib.crc32(b"12345678") = 0x9ae0daaf
        assert_eq!(client_cell(Ipv4Addr::new(0x31, 0x32, 0x33, 0x34), RouterIndex(0x3536_3738)), 0x0daaf);
        assert_eq!(u64::from(CLIENT_SEEN_CELLS), dmux_tables::registers::CLIENT_SEEN.size);
    }
}
