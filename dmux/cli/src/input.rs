//! Input of commands: addresses of the dmux network, text files and the clock.

use std::net::{SocketAddr, SocketAddrV4, ToSocketAddrs};
use std::path::Path;
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use std::{fs, io};

use dmux_wire::units::{parse_millis, rough_time};
use dmux_wire::{DMUX_PORT, text};

/// Maximum size of a text file, in bytes. The largest ones are compiled P4 programs.
const MAX_TEXT_FILE: u64 = 256 << 20;

/// Parses an IP address and port. `localhost` is 127.0.0.1.
pub fn socket_address(text: &str) -> Result<SocketAddr, String> {
    let numeric = text.strip_prefix("localhost:").map_or_else(|| text.to_owned(), |port| format!("127.0.0.1:{port}"));
    numeric.parse().map_err(|_| "give an IP address or localhost, and a port: 127.0.0.1:9559".into())
}

/// Parses a service or registration address: an IPv4 address or a DNS name, with a port or without. Names are resolved
/// at once.
pub fn network_address(text: &str) -> Result<SocketAddrV4, String> {
    resolve(text).map(|all| all[0])
}

/// The same in both families. Of a name with addresses of both, an IPv4 address is taken, as clients try first.
pub(crate) fn service_address(text: &str) -> Result<SocketAddr, String> {
    let preferred = resolve_both(text)?.into_iter().min_by_key(SocketAddr::is_ipv6);
    preferred.ok_or_else(|| "the name has no address".into())
}

/// The addresses of one or more gateways: names or addresses, separated by commas.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Gateways(pub Vec<SocketAddrV4>);

impl Gateways {
    pub fn first(&self) -> SocketAddrV4 {
        self.0[0]
    }
}

impl std::str::FromStr for Gateways {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        Ok(Self(text.split(',').map(resolve).collect::<Result<Vec<_>, _>>()?.concat()))
    }
}

/// The same in both families, for clients.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Services(pub Vec<SocketAddr>);

impl Services {
    /// The address in a tunnel's configuration, until it gets these.
    pub const NONE: SocketAddrV4 = SocketAddrV4::new(std::net::Ipv4Addr::UNSPECIFIED, 0);
}

impl std::str::FromStr for Services {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        Ok(Self(text.split(',').map(resolve_both).collect::<Result<Vec<_>, _>>()?.concat()))
    }
}

fn resolve_both(text: &str) -> Result<Vec<SocketAddr>, String> {
    let found =
        host_and_port(text)?.to_socket_addrs().map_err(|error| format!("the name cannot be resolved: {error}"))?;
    Ok(found.map(|found| SocketAddr::new(found.ip().to_canonical(), found.port())).collect())
}

/// At least one address.
fn resolve(text: &str) -> Result<Vec<SocketAddrV4>, String> {
    if host_and_port(text)?.0.contains(':') {
        return Err("IPv6 addresses are not supported here; give an IPv4 address".into());
    }
    let addresses = resolve_both(text)?.into_iter().filter_map(|address| match address {
        SocketAddr::V4(address) => Some(address),
        SocketAddr::V6(_) => None,
    });
    Some(Vec::from_iter(addresses))
        .filter(|all| !all.is_empty())
        .ok_or_else(|| "the name has no IPv4 address (A record)".into())
}

pub fn host_and_port(text: &str) -> Result<(&str, u16), String> {
    let (host, port) = match text.rsplit_once(':').filter(|(host, _)| !host.contains(':') || host.ends_with(']')) {
        None => (text, DMUX_PORT),
        Some((host, port)) => match port.parse::<u16>() {
            Ok(port) if port > 0 => (host, port),
            _ => return Err(format!("{port:?} is no UDP port; omit it to use {DMUX_PORT}")),
        },
    };
    if host.is_empty() {
        Err("give an IPv4 address or a name".into())
    } else {
        Ok((host.trim_matches(['[', ']']), port))
    }
}

/// Text of a file in any encoding that `dmux_wire::text` supports.
pub fn read_text(path: &Path) -> io::Result<String> {
    text::read(fs::File::open(path)?, MAX_TEXT_FILE)
}

/// Time since the Unix epoch.
pub fn unix_now() -> Duration {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default()
}

/// A parser of times from 1 ms to this maximum, in ms.
pub fn millis_up_to(maximum: u32) -> impl Fn(&str) -> Result<u32, String> + Clone {
    move |text| match parse_millis(text)? {
        ms if (1..=maximum).contains(&ms) => Ok(ms),
        _ => Err(format!("give a time from 1 ms to {}", rough_time(Duration::from_millis(maximum.into())))),
    }
}

/// A time stamp as the time left until then.
pub fn in_time(at_ms: u64) -> String {
    let now = unix_now().as_millis() as u64;
    format!("in {}", rough_time(Duration::from_secs(at_ms.saturating_sub(now).div_ceil(1000))))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_needs_no_port() {
        let parse = |text| network_address(text).unwrap().to_string();
        assert_eq!(parse("198.51.100.1"), "198.51.100.1:51700");
        assert_eq!(parse("198.51.100.1:4000"), "198.51.100.1:4000");
        assert_eq!(host_and_port("dmux.example.net"), Ok(("dmux.example.net", 51700)));
        assert_eq!(host_and_port("dmux.example.net:4000"), Ok(("dmux.example.net", 4000)));
    }

    #[test]
    fn invalid_addresses_are_refused_with_a_reason() {
        for (text, reason) in [
            ("", "give an IPv4 address or a name"),
            (":51700", "give an IPv4 address or a name"),
            ("198.51.100.1:", "omit it"),
            ("198.51.100.1:0", "omit it"),
            ("198.51.100.1:65536", "omit it"),
            ("2001:db8::1", "IPv6"),
            ("[2001:db8::1]:51700", "IPv6"),
        ] {
            let error = network_address(text).unwrap_err();
            assert!(error.contains(reason), "{text}: {error}");
        }
    }
}
