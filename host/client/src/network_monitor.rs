//! Changes of this host's links, addresses and routes: it has moved to another network, a link is back, a VPN has
//! started, or another process has removed what the client configured.
//!
//! The run loop waits for them. The *uplink* is the way by which the kernel sends to the service address.

use std::io;
use std::net::IpAddr;
use std::time::Duration;

use dmux_kernel::link::Uplink;
use dmux_kernel::netlink::Netlink;
use dmux_netdev::rtnetlink::Notifications;
use tokio::time::{Instant, sleep_until};

/// The kinds of netlink notifications that matter.
const GROUPS: libc::c_int = libc::RTMGRP_LINK
    | libc::RTMGRP_IPV4_IFADDR
    | libc::RTMGRP_IPV4_ROUTE
    | libc::RTMGRP_IPV6_IFADDR
    | libc::RTMGRP_IPV6_ROUTE;
/// Minimum interval of changes. It bounds the work beside a routing daemon, or a process that removes each repair.
const MIN_INTERVAL: Duration = Duration::from_millis(50);

/// Any change of the kernel's configuration.
#[derive(Debug, Clone, Copy)]
pub(super) struct NetworkChange {
    /// Whether packets to the service address leave in another way than before, or can leave again.
    pub(super) has_new_uplink: bool,
    /// Whether the kernel has reported the removal of any route, or has dropped notifications.
    pub(super) may_have_lost_route: bool,
}

/// Watches the kernel's configuration.
#[derive(Debug)]
pub(super) struct NetworkMonitor {
    notifications: Notifications,
    queries: Netlink,
    service: IpAddr,
    /// The uplink at the last change; `None` without a route.
    uplink: Option<Uplink>,
    /// Earliest time of the next change.
    paused_until: Option<Instant>,
}

impl NetworkMonitor {
    /// Watches the uplink to this service address. Must be called within a tokio runtime.
    pub(super) fn open(service: IpAddr) -> io::Result<Self> {
        let notifications = Notifications::subscribe(GROUPS)?;
        let queries = Netlink::for_routing()?;
        let uplink = Uplink::to(&queries, service);
        Ok(Self { notifications, queries, service, uplink, paused_until: None })
    }

    /// Waits for a change. Cancel safe.
    pub(super) async fn changed(&mut self) -> NetworkChange {
        if let Some(end) = self.paused_until {
            sleep_until(end).await;
            self.paused_until = None;
        }
        let batch = self.notifications.next().await;
        self.paused_until = Some(Instant::now() + MIN_INTERVAL);

        let uplink = Uplink::to(&self.queries, self.service);
        let has_new_uplink = uplink != self.uplink && uplink.as_ref().is_some_and(|uplink| uplink.link.has_carrier);
        self.uplink = uplink;
        NetworkChange { has_new_uplink, may_have_lost_route: batch.removes_routes }
    }
}
