//! Passes the switch's events and punted frames to their subsystems.

use dmux_tables::internal::AnyEntry;
use dmux_tables::{LanSourceDigest, SuspicionDigest, ViolationDigest};
use dmux_wire::{DMUX_PORT, WireError};
use tokio::time::Instant;

use super::Actor;
use super::clock::SwitchClock;
use super::groups::tunnel_checks;
use super::routers::checks::CheckMessage;
use crate::internal::path_checks::frames::CheckReply;
use crate::registration::Now;
use crate::switch::packets::{Packet, Punt, PuntError};
use crate::switch::session::SwitchEvent;

impl Actor {
    pub(super) fn on_switch(&mut self, now: Now, generation: u64, event: SwitchEvent) {
        let cx = &mut self.cx;
        match event {
            SwitchEvent::Reconcile(event) => {
                if !self.reconciliation.accepts(cx, generation, &event) {
                    return;
                }
                self.status.table_use_dirty = true;
                self.attachment.provisioning.state_changed();
                if let Some(read) = self.reconciliation.entries_to_adopt(&event) {
                    let entries = read.entries.values();
                    cx.replan(|planner, model| planner.adopt_entries(model, entries.clone()));
                    self.mac_learning.restore(now.mono, entries.clone());
                    self.groups.adopt(self.registration.registrar.listening_clock(now.mono), entries.clone());
                    self.probing.adopt(cx, entries.clone());
                    self.next_hops.adopt(&cx.config.site, now.mono, entries.clone());
                    if let Some(ipv6) = &mut self.next_hops.ipv6 {
                        ipv6.adopt(cx, now.mono, entries.clone());
                    }
                    let has_groups = entries.clone().any(|entry| matches!(entry, AnyEntry::Group(..)));
                    self.groups.kept_flows.on_entries(cx, now.mono, has_groups);
                    // Until the members are restored, other gateways must not hear that there are none.
                    if !self.groups.kept_flows.is_reading() {
                        self.peers.adopt(cx, entries);
                    }
                    self.mac_learning.tick(cx);
                }
                cx.reconciler.handle(now.mono, cx.planner.plan(), event);
            }
            SwitchEvent::Digest(list) => match list.digest_id {
                LanSourceDigest::ID => self.mac_learning.on_digest(now.mono, &list),
                SuspicionDigest::ID => self.groups.checks.on_digest(now.mono, &list),
                ViolationDigest::ID => self.attachment.provisioning.on_violations(cx, &list),
                _ => {}
            },
            SwitchEvent::Idle(idle) => self.mac_learning.on_idle(&idle),
            SwitchEvent::PacketIn(packet) => {
                self.status.packet_ins = self.status.packet_ins.saturating_add(1);
                self.announcement.on_packet_in();
                match Punt::decode(&packet, self.clock_unit) {
                    Ok(punt) => {
                        cx.switch_clock = Some(SwitchClock { us: punt.t_in_us, heard: Instant::now() });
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
        }
    }

    fn on_punt(&mut self, now: Now, Punt { ingress_port, packet, .. }: Punt<'_>) {
        let cx = &mut self.cx;
        match packet {
            Packet::Control { from, to, message } => match CheckMessage::decode(cx, from, message) {
                Some(CheckMessage::Answer(router, nonce)) => {
                    self.router_checks.on_answer(now.mono, router, nonce);
                    if let Ok(nonce) = u32::try_from(nonce) {
                        self.peers.through_gateways.tunnels.on_answer(now.mono, nonce);
                    }
                }
                Some(CheckMessage::SelfTest(nonce)) => {
                    self.router_checks.series.on_self_test(now.mono, nonce);
                    self.groups.checks.on_self_test(now.mono, nonce);
                    self.peers.through_gateways.checks.on_self_test(now.mono, nonce);
                }
                None if self.peers.on_datagram(cx, now.mono, from, message) => {}
                None => self.registration.on_message(cx, &mut self.groups, now, (from, to), message),
            },
            Packet::CheckReply { reply: CheckReply::Undeliverable { from_port: DMUX_PORT, to, payload }, .. } => {
                self.router_checks.on_undeliverable(now.mono, to, payload);
            }
            Packet::CheckReply { reply, .. } if self.peers.on_check_reply(cx, now.mono, reply) => {}
            Packet::CheckReply { frame, reply } => self.groups.checks.on_reply(cx, now.mono, frame, reply),
            Packet::ProbeReply { from, probe, .. } if from == cx.config.gateway.address => {
                self.announcement.on_test_frame(&probe);
                self.witness.on_test_frame(now.mono);
            }
            Packet::ProbeReply { from, probe, stamps } => self.probing.on_reply(cx, now.mono, from, &probe, &stamps),
            Packet::Endpoint { reason, frame } => {
                self.attachment.on_frame(cx, now, reason, ingress_port, frame);
                self.witness.on_endpoint(now.mono, ingress_port);
            }
            Packet::Returned { router, ttl, client, packet } => {
                self.punts.on_returned(cx, client, router, ttl, packet);
            }
            Packet::NoRoute { client, protocol, provider } => {
                self.punts.on_no_route(cx, now.mono, client, protocol, provider);
            }
            Packet::Arp { frame } => {
                if !self.next_hops.on_arp(now.mono, ingress_port, frame) {
                    self.punts.on_arp(cx, ingress_port, frame);
                }
            }
            Packet::Unreachable { .. } if !self.groups.kept_flows.may_refuse_packets(cx, now.mono) => {}
            Packet::Unreachable { frame } => self.punts.on_unreachable(cx, ingress_port, frame),
            Packet::Icmp { frame, .. } if tunnel_checks::acknowledge(cx, frame) => {}
            Packet::Icmp { frame, error } => {
                if !self.observations.path_mtus.record(now.mono, frame, cx.config.gateway.address) {
                    self.punts.on_icmp(cx, ingress_port, frame, error);
                }
            }
        }
    }
}
