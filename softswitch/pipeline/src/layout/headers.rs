//! Reads the headers of a BMv2 JSON into a [`Layout`], which gives each field its slots (64-bit words). This is the
//! compiler's first step.
//!
//! ```text
//!   "header_types":  [{"name": "ipv4_t", "fields": [[name, width or "*", signed, saturating], …]}]
//!   "headers":       [{"name": "ipv4", "id": 3, "header_type": "ipv4_t", "metadata": false}]
//!   "field_aliases": [["header.field", [header, field]]]
//! ```
//!
//! The JSON is p4c's output for BMv2, which lists metadata as headers, too. Each header gets a slot for its validity,
//! one for its `origin` (its position in the received frame), and then the slots of its fields. The width "*" marks a
//! *varbit*, a field of variable length. It gets two slots, for the position of its contents in the frame and for their
//! length. `context` names the JSON's object in errors.

use std::collections::HashMap;

use serde_json::Value;

use super::{Field, Header, Layout, VALIDITY_FIELD, Varbit};
use crate::error::LoadError;
use crate::json;
use crate::numbers::MAX_WIDTH;

/// Maximum length of a header with a varbit.
const MAX_VARBIT_BYTES: u32 = 65_535;

/// A header whose fields are being read.
struct NewHeader<'a> {
    name: &'a str,
    header_type: &'a Value,
    /// The name for errors.
    context: &'a str,
    header: Header,
    /// The bits of the fields so far, without the varbit.
    bits: u32,
    /// The numbers of the fields of 0 bits.
    zero_width_fields: Vec<usize>,
}

impl Layout {
    /// Reads the headers, stacks, unions and aliases of a program.
    pub(crate) fn read(root: &Value) -> Result<Self, LoadError> {
        let header_types = json::list(root, "header_types", "program")?;
        let mut type_ids = HashMap::new();
        for (type_id, header_type) in header_types.iter().enumerate() {
            type_ids.insert(json::text(header_type, "name", "header type")?, type_id);
        }

        let mut layout = Self::default();
        for instance in json::list(root, "headers", "program")? {
            let name = json::text(instance, "name", "header")?;
            let context = format!("header {name}");
            let type_name = json::text(instance, "header_type", &context)?;
            let Some(&type_id) = type_ids.get(type_name) else {
                return Err(LoadError::unknown("header type", type_name, &context));
            };
            layout.add_header(name, type_id, &header_types[type_id], json::flag(instance, "metadata"), &context)?;
            if let Some(id) = json::optional_number(instance, "id") {
                layout.headers_by_id.insert(id, layout.headers.len() - 1);
            }
        }

        layout.read_stacks_and_unions(root)?;
        for alias in json::list_or_empty(root, "field_aliases", "program")? {
            layout.add_alias(alias)?;
        }
        Ok(layout)
    }

    fn add_header(
        &mut self,
        name: &str,
        type_id: usize,
        header_type: &Value,
        metadata: bool,
        context: &str,
    ) -> Result<(), LoadError> {
        let valid = self.alloc(1, context)?;
        let origin = self.alloc(1, context)?;
        let header = Header { type_id, metadata, valid, origin, ..Header::default() };
        let mut new = NewHeader { name, header_type, context, header, bits: 0, zero_width_fields: Vec::new() };
        for (number, field) in json::list(header_type, "fields", context)?.iter().enumerate() {
            self.add_field(&mut new, number, json::as_list(field, "field", context)?)?;
        }

        let NewHeader { mut header, bits, zero_width_fields, .. } = new;
        if !metadata && !bits.is_multiple_of(8) {
            return Err(LoadError::invalid(format!("its {bits} bits are not a whole number of bytes"), context));
        }
        header.bytes = bits / 8;

        // The JSON limits the whole header, so the varbit gets what the other fields leave.
        if let Some(varbit) = &mut header.varbit {
            let limit = if varbit.max_bytes == 0 { MAX_VARBIT_BYTES } else { varbit.max_bytes };
            varbit.max_bits = limit.saturating_sub(header.bytes) * 8;
        }

        self.zero_width_fields.insert(type_id, zero_width_fields);
        self.fields.insert((name.to_owned(), VALIDITY_FIELD.to_owned()), Field::standalone(valid, 1));
        self.headers_by_name.insert(name.to_owned(), self.headers.len());
        self.headers.push(header);
        Ok(())
    }

