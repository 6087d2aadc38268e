//! For the tests only: extracts the names, fields and variants of types from their `Deserialize` implementations, so
//! that the tests can compare them with `types.txt`.
//!
//! A [`Tracer`] poses as a deserializer. It answers each request with a sample (a zero, a collection of one element,
//! one variant of an enum), and notes the requested type in the notation of `types.txt`. One run visits one variant of
//! each enum, so [`Trace::add`] repeats the runs until it has seen all variants.
//!
//! In that notation, `T?` is an option, `[T]` a sequence, `{K: V}` a map, and `text` a string. The *parts* of a type
//! are its fields or variants.

use std::collections::BTreeMap;

use serde::de::value::{Error, StrDeserializer};
use serde::de::{DeserializeOwned, DeserializeSeed, Deserializer, EnumAccess, IntoDeserializer, MapAccess, SeqAccess};
use serde::de::{VariantAccess, Visitor};

use super::types::{OlderTypes, WHOLE_TYPE};

/// Sample strings, because some types deserialise only from a specific syntax.
const SAMPLE_STRINGS: [&str; 4] = ["", "0.0.0.0/0", "02:00:00:00:00:01", "::/0"];

/// For [`Items::of`]: collections and tuples have no names.
const UNNAMED: (&str, &[&str]) = ("", &[]);

/// Fields or variants, with their types.
pub(super) type Parts = Vec<(String, String)>;

/// The types found so far.
#[derive(Default)]
pub(super) struct Trace {
    pub(super) types: BTreeMap<String, Parts>,
    /// The older format version to trace, if any.
    older: Option<&'static OlderTypes>,
    /// Number of visited variants of each enum, and the total.
    visits: BTreeMap<&'static str, (usize, usize)>,
    /// The field that is being traced, as `Struct.field`.
    current_field: String,
    /// Index of the sample in [`SAMPLE_STRINGS`] that a field accepts.
    sample_by_field: BTreeMap<String, usize>,
    /// The field that has asked for a string last.
    last_string_field: String,
}

impl Trace {
    /// Traces the newest format version, or an older one.
    pub(super) fn new(older: Option<&'static OlderTypes>) -> Self {
        Self { older, ..Self::default() }
    }

    /// Adds a type and all types that it contains.
    pub(super) fn add<T: DeserializeOwned>(&mut self) {
        loop {
            let before = self.visits.clone();
            if let Err(error) = T::deserialize(Tracer { trace: self, notation: &mut String::new() }) {
                // The last string may have had the wrong syntax, so the run is repeated with the next sample.
                self.visits = before;
                let sample = self.sample_by_field.entry(self.last_string_field.clone()).or_default();
                *sample += 1;
                assert!(
                    *sample < SAMPLE_STRINGS.len(),
                    "{} does not read what an older level has: {error}. Has each new field its #[serde(default)]?",
                    self.current_field
                );
            } else if self.visits.values().all(|(visits, all)| visits >= all) {
                return;
            }
        }
    }

    fn part_count(&self, name: &str, variant: &str, all: usize) -> usize {
        self.older.map_or(all, |older| older.part_count(name, variant, all))
    }

    /// Records the parts of a type.
    fn record_type(&mut self, name: String, parts: Parts) {
        let known = self.types.entry(name.clone()).or_insert_with(|| parts.clone());
        assert_eq!(*known, parts, "two replicated types are called {name}: give one of them another name");
    }

    /// Records one variant of an enum, with the type of the variant's contents.
    fn record_variant(&mut self, name: &str, number: usize, variant: &str, notation: String) {
        let known = self.types.entry(name.to_owned()).or_default();
        if known.len() <= number {
            known.resize(number + 1, Default::default());
        }
        let part = (variant.to_owned(), notation);
        assert!(
            known[number].0.is_empty() || known[number] == part,
            "two replicated types are called {name}: give one of them another name"
        );
        known[number] = part;
    }
}

/// Deserialises one value of zeros and of one-element collections, and records its type.
struct Tracer<'a> {
    trace: &'a mut Trace,
    /// Receives the value's type, in the notation of `types.txt`.
    notation: &'a mut String,
}

