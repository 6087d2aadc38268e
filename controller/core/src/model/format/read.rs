//! Reads data of an older format version.
//!
//! postcard writes no names: a struct is its fields in order. So an older struct is read by giving the derived code
//! only as many fields as that version had, and the rest get their `#[serde(default)]`. [`Reader`] has to wrap every
//! compound type, because a grown struct may be nested in it. Plain values go to postcard unchanged.
//! [`decode`](super::decode) is the only caller.

use serde::de::value::U32Deserializer;
use serde::de::{
    DeserializeOwned, DeserializeSeed, Deserializer, EnumAccess, MapAccess, SeqAccess, VariantAccess, Visitor,
};
use serde::{Deserialize, de::IntoDeserializer};

use super::types::{OlderTypes, WHOLE_TYPE};

type Error = postcard::Error;

/// postcard's deserializer, except that structs and enums have the fields and variants of the older version. Derived
/// code uses the defaults for fields missing at the end.
pub(super) struct Reader<'de> {
    bytes: postcard::Deserializer<'de, postcard::de_flavors::Slice<'de>>,
    older: &'static OlderTypes,
}

impl<'de> Reader<'de> {
    /// The value, and the remaining bytes.
    pub(super) fn read<T: DeserializeOwned>(
        bytes: &'de [u8],
        older: &'static OlderTypes,
    ) -> Result<(T, &'de [u8]), Error> {
        let mut reader = Self { bytes: postcard::Deserializer::from_bytes(bytes), older };
        let value = T::deserialize(&mut reader)?;
        Ok((value, reader.bytes.finalize()?))
    }

    /// Reads a tag, a length or the number of a variant.
    fn next<T: Deserialize<'de>>(&mut self) -> Result<T, Error> {
        T::deserialize(&mut self.bytes)
    }
}

/// Methods for plain values, which every version encodes alike.
macro_rules! as_postcard {
    ($($method:ident)*) => { $(
        fn $method<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
            (&mut self.bytes).$method(visitor)
        }
    )* };
}

impl<'de> Deserializer<'de> for &mut Reader<'de> {
    type Error = Error;

    as_postcard! {
        deserialize_any deserialize_bool
        deserialize_u8 deserialize_u16 deserialize_u32 deserialize_u64 deserialize_u128
        deserialize_i8 deserialize_i16 deserialize_i32 deserialize_i64 deserialize_i128
        deserialize_f32 deserialize_f64 deserialize_char deserialize_str deserialize_string
        deserialize_bytes deserialize_byte_buf deserialize_unit deserialize_identifier deserialize_ignored_any
    }

    fn is_human_readable(&self) -> bool {
        false
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        match self.next::<u8>()? {
            0 => visitor.visit_none(),
            1 => visitor.visit_some(self),
            _ => Err(Error::DeserializeBadOption),
        }
    }

    fn deserialize_unit_struct<V: Visitor<'de>>(self, _name: &'static str, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_unit()
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(self, _name: &'static str, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_newtype_struct(self)
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        let remaining = self.next()?;
        visitor.visit_seq(Items { reader: self, remaining })
    }

    fn deserialize_tuple<V: Visitor<'de>>(self, remaining: usize, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_seq(Items { reader: self, remaining })
    }

    fn deserialize_tuple_struct<V: Visitor<'de>>(
        self,
        _name: &'static str,
        remaining: usize,
        visitor: V,
    ) -> Result<V::Value, Error> {
        visitor.visit_seq(Items { reader: self, remaining })
    }

    fn deserialize_map<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        let remaining = self.next()?;
        visitor.visit_map(Items { reader: self, remaining })
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        name: &'static str,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        let remaining = self.older.part_count(name, WHOLE_TYPE, fields.len());
        visitor.visit_seq(Items { reader: self, remaining })
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        name: &'static str,
        variants: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        visitor.visit_enum(Variant { reader: self, name, variants, variant: "" })
    }
}

/// A fixed number of elements, entries or fields.
struct Items<'a, 'de> {
    reader: &'a mut Reader<'de>,
    remaining: usize,
}

impl<'de> SeqAccess<'de> for Items<'_, 'de> {
    type Error = Error;

    fn next_element_seed<T: DeserializeSeed<'de>>(&mut self, seed: T) -> Result<Option<T::Value>, Error> {
        let Some(remaining) = self.remaining.checked_sub(1) else { return Ok(None) };
        self.remaining = remaining;
        seed.deserialize(&mut *self.reader).map(Some)
    }

    fn size_hint(&self) -> Option<usize> {
        Some(self.remaining)
    }
}

impl<'de> MapAccess<'de> for Items<'_, 'de> {
    type Error = Error;

    fn next_key_seed<K: DeserializeSeed<'de>>(&mut self, seed: K) -> Result<Option<K::Value>, Error> {
        self.next_element_seed(seed)
    }

    fn next_value_seed<V: DeserializeSeed<'de>>(&mut self, seed: V) -> Result<V::Value, Error> {
        seed.deserialize(&mut *self.reader)
    }

    fn size_hint(&self) -> Option<usize> {
        Some(self.remaining)
    }
}

/// A variant of an enum.
struct Variant<'a, 'de> {
    reader: &'a mut Reader<'de>,
    /// The enum's name.
    name: &'static str,
    /// The names of its variants in the newest version.
    variants: &'static [&'static str],
    /// The name of the variant in the data; empty until its number is read.
    variant: &'static str,
}

impl<'de> EnumAccess<'de> for Variant<'_, 'de> {
    type Error = Error;
    type Variant = Self;

    fn variant_seed<V: DeserializeSeed<'de>>(mut self, seed: V) -> Result<(V::Value, Self), Error> {
        let number: u32 = self.reader.next()?;
        let count = self.reader.older.part_count(self.name, WHOLE_TYPE, self.variants.len());
        let known = self.variants.get(..count).unwrap_or(self.variants);
        self.variant = known.get(number as usize).ok_or(Error::DeserializeBadEnum)?;
        let number: U32Deserializer<Error> = number.into_deserializer();
        Ok((seed.deserialize(number)?, self))
    }
}

impl<'de> VariantAccess<'de> for Variant<'_, 'de> {
    type Error = Error;

    fn unit_variant(self) -> Result<(), Error> {
        Ok(())
    }

    fn newtype_variant_seed<T: DeserializeSeed<'de>>(self, seed: T) -> Result<T::Value, Error> {
        seed.deserialize(self.reader)
    }

    fn tuple_variant<V: Visitor<'de>>(self, remaining: usize, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_seq(Items { reader: self.reader, remaining })
    }

    fn struct_variant<V: Visitor<'de>>(self, fields: &'static [&'static str], visitor: V) -> Result<V::Value, Error> {
        let remaining = self.reader.older.part_count(self.name, self.variant, fields.len());
        visitor.visit_seq(Items { reader: self.reader, remaining })
    }
}
