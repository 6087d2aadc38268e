//! Keepalives with tickets, by which a router recognises a host that has moved, and a host learns that its path or its
//! router has changed. Pure. They serve the protocols of users, whose packets dmux cannot read.
//!
//! ```text
//!  marker (15) │ request or answer (1) │ ticket: instance (8) │ return path (22) │ time of issue (4) │ tag (16)
//! ```
//!
//! A *ticket* says, with a signature of the router, on which return path (the client's address, and its gateway) a request
//! has arrived. The router answers each request with a new ticket, and the client sends its latest one.
//! Only the host at a path receives the ticket for it, so no other host can claim to have moved from there. The router
//! stores nothing.

use std::time::Duration;

use dmux_kit::host::Event;
use dmux_kit::router::{PATH_LEN, ReturnPath};
use dmux_mechanisms::{Liveness, Patience, Verdict};
use ring::hmac;
use subtle::ConstantTimeEq;

const MARKER: &[u8; 15] = b"\0dmux keepalive";
const REQUEST: u8 = 1;
const ANSWER: u8 = 2;
/// The first half of the field `instance`, if the router joins split packets and echoes probes ([`narrow`](crate::narrow)).
/// Routers of earlier releases have a random number there, and would pass probes to their programs.
const TAKES_HALVES: &[u8; 4] = b"half";
/// Length of the part that names the router's instance and the path.
const IDENTITY_LEN: usize = 8 + PATH_LEN;
const SIGNED_LEN: usize = IDENTITY_LEN + 4;
const TAG_LEN: usize = 16;
/// Age after which a ticket proves nothing, because a NAT may have given its port to another host.
const TICKET_LIFETIME: Duration = Duration::from_secs(120);
/// Interval of requests while they are answered.
const INTERVAL: Duration = Duration::from_secs(5);
/// Interval of requests while they are not, and twice that once the router is lost.
const REPEAT_AFTER: Duration = Duration::from_millis(500);
/// Silence after which the router counts as lost. It outlasts a gateway's failover, and the round trip of a full line.
const PATIENCE: Patience = Patience::dead_after(Duration::from_millis(2_500));

/// Only its issuer reads all fields; the client compares them.
pub type Ticket = [u8; SIGNED_LEN + TAG_LEN];

/// A keepalive. It travels among the protocol's packets, and its marker sets it apart.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Keepalive {
    Request(Ticket),
    Answer(Ticket),
}

impl Keepalive {
    /// `None` for a packet of the protocol.
    pub fn parse(packet: &[u8]) -> Option<Self> {
        match packet.strip_prefix(MARKER)? {
            [REQUEST, ticket @ ..] => ticket.try_into().ok().map(Self::Request),
            [ANSWER, ticket @ ..] => ticket.try_into().ok().map(Self::Answer),
            _ => None,
        }
    }

    pub fn packet(&self) -> Vec<u8> {
        let (kind, ticket) = match self {
            Self::Request(ticket) => (REQUEST, ticket),
            Self::Answer(ticket) => (ANSWER, ticket),
        };
        [&MARKER[..], &[kind], ticket].concat()
    }
}

/// The router's side.
#[derive(Debug)]
pub struct TicketIssuer {
    secret: [u8; 32],
    /// Changes when the router's program may have lost its hosts.
    instance: u64,
}

impl TicketIssuer {
    /// Both arguments must be random.
    pub fn new(secret: [u8; 32], instance: u64) -> Self {
        Self { secret, instance }
    }

    /// Makes all hosts report a new path to their programs.
    pub fn restart(&mut self) {
        self.instance = self.instance.wrapping_add(1);
    }

    /// The answer to a request that has arrived on this path.
    pub fn answer(&self, now: Duration, path: &ReturnPath) -> Keepalive {
        let signed =
            [&TAKES_HALVES[..], &(self.instance as u32).to_be_bytes(), &path.0, &seconds(now).to_be_bytes()].concat();
        let mut ticket: Ticket = [0; _];
        ticket[..SIGNED_LEN].copy_from_slice(&signed);
        ticket[SIGNED_LEN..].copy_from_slice(&self.tag(&signed).as_ref()[..TAG_LEN]);
        Keepalive::Answer(ticket)
    }

    /// The path for which this router has recently issued the ticket.
    pub fn path_of(&self, now: Duration, ticket: &Ticket) -> Option<ReturnPath> {
        let (signed, tag) = ticket.split_at(SIGNED_LEN);
        let is_authentic = bool::from(tag.ct_eq(&self.tag(signed).as_ref()[..TAG_LEN]));
        if !is_authentic {
            return None;
        }

        let (identity, issued) = signed.split_last_chunk()?;
        let age = seconds(now).wrapping_sub(u32::from_be_bytes(*issued));
        if age > seconds(TICKET_LIFETIME) {
            return None;
        }
        identity.last_chunk().copied().map(ReturnPath)
    }

    fn tag(&self, signed: &[u8]) -> hmac::Tag {
        hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, &self.secret), signed)
    }
}

fn seconds(time: Duration) -> u32 {
    time.as_secs() as u32
}

/// The client's side.
#[derive(Debug)]
pub struct TicketHolder {
    /// Zeros before the first answer.
    ticket: Ticket,
    due: Duration,
    router: Liveness,
    /// [`Event::Connected`] or [`Event::NoRouter`], once that is known.
    state: Option<Event>,
}

impl Default for TicketHolder {
    fn default() -> Self {
        Self { ticket: [0; _], due: Duration::ZERO, router: Liveness::new(PATIENCE), state: None }
    }
}

