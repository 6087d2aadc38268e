//! Entries by the names of their fields, for the fixed tables. Their ids may differ between versions of the driver.

use super::proto::data_field::{BoolArray, IntArray, Value as DataValue};
use super::schema::{Action, Field, Table};
use super::{DriverError, exact, number_field, padded, proto};

/// The value of a field.
#[derive(Debug, Clone, Copy)]
pub enum Value<'a> {
    Number(u32),
    Flag(bool),
    Text(&'a str),
    Numbers(&'a [u32]),
    Flags(&'a [bool]),
}

/// An entry that was read, with its table.
#[derive(Debug, Clone)]
pub struct Row<'a> {
    table: &'a Table,
    entry: proto::TableEntry,
}

impl Table {
    /// The request for all entries.
    pub fn all(&self) -> proto::TableEntry {
        proto::TableEntry { table_id: self.id, ..Default::default() }
    }

    /// The entry with this key, without data. Key fields are numbers or texts.
    pub fn keyed(&self, key: &[(&str, Value<'_>)]) -> Result<proto::TableEntry, DriverError> {
        let mut fields = Vec::new();
        for &(name, value) in key {
            let field = self.key_field(name).ok_or_else(|| self.lacks(name))?;
            let bytes = match value {
                Value::Number(number) => padded(number.into(), field.bits()),
                Value::Text(text) => text.as_bytes().to_vec(),
                Value::Flag(_) | Value::Numbers(_) | Value::Flags(_) => return Err(self.lacks(name)),
            };
            fields.push(exact(field.id, bytes));
        }
        Ok(proto::TableEntry { key: Some(proto::TableKey { fields }), ..self.all() })
    }

    /// Adds data to an entry. Fields that are not given keep their values, or get their defaults.
    pub fn with_data(
        &self,
        entry: proto::TableEntry,
        action: Option<&str>,
        data: &[(&str, Value<'_>)],
    ) -> Result<proto::TableEntry, DriverError> {
        let action = match action {
            Some(name) => Some(self.action(name).ok_or_else(|| self.lacks(name))?),
            None => None,
        };
        let mut fields = Vec::new();
        for &(name, value) in data {
            fields.push(data_field(self.field(action, name)?, value));
        }
        let action_id = action.map_or(0, |action| action.id);
        Ok(proto::TableEntry { data: Some(proto::TableData { action_id, fields }), ..entry })
    }

    /// Limits a read to some fields, because others are slow to read.
    pub fn only(&self, entry: proto::TableEntry, names: &[&str]) -> Result<proto::TableEntry, DriverError> {
        let mut fields = Vec::new();
        for name in names {
            fields.push(proto::DataField { field_id: self.field(None, name)?.id, value: None });
        }
        Ok(proto::TableEntry { data: Some(proto::TableData { action_id: 0, fields }), ..entry })
    }

    pub fn row(&self, entry: proto::TableEntry) -> Row<'_> {
        Row { table: self, entry }
    }

    fn field<'a>(&'a self, action: Option<&'a Action>, name: &str) -> Result<&'a Field, DriverError> {
        let param = action.and_then(|action| action.param(name));
        param.or_else(|| self.data_field(name)).ok_or_else(|| self.lacks(name))
    }

    fn lacks(&self, name: &str) -> DriverError {
        DriverError::Lacks(format!("{name} in the table {}", self.name))
    }
}

fn data_field(field: &Field, value: Value<'_>) -> proto::DataField {
    let value = match value {
        Value::Number(number) => return number_field(field.id, number.into(), field.bits()),
        Value::Flag(flag) => DataValue::BoolVal(flag),
        Value::Text(text) => DataValue::StrVal(text.to_owned()),
        Value::Numbers(numbers) => DataValue::IntArrVal(IntArray { val: numbers.to_vec() }),
        Value::Flags(flags) => DataValue::BoolArrVal(BoolArray { val: flags.to_vec() }),
    };
    proto::DataField { field_id: field.id, value: Some(value) }
}

impl Row<'_> {
    /// The number in a key field.
    pub fn key(&self, name: &str) -> Result<u32, DriverError> {
        let number = self.table.key_field(name).and_then(|field| self.entry.key_number(field.id));
        number.and_then(|number| number.try_into().ok()).ok_or_else(|| self.table.lacks(name))
    }

    pub fn number<T: TryFrom<u128>>(&self, name: &str) -> Result<T, DriverError> {
        match self.value(name)? {
            DataValue::Stream(bytes) => super::number(bytes).try_into().map_err(|_| self.table.lacks(name)),
            _ => Err(self.table.lacks(name)),
        }
    }

    pub fn flag(&self, name: &str) -> Result<bool, DriverError> {
        match self.value(name)? {
            DataValue::BoolVal(flag) => Ok(*flag),
            _ => Err(self.table.lacks(name)),
        }
    }

    pub fn text(&self, name: &str) -> Result<&str, DriverError> {
        match self.value(name)? {
            DataValue::StrVal(text) => Ok(text),
            _ => Err(self.table.lacks(name)),
        }
    }

    pub fn numbers(&self, name: &str) -> Result<&[u32], DriverError> {
        match self.value(name)? {
            DataValue::IntArrVal(numbers) => Ok(&numbers.val),
            _ => Err(self.table.lacks(name)),
        }
    }

    fn value(&self, name: &str) -> Result<&DataValue, DriverError> {
        let data = self.entry.data.as_ref().ok_or_else(|| self.table.lacks(name))?;
        let action = self.table.actions.iter().find(|action| action.id == data.action_id);
        let id = self.table.field(action, name)?.id;
        let field = data.fields.iter().find(|field| field.field_id == id);
        field.and_then(|field| field.value.as_ref()).ok_or_else(|| self.table.lacks(name))
    }
}
