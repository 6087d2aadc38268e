//! The format of the messages between client and router. A message takes the place of the packet in a dmux packet.
//!
//! All messages but *data* and *unknown* begin with this header. Unused fields are 0, and numbers are big-endian.
//!
//! ```text
//!  kind (1 byte) │ part (1) │ length of the TLS messages (2) │ identifier of the handshake (8)
//! ```
//!
//! | kind | message | content after the header |
//! | --- | --- | --- |
//! | 0xe0 | data | see [`session`](super::session) |
//! | 0xe1 | hello | cookie, ClientHello; padded to [`HELLO_LEN`] bytes. The header names the requested part |
//! | 0xe2 | answer | one part of the router's TLS messages |
//! | 0xe3 | retry | cookie |
//! | 0xe4 | finish | the client's TLS messages; padded to [`FINISH_LEN`] bytes |
//! | 0xe5 | unknown | nothing. Its header is that of the data message that it answers, with this kind |
//! | 0xe6 | query | nothing |
//! | 0xe7 | required | nothing |
//!
//! No IPv6 packet and no keepalive starts with these bytes. Zeros may follow each message except for data, because
//! Ethernet pads short frames. Packets of other protocols could look like messages, so only IPv6 is encrypted.

/// Minimum length of a hello, and so the maximum length of its answer. It fits all paths.
pub(super) const HELLO_LEN: usize = 1200;
/// Minimum length of a finish: that of the router's answer to it, so that the router amplifies nothing.
pub(super) const FINISH_LEN: usize = 64;
/// Maximum number of parts of an answer. A certificate chain fits one registration, so two are sufficient.
pub(super) const MAX_PARTS: usize = 2;
/// Length of the header of *data* and *unknown*: the kind (1 byte), the session (3), and the counter modulo 2³² (4).
pub(super) const DATA_HEADER_LEN: usize = 8;

/// The cookie of a first hello, and of a retry that answers the finish of an unknown handshake.
pub(super) const NO_COOKIE: u64 = 0;

/// First byte of a data message.
pub(super) const DATA: u8 = 0xe0;
const HELLO: u8 = 0xe1;
const ANSWER: u8 = 0xe2;
const RETRY: u8 = 0xe3;
const FINISH: u8 = 0xe4;
const UNKNOWN: u8 = 0xe5;
const QUERY: u8 = 0xe6;
const REQUIRED: u8 = 0xe7;

/// Length of a [`Header`].
const HEADER_LEN: usize = 12;
/// Length of a part of an answer, except for the last.
const PART_LEN: usize = HELLO_LEN - HEADER_LEN;

