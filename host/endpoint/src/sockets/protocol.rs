//! Checks what a control daemon sends: the registration of its protocol, and the addresses and queues that it grants to
//! sockets. The server and the protocol's actor call this. No IO, no clock.
//!
//! The endpoint knows nothing of a protocol's header but where its addresses are. An address consists of *fields*:
//! ranges of bytes in the packet, such as a host and a port, which are concatenated.

use std::collections::BTreeSet;

use dmux_metanet::{Address, Field, MAX_ADDRESS, MAX_ADDRESS_TEXT, MAX_PACKET, Queue, Registration};
use dmux_wire::metalink::MetanetId;
use dmux_wire::{ProtocolId, ProviderId};
use thiserror::Error;

use super::filter::{Filter, FilterError};

/// Maximum length of a protocol's or a queue's name.
const MAX_NAME: usize = 32;
/// Maximum number of fields of an address.
const MAX_FIELDS: usize = 4;
/// Maximum number of queues of a metalink.
const MAX_QUEUES: usize = 16;

/// An address as the kernel's maps hold it: padded with zeros.
pub(super) type AddressKey = [u8; MAX_ADDRESS];

/// Reason why a registration is refused. The text has the remedy.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
pub(super) enum RegistrationError {
    #[error("write a name as a lower-case letter, then letters, digits, - and _, with at most {MAX_NAME} in all")]
    Name,
    #[error("protocol and provider are numbers from 1 on: correct them")]
    ZeroNumber,
    #[error(
        "give source and destination as 1 to {MAX_FIELDS} fields within the first {MAX_PACKET} bytes, \
         with at most {MAX_ADDRESS} bytes together"
    )]
    Fields,
    #[error("give source and destination the same length")]
    UnequalLengths,
    #[error("give at most {MAX_QUEUES} queues, with different names and shares from 1 on")]
    Queues,
    #[error(transparent)]
    Filter(#[from] FilterError),
}

/// A grant that does not fit the registration. The text says what the control daemon must do.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
pub(super) enum GrantError {
    #[error("it must grant an address of {length} bytes, with a text of at most {MAX_ADDRESS_TEXT}")]
    Address { length: usize },
    #[error("it must grant a queue that it has registered")]
    UnknownQueue,
}

/// A protocol that a control daemon has registered.
#[derive(Debug, Clone)]
pub(super) struct Protocol {
    pub(super) name: String,
    pub(super) metanet: MetanetId,
    /// The fields of the source address.
    pub(super) source: Vec<Field>,
    /// The fields of the destination address, which is as long as the source address.
    pub(super) destination: Vec<Field>,
    /// Decides which outgoing packets are valid.
    pub(super) filter: Filter,
    /// The queues that share the metalink's rate. There is at least one.
    pub(super) queues: Vec<Queue>,
}

impl Protocol {
    /// Checks a registration, and fills in its defaults: any provider, and one queue.
    pub(super) fn check(registration: Registration) -> Result<Self, RegistrationError> {
        let Registration { name, protocol, provider, source, destination, filter, mut queues } = registration;
        check_name(&name)?;

        let provider = provider.map_or(ProviderId::ANY, ProviderId);
        if protocol == 0 || provider.0 == 0 {
            return Err(RegistrationError::ZeroNumber);
        }
        let metanet = MetanetId { protocol: ProtocolId(protocol), provider };

        check_fields(&source)?;
        check_fields(&destination)?;
        if address_length(&source) != address_length(&destination) {
            return Err(RegistrationError::UnequalLengths);
        }

        if queues.is_empty() {
            queues.push(Queue { name: "default".into(), share: 1 });
        }
        check_queues(&queues)?;

        let filter = Filter::check(&filter)?;
        Ok(Self { name, metanet, source, destination, filter, queues })
    }

    /// Checks that a grant has an address, and that the address fits the protocol's fields.
    pub(super) fn address(&self, granted: Option<Address>) -> Result<Address, GrantError> {
        let length = address_length(&self.source);
        match granted {
            Some(address) if address.bytes.len() == length && address.text.len() <= MAX_ADDRESS_TEXT => Ok(address),
            _ => Err(GrantError::Address { length }),
        }
    }

