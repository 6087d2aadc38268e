//! The way of a packet from the router to the applications.

use std::net::SocketAddr;
use std::time::Duration;

use dmux_host_base::path_mtu::MIN_PROBE;
use dmux_host_base::transport::Transport;
use dmux_wire::{Shim, ShimKind};

use super::Tunnel;
use super::ipv6::Ipv6Client;
use super::port_changes::PortChanges;

impl Tunnel {
    /// Handles a packet for this machine.
    pub(super) fn take(&mut self, now: Duration, packet: &[u8]) {
        self.monitor.received(now, packet);
        if self.takes_for_program(now, packet) {
            return;
        }
        let was_reachable = self.ipv6.as_ref().is_none_or(Ipv6Client::is_reachable);
        let is_for_programs = self.ipv6.as_mut().is_none_or(|ipv6| ipv6.received(now, packet));
        // The path may be another one after an outage, during which the probes have backed off.
        let has_returned = !was_reachable && self.ipv6.as_ref().is_some_and(Ipv6Client::is_reachable);
        if has_returned && let Some(path) = &mut self.path {
            path.probe_now(now);
        }
        if self.ipv6.is_some() && packet.len() >= MIN_PROBE.into() && packet.iter().all(|byte| *byte == 0) {
            self.probe_returned(now, packet.len());
        } else if is_for_programs {
            self.pass_to_programs(now, packet);
        }
    }

    pub(super) fn probe_returned(&mut self, now: Duration, length: usize) {
        if let Some(path) = &mut self.path {
            path.returned(length);
            self.fit_path();
        }
        self.monitor.returned(now, length);
    }

    pub(super) fn pass_to_programs(&mut self, now: Duration, packet: &[u8]) {
        if let Some(path) = &mut self.path {
            path.carried(now, packet.len());
        }
        self.carried.delivered += 1;
        self.programs.send(packet);
    }

    pub(super) fn deliver(&mut self, now: Duration, from: SocketAddr, datagram: &[u8]) {
        match Shim::parse(datagram) {
            Ok((shim, packet))
                if from == self.service && (shim.kind, shim.protocol) == (ShimKind::Deliver, self.shim.protocol) =>
            {
                self.port_changes = PortChanges::default();
                self.arrived(now, packet, self.transport.received_ecn().unwrap_or_default());
            }
            _ => self.carried.strange += 1,
        }
    }
}