impl Tracer<'_> {
    /// Runs the visitor of a tuple or struct with `count` parts, and also returns their types. `of` is as in [`Items`].
    fn parts<'de, V: Visitor<'de>>(
        self,
        of: (&'static str, &'static [&'static str]),
        count: usize,
        visitor: V,
    ) -> Result<(V::Value, Vec<String>), Error> {
        let mut parts = Vec::new();
        let value = visitor.visit_seq(Items { trace: self.trace, of, count, parts: &mut parts })?;
        Ok((value, parts))
    }
}

/// The notation of a tuple, or of an array if all parts have the same type.
fn tuple(parts: &[String]) -> String {
    match parts {
        [first, _, ..] if parts.iter().all(|part| part == first) => format!("[{first}; {}]", parts.len()),
        _ => format!("({})", parts.join(", ")),
    }
}

/// Methods for plain values. Each line has the method, the visitor's method, the sample, and the type's notation.
macro_rules! plain {
    ($($method:ident $visit:ident $zero:expr, $name:literal;)*) => { $(
        fn $method<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
            $name.clone_into(self.notation);
            visitor.$visit($zero)
        }
    )* };
}

impl<'de> Deserializer<'de> for Tracer<'_> {
    type Error = Error;

    plain! {
        deserialize_bool visit_bool false, "bool";
        deserialize_u8 visit_u8 0, "u8";
        deserialize_u16 visit_u16 0, "u16";
        deserialize_u32 visit_u32 0, "u32";
        deserialize_u64 visit_u64 0, "u64";
        deserialize_i32 visit_i32 0, "i32";
        deserialize_i64 visit_i64 0, "i64";
        deserialize_bytes visit_bytes &[], "bytes";
        deserialize_byte_buf visit_bytes &[], "bytes";
    }

    serde::forward_to_deserialize_any! { i8 i16 i128 u128 f32 f64 char identifier ignored_any }

    fn is_human_readable(&self) -> bool {
        false
    }

    fn deserialize_any<V: Visitor<'de>>(self, _visitor: V) -> Result<V::Value, Error> {
        panic!("{} has a type that the trace does not know yet: add it to `plain!`", self.trace.current_field)
    }

    fn deserialize_str<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        "text".clone_into(self.notation);
        self.trace.last_string_field = self.trace.current_field.clone();
        let sample = self.trace.sample_by_field.get(&self.trace.current_field).copied().unwrap_or(0);
        visitor.visit_str(SAMPLE_STRINGS[sample])
    }

    fn deserialize_string<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        self.deserialize_str(visitor)
    }

    fn deserialize_unit<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_unit()
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        let mut some = String::new();
        let value = visitor.visit_some(Tracer { trace: self.trace, notation: &mut some })?;
        *self.notation = format!("{some}?");
        Ok(value)
    }

    fn deserialize_unit_struct<V: Visitor<'de>>(self, _name: &'static str, visitor: V) -> Result<V::Value, Error> {
        self.deserialize_unit(visitor)
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(self, name: &'static str, visitor: V) -> Result<V::Value, Error> {
        let mut inner = String::new();
        let value = visitor.visit_newtype_struct(Tracer { trace: self.trace, notation: &mut inner })?;
        self.trace.record_type(name.to_owned(), vec![("0".to_owned(), inner)]);
        name.clone_into(self.notation);
        Ok(value)
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        let mut parts = Vec::new();
        let items = Items { trace: self.trace, of: UNNAMED, count: 1, parts: &mut parts };
        let value = visitor.visit_seq(items)?;
        *self.notation = format!("[{}]", parts.concat());
        Ok(value)
    }

    fn deserialize_tuple<V: Visitor<'de>>(self, count: usize, visitor: V) -> Result<V::Value, Error> {
        let Tracer { trace, notation } = self;
        let (value, parts) = Tracer { trace, notation: &mut String::new() }.parts(UNNAMED, count, visitor)?;
        *notation = tuple(&parts);
        Ok(value)
    }

    fn deserialize_tuple_struct<V: Visitor<'de>>(
        self,
        name: &'static str,
        count: usize,
        visitor: V,
    ) -> Result<V::Value, Error> {
        let Tracer { trace, notation } = self;
        let (value, parts) = Tracer { trace, notation: &mut String::new() }.parts(UNNAMED, count, visitor)?;
        trace.record_type(name.to_owned(), vec![("0".to_owned(), tuple(&parts))]);
        name.clone_into(notation);
        Ok(value)
    }

    fn deserialize_map<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        let mut parts = Vec::new();
        let value = visitor.visit_map(Items { trace: self.trace, of: UNNAMED, count: 1, parts: &mut parts })?;
        *self.notation = format!("{{{}}}", parts.join(": "));
        Ok(value)
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        name: &'static str,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        let Tracer { trace, notation } = self;
        let count = trace.part_count(name, WHOLE_TYPE, fields.len());
        let (value, parts) = Tracer { trace, notation: &mut String::new() }.parts((name, fields), count, visitor)?;
        trace.record_type(name.to_owned(), named(fields, parts));
        name.clone_into(notation);
        Ok(value)
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        name: &'static str,
        variants: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        name.clone_into(self.notation);
        let all = self.trace.part_count(name, WHOLE_TYPE, variants.len());
        let (visits, _) = self.trace.visits.entry(name).or_insert((0, all));
        // Cycles through the variants, so that types inside a single variant are visited again, and recursive enums
        // terminate.
        let number = *visits % all;
        *visits += 1;
        visitor.visit_enum(Variant { trace: self.trace, name, variant: variants[number], number })
    }
}

