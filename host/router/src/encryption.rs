//! The sink that puts encryption in front of another sink. `dmux-host-encryption` has the protocol.
//!
//! ```text
//!  client ── encrypted, from its origin ──▶ EncryptedSink ── in the clear, from the session's origin ──▶ inner sink
//!         ◀── encrypted, to its origin ────               ◀── in the clear, to the session's origin ────
//! ```
//!
//! An origin is a client's address as the gateway sees it. The inner sink sees a made-up origin for each session in its
//! place ([`session_origin`]), so each of its packets names the keys with which it must leave. That origin has
//! the form `Origin::Metalink` with gateway 0, which no gateway has. A real metalink is a client's virtual link on a
//! gateway's LAN.
//!
//! Outgoing packets take two steps, so that the router can queue them while they are in the clear: `unfinished` takes
//! them from the inner sink, and `finish` encrypts them. They come as an `Outgoing`, a batch of datagrams for one
//! client. Each has `length` bytes, except for the last, and begins with tunnel headers that name the origin.

use std::collections::VecDeque;
use std::fmt;
use std::hash::RandomState;
use std::io;
use std::time::Instant;

use dmux_host_base::credentials::Credentials;
use dmux_host_base::ecn::Ecn;
use dmux_host_encryption::{
    HandshakeError, OVERHEAD, Protected, Received, RouterEncryptionStatus, SecureRouter, session_origin,
};
use dmux_kit::router::Problem;
use dmux_wire::frame::Datagram;
use dmux_wire::{Origin, Shim};
use tokio::sync::watch;

use super::sink::{Content, Unfinished};
use super::{Delivery, Outgoing, Sink, TUNNEL_HEADERS_LEN, relay};
use crate::denials::Denials;

/// Maximum number of queued requests for a handshake. Further ones are dropped, which does no harm, because each packet
/// from a new address causes another.
const MAX_QUEUED: usize = 256;

/// The encryption that a router offers; see [`EncryptedSink::new`].
#[derive(Debug)]
pub struct RouterEncryption(SecureRouter);

impl RouterEncryption {
    /// Packets in the clear are accepted, unless encryption `is_required`. `secret` must be random.
    pub fn new(is_required: bool, credentials: &Credentials, secret: RandomState) -> Result<Self, HandshakeError> {
        SecureRouter::new(is_required, credentials, secret).map(Self)
    }
}

/// Decrypts packets for another sink, and encrypts its answers for the clients that support it.
pub struct EncryptedSink<S> {
    sink: S,
    /// `None`: all packets are passed unchanged.
    encryption: Option<Encryption>,
    /// Bytes that encryption has added to each of the last outgoing packets.
    last_overhead: usize,
    /// Messages that follow the answer to a packet.
    queued: VecDeque<Outgoing>,
    started: Instant,
}

/// The sessions of an [`EncryptedSink`], and the channel of its renewed certificates.
struct Encryption {
    router: SecureRouter,
    renewals: watch::Receiver<Credentials>,
}

impl<S> EncryptedSink<S> {
    /// Passes packets to `sink`, unchanged if `encryption` is `None`. The channel provides renewed certificates.
    pub fn new(sink: S, encryption: Option<(RouterEncryption, watch::Receiver<Credentials>)>) -> Self {
        let encryption = encryption.map(|(RouterEncryption(router), renewals)| Encryption { router, renewals });
        Self { sink, encryption, last_overhead: 0, queued: VecDeque::new(), started: Instant::now() }
    }

    /// The client's real origin, if these packets are addressed to its session.
    fn client_of_session(&self, packets: &Outgoing) -> Option<Origin> {
        let encryption = self.encryption.as_ref()?;
        let origin = Datagram::parse(&packets.payloads).ok()?.origin?;
        encryption.router.address(&origin)
    }
}

impl<S: Sink> Sink for EncryptedSink<S> {
    fn packet(&mut self, delivery: &Delivery<'_>) -> Option<Vec<u8>> {
        self.packet_with_ecn(delivery, Ecn::NotEct)
    }

    fn packet_with_ecn(&mut self, delivery: &Delivery<'_>, outer: Ecn) -> Option<Vec<u8>> {
        let Some(Encryption { router, .. }) = &mut self.encryption else {
            return self.sink.packet_with_ecn(delivery, outer);
        };
        let now = self.started.elapsed();
        let (packet, session) = match router.received(now, delivery.origin, delivery.packet) {
            Received::Packet { packet, session } => (packet, session),
            Received::Answer(answer) => return Some(answer),
            Received::Dropped => return None,
        };

        // `session` is `None` for a packet in the clear.
        let origin = session.map_or(delivery.origin, |(id, _packet_counter)| session_origin(id));
        // The inner sink also gets the real origin, because only that shows which machine has sent the packet.
        let answer = self.sink.packet_of_session(&Delivery { packet, origin, ..*delivery }, outer, delivery.origin);

        // A client at a new address also gets a request for a handshake. Only one answer can be returned, so a second
        // one is queued.
        let mut answers = router.answers(now, &delivery.origin, session, answer).into_iter();
        let first = answers.next();
        for message in answers.take(MAX_QUEUED - self.queued.len()) {
            self.queued.push_back(Outgoing::single(delivery.gateway, delivery.answer(&message)));
        }
        first
    }

