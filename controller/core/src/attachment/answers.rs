//! Answers to endpoints, and the conversions between the types of the messages and those of the replicated state.
//!
//! An *endpoint* is a station on one of the gateway's LANs. It requests *metalinks*, channels with a promised rate to a
//! *metanet*, the network of one protocol and provider. The *substrate header* follows the Ethernet header, and has the
//! MLI, the number of a metalink or of a control channel.
//!
//! A [`Recipient`] holds all that is needed to answer a frame, now or when the cluster has decided. The source address
//! of a frame may be forged, so an answer may be longer than the request only if that address is proven.

use std::time::Duration;

use dmux_wire::metalink::{self, Connected, Kind, LENGTH_LEN, Lease, MAX_METALINK, MetanetId};
use dmux_wire::{CONTROL_MLI, Now, Vlan};

use super::frames::{self, PuntedFrame};
use super::{Attachments, Dropped, Effect};
use crate::admission::{MAX_TEXT, Refused, truncate};
use crate::arp_icmp::Outgoing;
use crate::model::{Destination, Endpoint, LeaseKind, Metalink};
use crate::site::LanPort;

/// The bytes that a text adds to a message beyond its own: its tag, its length, and one more byte that the length of
/// the message may need.
const TEXT_OVERHEAD: usize = 4;

/// The recipient of an answer.
#[derive(Debug, Clone)]
pub(super) struct Recipient {
    /// The port at which the request arrived.
    pub(super) lan_port: LanPort,
    pub(super) endpoint: Endpoint,
    vlan: Option<Vlan>,
    mli: u32,
    /// The nonce of the request, which the answer repeats.
    pub(super) nonce: u64,
    /// Maximum number of bytes after the substrate header.
    limit: usize,
}

impl Recipient {
    /// A recipient with an unproven address. Its answer may be as long as its frame, so that nothing is amplified.
    pub(super) fn new(lan_port: LanPort, endpoint: Endpoint, punted: &PuntedFrame<'_>, nonce: u64) -> Self {
        // Answers to requests use the VLAN of metalinks. Those of discovery return by the VLAN of the frame.
        let vlan = if punted.mli == CONTROL_MLI { Some(frames::provisioned(&lan_port)) } else { punted.vlan };
        // Request and answer have the same headers, so it is enough to compare what follows them.
        Self { lan_port, endpoint, vlan, mli: punted.mli, nonce, limit: punted.rest.len() }
    }

    /// The same recipient with a proven address, for answers of any length.
    pub(super) fn with_proven_address(self) -> Self {
        Self { limit: LENGTH_LEN + MAX_METALINK, ..self }
    }

    /// The maximum length of an answer, in bytes after the substrate header.
    pub(super) fn limit(&self) -> usize {
        self.limit
    }

    /// The effect that sends an answer; `None` if it would be too long.
    pub(super) fn answer(&self, kind: &Kind) -> Option<Effect> {
        self.frame(kind).map(Effect::Send)
    }

    /// The frame of an answer; `None` if it would be too long.
    pub(super) fn frame(&self, kind: &Kind) -> Option<Outgoing> {
        self.frame_of(&metalink::encode(self.nonce, kind).ok()?)
    }

    /// The frame of an encoded answer; `None` if it would be too long.
    pub(super) fn frame_of(&self, message: &[u8]) -> Option<Outgoing> {
        if message.len() > self.limit {
            return None;
        }
        Some(frames::outgoing(&self.lan_port, self.endpoint.mac, self.vlan, self.mli, message))
    }
}

/// The message of a refusal, with `text` in place of its own.
fn refusal_message(refused: &Refused, text: &str) -> Kind {
    let Refused { code, fits, .. } = *refused;
    Kind::Refused(metalink::Refused { code, text: text.to_owned(), fits, retry_after_ms: refused.retry_after_ms() })
}

impl Attachments {
    /// Sends a refusal, with its text shortened to the permitted length.
    pub(super) fn refuse(&mut self, recipient: &Recipient, refusal: Refused) -> Result<Vec<Effect>, Dropped> {
        let room_for_text = match metalink::encode(recipient.nonce, &refusal_message(&refusal, "")) {
            Ok(without_text) => recipient.limit().saturating_sub(without_text.len() + TEXT_OVERHEAD),
            Err(_) => 0,
        };
        let text = truncate(&refusal.text, room_for_text.min(MAX_TEXT));

        let effect = recipient.answer(&refusal_message(&refusal, text)).ok_or(Dropped::TooShort)?;
        self.count_refusal(refusal.code);
        Ok(vec![effect])
    }

    /// Like [`Self::refuse`], for a refusal that follows later than the frame. No frame can be counted as dropped then,
    /// so an answer that is too long is only omitted.
    pub(super) fn refuse_late(&mut self, recipient: &Recipient, refusal: Refused) -> Vec<Effect> {
        self.refuse(recipient, refusal).unwrap_or_default()
    }

    /// Answers with the state of the metalink.
    pub(super) fn send_connected(&mut self, now: Now, recipient: &Recipient, metalink: &Metalink) -> Vec<Effect> {
        let connected = Connected {
            mli: metalink.mli.0,
            metanet: metanet_id(metalink.metanet),
            rate: self.current_rate(metalink),
            lease: lease(metalink.lease),
            lease_ms: metalink.until.saturating_sub(now.unix_ms()),
            request: metalink.request,
            yields: metalink.yields,
        };
        self.counts.connected += 1;
        recipient.answer(&Kind::Connected(connected)).into_iter().collect()
    }
}

/// A time as messages have it.
pub(super) fn millis(time: Duration) -> u32 {
    u32::try_from(time.as_millis()).unwrap_or(u32::MAX)
}

/// A metanet as messages name it.
pub(super) fn metanet_id(Destination { protocol, provider }: Destination) -> MetanetId {
    MetanetId { protocol, provider }
}

/// A metanet as the replicated state names it.
pub(super) fn destination(MetanetId { protocol, provider }: MetanetId) -> Destination {
    Destination { protocol, provider }
}

/// The kind of a lease as messages name it.
pub(super) fn lease(kind: LeaseKind) -> Lease {
    match kind {
        LeaseKind::Short => Lease::Short,
        LeaseKind::Long => Lease::Long,
    }
}

/// The kind of a lease as the replicated state names it.
pub(super) fn lease_kind(lease: Lease) -> LeaseKind {
    match lease {
        Lease::Short => LeaseKind::Short,
        Lease::Long => LeaseKind::Long,
    }
}
