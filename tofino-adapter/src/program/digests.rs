//! Digests: their translation, and the state that P4Runtime gives them (§9.8, §16.3).
//!
//! The driver sends all digests of a program, about twice a millisecond, and acknowledges them to the chip itself. So the
//! adapter drops those that no controller has enabled, and those that a controller has not yet acknowledged.

use std::collections::{BTreeMap, HashMap};
use std::time::{Duration, Instant};

use dmux_p4rt::p4::config::v1::{self as info, p4_data_type_spec};
use dmux_p4rt::p4::v1::{self, digest_entry::Config, p4_data::Data, update::Type};
use dmux_softswitch::server::error::Refused;
use tonic::Code;

use super::arrays::{bitstring, unsigned_bits};
use super::{ProgramSchema, field_id};
use crate::bfrt::proto;

/// Maximum samples of one digest that wait for an acknowledgement. Further ones are dropped, and the chip reports them again.
const MAX_UNACKNOWLEDGED: usize = 16_384;

/// The values of a digest's fields.
pub(crate) type Sample = Vec<u128>;

/// A digest whose type is a struct of numbers.
#[derive(Debug)]
pub(crate) struct Digest {
    pub(crate) id: u32,
    pub(crate) driver_id: u32,
    /// The driver's ids, in the order of the struct.
    field_ids: Vec<u32>,
}

impl Digest {
    pub(super) fn bind(digest: &info::Digest, p4info: &info::P4Info, schema: &ProgramSchema) -> Result<Self, Refused> {
        let preamble = digest.preamble.clone().unwrap_or_default();
        let name = &preamble.name;
        let unsupported =
            || Refused::unimplemented(format!("digest {name}: this switch supports only structs of bit<N>"));
        let filter = schema.learn_filter(name)?;

        let mut field_ids = Vec::new();
        for member in &struct_of(digest, p4info).ok_or_else(unsupported)?.members {
            let bits = unsigned_bits(member.type_spec.as_ref()).ok_or_else(unsupported)?;
            let field = filter.fields.iter().find(|field| field.name == member.name);
            field_ids.push(field_id(name, &member.name, bits, field)?);
        }
        Ok(Self { id: preamble.id, driver_id: filter.id, field_ids })
    }

    /// `None` if a field is missing.
    pub(crate) fn decode(&self, data: &proto::TableData) -> Option<Sample> {
        self.field_ids.iter().map(|&id| data.numbers(id).next()).collect()
    }
}

fn struct_of<'a>(digest: &info::Digest, p4info: &'a info::P4Info) -> Option<&'a info::P4StructTypeSpec> {
    let p4_data_type_spec::TypeSpec::Struct(named) = digest.type_spec.as_ref()?.type_spec.as_ref()? else {
        return None;
    };
    p4info.type_info.as_ref()?.structs.get(&named.name)
}

/// The enabled digests, by their ids.
#[derive(Debug, Default)]
pub(crate) struct Subscriptions {
    enabled: BTreeMap<u32, Subscription>,
    last_list_id: u64,
}

#[derive(Debug, Default)]
struct Subscription {
    config: Config,
    unacknowledged: HashMap<Sample, Sent>,
}

#[derive(Debug)]
struct Sent {
    list_id: u64,
    /// From then on the sample may be sent again.
    expires: Instant,
}

impl Subscriptions {
    pub(crate) fn config(&self, digest_id: u32) -> Option<Config> {
        self.enabled.get(&digest_id).map(|subscription| subscription.config)
    }

    pub(crate) fn update(&mut self, kind: Type, entry: &v1::DigestEntry) -> Result<(), Refused> {
        let id = entry.digest_id;
        let is_enabled = self.enabled.contains_key(&id);
        if kind == Type::Insert && is_enabled {
            return Err(Refused::new(Code::AlreadyExists, format!("digest {id} is enabled already: modify it")));
        }
        if kind != Type::Insert && !is_enabled {
            return Err(Refused::new(Code::NotFound, format!("digest {id} is not enabled: insert it")));
        }
        if kind == Type::Delete {
            self.enabled.remove(&id);
            return Ok(());
        }

        let config = entry.config.ok_or_else(|| Refused::invalid(format!("digest {id}: the entry has no config")))?;
        if config.max_list_size < 0 || config.max_timeout_ns < 0 || config.ack_timeout_ns < 0 {
            return Err(Refused::invalid(format!("digest {id}: sizes and timeouts cannot be negative")));
        }
        self.enabled.entry(id).or_default().config = config;
        Ok(())
    }

