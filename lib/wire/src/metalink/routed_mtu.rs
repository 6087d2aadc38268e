//! The field `routed_mtu` of an offer: the longest metaframe of a host that reaches a protocol router. It travels beside
//! [`Offer`], because a released struct gets no new fields.

use super::{MetalinkError, Offer, Raw, decode_raw, encode_raw, generated};

/// As [`encode`](super::encode), for an offer with its routed MTU.
///
/// # Errors
/// [`MetalinkError::TooLong`].
pub fn encode_offer(nonce: u64, offer: &Offer, routed_mtu: u16) -> Result<Vec<u8>, MetalinkError> {
    let offer = generated::Offer { routed_mtu: routed_mtu.into(), ..offer.to_raw() };
    encode_raw(nonce, Raw::Offer(offer))
}

/// The routed MTU of an encoded offer. `None` for other messages, and if the gateway names none.
pub fn routed_mtu(bytes: &[u8]) -> Option<u16> {
    let Raw::Offer(offer) = decode_raw(bytes).ok()?.kind? else { return None };
    u16::try_from(offer.routed_mtu).ok().filter(|mtu| *mtu > 0)
}
