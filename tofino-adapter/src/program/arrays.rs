//! Counters and registers. In the driver, an array is a table whose key is the index.

use dmux_p4rt::p4::config::v1::{self as info, p4_bitstring_like_type_spec, p4_data_type_spec};
use dmux_p4rt::p4::v1::{self, p4_data::Data};
use dmux_p4rt::{bytestring, p4info};
use dmux_softswitch::server::entry::decode_counter;
use dmux_softswitch::server::error::Refused;
use tonic::Code;

use super::{ProgramSchema, field_id, unreadable};
use crate::bfrt::proto::update::Type as DriverType;
use crate::bfrt::{self, proto, schema};

const INDEX_BITS: u32 = 32;
const COUNT_BITS: u32 = 64;

/// The cells of a counter, a meter or a register.
#[derive(Debug)]
pub(crate) struct Array {
    pub(crate) id: u32,
    pub(crate) name: String,
    pub(crate) size: u64,
    pub(crate) driver_id: u32,
    index_id: u32,
}

impl Array {
    pub(super) fn bind(id: u32, name: &str, table: &schema::Table) -> Result<Self, Refused> {
        let index_id = field_id(name, "the index", INDEX_BITS, table.key.first())?;
        Ok(Self { id, name: name.to_owned(), size: table.size, driver_id: table.id, index_id })
    }

    /// The driver's entry for a cell, without data.
    pub(crate) fn cell(&self, index: v1::Index) -> Result<proto::TableEntry, Refused> {
        let Ok(index) = u64::try_from(index.index) else {
            return Err(Refused::invalid(format!("{}: an index cannot be negative", self.name)));
        };
        if index >= self.size {
            let message = format!("{} has {} cells, so it has no index {index}", self.name, self.size);
            return Err(Refused::new(Code::OutOfRange, message));
        }
        let fields = vec![bfrt::exact(self.index_id, bfrt::padded(index.into(), INDEX_BITS))];
        Ok(proto::TableEntry { table_id: self.driver_id, key: Some(proto::TableKey { fields }), ..Default::default() })
    }

    /// The update that sets the fields of one cell.
    pub(super) fn set(
        &self,
        index: Option<v1::Index>,
        fields: Vec<proto::DataField>,
    ) -> Result<proto::Update, Refused> {
        let Some(index) = index else {
            return Err(Refused::unimplemented(format!("{}: this switch writes one cell at a time", self.name)));
        };
        let data = Some(proto::TableData { action_id: 0, fields });
        Ok(bfrt::update(DriverType::Modify, proto::TableEntry { data, ..self.cell(index)? }))
    }

    /// The index of an entry from the driver.
    pub(super) fn index(&self, entry: &proto::TableEntry) -> Result<v1::Index, Refused> {
        let index = entry.key_number(self.index_id).and_then(|index| index.try_into().ok());
        Ok(v1::Index { index: index.ok_or_else(|| unreadable(&self.name))? })
    }
}

/// The driver's ids for the counts of a direct or indirect counter. A counter may have only one of them.
#[derive(Debug)]
pub(crate) struct CounterFields {
    packets: Option<u32>,
    bytes: Option<u32>,
}

impl CounterFields {
    pub(super) fn of(table: &schema::Table) -> Self {
        let id = |name| table.data_field(name).map(|field| field.id);
        Self { packets: id("$COUNTER_SPEC_PKTS"), bytes: id("$COUNTER_SPEC_BYTES") }
    }

    pub(super) fn encode(&self, data: &v1::CounterData) -> Result<Vec<proto::DataField>, Refused> {
        let counts = decode_counter(data)?;
        let mut fields = Vec::new();
        fields.extend(self.packets.map(|id| bfrt::number_field(id, counts.packets.into(), COUNT_BITS)));
        fields.extend(self.bytes.map(|id| bfrt::number_field(id, counts.bytes.into(), COUNT_BITS)));
        Ok(fields)
    }

    pub(crate) fn decode(&self, entry: &proto::TableEntry) -> v1::CounterData {
        v1::CounterData { packet_count: count(entry, self.packets), byte_count: count(entry, self.bytes) }
    }
}

