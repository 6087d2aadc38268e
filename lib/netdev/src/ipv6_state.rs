//! A TUN device's address and MTU, as the kernel has them. Requires no privileges.

use std::fs;
use std::net::Ipv6Addr;

use dmux_kernel::link::{Link, index_of};
use dmux_kernel::netlink::Netlink;

/// Scope of addresses beyond the link, as in /proc/net/if_inet6.
const GLOBAL: &str = "00";
/// Flags of addresses that programs should not use for new connections, or only for a while: `IFA_F_TEMPORARY` and
/// `IFA_F_DEPRECATED`.
const IMPERMANENT: u8 = 0x01 | 0x20;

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
        Some(format!("the device is down until `ip link set {device} up`"))
    } else if is_ipv6_disabled(device) {
        Some(format!("IPv6 is disabled on the device; `sysctl -w net/ipv6/conf/{device}/disable_ipv6=0` enables it"))
    } else if setting("all", "forwarding")? == "0" {
        Some("clients reach only this machine; set net.ipv6.conf.all.forwarding=1 in /etc/sysctl.d".to_owned())
    } else {
        None
    }
}

/// An IPv6 setting in /proc/sys, which shows the process's own network namespace.
fn setting(device: &str, name: &str) -> Option<String> {
    let setting = fs::read_to_string(format!("/proc/sys/net/ipv6/conf/{device}/{name}")).ok()?;
    Some(setting.trim().to_owned())
}

/// Parses /proc/net/if_inet6: address, interface index, prefix length, scope, flags, device. Prefers an address that
/// lasts.
fn parse_addresses(addresses: &str, device: &str) -> Option<Ipv6Addr> {
    let of_device = addresses.lines().filter_map(|line| {
        let columns: Vec<_> = line.split_whitespace().collect();
        let [address, _, _, GLOBAL, flags, name] = columns[..] else { return None };
        let address = u128::from_str_radix(address, 16).ok().filter(|_| name == device)?;
        Some((u8::from_str_radix(flags, 16).ok()? & IMPERMANENT, Ipv6Addr::from_bits(address)))
    });
    of_device.min_by_key(|(flags, _)| *flags).map(|(_, address)| address)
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
