//! Passes the events of the switch to the actor's subsystems: outcomes of reads and writes, digests, idle timeouts, and
//! *punted* frames, which the switch's program has sent to the controller.
//!
//! Several subsystems share some kinds of frames. Each is then asked in turn, and says whether the frame was its own.
//!
//! | frame | sent by | purpose |
//! | --- | --- | --- |
//! | probe | a gateway, to another one's switch | round-trip time and reachability |
//! | check | a gateway, to a protocol router, a group's server or a tunnel | whether that still answers |
//! | poll | a gateway, to another one's controller | its numbers of servers, while calls between the two fail |
//! | test frame | this controller, to itself | whether its own switch hangs or is overloaded |
//! | self-test | the same | that missing answers to checks are not the fault of its own switch |

use std::net::SocketAddrV4;
use std::time::Duration;

use dmux_p4rt::p4::v1::PacketIn;
use dmux_tables::internal::AnyEntry;
use dmux_tables::{LanSourceDigest, PortId, SuspicionDigest, ViolationDigest};
use dmux_wire::icmpv4::Icmpv4Error;
use dmux_wire::{DMUX_PORT, WireError};
use tokio::time::Instant;

use super::Actor;
use super::clock::SwitchClock;
use super::groups::tunnel_checks;
use super::routers::checks::CheckMessage;
use crate::internal::path_checks::frames::CheckReply;
use crate::internal::plan::{Event, ReadBack};
use crate::registration::Now;
use crate::switch::packets::{Packet, Punt, PuntError};
use crate::switch::session::SwitchEvent;

impl Actor {
    /// `generation` numbers the session from which the event comes.
    pub(super) fn on_switch(&mut self, now: Now, generation: u64, event: SwitchEvent) {
        match event {
            SwitchEvent::Reconcile(event) => self.on_reconciler_event(now.mono, generation, event),
            SwitchEvent::Digest(list) => match list.digest_id {
                LanSourceDigest::ID => self.mac_learning.on_digest(now.mono, &list),
                SuspicionDigest::ID => self.groups.checks.on_digest(now.mono, &list),
                ViolationDigest::ID => self.attachment.provisioning.on_violations(&self.cx, &list),
                _ => {}
            },
            SwitchEvent::Idle(idle) => self.mac_learning.on_idle(&idle),
            SwitchEvent::PacketIn(packet) => self.on_packet_in(now, &packet),
        }
    }

    /// Handles the outcome of a read or write, or a change of the session.
    fn on_reconciler_event(&mut self, now: Duration, generation: u64, event: Event) {
        if !self.reconciliation.admit_event(&mut self.cx, generation, &event) {
            return;
        }
        self.status.table_use_dirty = true;
        self.attachment.provisioning.mark_changed();

        // This comes before the reconciler compares the switch with the plan, or it would delete those entries.
        if let Some(read) = self.reconciliation.take_entries_to_adopt(&event) {
            self.adopt_entries(now, read);
        }
        self.cx.reconciler.handle(now, self.cx.planner.plan(), event);
    }

    /// Restores from the switch's entries what the previous controller knew, so that a restart interrupts no traffic.
    fn adopt_entries(&mut self, now: Duration, read: &ReadBack) {
        let cx = &mut self.cx;
        let entries = read.entries.values();
        cx.replan(|planner, model| planner.adopt_entries(model, entries.clone()));
        self.mac_learning.restore(now, entries.clone());
        self.groups.adopt(self.registration.registrar.listening_clock(now), entries.clone());
        self.probing.adopt(cx, entries.clone());
        self.next_hops.adopt(&cx.config.site, now, entries.clone());
        if let Some(ipv6) = &mut self.next_hops.ipv6 {
            ipv6.adopt(cx, now, entries.clone());
        }

        let has_groups = entries.clone().any(|entry| matches!(entry, AnyEntry::Group(..)));
        self.groups.kept_flows.on_entries(cx, now, has_groups);
        // Until the members are restored, other gateways must not hear that there are none.
        if !self.groups.kept_flows.is_reading() {
            self.count_exchange.adopt(cx, entries);
        }
        self.mac_learning.tick(cx);
    }

    fn on_packet_in(&mut self, now: Now, packet: &PacketIn) {
        self.status.packet_ins = self.status.packet_ins.saturating_add(1);
        self.announcement.on_packet_in();

        match Punt::decode(packet, self.clock_unit) {
            Ok(punt) => {
                self.cx.switch_clock = Some(SwitchClock { us: punt.t_in_us, heard: Instant::now() });
                self.on_punt(now, punt);
            }
            Err(PuntError::Frame(WireError::BadChecksum { .. })) => {
                self.status.bad_checksums += 1;
                self.status.last_bad_checksum = Some(Instant::now());
                self.punts.on_bad_checksum(now.mono, &packet.payload);
            }
            Err(error) => tracing::debug!(%error, "a punted frame cannot be decoded"),
        }
    }

