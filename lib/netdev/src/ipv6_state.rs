//! Reads the IPv6 state of a device from the kernel: its address, its MTU, and whether its packets are routed. Clients
//! and protocol routers report this about their TUN devices. Requires no privileges.

use std::fs;
use std::net::Ipv6Addr;

use dmux_kernel::link::{Link, index_of};
use dmux_kernel::netlink::Netlink;

/// Scope of addresses beyond the link, as in /proc/net/if_inet6.
const GLOBAL: &str = "00";
/// The flag of an address that is replaced after a while, for privacy (linux/if_addr.h).
const IFA_F_TEMPORARY: u8 = 0x01;
/// The flag of an address that new connections should not use.
const IFA_F_DEPRECATED: u8 = 0x20;

/// The global IPv6 address of a device.
pub fn address(device: &str) -> Option<Ipv6Addr> {
    parse_addresses(&fs::read_to_string("/proc/net/if_inet6").ok()?, device)
}

/// The device's IPv6 MTU: that of the device, or a lower one from a router advertisement.
pub fn mtu(device: &str) -> Option<u32> {
    setting(device, "mtu")?.parse().ok()
}

/// Whether an interface is up; `None` if there is none of this name.
pub fn is_up(interface: &str) -> Option<bool> {
    let socket = Netlink::for_routing().ok()?;
    Link::get(&socket, index_of(interface)?.cast_unsigned()).map(|link| link.is_up)
}

/// Whether IPv6 is disabled on a device, or in the whole kernel.
pub fn is_ipv6_disabled(device: &str) -> bool {
    setting(device, "disable_ipv6").is_none_or(|setting| setting != "0")
}

/// The reason why the kernel does not route the IPv6 packets of a device, with its remedy.
pub fn routing_warning(device: &str) -> Option<String> {
    if !is_up(device)? {
        return Some(format!("the device is down until `ip link set {device} up`"));
    }
    if is_ipv6_disabled(device) {
        let remedy = format!("sysctl -w net/ipv6/conf/{device}/disable_ipv6=0");
        return Some(format!("IPv6 is disabled on the device; `{remedy}` enables it"));
    }
    if setting("all", "forwarding")? == "0" {
        return Some("clients reach only this machine; set net.ipv6.conf.all.forwarding=1 in /etc/sysctl.d".to_owned());
    }
    None
}

/// An IPv6 setting in /proc/sys, which shows the process's own network namespace.
fn setting(device: &str, name: &str) -> Option<String> {
    let setting = fs::read_to_string(format!("/proc/sys/net/ipv6/conf/{device}/{name}")).ok()?;
    Some(setting.trim().to_owned())
}

/// An address of a device.
struct Candidate {
    address: Ipv6Addr,
    flags: u8,
}

/// The best global address of a device in /proc/net/if_inet6, whose columns are address, interface index, prefix
/// length, scope, flags and device.
fn parse_addresses(addresses: &str, device: &str) -> Option<Ipv6Addr> {
    let mut candidates = Vec::new();
    for line in addresses.lines() {
        let columns: Vec<_> = line.split_whitespace().collect();
        let [address, _, _, scope, flags, name] = columns[..] else { continue };
        if name != device || scope != GLOBAL {
            continue;
        }
        let Ok(bits) = u128::from_str_radix(address, 16) else { continue };
        let Ok(flags) = u8::from_str_radix(flags, 16) else { continue };
        candidates.push(Candidate { address: Ipv6Addr::from_bits(bits), flags });
    }

    // A lasting address is better than a temporary one, and that is better than a deprecated one.
    let best = candidates.iter().min_by_key(|candidate| candidate.flags & (IFA_F_TEMPORARY | IFA_F_DEPRECATED))?;
    Some(best.address)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_address_of_a_device_is_its_lasting_global_one() {
        let addresses = "20010db8000700090000000000000001 07 40 00 20    dmux0\n\
                         20010db8000700080000000000000002 07 40 00 01    dmux0\n\
                         20010db8000700080000000000000003 07 40 00 00    dmux0\n\
                         fe800000000000000000000000000004 07 40 20 80    dmux0\n\
                         20010db8000700080000000000000005 08 40 00 80    dmux1\n\
                         fe800000000000000000000000000006 09 40 20 80    dmux2\n";
        let address = |device| parse_addresses(addresses, device).map(|address| address.to_string());
        assert_eq!(address("dmux0").as_deref(), Some("2001:db8:7:8::3"));
        assert_eq!(address("dmux1").as_deref(), Some("2001:db8:7:8::5"));
        assert_eq!((address("dmux2"), address("dmux")), (None, None));
    }
}
