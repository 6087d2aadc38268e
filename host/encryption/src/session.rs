//! A session: the keys of a handshake, and the packets that they protect. Client and router each have one end of it,
//! which `tls.rs` makes. To *seal* a packet is to encrypt it into a data message, and to *open* that is to decrypt it.
//!
//! ```text
//!  0xe0 │ session, 24 bits │ counter, lower 32 bits │ encrypted packet │ tag, 16 bytes
//! ```
//!
//! The counter is the packet number of RFC 9001 §5.3; each direction has its own key. The first 8 bytes are
//! authenticated.

use std::fmt;
use std::ops::Range;
use std::time::Duration;

use dmux_mechanisms::ReplayWindow;
use rustls::quic::{Keys, PacketKey};

use super::message::{DATA_HEADER_LEN, data_header, session_and_counter};

const TAG_LEN: usize = 16;
/// Bytes that encryption adds to a packet.
pub const OVERHEAD: usize = DATA_HEADER_LEN + TAG_LEN;
const _: () = assert!(OVERHEAD == dmux_host_base::udp::ENCRYPTION_OVERHEAD);
/// Shorter packets are padded with zeros, because Ethernet pads short frames, and the tag must be at the end. IPv6
/// packets are never shorter; a packet of zeros is a keepalive.
pub(super) const MIN_PACKET: usize = 40;
/// Time after which keys are not used, even if no handshake has replaced them. Clients start one after half of it.
pub(super) const KEY_LIFETIME: Duration = Duration::from_secs(1200);
/// The number of packets that count as recent. A router's report that it does not know the session must name one of
/// them, so that a third party cannot guess a valid report.
const RECENT_PACKETS: u32 = 1 << 16;

/// Reason why a data message cannot be opened.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum OpenError {
    /// The packet was received before, or is too old.
    Replayed,
    /// The packet was not encrypted with the session's key.
    Forged,
}

/// Keys and counters of both directions.
pub(super) struct Session {
    id: u32,
    /// The key of the packets that this end sends.
    local: Box<dyn PacketKey>,
    /// The key of the packets that this end receives.
    remote: Box<dyn PacketKey>,
    /// Counter of the next packet.
    next: u64,
    received: ReplayWindow,
    expires: Duration,
    /// Number of packets that failed authentication.
    failed_decryptions: u64,
}

impl Session {
    /// A session that starts `now`. `id` has 24 bits.
    pub(super) fn new(id: u32, keys: Keys, now: Duration) -> Self {
        Self {
            id,
            local: keys.local.packet,
            remote: keys.remote.packet,
            next: 0,
            received: ReplayWindow::default(),
            expires: now + KEY_LIFETIME,
            failed_decryptions: 0,
        }
    }

    /// The identifier in the header of each data message.
    pub(super) fn id(&self) -> u32 {
        self.id
    }

    /// Whether the keys must be discarded: they are too old, or so many forgeries were tried that one may succeed (the
    /// integrity limit of RFC 9001 §6.6).
    pub(super) fn has_ended(&self, now: Duration) -> bool {
        now >= self.expires || self.failed_decryptions >= self.remote.integrity_limit()
    }

    /// Whether the keys have protected half of the packets that they may.
    pub(super) fn is_half_used(&self) -> bool {
        self.next.max(self.received.next()) >= self.local.confidentiality_limit() / 2
    }

    /// Whether a packet with this counter, modulo 2³², was sent recently.
    pub(super) fn has_sent(&self, counter: u32) -> bool {
        let age = (self.next as u32).wrapping_sub(counter);
        (1..=RECENT_PACKETS).contains(&age) && u64::from(age) <= self.next
    }

    /// Appends the encrypted packet. Returns `false` if the keys must not be used any more.
    pub(super) fn seal(&mut self, packet: &[u8], out: &mut Vec<u8>) -> bool {
        if self.next >= self.local.confidentiality_limit() {
            return false;
        }

        // The counter rises even if the encryption fails, because a nonce must not be used twice.
        let counter = self.next;
        self.next += 1;

        let header = data_header(self.id, counter as u32);
        out.extend(header);
        let start = out.len();
        out.extend_from_slice(packet);
        out.resize(out.len().max(start + MIN_PACKET), 0);

        match self.local.encrypt_in_place(counter, &header, &mut out[start..]) {
            Ok(tag) => out.extend_from_slice(tag.as_ref()),
            Err(_) => return false,
        }
        true
    }

