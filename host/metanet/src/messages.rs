//! Messages between programs, `dmux endpoint` and control daemons. They are JSON, so that a control daemon can be written
//! in any language.

use serde::{Deserialize, Serialize};
use thiserror::Error;

/// The first message on a connection to the endpoint. It is answered with an [`Answer`] of [`Addresses`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "call", rename_all = "snake_case")]
#[non_exhaustive]
pub enum Request {
    /// Opens a socket of the protocol with this name or number. The answer has its descriptor.
    Open { protocol: String },
    /// Binds the socket whose descriptor comes with the message.
    Bind { address: String },
    /// Connects the socket whose descriptor comes with the message.
    Connect { address: String },
    /// Registers a protocol. [`Call`]s follow the answer, and the registration ends with the connection.
    Register(Registration),
}

/// A protocol, as its control daemon describes it. Unknown keys are refused, because a misspelt `filter` would let all
/// packets pass.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Registration {
    /// Name by which programs open sockets: a lower-case letter, then letters, digits, `-` and `_`.
    pub name: String,
    /// Number of the metanet's protocol.
    pub protocol: u16,
    /// Number of the metanet's provider, unless it is open to all.
    #[serde(default)]
    pub provider: Option<u32>,
    /// Fields of the header that make up the source address, in order.
    pub source: Vec<Field>,
    /// Fields that make up the destination address, which has the same length.
    pub destination: Vec<Field>,
    /// Classic BPF program that returns 0 for a packet with an invalid header. Empty: all are valid.
    #[serde(default)]
    pub filter: Vec<Instruction>,
    /// Queues of the metalink. Sockets start in the first. Empty: one queue.
    #[serde(default)]
    pub queues: Vec<Queue>,
}

/// Bytes at a fixed position of the header.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Field {
    pub offset: u16,
    pub length: u16,
}

/// An instruction of classic BPF, as `tcpdump -dd` and `bpf_asm -c` print it: code, jump if true, jump if false, operand.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Instruction(pub u16, pub u8, pub u8, pub u32);

/// A queue of a metalink.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Queue {
    pub name: String,
    /// Guaranteed share of the metalink's rate, relative to the other queues; at least 1.
    pub share: u16,
}

/// The address of a socket, with its port if the protocol has ports.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Address {
    /// As in the header: its fields, concatenated.
    pub bytes: Vec<u8>,
    /// As people write it.
    pub text: String,
}

/// The addresses of a socket.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Addresses {
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub local: Option<Address>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub remote: Option<Address>,
}

/// The answer to a [`Request`] or a [`Call`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Answer<T> {
    Granted(T),
    Refused(Refusal),
}

impl<T> From<Result<T, Refusal>> for Answer<T> {
    fn from(result: Result<T, Refusal>) -> Self {
        result.map_or_else(Self::Refused, Self::Granted)
    }
}

impl<T> From<Answer<T>> for Result<T, Refusal> {
    fn from(answer: Answer<T>) -> Self {
        match answer {
            Answer::Granted(granted) => Ok(granted),
            Answer::Refused(refusal) => Err(refusal),
        }
    }
}

/// A refusal by the endpoint or a control daemon.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, Error)]
#[error("{message}")]
pub struct Refusal {
    pub code: RefusalCode,
    /// Reason and remedy, for people.
    pub message: String,
}

impl Refusal {
    pub fn new(code: RefusalCode, message: impl Into<String>) -> Self {
        Self { code, message: message.into() }
    }
}

/// Reason of a refusal, for programs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum RefusalCode {
    /// An address, a registration or a message is invalid.
    Invalid,
    /// Another socket has the address, or another control daemon the name or number.
    InUse,
    /// The user lacks the permission.
    Denied,
    /// No control daemon has registered the protocol.
    UnknownProtocol,
    /// There are too many sockets, requests or protocols.
    Limit,
    /// The control daemon does not answer.
    Timeout,
    /// The socket has ended with its control daemon.
    Ended,
    /// Any other reason, also one of a later release.
    #[serde(other)]
    Failed,
}

/// Identifies a socket to its control daemon. It is not reused within a registration.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct SocketId(pub u64);

/// The process that opens a socket, as the kernel reports it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct User {
    pub uid: u32,
    pub gid: u32,
    pub pid: i32,
}

/// A message to a control daemon.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Call {
    /// The [`Reply`] repeats this number.
    pub id: u64,
    pub socket: SocketId,
    #[serde(flatten)]
    pub kind: CallKind,
}

/// The operation of a [`Call`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "call", rename_all = "snake_case")]
#[non_exhaustive]
pub enum CallKind {
    Open {
        user: User,
    },
    /// An empty address asks the daemon to choose one.
    Bind {
        address: String,
    },
    Connect {
        address: String,
    },
    /// Needs no reply.
    Close,
}

/// A control daemon's answer to a [`Call`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Reply {
    pub id: u64,
    #[serde(flatten)]
    pub answer: Answer<Grant>,
}

/// What a control daemon grants to a socket.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Grant {
    /// The local address for bind, the remote one for connect.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub address: Option<Address>,
    /// Name of the queue that the socket uses from now on.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub queue: Option<String>,
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json, to_value};

    use super::*;

    /// Control daemons in other languages depend on this form.
    #[test]
    fn messages_have_the_documented_form() {
        let field = json!([{"offset": 0, "length": 2}]);
        let register = json!({"call": "register", "name": "p", "protocol": 253, "source": field, "destination": field,
            "filter": [[6, 0, 0, 1]]});
        let Request::Register(registration) = from_value(register).unwrap() else { panic!("another call") };
        assert_eq!((registration.provider, registration.filter), (None, vec![Instruction(6, 0, 0, 1)]));

        let bind = Call { id: 4, socket: SocketId(2), kind: CallKind::Bind { address: "a".into() } };
        assert_eq!(to_value(bind).unwrap(), json!({"id": 4, "socket": 2, "call": "bind", "address": "a"}));
        let granted = json!({"id": 4, "granted": {"address": {"bytes": [0, 1], "text": "a"}}});
        let address = Some(Address { bytes: vec![0, 1], text: "a".into() });
        assert_eq!(from_value::<Reply>(granted).unwrap().answer, Answer::Granted(Grant { address, queue: None }));
        let refused = json!({"id": 4, "refused": {"code": "of_a_later_release", "message": "no"}});
        let refusal = Refusal::new(RefusalCode::Failed, "no");
        assert_eq!(from_value::<Reply>(refused).unwrap().answer, Answer::Refused(refusal));
    }

    #[test]
    fn a_registration_with_a_misspelt_key_is_refused() {
        let register = json!({"call": "register", "name": "p", "protocol": 253, "source": [], "destination": [],
            "filters": [[6, 0, 0, 0]]});
        let error = from_value::<Request>(register).unwrap_err().to_string();
        assert!(error.contains("unknown field `filters`") && error.contains("`filter`"), "{error}");
    }
}
