//! Writes data in an older format version.
//!
//! postcard writes no names: a struct is its fields in order, and an enum is the number of its variant. So [`Writer`]
//! leaves out the last fields of a struct that has grown, and refuses a variant that the older version lacks. It has to
//! wrap every compound type, because a grown type may be nested in it. Plain values go to postcard unchanged.
//! [`write`](super::write()) is the only caller.

use serde::ser::{
    SerializeMap, SerializeSeq, SerializeStruct, SerializeStructVariant, SerializeTuple, SerializeTupleStruct,
    SerializeTupleVariant, Serializer,
};
use serde::{Serialize, ser};

use postcard::ser_flavors::{ExtendFlavor, Flavor};

use super::FormatError as Error;
use super::types::{OlderTypes, WHOLE_TYPE};

/// postcard's serializer, except that structs and enums are written with the fields and variants of the older version.
pub(super) struct Writer {
    bytes: postcard::Serializer<ExtendFlavor<Vec<u8>>>,
    older: &'static OlderTypes,
    /// The last omitted field that was not zero.
    left_out: Option<Error>,
}

impl ser::Error for Error {
    fn custom<T: std::fmt::Display>(msg: T) -> Self {
        Self::Custom(msg.to_string())
    }
}

impl Writer {
    /// Appends a value to `out`. Also returns an error if a field was omitted that is not zero.
    pub(super) fn write<T: Serialize>(
        value: &T,
        older: &'static OlderTypes,
        out: Vec<u8>,
    ) -> Result<(Vec<u8>, Option<Error>), Error> {
        let bytes = postcard::Serializer { output: ExtendFlavor::new(out) };
        let mut writer = Self { bytes, older, left_out: None };
        value.serialize(&mut writer)?;
        Ok((writer.bytes.output.finalize()?, writer.left_out))
    }

    /// Writes the length of a sequence or a map.
    fn write_length(&mut self, count: Option<usize>) -> Result<(), Error> {
        let count = count.ok_or(postcard::Error::SerializeSeqLengthUnknown)?;
        Ok(count.serialize(&mut self.bytes)?)
    }

    /// Writes the number of a variant, if the older version has that variant.
    fn write_variant_number(&mut self, name: &'static str, number: u32, variant: &'static str) -> Result<(), Error> {
        // An enum that has not grown has no limit.
        let known_variants = self.older.part_count(name, WHOLE_TYPE, usize::MAX);
        if number as usize >= known_variants {
            return Err(Error::Lacks { what: format!("{name}::{variant}"), level: self.older.level });
        }
        Ok(number.serialize(&mut self.bytes)?)
    }
}

/// Methods for plain values, which every version encodes alike.
macro_rules! as_postcard {
    ($($method:ident($type:ty))*) => { $(
        fn $method(self, value: $type) -> Result<(), Error> {
            Ok((&mut self.bytes).$method(value)?)
        }
    )* };
}

impl<'a> Serializer for &'a mut Writer {
    type Ok = ();
    type Error = Error;
    type SerializeSeq = Self;
    type SerializeTuple = Self;
    type SerializeTupleStruct = Self;
    type SerializeTupleVariant = Self;
    type SerializeMap = Self;
    type SerializeStruct = Fields<'a>;
    type SerializeStructVariant = Fields<'a>;

    as_postcard! {
        serialize_bool(bool)
        serialize_u8(u8) serialize_u16(u16) serialize_u32(u32) serialize_u64(u64) serialize_u128(u128)
        serialize_i8(i8) serialize_i16(i16) serialize_i32(i32) serialize_i64(i64) serialize_i128(i128)
        serialize_f32(f32) serialize_f64(f64) serialize_char(char) serialize_str(&str) serialize_bytes(&[u8])
    }

    fn is_human_readable(&self) -> bool {
        false
    }

    fn serialize_none(self) -> Result<(), Error> {
        self.serialize_u8(0)
    }

    fn serialize_some<T: Serialize + ?Sized>(self, value: &T) -> Result<(), Error> {
        self.serialize_u8(1)?;
        value.serialize(self)
    }

    fn serialize_unit(self) -> Result<(), Error> {
        Ok(())
    }

    fn serialize_unit_struct(self, _name: &'static str) -> Result<(), Error> {
        Ok(())
    }

    fn serialize_unit_variant(self, name: &'static str, number: u32, variant: &'static str) -> Result<(), Error> {
        self.write_variant_number(name, number, variant)
    }

    fn serialize_newtype_struct<T: Serialize + ?Sized>(self, _name: &'static str, value: &T) -> Result<(), Error> {
        value.serialize(self)
    }