    /// Encrypts the packets of datagrams that start with `headers` bytes in the clear. Each datagram has `length` bytes,
    /// except for the last, which may be shorter. Returns the datagrams and their length, or `None` if the keys must not
    /// be used any more.
    pub(super) fn seal_all(&mut self, datagrams: &[u8], length: usize, headers: usize) -> Option<(Vec<u8>, usize)> {
        let length = length.max(1);
        let max_growth = OVERHEAD + MIN_PACKET;
        let mut out = Vec::with_capacity(datagrams.len() + datagrams.len().div_ceil(length) * max_growth);

        let mut sealed_length = 0;
        for datagram in datagrams.chunks(length) {
            let (header, packet) = datagram.split_at_checked(headers)?;
            out.extend_from_slice(header);
            if !self.seal(packet, &mut out) {
                return None;
            }
            // The first datagram sets the length of the batch.
            if sealed_length == 0 {
                sealed_length = out.len();
            }
        }
        Some((out, sealed_length))
    }

    /// Decrypts a data message in place. Returns the position of the packet.
    pub(super) fn open(&mut self, message: &mut [u8]) -> Result<Range<usize>, OpenError> {
        let (_, low) = session_and_counter(message).ok_or(OpenError::Forged)?;
        let counter = self.received.expand(low);
        if !self.received.is_new(counter) {
            return Err(OpenError::Replayed);
        }

        let (header, body) = message.split_at_mut(DATA_HEADER_LEN);
        let Ok(packet) = self.remote.decrypt_in_place(counter, header, body) else {
            self.failed_decryptions += 1;
            return Err(OpenError::Forged);
        };

        // Only an authentic packet may move the replay window.
        self.received.receive(counter);
        Ok(DATA_HEADER_LEN..DATA_HEADER_LEN + packet.len())
    }
}

impl fmt::Debug for Session {
    /// Omits the keys.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Session").field("id", &self.id).field("next", &self.next).finish_non_exhaustive()
    }
}

#[cfg(test)]
pub(super) mod tests {
    use rustls::SupportedCipherSuite;
    use rustls::crypto::ring::cipher_suite::{TLS13_AES_128_GCM_SHA256, TLS13_CHACHA20_POLY1305_SHA256};
    use rustls::quic::Version;
    use rustls::{Side, quic};

    use super::*;

    /// Both ends of a session with fixed keys.
    fn pair(suite: SupportedCipherSuite) -> [Session; 2] {
        let suite: quic::Suite = suite.tls13().unwrap().quic_suite().unwrap();
        // The connection id of RFC 9001, appendix A.
        let id = 0x8394_c8f0_3e51_5708_u64.to_be_bytes();
        [Side::Client, Side::Server]
            .map(|side| Session::new(0xab_cdef, suite.keys(&id, side, Version::V1), Duration::ZERO))
    }

    /// A session that starts at time zero.
    pub(crate) fn session(id: u32) -> Session {
        let [session, _] = pair(TLS13_AES_128_GCM_SHA256);
        Session { id, ..session }
    }

    fn sealed(session: &mut Session, packet: &[u8]) -> Vec<u8> {
        let mut message = Vec::new();
        assert!(session.seal(packet, &mut message));
        message
    }

    fn open(session: &mut Session, message: &[u8]) -> Result<Vec<u8>, OpenError> {
        let mut message = message.to_vec();
        session.open(&mut message).map(|at| message[at].to_vec())
    }

    #[test]
    fn packets_pass_once_and_unchanged() {
        for suite in [TLS13_AES_128_GCM_SHA256, TLS13_CHACHA20_POLY1305_SHA256] {
            let [mut client, mut router] = pair(suite);
            let packet = [0x60; 1400];
            let first = sealed(&mut client, &packet);
            let second = sealed(&mut client, &packet);
            assert_eq!(
                (first.len(), &first[..8]),
                (packet.len() + OVERHEAD, &[0xe0, 0xab, 0xcd, 0xef, 0, 0, 0, 0][..])
            );
            assert_ne!(first[8..], second[8..]);
            assert_eq!(open(&mut router, &second), Ok(packet.to_vec()));
            assert_eq!(open(&mut router, &first), Ok(packet.to_vec()), "reordered");
            assert_eq!(open(&mut router, &first), Err(OpenError::Replayed));
            assert_eq!(open(&mut client, &first), Err(OpenError::Forged), "reflected");
            let answer = sealed(&mut router, &[]);
            assert_eq!((answer.len(), open(&mut client, &answer)), (64, Ok(vec![0; MIN_PACKET])));
        }
    }

