//! A checked registration, and checks of what its control daemon grants. Pure.

use std::collections::BTreeSet;

use dmux_metanet::{Address, Field, MAX_ADDRESS, MAX_ADDRESS_TEXT, MAX_PACKET, Queue, Registration};
use dmux_wire::metalink::MetanetId;
use dmux_wire::{ProtocolId, ProviderId};

use super::filter::Filter;

/// Maximum length of a protocol's or a queue's name.
const MAX_NAME: usize = 32;
/// Maximum number of fields of an address.
const MAX_FIELDS: usize = 4;
/// Maximum number of queues of a metalink.
const MAX_QUEUES: usize = 16;

/// An address as the kernel's maps hold it: padded with zeros.
pub(super) type AddressKey = [u8; MAX_ADDRESS];

/// A protocol that a control daemon has registered.
#[derive(Debug, Clone)]
pub(super) struct Protocol {
    pub(super) name: String,
    pub(super) metanet: MetanetId,
    pub(super) source: Vec<Field>,
    pub(super) destination: Vec<Field>,
    pub(super) filter: Filter,
    /// At least one.
    pub(super) queues: Vec<Queue>,
}

impl Protocol {
    /// # Errors
    /// The fault and its remedy.
    pub(super) fn check(registration: Registration) -> Result<Self, String> {
        let Registration { name, protocol, provider, source, destination, filter, mut queues } = registration;
        check_name(&name)?;
        let provider = provider.map_or(ProviderId::ANY, ProviderId);
        if protocol == 0 || provider.0 == 0 {
            return Err("protocol and provider are numbers from 1 on: correct them".into());
        }
        for fields in [&source, &destination] {
            let is_inside = |f: &Field| f.length > 0 && usize::from(f.offset) + usize::from(f.length) <= MAX_PACKET;
            if !(1..=MAX_FIELDS).contains(&fields.len())
                || !fields.iter().all(is_inside)
                || length(fields) > MAX_ADDRESS
            {
                return Err(format!(
                    "give source and destination as 1 to {MAX_FIELDS} fields within the first {MAX_PACKET} bytes, \
                     with at most {MAX_ADDRESS} bytes together"
                ));
            }
        }
        if length(&source) != length(&destination) {
            return Err("give source and destination the same length".into());
        }
        if queues.is_empty() {
            queues.push(Queue { name: "default".into(), share: 1 });
        }
        queues.iter().try_for_each(|queue| check_name(&queue.name))?;
        let names: BTreeSet<_> = queues.iter().map(|queue| &queue.name).collect();
        if queues.len() > MAX_QUEUES || names.len() < queues.len() || queues.iter().any(|queue| queue.share == 0) {
            return Err(format!("give at most {MAX_QUEUES} queues, with different names and shares from 1 on"));
        }
        let filter = Filter::check(&filter).map_err(|error| error.to_string())?;
        Ok(Self {
            name,
            metanet: MetanetId { protocol: ProtocolId(protocol), provider },
            source,
            destination,
            filter,
            queues,
        })
    }

    /// Checks a granted address.
    pub(super) fn address(&self, granted: Option<Address>) -> Result<Address, String> {
        let length = length(&self.source);
        granted.filter(|address| address.bytes.len() == length && address.text.len() <= MAX_ADDRESS_TEXT).ok_or_else(
            || format!("it must grant an address of {length} bytes, with a text of at most {MAX_ADDRESS_TEXT}"),
        )
    }

    /// The position of a granted queue.
    pub(super) fn queue(&self, granted: Option<&str>) -> Result<Option<usize>, String> {
        let position = |name| self.queues.iter().position(|queue| queue.name == name);
        granted
            .map(|name| position(name).ok_or_else(|| "it must grant a queue that it has registered".into()))
            .transpose()
    }
}

pub(super) fn key(address: &Address) -> AddressKey {
    std::array::from_fn(|n| address.bytes.get(n).copied().unwrap_or(0))
}

fn length(fields: &[Field]) -> usize {
    fields.iter().map(|field| usize::from(field.length)).sum()
}

/// A name begins with a letter, so that it differs from all numbers.
fn check_name(name: &str) -> Result<(), String> {
    let is_allowed = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || "-_".contains(c);
    if name.len() <= MAX_NAME && name.starts_with(|c: char| c.is_ascii_lowercase()) && name.chars().all(is_allowed) {
        return Ok(());
    }
    Err(format!("write a name as a lower-case letter, then letters, digits, - and _, with at most {MAX_NAME} in all"))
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
            let error = Protocol::check(registration).unwrap_err();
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