fn named(fields: &[&str], parts: Vec<String>) -> Parts {
    fields.iter().map(|&field| field.to_owned()).zip(parts).collect()
}

/// The elements of a collection, or the fields of a struct. Their types are collected in `parts`.
struct Items<'a> {
    trace: &'a mut Trace,
    /// The name of the struct and those of its fields; empty for a collection.
    of: (&'static str, &'static [&'static str]),
    count: usize,
    parts: &'a mut Vec<String>,
}

impl Items<'_> {
    fn next<'de, S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<S::Value, Error> {
        let (struct_name, field_names) = self.of;
        if let Some(field) = field_names.get(self.parts.len()) {
            self.trace.current_field = format!("{struct_name}.{field}");
        }
        let mut notation = String::new();
        let current_field = self.trace.current_field.clone();
        let value = seed.deserialize(Tracer { trace: self.trace, notation: &mut notation })?;
        self.trace.current_field = current_field;
        self.parts.push(notation);
        Ok(value)
    }
}

impl<'de> SeqAccess<'de> for Items<'_> {
    type Error = Error;

    fn next_element_seed<T: DeserializeSeed<'de>>(&mut self, seed: T) -> Result<Option<T::Value>, Error> {
        if self.parts.len() < self.count { self.next(seed).map(Some) } else { Ok(None) }
    }
}

impl<'de> MapAccess<'de> for Items<'_> {
    type Error = Error;

    fn next_key_seed<K: DeserializeSeed<'de>>(&mut self, seed: K) -> Result<Option<K::Value>, Error> {
        self.next_element_seed(seed)
    }

    fn next_value_seed<V: DeserializeSeed<'de>>(&mut self, seed: V) -> Result<V::Value, Error> {
        self.next(seed)
    }
}

/// The variant that this run visits.
struct Variant<'a> {
    trace: &'a mut Trace,
    name: &'static str,
    variant: &'static str,
    number: usize,
}

impl Variant<'_> {
    fn record(self, notation: String) {
        self.trace.record_variant(self.name, self.number, self.variant, notation);
    }
}

impl<'de> EnumAccess<'de> for Variant<'_> {
    type Error = Error;
    type Variant = Self;

    fn variant_seed<V: DeserializeSeed<'de>>(self, seed: V) -> Result<(V::Value, Self), Error> {
        let name: StrDeserializer<'_, Error> = self.variant.into_deserializer();
        Ok((seed.deserialize(name)?, self))
    }
}

impl<'de> VariantAccess<'de> for Variant<'_> {
    type Error = Error;

    fn unit_variant(self) -> Result<(), Error> {
        self.record("()".to_owned());
        Ok(())
    }

    fn newtype_variant_seed<T: DeserializeSeed<'de>>(self, seed: T) -> Result<T::Value, Error> {
        let mut notation = String::new();
        let value = seed.deserialize(Tracer { trace: self.trace, notation: &mut notation })?;
        self.record(notation);
        Ok(value)
    }

    fn tuple_variant<V: Visitor<'de>>(self, count: usize, visitor: V) -> Result<V::Value, Error> {
        let mut notation = String::new();
        let value = Tracer { trace: self.trace, notation: &mut notation }.deserialize_tuple(count, visitor)?;
        self.record(notation);
        Ok(value)
    }

    fn struct_variant<V: Visitor<'de>>(self, fields: &'static [&'static str], visitor: V) -> Result<V::Value, Error> {
        let count = self.trace.part_count(self.name, self.variant, fields.len());
        let tracer = Tracer { trace: self.trace, notation: &mut String::new() };
        let (value, parts) = tracer.parts((self.variant, fields), count, visitor)?;
        self.trace.record_type(format!("{}::{}", self.name, self.variant), named(fields, parts));
        self.record("{}".to_owned());
        Ok(value)
    }
}