    #[test]
    fn the_protection_is_that_of_quic() {
        // RFC 9001, appendix A.3: the server's first Initial packet has number 1 and this header.
        let [_, router] = pair(TLS13_AES_128_GCM_SHA256);
        let header = [0xc1, 0, 0, 0, 1, 0, 8, 0xf0, 0x67, 0xa5, 0x50, 0x2a, 0x42, 0x62, 0xb5, 0, 0x40, 0x75, 0, 1];
        let mut payload = [
            0x02, 0x00, 0x00, 0x00, 0x00, 0x06, 0x00, 0x40, 0x5a, 0x02, 0x00, 0x00, 0x56, 0x03, 0x03, 0xee, 0xfc, 0xe7,
            0xf7, 0xb3, 0x7b, 0xa1, 0xd1, 0x63, 0x2e, 0x96, 0x67, 0x78, 0x25, 0xdd, 0xf7, 0x39, 0x88, 0xcf, 0xc7, 0x98,
            0x25, 0xdf, 0x56, 0x6d, 0xc5, 0x43, 0x0b, 0x9a, 0x04, 0x5a, 0x12, 0x00, 0x13, 0x01, 0x00, 0x00, 0x2e, 0x00,
            0x33, 0x00, 0x24, 0x00, 0x1d, 0x00, 0x20, 0x9d, 0x3c, 0x94, 0x0d, 0x89, 0x69, 0x0b, 0x84, 0xd0, 0x8a, 0x60,
            0x99, 0x3c, 0x14, 0x4e, 0xca, 0x68, 0x4d, 0x10, 0x81, 0x28, 0x7c, 0x83, 0x4d, 0x53, 0x11, 0xbc, 0xf3, 0x2b,
            0xb9, 0xda, 0x1a, 0x00, 0x2b, 0x00, 0x02, 0x03, 0x04,
        ];
        let tag = router.local.encrypt_in_place(1, &header, &mut payload).unwrap();
        assert_eq!(payload[..8], [0x5a, 0x48, 0x2c, 0xd0, 0x99, 0x1c, 0xd2, 0x5b]);
        assert_eq!(tag.as_ref()[12..], [0x7d, 0xd0, 0x74, 0xee]);
    }

    #[test]
    fn any_changed_or_shortened_message_is_rejected() {
        let [mut client, mut router] = pair(TLS13_AES_128_GCM_SHA256);
        let message = sealed(&mut client, &[0x60; 40]);
        for n in 0..message.len() {
            let mut changed = message.clone();
            changed[n] ^= 1;
            assert_eq!(open(&mut router, &changed), Err(OpenError::Forged), "{n}");
            assert_eq!(open(&mut router, &message[..n]), Err(OpenError::Forged), "{n}");
        }
        assert!(open(&mut router, &message).is_ok());
    }

    #[test]
    fn datagrams_of_one_length_keep_one_length() {
        let [mut client, mut router] = pair(TLS13_AES_128_GCM_SHA256);
        let datagrams: Vec<u8> = (0..3 * 1008 + 108).map(|n| (n % 1008) as u8).collect();
        let (sealed, length) = client.seal_all(&datagrams, 1008, 8).unwrap();
        assert_eq!((length, sealed.len()), (1008 + OVERHEAD, 3 * (1008 + OVERHEAD) + 108 + OVERHEAD));
        for (sealed, datagram) in sealed.chunks(length).zip(datagrams.chunks(1008)) {
            assert_eq!(sealed[..8], datagram[..8]);
            assert_eq!(open(&mut router, &sealed[8..]).as_deref(), Ok(&datagram[8..]));
        }
        // An empty keepalive.
        assert_eq!(client.seal_all(&[1; 8], 8, 8).map(|(sealed, length)| (sealed.len(), length)), Some((72, 72)));
    }

    #[test]
    fn only_recent_packets_can_be_unknown() {
        let [mut client, _] = pair(TLS13_AES_128_GCM_SHA256);
        assert!(!client.has_sent(0) && !client.has_sent(u32::MAX));
        sealed(&mut client, &[]);
        assert!(client.has_sent(0) && !client.has_sent(1) && !client.has_sent(u32::MAX));
        client.next += u64::from(RECENT_PACKETS);
        assert!(!client.has_sent(0) && client.has_sent(1));
    }

    #[test]
    fn failed_decryptions_end_a_session_at_the_integrity_limit() {
        for (suite, limit) in [(TLS13_AES_128_GCM_SHA256, 1 << 52), (TLS13_CHACHA20_POLY1305_SHA256, 1 << 36)] {
            let [mut client, mut router] = pair(suite);
            let genuine = sealed(&mut client, &[]);
            let forged = [&sealed(&mut client, &[])[..], &[0]].concat();
            router.failed_decryptions = limit - 2;
            assert!(open(&mut router, &genuine).is_ok());
            assert_eq!(open(&mut router, &genuine), Err(OpenError::Replayed));
            assert_eq!(open(&mut router, &forged), Err(OpenError::Forged));
            assert!(!router.has_ended(Duration::ZERO), "a replay is not decrypted");
            assert_eq!(open(&mut router, &forged), Err(OpenError::Forged));
            assert!(router.has_ended(Duration::ZERO));
        }
    }

    #[test]
    fn exhausted_keys_protect_no_packets() {
        let [mut client, _] = pair(TLS13_AES_128_GCM_SHA256);
        assert!(!client.is_half_used());
        client.next = client.local.confidentiality_limit() - 1;
        assert!(client.is_half_used());
        sealed(&mut client, &[]);
        assert!(!client.seal(&[], &mut Vec::new()));
        assert_eq!(client.seal_all(&[0; 48], 48, 8), None);
    }
}