    fn on_punt(&mut self, now: Now, Punt { ingress_port, packet, .. }: Punt<'_>) {
        let cx = &mut self.cx;
        match packet {
            Packet::Control { from, to, message } => self.on_control_message(now, from, to, message),
            Packet::CheckReply { frame, reply } => self.on_check_reply(now.mono, frame, reply),

            // A reply from the gateway's own address is a test frame that this controller has sent.
            Packet::ProbeReply { from, probe, .. } if from == cx.config.gateway.address => {
                self.announcement.on_test_frame(&probe);
                self.witness.on_test_frame(now.mono);
            }
            Packet::ProbeReply { from, probe, stamps } => self.probing.on_reply(cx, now.mono, from, &probe, &stamps),

            Packet::Endpoint { reason, frame } => {
                self.attachment.on_frame(cx, now, reason, ingress_port, frame);
                self.witness.on_endpoint(now.mono, ingress_port);
            }
            Packet::Returned { router, ttl, client, packet } => self.punts.on_returned(cx, client, router, ttl, packet),
            Packet::NoRoute { client, protocol, provider } => {
                self.punts.on_no_route(cx, now.mono, client, protocol, provider);
            }
            Packet::Arp { frame } => {
                let is_reply = self.next_hops.on_arp(now.mono, ingress_port, frame);
                if !is_reply {
                    self.punts.on_arp(cx, ingress_port, frame);
                }
            }
            Packet::Unreachable { frame } => {
                if self.groups.kept_flows.may_refuse_packets(cx, now.mono) {
                    self.punts.on_unreachable(cx, ingress_port, frame);
                }
            }
            Packet::Icmp { frame, error } => self.on_icmp(now.mono, ingress_port, frame, error),
        }
    }

    /// Handles a datagram of dmux's control protocol: part of a check, another gateway's poll, or a registration.
    fn on_control_message(&mut self, now: Now, from: SocketAddrV4, to: SocketAddrV4, message: &[u8]) {
        let cx = &mut self.cx;
        // Each kind of checks ignores the nonces that are not its own.
        match CheckMessage::decode(cx, from, message) {
            Some(CheckMessage::Answer(router, nonce)) => {
                self.router_checks.on_answer(now.mono, router, nonce);
                if let Ok(nonce) = u32::try_from(nonce) {
                    self.count_exchange.through_gateways.tunnels.on_answer(now.mono, nonce);
                }
            }
            Some(CheckMessage::SelfTest(nonce)) => {
                self.router_checks.series.on_self_test(now.mono, nonce);
                self.groups.checks.on_self_test(now.mono, nonce);
                self.count_exchange.through_gateways.checks.on_self_test(now.mono, nonce);
            }
            None => {
                let is_poll = self.count_exchange.on_datagram(cx, now.mono, from, message);
                if !is_poll {
                    self.registration.on_message(cx, &mut self.groups, now, from, to, message);
                }
            }
        }
    }

    /// Handles an answer to a check of a member, or an ICMP error about a packet to a router or a member.
    fn on_check_reply(&mut self, now: Duration, frame: &[u8], reply: CheckReply<'_>) {
        // Only the packets for routers have this source port.
        if let CheckReply::Undeliverable { from_port: DMUX_PORT, to, payload } = reply {
            self.router_checks.on_undeliverable(now, to, payload);
            return;
        }
        let is_from_other_gateway = self.count_exchange.on_check_reply(&self.cx, now, reply);
        if !is_from_other_gateway {
            self.groups.checks.on_reply(&mut self.cx, now, frame, reply);
        }
    }

    /// Handles a frame whose TTL has expired, or that is too big for its path.
    fn on_icmp(&mut self, now: Duration, ingress_port: PortId, frame: &[u8], error: Icmpv4Error) {
        let cx = &mut self.cx;
        let is_tunnel_check = tunnel_checks::acknowledge(cx, frame);
        if is_tunnel_check {
            return;
        }
        let reports_path_mtu = self.observations.path_mtus.record(now, frame, cx.config.gateway.address);
        if !reports_path_mtu {
            self.punts.on_icmp(cx, ingress_port, frame, error);
        }
    }
}