    fn flush(&mut self) {
        self.sink.flush();
        // A sink has no timer, so this call after each batch of received datagrams does the periodic work.
        let Some(Encryption { router, renewals }) = &mut self.encryption else { return };
        router.expire(self.started.elapsed());
        if renewals.has_changed().unwrap_or(false)
            && let Err(error) = router.renew(&renewals.borrow_and_update())
        {
            tracing::warn!(%error, "handshakes with clients still use the previous certificate");
        }
    }

    async fn outgoing(&mut self) -> io::Result<Outgoing> {
        loop {
            let Unfinished { outgoing, content } = self.unfinished().await?;
            // These come from `queued`, and are ready to be sent: `finish` must not encrypt them again.
            if content == Content::Messages {
                return Ok(outgoing);
            }
            if let Some(finished) = self.finish(outgoing) {
                return Ok(finished);
            }
        }
    }

    async fn unfinished(&mut self) -> io::Result<Unfinished> {
        if let Some(outgoing) = self.queued.pop_front() {
            return Ok(Unfinished { outgoing, content: Content::Messages });
        }

        let outgoing = self.sink.outgoing().await?;
        let content = match self.client_of_session(&outgoing) {
            Some(client) => Content::ToEncrypt { client, growth: OVERHEAD },
            None => Content::Data,
        };
        Ok(Unfinished { outgoing, content })
    }

    fn outer_ecn(&self, data: &Outgoing) -> Ecn {
        self.sink.outer_ecn(data)
    }

    fn finish(&mut self, data: Outgoing) -> Option<Outgoing> {
        let mut data = self.sink.finish(data)?;
        self.last_overhead = 0;
        let Some(Encryption { router, .. }) = &mut self.encryption else { return Some(data) };
        // All payloads are for one client.
        let Ok(Datagram { shim, origin: Some(origin), .. }) = Datagram::parse(&data.payloads) else {
            return Some(data);
        };
        // These go to another router with the same prefix, which has the client's keys and encrypts them.
        if relay::is_relayed(data.gateway, &origin) {
            return Some(data);
        }

        if let Some(client) = router.address(&origin) {
            readdress(&mut data, shim, client);
        }
        // `origin` is still the one from before `readdress`, so it selects the keys. Packets are dropped if their
        // session has ended, or if they belong to none and encryption is required.
        match router.protect(self.started.elapsed(), &origin, &data.payloads, data.length, TUNNEL_HEADERS_LEN) {
            Protected::Clear => Some(data),
            Protected::Encrypted { payloads, length } => {
                self.last_overhead = OVERHEAD;
                Some(Outgoing { payloads, length, ..data })
            }
            Protected::Dropped => None,
        }
    }

    /// The path has refused a datagram. The inner sink's packets must leave room for what encryption adds.
    fn too_long(&mut self, longest: usize) {
        self.sink.too_long(longest.saturating_sub(self.last_overhead));
    }

    fn outage(&self) -> Option<watch::Receiver<Option<String>>> {
        self.sink.outage()
    }

    fn problem(&self) -> Option<&Problem> {
        self.sink.problem()
    }

    fn denials(&self) -> Option<Denials> {
        self.sink.denials()
    }

    fn encryption(&self) -> Option<RouterEncryptionStatus> {
        self.encryption.as_ref().map(|encryption| encryption.router.status())
    }
}

/// Replaces the session's origin in each payload by that of its client, which the gateway needs.
fn readdress(data: &mut Outgoing, shim: Shim, client: Origin) {
    let headers = Datagram { shim, origin: Some(client), payload: &[] }.to_vec();
    for payload in data.payloads.chunks_mut(data.length.max(TUNNEL_HEADERS_LEN)) {
        if let Some(start) = payload.get_mut(..TUNNEL_HEADERS_LEN) {
            start.copy_from_slice(&headers);
        }
    }
}

