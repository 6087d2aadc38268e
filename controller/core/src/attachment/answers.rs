//! Answers to endpoints: recipient, maximum length, and refusals.

use std::time::Duration;

use dmux_wire::metalink::{self, Connected, Kind, LENGTH_LEN, Lease, MAX_METALINK, MetanetId};
use dmux_wire::{CONTROL_MLI, Now, Vlan};

use super::frames::{self, PuntedFrame};
use super::{Attachments, Dropped, Effect};
use crate::admission::{MAX_TEXT, Refused, truncate};
use crate::arp_icmp::Outgoing;
use crate::model::{Destination, Endpoint, LeaseKind, Metalink};
use crate::site::LanPort;

/// The recipient of an answer.
#[derive(Debug, Clone)]
pub(super) struct Recipient {
    pub(super) place: LanPort,
    pub(super) endpoint: Endpoint,
    vlan: Option<Vlan>,
    mli: u32,
    pub(super) nonce: u64,
    /// Maximum number of bytes after the substrate header.
    limit: usize,
}

impl Recipient {
    /// A recipient with an unproven address. Its answer may be as long as its frame, so that nothing is amplified.
    pub(super) fn new(place: LanPort, endpoint: Endpoint, heard: &PuntedFrame<'_>, nonce: u64) -> Self {
        let vlan = if heard.mli == CONTROL_MLI { Some(frames::provisioned(&place)) } else { heard.vlan };
        // Request and answer have the same headers, so it is enough to compare what follows them.
        Self { place, endpoint, vlan, mli: heard.mli, nonce, limit: heard.rest.len() }
    }

    /// The same recipient with a proven address, for answers of any length.
    pub(super) fn with_proven_address(self) -> Self {
        Self { limit: LENGTH_LEN + MAX_METALINK, ..self }
    }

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
        Some(frames::outgoing(&self.place, self.endpoint.mac, self.vlan, self.mli, message))
    }
}

fn message(refused: &Refused, text: &str) -> Kind {
    let Refused { code, fits, .. } = *refused;
    Kind::Refused(metalink::Refused { code, text: text.to_owned(), fits, retry_after_ms: refused.retry_after_ms() })
}

impl Attachments {
    /// Sends a refusal, with its text shortened to the permitted length.
    pub(super) fn refuse(&mut self, asker: &Recipient, refusal: Refused) -> Result<Vec<Effect>, Dropped> {
        let text = truncate(&refusal.text, MAX_TEXT);
        let spare = metalink::encode(asker.nonce, &message(&refusal, "")).map_or(0, |bare| {
            // In addition to its bytes, a text takes a tag and its length, and the length of the message may take one
            // more byte.
            asker.limit().saturating_sub(bare.len() + 4)
        });
        let effect = asker.answer(&message(&refusal, truncate(text, spare))).ok_or(Dropped::TooShort)?;
        self.count_refusal(refusal.code);
        Ok(vec![effect])
    }

    /// Like [`Self::refuse`], after the frame was handled, so an answer that is too long is omitted.
    pub(super) fn refuse_late(&mut self, asker: &Recipient, refusal: Refused) -> Vec<Effect> {
        self.refuse(asker, refusal).unwrap_or_default()
    }

    /// Answers with the state of the metalink.
    pub(super) fn send_connected(&mut self, now: Now, asker: &Recipient, metalink: &Metalink) -> Vec<Effect> {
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
        asker.answer(&Kind::Connected(connected)).into_iter().collect()
    }
}

pub(super) fn millis(time: Duration) -> u32 {
    u32::try_from(time.as_millis()).unwrap_or(u32::MAX)
}

pub(super) fn metanet_id(Destination { protocol, provider }: Destination) -> MetanetId {
    MetanetId { protocol, provider }
}

pub(super) fn destination(MetanetId { protocol, provider }: MetanetId) -> Destination {
    Destination { protocol, provider }
}

pub(super) fn lease(kind: LeaseKind) -> Lease {
    match kind {
        LeaseKind::Short => Lease::Short,
        LeaseKind::Long => Lease::Long,
    }
}

pub(super) fn lease_kind(lease: Lease) -> LeaseKind {
    match lease {
        Lease::Short => LeaseKind::Short,
        Lease::Long => LeaseKind::Long,
    }
}
