//! The address of a gateway's kernel at which its visitors arrive.
//!
//! Behind a 1:1 NAT, the kernel does not have the public address. A provider may translate it to any private address of the
//! machine, as for a floating address. The tunnels of joined machines show which one, and machine/local-address keeps that for
//! the next start.

use std::fs;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use dmux_controller::machines::replace_file;
use dmux_host_agent::TunnelStatus;
use dmux_netdev::kernel;

use crate::address::is_private;
use crate::files::Files;

/// Has the gateway's host, a space, and the address.
const FILE: &str = "local-address";

/// `public` is the address that `host` stands for.
pub(crate) fn of_gateway(files: &Files, host: &str, public: Option<Ipv4Addr>) -> Option<Ipv4Addr> {
    let mut candidates = public.into_iter().chain(learned(files, host));
    candidates.find(|address| kernel::has(*address)).or_else(kernel::default_source)
}

/// The address to which a NAT has translated a tunnel from the internet.
pub(crate) fn behind_nat(tunnel: &TunnelStatus) -> Option<Ipv4Addr> {
    let (Some(SocketAddr::V4(source)), Some(IpAddr::V4(local))) = (tunnel.outer, tunnel.local) else { return None };
    if is_private(local) && !is_private(*source.ip()) { Some(local) } else { None }
}

/// Takes one of the addresses at which tunnels arrive, unless the known one is among them.
pub(crate) fn learn(files: &Files, host: &str, arrivals: &[Ipv4Addr]) {
    let Some(first) = arrivals.first() else { return };
    if learned(files, host).is_some_and(|known| arrivals.contains(&known)) {
        return;
    }
    if let Err(error) = replace_file(&files.machine().0.join(FILE), &format!("{host} {first}\n"), 0o644) {
        tracing::debug!(%error, "the address behind the NAT is not stored; that is tried again");
    }
}

fn learned(files: &Files, host: &str) -> Option<Ipv4Addr> {
    let text = fs::read_to_string(files.machine().0.join(FILE)).ok()?;
    let (learned_for, address) = text.trim().split_once(' ')?;
    if learned_for == host { address.parse().ok() } else { None }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_learned_address_stays_while_a_tunnel_uses_it_and_only_for_its_host() {
        let dir = tempfile::tempdir().unwrap();
        let files = Files { dir: dir.path().to_owned() };
        fs::create_dir(files.machine().0).unwrap();
        let [floating, other] = [5, 6].map(|n| Ipv4Addr::new(10, 16, 0, n));

        for arrivals in [&[floating][..], &[other, floating], &[]] {
            learn(&files, "203.0.113.50", arrivals);
            assert_eq!(learned(&files, "203.0.113.50"), Some(floating));
        }
        assert_eq!(learned(&files, "203.0.113.51"), None);

        learn(&files, "203.0.113.50", &[other]);
        assert_eq!(learned(&files, "203.0.113.50"), Some(other));
    }
}