impl<S: fmt::Debug> fmt::Debug for EncryptedSink<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("EncryptedSink").field("sink", &self.sink).finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;
    use std::time::Duration;

    use dmux_host_encryption::SecureClient;
    use dmux_wire::{ProtocolId, ProviderId, ServiceIndex, ShimKind};
    use ed25519_dalek::SigningKey;
    use ed25519_dalek::pkcs8::EncodePrivateKey;
    use rcgen::{CertificateParams, KeyPair, PKCS_ED25519};

    use super::*;
    use crate::ReturnPath;

    /// Returns all packets, and has a batch for the last client.
    struct Batch(Option<ReturnPath>);

    impl Sink for Batch {
        fn packet(&mut self, delivery: &Delivery<'_>) -> Option<Vec<u8>> {
            self.0 = Some(delivery.way());
            Some(delivery.packet.to_vec())
        }

        async fn outgoing(&mut self) -> io::Result<Outgoing> {
            let way = self.0.take().expect("a client has sent a packet");
            let payloads = [way.answer(&[0x60; 1000]), way.answer(&[0x61; 500])].concat();
            Ok(Outgoing { gateway: way.gateway, payloads, length: 1016 })
        }
    }

    /// A self-signed certificate, and a second one that makes the answer to a handshake need two parts.
    fn credentials() -> Credentials {
        let key = SigningKey::from_bytes(&[1; 32]);
        let der = key.to_pkcs8_der().unwrap();
        let pair = KeyPair::from_pkcs8_der_and_sign_algo(&der.as_bytes().into(), &PKCS_ED25519).unwrap();
        let certificate = CertificateParams::default().self_signed(&pair).unwrap();
        Credentials { key, chain: vec![certificate.der().to_vec(), vec![0x30; 900]] }
    }

    /// A packet from a client at this port.
    fn delivery(port: u16, packet: &[u8]) -> Delivery<'_> {
        let origin = Origin::Client { address: Ipv4Addr::new(198, 18, 0, 1), port, service: ServiceIndex(1) };
        let shim = Shim::new(ShimKind::Forward, ProtocolId(41), ProviderId(7));
        Delivery { gateway: "192.0.2.1:51700".parse().unwrap(), shim, origin, packet }
    }

    /// A sink that requires encryption, and a client at port 1000 that has a session with it.
    fn established() -> (EncryptedSink<Batch>, SecureClient) {
        let encryption = RouterEncryption::new(true, &credentials(), RandomState::new()).unwrap();
        let mut sink = EncryptedSink::new(Batch(None), Some((encryption, watch::channel(credentials()).1)));
        let mut client = SecureClient::new(true, None, 1).unwrap();
        while client.take_change().is_none() {
            for message in client.messages(Duration::ZERO) {
                let answer = sink.packet(&delivery(1000, &message));
                client.received(Duration::ZERO, &answer.expect("an answer to each message"));
            }
        }
        (sink, client)
    }

    #[tokio::test]
    async fn a_client_at_a_new_port_gets_its_answer_and_a_request_for_a_handshake() {
        let (mut sink, mut client) = established();
        let now = Duration::from_secs(2);
        let Protected::Encrypted { payloads, .. } = client.protect(now, &[0x60; 100], 100, 0) else {
            panic!("there are keys")
        };
        let moved = delivery(2000, &payloads);
        let echo = sink.packet(&moved).expect("an echo");
        assert!(client.received(now, &echo).is_some() && client.due() > now);
        let sent = sink.outgoing().await.unwrap();
        let request = Datagram::parse(&sent.payloads).unwrap();
        assert_eq!((sent.gateway, request.origin), (moved.gateway, Some(moved.origin)));
        client.received(now, request.payload);
        assert!(client.due() <= now);
    }

    #[tokio::test]
    async fn packets_for_a_client_of_a_peer_are_left_to_its_encryption() {
        let (mut sink, _) = established();
        let peer = "203.0.113.2:51701".parse().unwrap();
        let way = relay::for_peers(peer, ReturnPath { origin: session_origin(5), ..delivery(0, &[]).way() });
        sink.sink.0 = Some(way);
        let sent = sink.outgoing().await.unwrap();
        assert_eq!((sent.gateway, &sent.payloads[..sent.length]), (peer, &way.answer(&[0x60; 1000])[..]));
    }

    #[tokio::test]
    async fn a_batch_for_a_client_is_encrypted_packet_by_packet() {
        let (mut sink, mut client) = established();
        let now = Duration::ZERO;
        let Delivery { gateway, shim, origin, .. } = delivery(1000, &[]);
        let Protected::Encrypted { payloads, .. } = client.protect(now, &[0x60; 100], 100, 0) else {
            panic!("there are keys")
        };
        let echo = sink.packet(&Delivery { gateway, shim, origin, packet: &payloads }).expect("an echo");
        assert_eq!(client.received(now, &echo), Some(&[0x60; 100][..]));
        let sent = sink.outgoing().await.unwrap();
        assert_eq!((sent.length, sent.payloads.len()), (1040, 1040 + 540));
        assert_eq!(Datagram::parse(&sent.payloads).unwrap().origin, Some(origin));
        let open = |datagram: &[u8]| client.received(now, &datagram[TUNNEL_HEADERS_LEN..]).map(<[u8]>::to_vec);
        let opened: Vec<_> = sent.payloads.chunks(sent.length).map(open).collect();
        assert_eq!(opened, [Some(vec![0x60; 1000]), Some(vec![0x61; 500])]);
    }
}
