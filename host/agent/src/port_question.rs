//! A datagram that asks a site whether it has the port of a group, and the site's answer. Pure.
//!
//! ```text
//!   question   "\0dmux port?" │ IP protocol (1) │ port (2)
//!   answer     "\0dmux port:" │ state (1)
//! ```
//!
//! A *site* is a gateway's machine. It opens the ports of anycast groups at its own address, and answers these
//! questions at each of its UDP ports. The servers of a group ask them when they check that their group can be reached.
//! They have two reasons: UDP has no handshake that would show a port to be open, and the handshake of TCP does not
//! show which program has the port.

const QUESTION: &[u8] = b"\0dmux port?";
const ANSWER: &[u8] = b"\0dmux port:";

/// What a port of a site's machine is to the site.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PortState {
    Open = 0,
    /// Another program has it, or it is reserved.
    Taken = 1,
    /// The site knows no group with it.
    Unknown = 2,
}

impl PortState {
    /// The datagram that asks about a port.
    pub fn question(protocol: u8, port: u16) -> Vec<u8> {
        [QUESTION, &[protocol], &port.to_be_bytes()].concat()
    }

    /// The protocol and the port in a question.
    pub(super) fn parse_question(datagram: &[u8]) -> Option<(u8, u16)> {
        let &[protocol, high, low] = datagram.strip_prefix(QUESTION)? else { return None };
        Some((protocol, u16::from_be_bytes([high, low])))
    }

    /// The datagram with this state. It is shorter than the question, and no question itself, so a forged source gains
    /// nothing.
    pub(super) fn answer(self) -> Vec<u8> {
        [ANSWER, &[self as u8]].concat()
    }

    /// `None` if the datagram is no answer.
    pub fn parse_answer(datagram: &[u8]) -> Option<Self> {
        [Self::Open, Self::Taken, Self::Unknown].into_iter().find(|state| state.answer() == datagram)
    }
}