/// A message other than data.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Message<'a> {
    /// Starts a handshake, or requests another part of its answer.
    Hello { part: u8, handshake: u64, cookie: u64, client_hello: &'a [u8] },
    /// A part of the answer.
    Answer {
        part: u8,
        handshake: u64,
        /// Length of the whole answer.
        length: u16,
        bytes: &'a [u8],
    },
    /// Requests a repetition of the hello with this cookie, which shows that the client receives at its address.
    /// With [`NO_COOKIE`], requests a new handshake.
    Retry { handshake: u64, cookie: u64 },
    /// Completes a handshake with the client's last TLS messages.
    Finish { handshake: u64, finished: &'a [u8] },
    /// The router has no key for this packet.
    Unknown { session: u32, counter: u32 },
    /// Asks whether the router requires encryption.
    Query,
    /// The answer to a query. A router that does not require encryption sends none.
    Required,
}

/// The header of all messages but *data* and *unknown*.
#[derive(Debug, Default)]
struct Header {
    kind: u8,
    part: u8,
    length: u16,
    handshake: u64,
}

impl Header {
    /// Also returns the bytes after the header.
    fn parse(bytes: &[u8]) -> Option<(Self, &[u8])> {
        let (header, body) = bytes.split_first_chunk::<HEADER_LEN>()?;
        let [kind, part, length_high, length_low, handshake @ ..] = *header;
        let length = u16::from_be_bytes([length_high, length_low]);
        Some((Self { kind, part, length, handshake: u64::from_be_bytes(handshake) }, body))
    }

    /// The message with this header and this body.
    fn with_body(self, body: &[u8]) -> Vec<u8> {
        [&[self.kind, self.part][..], &self.length.to_be_bytes(), &self.handshake.to_be_bytes(), body].concat()
    }
}

/// Whether a packet is a message of this protocol. All kinds have the same upper four bits.
pub(super) fn is_message(packet: &[u8]) -> bool {
    packet.first().is_some_and(|first| first >> 4 == DATA >> 4)
}

/// The header of a data message.
pub(super) fn data_header(session: u32, counter: u32) -> [u8; DATA_HEADER_LEN] {
    let [_, session @ ..] = session.to_be_bytes();
    let counter = counter.to_be_bytes();
    [DATA, session[0], session[1], session[2], counter[0], counter[1], counter[2], counter[3]]
}

/// Session and counter in the header of a data or unknown message.
pub(super) fn session_and_counter(message: &[u8]) -> Option<(u32, u32)> {
    let [_kind, high, middle, low, counter @ ..] = *message.first_chunk::<DATA_HEADER_LEN>()?;
    Some((from_u24([high, middle, low]), u32::from_be_bytes(counter)))
}

/// The value of a big-endian number of 24 bits.
pub(super) fn from_u24([high, middle, low]: [u8; 3]) -> u32 {
    u32::from_be_bytes([0, high, middle, low])
}

/// Number of parts of an answer with this length; the maximum if it is not known.
pub(super) fn parts(length: Option<u16>) -> usize {
    length.map_or(MAX_PARTS, |length| usize::from(length).div_ceil(PART_LEN))
}

/// A part of an answer; `None` if it has no such part.
pub(super) fn part(answer: &[u8], part: u8) -> Option<&[u8]> {
    answer.chunks(PART_LEN).nth(part.into())
}

impl<'a> Message<'a> {
    /// Parses a message that is not data.
    pub(super) fn parse(bytes: &'a [u8]) -> Option<Self> {
        if bytes.first() == Some(&UNKNOWN) {
            let (session, counter) = session_and_counter(bytes)?;
            return Some(Self::Unknown { session, counter });
        }

        let (Header { kind, part, length, handshake }, rest) = Header::parse(bytes)?;
        match kind {
            HELLO if bytes.len() >= HELLO_LEN => {
                let (cookie, rest) = rest.split_first_chunk()?;
                let client_hello = rest.get(..usize::from(length))?;
                Some(Self::Hello { part, handshake, cookie: u64::from_be_bytes(*cookie), client_hello })
            }
            ANSWER => {
                let start = usize::from(part) * PART_LEN;
                let part_length = usize::from(length).checked_sub(start)?.min(PART_LEN);
                Some(Self::Answer { part, handshake, length, bytes: rest.get(..part_length)? })
            }
            RETRY => Some(Self::Retry { handshake, cookie: u64::from_be_bytes(*rest.first_chunk()?) }),
            FINISH if bytes.len() >= FINISH_LEN => {
                Some(Self::Finish { handshake, finished: rest.get(..usize::from(length))? })
            }
            QUERY => Some(Self::Query),
            REQUIRED => Some(Self::Required),
            _ => None,
        }
    }

    /// Encodes the message. TLS messages must be shorter than [`HELLO_LEN`].
    pub(super) fn to_vec(self) -> Vec<u8> {
        match self {
            Self::Hello { part, handshake, cookie, client_hello } => {
                let header = Header { kind: HELLO, part, length: length_of(client_hello), handshake };
                let mut hello = header.with_body(&cookie.to_be_bytes());
                hello.extend(client_hello);
                padded(hello, HELLO_LEN)
            }
            Self::Answer { part, handshake, length, bytes } => {
                Header { kind: ANSWER, part, length, handshake }.with_body(bytes)
            }
            Self::Retry { handshake, cookie } => {
                Header { kind: RETRY, handshake, ..Header::default() }.with_body(&cookie.to_be_bytes())
            }
            Self::Finish { handshake, finished } => {
                let header = Header { kind: FINISH, part: 0, length: length_of(finished), handshake };
                padded(header.with_body(finished), FINISH_LEN)
            }
            Self::Unknown { session, counter } => {
                let [_kind, rest @ ..] = data_header(session, counter);
                [&[UNKNOWN][..], &rest].concat()
            }
            Self::Query => Header { kind: QUERY, ..Header::default() }.with_body(&[]),
            Self::Required => Header { kind: REQUIRED, ..Header::default() }.with_body(&[]),
        }
    }
}

fn length_of(tls_messages: &[u8]) -> u16 {
    u16::try_from(tls_messages.len()).unwrap_or(u16::MAX)
}

/// Appends zeros to a message that is shorter than `min_length`.
fn padded(mut message: Vec<u8>, min_length: usize) -> Vec<u8> {
    message.resize(message.len().max(min_length), 0);
    message
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn messages_survive_the_wire_and_padding() {
        let answer: Vec<u8> = (0..1300_u16).map(|n| n as u8).collect();
        let bytes = part(&answer, 1).unwrap();
        assert_eq!((parts(Some(1300)), parts(Some(1188)), parts(None), bytes.len()), (2, 1, 2, 112));
        assert_eq!(part(&answer, 2), None);
        for message in [
            Message::Hello { part: 1, handshake: 2, cookie: 3, client_hello: &[4, 5] },
            Message::Answer { part: 0, handshake: 2, length: 1300, bytes: part(&answer, 0).unwrap() },
            Message::Answer { part: 1, handshake: 2, length: 1300, bytes },
            Message::Retry { handshake: 6, cookie: 7 },
            Message::Finish { handshake: 8, finished: &[9; 36] },
            Message::Unknown { session: 0xab_cdef, counter: 0x1234_5678 },
            Message::Query,
            Message::Required,
        ] {
            let mut bytes = message.to_vec();
            assert!(is_message(&bytes) && bytes.len() <= HELLO_LEN);
            assert_eq!(Message::parse(&bytes), Some(message));
            bytes.extend([0; 20]);
            assert_eq!(Message::parse(&bytes), Some(message));
        }
    }

    #[test]
    fn requests_that_are_shorter_than_their_answers_are_invalid() {
        let hello = Message::Hello { part: 0, handshake: 1, cookie: 0, client_hello: &[1] }.to_vec();
        assert_eq!(Message::parse(&hello[..HELLO_LEN - 1]), None);
        let finish = Message::Finish { handshake: 1, finished: &[1] }.to_vec();
        assert_eq!(Message::parse(&finish[..FINISH_LEN - 1]), None);
    }

    #[test]
    fn packets_are_no_messages() {
        assert!(![&[][..], &[0; 1280], &[0x60, 0, 0, 0]].into_iter().any(is_message));
    }

    proptest! {
        #[test]
        fn no_message_panics(kind in DATA..=0xef, noise in prop::collection::vec(any::<u8>(), 0..1300)) {
            let bytes = [&[kind][..], &noise].concat();
            let _ = Message::parse(&bytes);
        }
    }
}
