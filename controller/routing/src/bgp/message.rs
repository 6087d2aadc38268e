//! Framing of messages (RFC 4271 §4.1).

use super::SessionError;

/// Maximum length of a message. Longer ones (RFC 8654) are not negotiated.
pub(super) const MAX_MESSAGE: usize = 4096;
/// Marker, length and type.
pub(super) const HEADER: usize = 19;
const MARKER: [u8; 16] = [0xff; 16];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum MessageType {
    Open = 1,
    Update = 2,
    Notification = 3,
    Keepalive = 4,
    /// RFC 2918.
    RouteRefresh = 5,
}

impl MessageType {
    fn new(value: u8) -> Option<Self> {
        [Self::Open, Self::Update, Self::Notification, Self::Keepalive, Self::RouteRefresh]
            .into_iter()
            .find(|kind| *kind as u8 == value)
    }

    /// Whether a message of this type can have this length, header included.
    fn fits(self, length: usize) -> bool {
        match self {
            Self::Open => length >= 29,
            Self::Update | Self::RouteRefresh => length >= 23,
            Self::Notification => length >= 21,
            Self::Keepalive => length == HEADER,
        }
    }
}

/// A complete message.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Message<'a> {
    pub(super) kind: MessageType,
    /// The message without its header.
    pub(super) body: &'a [u8],
}

impl Message<'_> {
    /// Length with the header.
    pub(super) fn length(&self) -> usize {
        HEADER + self.body.len()
    }
}

/// Returns the first message of a stream, or `None` if bytes of it are missing.
pub(super) fn first(stream: &[u8]) -> Result<Option<Message<'_>>, SessionError> {
    let Some((header, _)) = stream.split_at_checked(HEADER) else { return Ok(None) };
    let mut fields = Reader(header);
    if fields.take(MARKER.len()) != Some(&MARKER) {
        return Err(SessionError::Marker);
    }
    let (Some(length), Some(kind)) = (fields.u16(), fields.u8()) else { return Ok(None) };
    let size = usize::from(length);
    if !(HEADER..=MAX_MESSAGE).contains(&size) {
        return Err(SessionError::Length(length));
    }
    let kind = MessageType::new(kind).ok_or(SessionError::Type(kind))?;
    if !kind.fits(size) {
        // A NOTIFICATION is never answered with another (RFC 4271 §6.4).
        return Err(if kind == MessageType::Notification {
            SessionError::Closed
        } else {
            SessionError::Length(length)
        });
    }
    Ok(stream.get(HEADER..size).map(|body| Message { kind, body }))
}

/// Appends a message. The body is written by `body`, and has to stay below [`MAX_MESSAGE`] with the header.
pub(super) fn append(output: &mut Vec<u8>, kind: MessageType, body: impl FnOnce(&mut Vec<u8>)) {
    let start = output.len();
    output.extend_from_slice(&MARKER);
    output.extend_from_slice(&[0, 0, kind as u8]);
    body(output);
    let length = output.len() - start;
    debug_assert!(length <= MAX_MESSAGE, "a message of {length} bytes");
    let length = u16::try_from(length).unwrap_or(u16::MAX).to_be_bytes();
    output[start + MARKER.len()..start + MARKER.len() + 2].copy_from_slice(&length);
}

/// Fields of a message, in network byte order. `None` past the end.
#[derive(Debug, Clone, Copy)]
pub(super) struct Reader<'a>(pub(super) &'a [u8]);

impl<'a> Reader<'a> {
    pub(super) fn take(&mut self, length: usize) -> Option<&'a [u8]> {
        let (taken, rest) = self.0.split_at_checked(length)?;
        self.0 = rest;
        Some(taken)
    }

    fn array<const N: usize>(&mut self) -> Option<[u8; N]> {
        self.take(N)?.try_into().ok()
    }

    pub(super) fn u8(&mut self) -> Option<u8> {
        self.array().map(u8::from_be_bytes)
    }

    pub(super) fn u16(&mut self) -> Option<u16> {
        self.array().map(u16::from_be_bytes)
    }

    pub(super) fn u32(&mut self) -> Option<u32> {
        self.array().map(u32::from_be_bytes)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}
