//! The packets that the client sends on its own account, when the run loop finds them due.
//!
//! - With IPv6: router solicitations, and answers to the echo requests by which the router identifies its clients.
//!   `ipv6.rs` decides on both.
//! - *Probes* of the path MTU: padded packets that the router echoes. The longest one that returns gives the MTU. They
//!   go out in *rounds*: a first transmission, and repetitions while the result is open. `Tunnel::path_mtu` times them.
//!
//! The *local end* is the TUN device or the socket of this host's applications. The status monitor is told of each
//! packet that expects an answer, and derives the round-trip time and the loss for `dmux client status`.

use std::io;
use std::time::Duration;

use dmux_host_base::narrow::probe as marked_probe;

use super::Tunnel;

impl Tunnel {
    /// Sends the packets for the IPv6 router that are due. Returns whether the router has just become unreachable,
    /// because the earlier solicitations were not answered.
    pub(super) async fn send_control_packets(&mut self) -> io::Result<bool> {
        let Some(ipv6) = &mut self.ipv6 else { return Ok(false) };
        let was_reachable = ipv6.is_reachable();
        let now = self.started.elapsed();
        if ipv6.is_solicitation_due(now) {
            self.status_monitor.expect_answer(now);
        }

        // If the router is lost now, the applications' pending connections get ICMPv6 errors.
        let packets = ipv6.take_control_packets(now, |icmp_error| self.local_end.send(icmp_error));
        let has_lost_router = was_reachable && !ipv6.is_reachable();
        self.local_end.flush();

        for packet in packets {
            self.send_control(&packet).await?;
        }
        Ok(has_lost_router)
    }

    /// Sends the MTU probes that are due, and reports a smaller path MTU to the IPv6 router.
    pub(super) async fn send_mtu_probes(&mut self) -> io::Result<()> {
        // The result and the report come first, because taking the due probes may end the round, which resets them.
        self.adopt_path_mtu();

        let now = self.started.elapsed();
        if let Some(path_mtu) = &mut self.path_mtu
            && let Some(ipv6) = &self.ipv6
            && let Some(report) = path_mtu.report(now, ipv6.link_local())
        {
            self.send_control(&report).await?;
        }

        for length in self.take_due_probes(now) {
            // IPv6 routers echo packets of zeros. In other protocols, those could be data, so their probes have a
            // marker.
            let probe = if self.ipv6.is_some() { vec![0; length.into()] } else { marked_probe(length.into()) };
            self.send_control(&probe).await?;
        }
        Ok(())
    }

    /// Returns the lengths of the probes that are due, and records them as sent.
    fn take_due_probes(&mut self, now: Duration) -> Vec<u16> {
        let Some(path_mtu) = &mut self.path_mtu else { return Vec::new() };
        path_mtu.set_round_trip(self.status_monitor.round_trip());
        // This is read first, because taking the lengths may begin or end a round.
        let is_repetition = path_mtu.is_probing();
        let lengths = path_mtu.take_due_lengths(now);

        // The monitor keeps repetitions apart, because the answers to the first transmission may still come.
        if is_repetition {
            self.status_monitor.on_probes_repeated(now, &lengths);
        } else {
            self.status_monitor.on_probes_sent(now, &lengths);
            // A round begins. If nothing comes back, a solicitation finds out whether the router is still there.
            if let Some(ipv6) = &mut self.ipv6 {
                ipv6.expect_answer(now);
            }
        }
        lengths
    }

    /// Limits the applications' packets to the path MTU, once the probes have found it.
    pub(super) fn adopt_path_mtu(&mut self) {
        let Some(path_mtu) = &self.path_mtu else { return };
        if let Some(mtu) = path_mtu.found_mtu(self.started.elapsed()) {
            self.local_end.reduce_mtu(mtu.into());
            self.status_monitor.on_path_mtu_adopted();
        }
    }
}