impl TicketHolder {
    /// Time of the next [`request`](Self::request).
    pub fn due(&self) -> Duration {
        self.due
    }

    /// Whether a router answers that echoes probes and joins halves.
    pub fn takes_halves(&self) -> bool {
        self.state == Some(Event::Connected) && self.ticket.starts_with(TAKES_HALVES)
    }

    /// Whether any router has ever answered.
    pub fn has_ticket(&self) -> bool {
        self.ticket != [0; _]
    }

    /// The event for a program that has just started.
    pub fn state(&self) -> Option<Event> {
        self.state
    }

    /// Requests a ticket at once, because the host has another address or path.
    pub fn path_changed(&mut self, now: Duration) {
        self.due = now;
        self.router.suspend();
    }

    /// The request that is due, and the event if too many were not answered.
    pub fn request(&mut self, now: Duration) -> (Keepalive, Option<Event>) {
        // If this process was late, that time does not count as the router's silence.
        if self.router.silent_for(now).is_some() {
            self.router.woke(now, self.due);
        }
        self.router.asked(now);
        let is_lost = self.router.verdict(now) == Verdict::Dead;
        self.due = now + if is_lost { 2 * REPEAT_AFTER } else { REPEAT_AFTER };

        let mut event = None;
        if is_lost && self.state != Some(Event::NoRouter) {
            event = Some(Event::NoRouter);
            self.state = event;
        }
        (Keepalive::Request(self.ticket), event)
    }

    /// Takes the ticket of an answer. Returns the event for the program, if anything has changed.
    pub fn answered(&mut self, now: Duration, ticket: Ticket) -> Option<Event> {
        let before = std::mem::replace(&mut self.ticket, ticket);
        self.router.heard(now);
        self.due = now + INTERVAL;

        if self.state != Some(Event::Connected) {
            self.state = Some(Event::Connected);
            return self.state;
        }
        let is_same_router_and_path = before[..IDENTITY_LEN] == ticket[..IDENTITY_LEN];
        if is_same_router_and_path { None } else { Some(Event::PathChanged) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOME: ReturnPath = ReturnPath([1; PATH_LEN]);
    const AWAY: ReturnPath = ReturnPath([2; PATH_LEN]);

    /// One request and its answer. Returns the path in the request's ticket, and the client's event.
    fn exchange(
        client: &mut TicketHolder,
        router: &TicketIssuer,
        path: ReturnPath,
    ) -> (Option<ReturnPath>, Option<Event>) {
        let now = client.due();
        let request = client.request(now).0.packet();
        let answer = router.answer(now, &path).packet();
        assert_eq!(answer.len(), request.len(), "no amplification");
        let Some(Keepalive::Request(old)) = Keepalive::parse(&request) else { panic!("no request") };
        let Some(Keepalive::Answer(new)) = Keepalive::parse(&answer) else { panic!("no answer") };
        (router.path_of(now, &old), client.answered(now, new))
    }

    #[test]
    fn both_sides_learn_of_a_move_and_the_client_of_another_router() {
        let mut client = TicketHolder::default();
        let mut router = TicketIssuer::new([1; 32], 1);
        assert_eq!(exchange(&mut client, &router, HOME), (None, Some(Event::Connected)));
        assert_eq!(exchange(&mut client, &router, HOME), (Some(HOME), None));
        assert_eq!(exchange(&mut client, &router, AWAY), (Some(HOME), Some(Event::PathChanged)));
        router.restart();
        assert_eq!(exchange(&mut client, &router, AWAY), (Some(AWAY), Some(Event::PathChanged)));
        assert_eq!(exchange(&mut client, &TicketIssuer::new([2; 32], 9), AWAY), (None, Some(Event::PathChanged)));
    }

    #[test]
    fn a_silent_router_is_reported_once_and_its_return_too() {
        let mut client = TicketHolder::default();
        let router = TicketIssuer::new([1; 32], 1);
        exchange(&mut client, &router, HOME);
        let mut events = Vec::new();
        for _ in 0..20 {
            let now = client.due();
            events.extend(client.request(now).1.map(|event| (now, event)));
        }
        assert_eq!(events, [(INTERVAL + PATIENCE.dead_after, Event::NoRouter)]);
        assert_eq!(client.state(), Some(Event::NoRouter));
        assert_eq!(exchange(&mut client, &router, HOME), (Some(HOME), Some(Event::Connected)));
    }

    #[test]
    fn a_changed_or_old_ticket_names_no_path() {
        let router = TicketIssuer::new([1; 32], 1);
        let Keepalive::Answer(ticket) = router.answer(Duration::ZERO, &HOME) else { panic!("no answer") };
        assert_eq!(router.path_of(TICKET_LIFETIME, &ticket), Some(HOME));
        assert_eq!(router.path_of(TICKET_LIFETIME + Duration::from_secs(1), &ticket), None);
        for at in 0..ticket.len() {
            let mut changed = ticket;
            changed[at] ^= 1;
            assert_eq!(router.path_of(Duration::from_secs(1), &changed), None, "byte {at}");
        }
    }

    #[test]
    fn longer_and_shorter_packets_are_the_protocols() {
        let packet = Keepalive::Request([0; _]).packet();
        assert!((0..packet.len()).all(|length| Keepalive::parse(&packet[..length]).is_none()));
        assert_eq!(Keepalive::parse(&[&packet[..], &[0]].concat()), None);
    }
}
