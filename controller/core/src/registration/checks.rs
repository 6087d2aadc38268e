//! Checks and refusals that the signed requests of routers, and of members of anycast groups, share: those about
//! sequence numbers, signatures and source addresses.
//!
//! The sequence number of a request is its sender's clock, in µs since the Unix epoch. It must be higher than that of
//! the sender's last message, which stops replays. That needs no synchronised clocks; the gateway only refuses a number
//! that lies far in the future.

use std::time::Duration;

use dmux_mechanisms::COOKIE_WINDOW;
use dmux_wire::control::{BodyError, RefusalCode};

use super::pending::Requester;
use super::refusal::Sender;
use super::registrar::Registrar;
use super::{MAX_CLOCK_LEAD, Now, RegistrationView};
use crate::admission::Refused;
use crate::model::{Fingerprint, RegistrationKey};

impl Registrar {
    /// Refuses a sequence number from the far future, because it would lock the router out once its clock is corrected.
    ///
    /// The gateway's clock may be the wrong one. So the number is compared with the latest of all clocks that are
    /// known.
    pub(super) fn check_clock(
        &self,
        now: Now,
        view: &dyn RegistrationView,
        key: &RegistrationKey,
        is_registered: bool,
        sequence: u64,
    ) -> Result<(), Refused> {
        // The router's clock, extrapolated from its last message.
        let its_clock = self.sessions.get(key).and_then(|session| session.expected_sequence(now.mono));
        // A registered router is compared with its own last message. Without one, it is not checked.
        if is_registered && its_clock.is_none() {
            return Ok(());
        }

        // A new router is compared with the router that sent the latest message.
        let router_clock = its_clock.or_else(|| self.sessions.latest_clock(now.mono));
        // A router must exceed the last number of its previous registration, which has just ended or is in a peer
        // cluster. So that number counts as a known clock too.
        let recorded = view.ended_sequence(key, now.unix_ms()).max(view.imported_sequence(key));
        let latest_known = router_clock.max(recorded).unwrap_or(0).max(now.unix_us());

        let lead = Duration::from_micros(sequence.saturating_sub(latest_known));
        if lead <= MAX_CLOCK_LEAD {
            return Ok(());
        }
        let text =
            format!("the router's clock is {} s ahead of the gateway's; correct the one that is wrong", lead.as_secs());
        Err(Refused::new(RefusalCode::ClockSkew, text))
    }
}

/// Refuses a request whose body cannot be decoded.
pub(super) fn bad_body(error: &BodyError) -> Refused {
    Refused::new(error.code(), error.to_string())
}

/// Refuses a router's request whose signature is invalid.
pub(super) fn bad_signature() -> Refused {
    Refused::new(
        RefusalCode::BadSignature,
        "the signature does not verify under the router certificate's key; give `dmux router` the key that belongs to \
         the certificate",
    )
}

/// Refuses a request that names another router than its source.
pub(super) fn address_mismatch(requester: Requester, claimed: std::net::SocketAddrV4) -> Refused {
    let text = format!("a NAT is in the way: the message names {claimed} but came from {}", requester.from);
    Refused::new(RefusalCode::AddressMismatch, text)
}

/// Refuses a sender whose chain has this revoked key.
pub(super) fn revoked_key(key: Fingerprint) -> Refused {
    // The fingerprint is last, because the answer is cut to the length of the request.
    let text = format!("a key is revoked; get a certificate with another one than {key}");
    Refused::new(RefusalCode::Revoked, text)
}

/// Checks that a message's sequence number, `got`, is higher than the sender's last one, `have`.
pub(super) fn check_sequence(now: Now, sender: Sender, have: u64, got: u64) -> Result<(), Refused> {
    if got > have { Ok(()) } else { Err(stale_sequence(now, sender, have, got)) }
}

/// Refuses a message whose sequence number, `got`, is not higher than the sender's last one, `have`. The refusal names,
/// in `fits`, the number from which the sender may continue.
///
/// The message has a cookie from this gateway, which is valid for at most two `COOKIE_WINDOW`s. If its sequence number
/// is older than that, the cause is a slow clock, not a delay or a replay.
pub(super) fn stale_sequence(now: Now, sender: Sender, have: u64, got: u64) -> Refused {
    // Not below this gateway's clock, because only other gateways may know the numbers of the sender's last keepalives.
    let next = have.saturating_add(1).max(now.unix_us());
    let behind = Duration::from_micros(now.unix_us().saturating_sub(got));
    let was_ahead = Duration::from_micros(have.saturating_sub(now.unix_us()));

    if behind > 2 * COOKIE_WINDOW {
        let text = format!(
            "the {sender}'s clock is {} s behind the gateway's; correct the one that is wrong, or continue at sequence {next}",
            behind.as_secs()
        );
        return Refused { fits: next, ..Refused::new(RefusalCode::ClockSkew, text) };
    }

    let cause = if was_ahead.is_zero() {
        format!(
            "sequence {got} is not higher than the last one, {have}: a replay, or the {sender}'s clock was set back"
        )
    } else {
        format!("the {sender}'s clock was {} s ahead at its last message", was_ahead.as_secs().saturating_add(1))
    };
    let text = format!("{cause}; the {sender} is accepted from sequence {next} on");
    Refused { fits: next, ..Refused::new(RefusalCode::Replayed, text) }
}