fn count(entry: &proto::TableEntry, field_id: Option<u32>) -> i64 {
    let count = field_id.and_then(|id| entry.data_number(id)).unwrap_or(0);
    i64::try_from(count).unwrap_or(i64::MAX)
}

/// An indirect counter. The driver adds the counts of all pipes.
#[derive(Debug)]
pub(crate) struct Counter {
    pub(crate) array: Array,
    fields: CounterFields,
}

impl Counter {
    pub(super) fn bind(counter: &p4info::Counter, schema: &ProgramSchema) -> Result<Self, Refused> {
        let table = schema.table(&counter.name)?;
        Ok(Self { array: Array::bind(counter.id, &counter.name, table)?, fields: CounterFields::of(table) })
    }

    pub(crate) fn update(&self, entry: &v1::CounterEntry) -> Result<proto::Update, Refused> {
        self.array.set(entry.index, self.fields.encode(&entry.data.unwrap_or_default())?)
    }

    pub(crate) fn decode(&self, entry: &proto::TableEntry) -> Result<v1::CounterEntry, Refused> {
        let index = Some(self.array.index(entry)?);
        Ok(v1::CounterEntry { counter_id: self.array.id, index, data: Some(self.fields.decode(entry)) })
    }
}

/// A register whose cells are numbers. Each pipe has its own copy, which only the packets of that pipe change.
#[derive(Debug)]
pub(crate) struct Register {
    pub(crate) array: Array,
    field_id: u32,
    bits: u32,
}

impl Register {
    pub(super) fn bind(register: &info::Register, schema: &ProgramSchema) -> Result<Self, Refused> {
        let preamble = register.preamble.clone().unwrap_or_default();
        let name = &preamble.name;
        let Some(bits) = unsigned_bits(register.type_spec.as_ref()) else {
            return Err(Refused::unimplemented(format!("register {name}: this switch supports only cells of bit<N>")));
        };
        let table = schema.table(name)?;
        let field_id = field_id(name, "the cell", bits, table.data().next())?;
        Ok(Self { array: Array::bind(preamble.id, name, table)?, field_id, bits })
    }

    /// Writes the cell in all pipes.
    pub(crate) fn update(&self, entry: &v1::RegisterEntry) -> Result<proto::Update, Refused> {
        let name = &self.array.name;
        let Some(Data::Bitstring(bytes)) = entry.data.as_ref().and_then(|data| data.data.as_ref()) else {
            return Err(Refused::invalid(format!("register {name}: the data must be a bitstring")));
        };
        let value = bytestring::decode(bytes, self.bits)
            .map_err(|error| Refused::new(Code::OutOfRange, format!("register {name}: {error}")))?;
        self.array.set(entry.index, vec![bfrt::number_field(self.field_id, value, self.bits)])
    }

    /// P4Runtime has one value for a cell, so this is the greatest of the pipes' values. The gateway's registers hold
    /// times, and the greatest is the latest.
    pub(crate) fn decode(&self, entry: &proto::TableEntry) -> Result<v1::RegisterEntry, Refused> {
        let value = entry.data.as_ref().and_then(|data| data.numbers(self.field_id).max());
        let value = value.ok_or_else(|| unreadable(&self.array.name))?;
        Ok(v1::RegisterEntry {
            register_id: self.array.id,
            index: Some(self.array.index(entry)?),
            data: Some(bitstring(value)),
        })
    }
}

pub(super) fn bitstring(value: u128) -> v1::P4Data {
    v1::P4Data { data: Some(Data::Bitstring(bytestring::encode(value))) }
}

/// The N of a type `bit<N>`.
pub(super) fn unsigned_bits(spec: Option<&info::P4DataTypeSpec>) -> Option<u32> {
    let p4_data_type_spec::TypeSpec::Bitstring(bitstring) = spec?.type_spec.as_ref()? else { return None };
    let p4_bitstring_like_type_spec::TypeSpec::Bit(bit) = bitstring.type_spec.as_ref()? else { return None };
    bit.bitwidth.try_into().ok()
}