    /// Adds a field that is declared as `[name, width, signed, saturating]`. The last two are optional.
    fn add_field(&mut self, new: &mut NewHeader<'_>, number: usize, declaration: &[Value]) -> Result<(), LoadError> {
        let context = new.context;
        let [name, width, flags @ ..] = declaration else {
            return Err(LoadError::invalid("expected a field as [name, width, signed]", context));
        };
        let name = json::as_text(name, "field name", context)?;
        let is_signed = flags.first().and_then(Value::as_bool).unwrap_or(false);
        let is_saturating = flags.get(1).and_then(Value::as_bool).unwrap_or(false);
        self.field_numbers.insert((new.header.type_id, name.to_owned()), number);

        if width.as_str() == Some("*") {
            return self.add_varbit(new, name);
        }
        let Some(width) = width.as_u64() else {
            return Err(LoadError::invalid(format!("the width of {name} is not a number"), context));
        };
        if width > u64::from(MAX_WIDTH) {
            return Err(LoadError::unsupported(format!("field {name} of {width} bits (at most {MAX_WIDTH})"), context));
        }

        let width = width as u32;
        let field = Field {
            slot: self.alloc_bits(width, context)?,
            width,
            signed: is_signed && width > 0,
            valid: if new.header.metadata { None } else { Some(new.header.valid) },
            bit_offset: new.bits,
        };
        self.fields.insert((new.name.to_owned(), name.to_owned()), field);

        if width == 0 {
            new.zero_width_fields.push(number);
            return Ok(());
        }
        new.bits += width;
        new.header.fields.push(field);
        if is_saturating {
            self.saturating.insert(field.slot);
        }
        Ok(())
    }

    fn add_varbit(&mut self, new: &mut NewHeader<'_>, name: &str) -> Result<(), LoadError> {
        if new.header.varbit.is_some() || json::optional(new.header_type, "length_exp").is_some() {
            let feature = format!("{name}: a second varbit, or a varbit with a computed length");
            return Err(LoadError::unsupported(feature, new.context));
        }

        let max_length = json::optional_number(new.header_type, "max_length").unwrap_or(0);
        new.header.varbit = Some(Varbit {
            position_slot: self.alloc(1, new.context)?,
            length_slot: self.alloc(1, new.context)?,
            fields_before: new.header.fields.len(),
            // This is known only after the last field.
            max_bits: 0,
            max_bytes: max_length.min(MAX_VARBIT_BYTES.into()) as u32,
        });
        self.varbits.insert((new.name.to_owned(), name.to_owned()), self.headers.len());
        Ok(())
    }

    /// Gives a field a second name. p4c does that for `intrinsic_metadata` and `queueing_metadata`.
    fn add_alias(&mut self, alias: &Value) -> Result<(), LoadError> {
        let context = "field_aliases";
        let [alias_name, target] = json::as_list(alias, "alias", context)? else {
            return Err(LoadError::invalid("expected [name, [header, field]]", context));
        };
        let alias_name = json::as_text(alias_name, "alias", context)?;
        let (header_name, field_name) = json::pair(target, context)?;
        let field = self.field(header_name, field_name, context)?;

        let Some((alias_header, alias_field)) = alias_name.split_once('.') else {
            return Err(LoadError::invalid("an alias without a dot", context));
        };
        self.fields.insert((alias_header.to_owned(), alias_field.to_owned()), field);
        Ok(())
    }
}