    /// The lists to send for samples from the chip. They do not wait for more samples, which any `max_timeout_ns` allows.
    /// Their timestamps are not set.
    pub(crate) fn lists(&mut self, now: Instant, digest_id: u32, samples: Vec<Sample>) -> Vec<v1::DigestList> {
        let Some(Subscription { config, unacknowledged }) = self.enabled.get_mut(&digest_id) else { return Vec::new() };
        let expires = now + Duration::from_nanos(config.ack_timeout_ns.unsigned_abs());
        let list_size = match config.max_list_size.unsigned_abs() {
            0 => usize::MAX,
            size => size as usize,
        };
        if unacknowledged.len() >= MAX_UNACKNOWLEDGED {
            unacknowledged.retain(|_, sent| now < sent.expires);
        }

        let mut lists: Vec<v1::DigestList> = Vec::new();
        for sample in samples {
            let is_waiting = unacknowledged.get(&sample).is_some_and(|sent| now < sent.expires);
            if is_waiting || unacknowledged.len() >= MAX_UNACKNOWLEDGED {
                continue;
            }

            let data = as_struct(&sample);
            match lists.last_mut() {
                Some(list) if list.data.len() < list_size => list.data.push(data),
                _ => {
                    self.last_list_id += 1;
                    lists.push(v1::DigestList {
                        digest_id,
                        list_id: self.last_list_id,
                        data: vec![data],
                        timestamp: 0,
                    });
                }
            }
            unacknowledged.insert(sample, Sent { list_id: self.last_list_id, expires });
        }
        lists
    }

    /// Lets the samples of a list be sent again.
    pub(crate) fn acknowledge(&mut self, digest_id: u32, list_id: u64) {
        if let Some(subscription) = self.enabled.get_mut(&digest_id) {
            subscription.unacknowledged.retain(|_, sent| sent.list_id != list_id);
        }
    }
}

fn as_struct(sample: &Sample) -> v1::P4Data {
    let members = sample.iter().map(|&value| bitstring(value)).collect();
    v1::P4Data { data: Some(Data::Struct(v1::P4StructLike { members })) }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DIGEST: u32 = 7;
    const ACK_TIMEOUT: Duration = Duration::from_secs(1);

    fn enabled(max_list_size: i32) -> Subscriptions {
        let ack_timeout_ns = ACK_TIMEOUT.as_nanos().try_into().unwrap();
        let config = Some(Config { max_timeout_ns: 0, max_list_size, ack_timeout_ns });
        let mut subscriptions = Subscriptions::default();
        subscriptions.update(Type::Insert, &v1::DigestEntry { digest_id: DIGEST, config }).unwrap();
        subscriptions
    }

    fn samples(count: usize) -> Vec<Sample> {
        (0..count).map(|number| vec![number as u128]).collect()
    }

    fn sizes(lists: &[v1::DigestList]) -> Vec<usize> {
        lists.iter().map(|list| list.data.len()).collect()
    }

    #[test]
    fn a_digest_that_is_not_enabled_is_dropped() {
        assert_eq!(enabled(0).lists(Instant::now(), DIGEST + 1, samples(1)), []);
    }

    #[test]
    fn samples_are_split_into_lists_of_the_configured_size() {
        assert_eq!(sizes(&enabled(2).lists(Instant::now(), DIGEST, samples(5))), [2, 2, 1]);
    }

    #[test]
    fn a_sample_is_sent_again_only_after_its_acknowledgement() {
        let now = Instant::now();
        let mut subscriptions = enabled(1);
        let first = subscriptions.lists(now, DIGEST, samples(2));
        assert_eq!(subscriptions.lists(now, DIGEST, samples(2)), []);

        subscriptions.acknowledge(DIGEST, first[1].list_id);
        let again = subscriptions.lists(now, DIGEST, samples(2));
        assert_eq!(sizes(&again), [1]);
        assert_eq!(again[0].data, first[1].data);
    }

    #[test]
    fn a_flood_is_dropped_until_its_samples_expire() {
        let now = Instant::now();
        let mut subscriptions = enabled(0);
        assert_eq!(sizes(&subscriptions.lists(now, DIGEST, samples(MAX_UNACKNOWLEDGED + 1))), [MAX_UNACKNOWLEDGED]);
        assert_eq!(sizes(&subscriptions.lists(now + ACK_TIMEOUT, DIGEST, samples(1))), [1]);
    }

    #[test]
    fn a_flood_of_one_digest_leaves_room_for_another() {
        let now = Instant::now();
        let mut subscriptions = enabled(0);
        let other = v1::DigestEntry { digest_id: DIGEST + 1, config: subscriptions.config(DIGEST) };
        subscriptions.update(Type::Insert, &other).unwrap();

        subscriptions.lists(now, DIGEST, samples(MAX_UNACKNOWLEDGED));
        assert_eq!(sizes(&subscriptions.lists(now, other.digest_id, samples(1))), [1]);
    }
}