    fn serialize_newtype_variant<T: Serialize + ?Sized>(
        self,
        name: &'static str,
        number: u32,
        variant: &'static str,
        value: &T,
    ) -> Result<(), Error> {
        self.write_variant_number(name, number, variant)?;
        value.serialize(self)
    }

    fn serialize_seq(self, len: Option<usize>) -> Result<Self, Error> {
        self.write_length(len)?;
        Ok(self)
    }

    fn serialize_tuple(self, _len: usize) -> Result<Self, Error> {
        Ok(self)
    }

    fn serialize_tuple_struct(self, _name: &'static str, _len: usize) -> Result<Self, Error> {
        Ok(self)
    }

    fn serialize_tuple_variant(
        self,
        name: &'static str,
        number: u32,
        variant: &'static str,
        _len: usize,
    ) -> Result<Self, Error> {
        self.write_variant_number(name, number, variant)?;
        Ok(self)
    }

    fn serialize_map(self, len: Option<usize>) -> Result<Self, Error> {
        self.write_length(len)?;
        Ok(self)
    }

    fn serialize_struct(self, name: &'static str, len: usize) -> Result<Fields<'a>, Error> {
        let remaining = self.older.part_count(name, WHOLE_TYPE, len);
        Ok(Fields { writer: self, name, remaining })
    }

    fn serialize_struct_variant(
        self,
        name: &'static str,
        number: u32,
        variant: &'static str,
        len: usize,
    ) -> Result<Fields<'a>, Error> {
        self.write_variant_number(name, number, variant)?;
        let remaining = self.older.part_count(name, variant, len);
        Ok(Fields { writer: self, name: variant, remaining })
    }
}

/// Writes all elements of sequences and tuples. Takes pairs of a serde trait and its method for one element.
macro_rules! items {
    ($($trait:ident $method:ident)*) => { $(
        impl $trait for &mut Writer {
            type Ok = ();
            type Error = Error;

            fn $method<T: Serialize + ?Sized>(&mut self, value: &T) -> Result<(), Error> {
                value.serialize(&mut **self)
            }

            fn end(self) -> Result<(), Error> {
                Ok(())
            }
        }
    )* };
}

items! {
    SerializeSeq serialize_element
    SerializeTuple serialize_element
    SerializeTupleStruct serialize_field
    SerializeTupleVariant serialize_field
}

impl SerializeMap for &mut Writer {
    type Ok = ();
    type Error = Error;

    fn serialize_key<T: Serialize + ?Sized>(&mut self, key: &T) -> Result<(), Error> {
        key.serialize(&mut **self)
    }

    fn serialize_value<T: Serialize + ?Sized>(&mut self, value: &T) -> Result<(), Error> {
        value.serialize(&mut **self)
    }

    fn end(self) -> Result<(), Error> {
        Ok(())
    }
}

/// The fields of a struct or variant, of which only the first few are written.
pub(super) struct Fields<'a> {
    writer: &'a mut Writer,
    name: &'static str,
    /// Number of fields that are still to be written.
    remaining: usize,
}

/// Writes the fields that the older version has, and notes a further field whose value would be lost.
macro_rules! fields {
    ($($trait:ident)*) => { $(
        impl $trait for Fields<'_> {
            type Ok = ();
            type Error = Error;

            fn serialize_field<T: Serialize + ?Sized>(&mut self, field: &'static str, value: &T) -> Result<(), Error> {
                if let Some(remaining) = self.remaining.checked_sub(1) {
                    self.remaining = remaining;
                    return value.serialize(&mut *self.writer);
                }
                let is_zero = postcard::serialize_with_flavor(value, OnlyZeros).is_ok();
                if !is_zero {
                    let what = format!("{}.{field}", self.name);
                    self.writer.left_out = Some(Error::Lacks { what, level: self.writer.older.level });
                }
                Ok(())
            }

            fn end(self) -> Result<(), Error> {
                Ok(())
            }
        }
    )* };
}

fields! { SerializeStruct SerializeStructVariant }

/// Accepts zeros only, which is the encoding of most defaults in postcard: 0, false, `None`, an empty list, the first
/// variant.
struct OnlyZeros;

impl Flavor for OnlyZeros {
    type Output = ();

    fn try_push(&mut self, byte: u8) -> postcard::Result<()> {
        if byte == 0 { Ok(()) } else { Err(postcard::Error::SerializeBufferFull) }
    }

    fn finalize(self) -> postcard::Result<()> {
        Ok(())
    }
}
