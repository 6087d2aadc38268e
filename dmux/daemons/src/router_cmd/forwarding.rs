//! Kernel settings with which a router with `--tun` does not forward packets, or loses its own default route.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::time::Duration;

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// IPv6 settings, by interface.
const SETTINGS: &str = "/proc/sys/net/ipv6/conf";
const ROUTES: &str = "/proc/net/ipv6_route";
/// Flags of routes (linux/route.h, linux/ipv6_route.h).
const UP: u32 = 0x0001;
const GATEWAY: u32 = 0x0002;
const REJECT: u32 = 0x0200;
const BY_ADVERTISEMENT: u32 = 0x0004_0000;

/// State of the kernel that matters for forwarding.
#[derive(Debug)]
struct Kernel {
    forwards: bool,
    routes: Vec<Route>,
    /// Interfaces that accept router advertisements only while the kernel does not forward (`accept_ra=1`).
    host_only: BTreeSet<String>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
struct Route {
    interface: String,
    is_default: bool,
    flags: u32,
}

impl Route {
    /// Whether the route leads to other networks.
    fn leaves(&self) -> bool {
        self.flags & (UP | REJECT) == UP && (self.is_default || self.flags & GATEWAY > 0)
    }
}

/// Logs the warning at the start, and whenever another program turns forwarding on or off. The setting is only
/// reported, because it changes the whole machine.
pub(super) async fn watch(tun: String) {
    let mut before = None;
    loop {
        let now = setting("all", "forwarding");
        if now != before
            && let Some(warning) = warning(&tun)
        {
            tracing::warn!("{warning}");
        }
        before = now;
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
}

fn setting(interface: &str, name: &str) -> Option<String> {
    fs::read_to_string(Path::new(SETTINGS).join(interface).join(name)).ok()
}

/// A warning with its remedy if the kernel does not forward packets between `tun` and other networks.
fn warning(tun: &str) -> Option<String> {
    let forwards = setting("all", "forwarding")?.trim() != "0";
    let mut routes = parse_routes(&fs::read_to_string(ROUTES).ok()?);
    routes.retain(|route| route.interface != "lo" && route.interface != tun);
    let is_host_only = |name: &str| setting(name, "accept_ra").is_some_and(|value| value.trim() == "1");
    let interfaces = routes.iter().map(|route| &route.interface);
    let host_only = interfaces.filter(|name| is_host_only(name)).cloned().collect();
    judge(&Kernel { forwards, routes, host_only })
}

fn judge(kernel: &Kernel) -> Option<String> {
    let Kernel { forwards, routes, host_only } = kernel;
    if !forwards {
        let by_advertisement = |name: &&String| {
            let mut routes = routes.iter().filter(|route| route.is_default && route.flags & BY_ADVERTISEMENT > 0);
            routes.any(|route| route.interface == **name)
        };
        let accept = accept_advertisements(host_only.iter().filter(by_advertisement));
        let why = if accept.is_empty() {
            ""
        } else {
            "; the first setting keeps the default route, which this machine has by router advertisement"
        };
        return Some(format!(
            "this machine does not forward IPv6 packets, so clients reach no other host: run `sysctl -w {accept}net.ipv6.conf.all.forwarding=1`{why}"
        ));
    }
    if host_only.is_empty() || routes.iter().any(Route::leaves) {
        return None;
    }
    let accept = accept_advertisements(host_only.iter());
    Some(format!(
        "this machine has no IPv6 route to other networks: kernels that forward ignore router advertisements; if it gets its default route by them, run `sysctl -w {}`",
        accept.trim_end()
    ))
}

/// Arguments of `sysctl -w` with which interfaces accept router advertisements although the kernel forwards.
fn accept_advertisements<'a>(interfaces: impl Iterator<Item = &'a String>) -> String {
    // sysctl(8) exchanges dots and slashes.
    interfaces.map(|name| format!("net.ipv6.conf.{}.accept_ra=2 ", name.replace('.', "/"))).collect()
}

/// Parses /proc/net/ipv6_route: destination, its length, source, its length, next hop, metric, two counters, flags,
/// interface.
fn parse_routes(text: &str) -> Vec<Route> {
    let parse = |line: &str| {
        let columns: Vec<_> = line.split_whitespace().collect();
        let [_, length, _, _, _, _, _, _, flags, interface] = columns[..] else { return None };
        let flags = u32::from_str_radix(flags, 16).ok()?;
        Some(Route { interface: interface.to_owned(), is_default: length == "00", flags })
    };
    text.lines().filter_map(parse).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const ADVERTISED: &str = "\
fe800000000000000000000000000000 40 00000000000000000000000000000000 00 00000000000000000000000000000000 00000100 00000001 00000000 00000001     eth0
00000000000000000000000000000000 00 00000000000000000000000000000000 00 fe800000000000000000000000000001 00000400 00000001 00000000 00450003     eth0
00000000000000000000000000000000 00 00000000000000000000000000000000 00 00000000000000000000000000000000 ffffffff 00000001 00000000 00200200       lo
";

    fn kernel(forwards: bool, routes: &str, host_only: &[&str]) -> Kernel {
        let host_only = host_only.iter().map(|name| (*name).to_owned()).collect();
        Kernel { forwards, routes: parse_routes(routes), host_only }
    }

    /// The command in a warning.
    fn remedy(kernel: &Kernel) -> Option<String> {
        judge(kernel).map(|text| text.split('`').nth(1).expect("a command").to_owned())
    }

    #[test]
    fn a_machine_that_does_not_forward_gets_the_command() {
        let forwarding = "sysctl -w net.ipv6.conf.all.forwarding=1";
        assert_eq!(remedy(&kernel(false, "", &["eth0"])).as_deref(), Some(forwarding));
        // NetworkManager handles advertisements itself.
        assert_eq!(remedy(&kernel(false, ADVERTISED, &[])).as_deref(), Some(forwarding));
        assert_eq!(
            remedy(&kernel(false, ADVERTISED, &["eth0", "eth1"])).as_deref(),
            Some("sysctl -w net.ipv6.conf.eth0.accept_ra=2 net.ipv6.conf.all.forwarding=1")
        );
    }

    #[test]
    fn a_router_that_lost_its_default_route_gets_the_command() {
        let on_link = ADVERTISED.lines().next().unwrap();
        assert_eq!(
            remedy(&kernel(true, on_link, &["eth0.7"])).as_deref(),
            Some("sysctl -w net.ipv6.conf.eth0/7.accept_ra=2")
        );
        let unreachable = ADVERTISED.lines().last().unwrap();
        assert!(remedy(&kernel(true, unreachable, &["eth0"])).is_some(), "an unreachable route leads nowhere");
        assert_eq!(remedy(&kernel(true, on_link, &[])), None);
        assert_eq!(remedy(&kernel(true, ADVERTISED, &["eth0"])), None);
    }
}
