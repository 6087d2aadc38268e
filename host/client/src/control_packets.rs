//! The client's own packets: router solicitations, and probes of the path MTU.

use std::io;

use super::Tunnel;

impl Tunnel {
    /// Sends router solicitations and answers to the router that are due. Returns whether the router has become
    /// unreachable.
    pub(super) async fn send_control_packets(&mut self, shim: &[u8]) -> io::Result<bool> {
        let Some(ipv6) = &mut self.ipv6 else { return Ok(false) };
        let was_reachable = ipv6.is_reachable();
        let now = self.started.elapsed();
        if ipv6.is_solicitation_due(now) {
            self.monitor.solicited(now);
        }
        let packets = ipv6.control_packets(now, |error| self.programs.send(error));
        let is_lost = was_reachable && !ipv6.is_reachable();
        self.programs.flush();
        for packet in packets {
            let packet = [shim, &packet].concat();
            self.send(&packet, packet.len()).await?;
        }
        Ok(is_lost)
    }

    /// Sends the MTU probes that are due, and reports a smaller path MTU to the router.
    pub(super) async fn send_mtu_probes(&mut self, shim: &[u8]) -> io::Result<()> {
        self.fit_path();
        let now = self.started.elapsed();
        let parts = self.path.as_mut().zip(self.ipv6.as_ref());
        if let Some(report) = parts.and_then(|(path, ipv6)| path.report(now, ipv6.link_local())) {
            let packet = [shim, &report].concat();
            self.send(&packet, packet.len()).await?;
        }
        let Some(path) = &mut self.path else { return Ok(()) };
        path.set_round_trip(self.monitor.round_trip());
        let is_repetition = path.is_probing();
        let lengths = path.lengths(now);
        if is_repetition {
            self.monitor.repeated(now, &lengths);
        } else {
            self.monitor.probed(now, &lengths);
            if let Some(ipv6) = &mut self.ipv6 {
                ipv6.probed(now);
            }
        }
        for length in lengths {
            let probe =
                if self.ipv6.is_some() { vec![0; length.into()] } else { dmux_host_base::narrow::probe(length.into()) };
            let packet = [shim, &probe].concat();
            self.send(&packet, packet.len()).await?;
        }
        Ok(())
    }

    pub(super) fn fit_path(&mut self) {
        if let Some(longest) = self.path.as_ref().and_then(|path| path.passes(self.started.elapsed())) {
            self.programs.reduce_mtu(longest.into());
            self.monitor.fits_path();
        }
    }
}