    /// The position of the queue that a grant names, if it names one.
    pub(super) fn queue(&self, granted: Option<&str>) -> Result<Option<usize>, GrantError> {
        let Some(name) = granted else { return Ok(None) };
        let position = self.queues.iter().position(|queue| queue.name == name).ok_or(GrantError::UnknownQueue)?;
        Ok(Some(position))
    }
}

/// The form of an address in the kernel's maps.
pub(super) fn key(address: &Address) -> AddressKey {
    std::array::from_fn(|n| address.bytes.get(n).copied().unwrap_or(0))
}

fn address_length(fields: &[Field]) -> usize {
    fields.iter().map(|field| usize::from(field.length)).sum()
}

fn check_fields(fields: &[Field]) -> Result<(), RegistrationError> {
    if !(1..=MAX_FIELDS).contains(&fields.len()) || address_length(fields) > MAX_ADDRESS {
        return Err(RegistrationError::Fields);
    }

    for field in fields {
        let end = usize::from(field.offset) + usize::from(field.length);
        if field.length == 0 || end > MAX_PACKET {
            return Err(RegistrationError::Fields);
        }
    }
    Ok(())
}

fn check_queues(queues: &[Queue]) -> Result<(), RegistrationError> {
    for queue in queues {
        check_name(&queue.name)?;
    }

    let names: BTreeSet<_> = queues.iter().map(|queue| &queue.name).collect();
    let repeats_name = names.len() < queues.len();
    let has_empty_share = queues.iter().any(|queue| queue.share == 0);
    if queues.len() > MAX_QUEUES || repeats_name || has_empty_share {
        return Err(RegistrationError::Queues);
    }
    Ok(())
}

/// A name begins with a letter, because applications may also select a protocol by its number.
fn check_name(name: &str) -> Result<(), RegistrationError> {
    let begins_with_letter = name.starts_with(|c: char| c.is_ascii_lowercase());
    let is_plain = name.chars().all(|c| c.is_ascii_lowercase() || c.is_ascii_digit() || "-_".contains(c));
    if name.len() > MAX_NAME || !begins_with_letter || !is_plain {
        return Err(RegistrationError::Name);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn field(offset: u16, length: u16) -> Field {
        Field { offset, length }
    }

    fn valid() -> Registration {
        Registration {
            name: "p-1".into(),
            protocol: 253,
            provider: None,
            source: vec![field(8, 16), field(40, 2)],
            destination: vec![field(24, 18)],
            filter: Vec::new(),
            queues: Vec::new(),
        }
    }

    #[test]
    fn invalid_registrations_are_refused_with_a_remedy() {
        let queue = |name: &str, share| Queue { name: name.into(), share };
        let many = (0..=MAX_QUEUES).map(|n| queue(&format!("q{n}"), 1)).collect();
        for (registration, remedy) in [
            (Registration { name: "253".into(), ..valid() }, "write a name"),
            (Registration { name: "a\n".into(), ..valid() }, "write a name"),
            (Registration { protocol: 0, ..valid() }, "from 1 on"),
            (Registration { source: Vec::new(), ..valid() }, "1 to 4 fields"),
            (Registration { source: vec![field(u16::MAX, 18)], ..valid() }, "1 to 4 fields"),
            (Registration { source: vec![field(0, 33)], ..valid() }, "at most 32 bytes"),
            (Registration { source: vec![field(0, 17)], ..valid() }, "same length"),
            (Registration { queues: vec![queue("a", 1), queue("a", 2)], ..valid() }, "different names"),
            (Registration { queues: vec![queue("a", 0)], ..valid() }, "shares from 1"),
            (Registration { queues: many, ..valid() }, "at most 16 queues"),
        ] {
            let error = Protocol::check(registration).unwrap_err().to_string();
            assert!(error.contains(remedy), "{error}");
        }
    }

    #[test]
    fn grants_must_match_the_registration() {
        let protocol = Protocol::check(valid()).unwrap();
        let address = |bytes, text| Some(Address { bytes: vec![1; bytes], text: "a".repeat(text) });
        assert_eq!(protocol.address(address(18, 1)).ok(), address(18, 1));
        for invalid in [None, address(17, 1), address(18, MAX_ADDRESS_TEXT + 1)] {
            assert!(protocol.address(invalid).is_err());
        }
        assert_eq!((protocol.queue(None), protocol.queue(Some("default"))), (Ok(None), Ok(Some(0))));
        assert!(protocol.queue(Some("other")).is_err());
    }
}
