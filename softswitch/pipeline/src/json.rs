//! Accessors for BMv2 JSON, for the compiler. They return a [`LoadError`] if a value is missing or has the wrong type.
//!
//! A function with a `key` reads that member of an object. A function named `as_…` converts the value itself, and
//! `what` is its name in the error. `context` names the enclosing object for the error, for example "table
//! ingress.routes".

use num_bigint::{BigInt, Sign};
use serde_json::Value;

use crate::error::LoadError;
use crate::numbers::{MAX_WIDTH, cut_number};

/// A member that may be absent or null.
pub(crate) fn optional<'a>(value: &'a Value, key: &str) -> Option<&'a Value> {
    value.get(key).filter(|member| !member.is_null())
}

/// A member, if it is a string.
pub(crate) fn optional_text<'a>(value: &'a Value, key: &str) -> Option<&'a str> {
    value.get(key).and_then(Value::as_str)
}

/// A member, if it is a non-negative number.
pub(crate) fn optional_number(value: &Value, key: &str) -> Option<u64> {
    value.get(key).and_then(Value::as_u64)
}

/// The first object of a list that has this `name`.
pub(crate) fn find_named<'a>(objects: &'a [Value], name: &str) -> Option<&'a Value> {
    objects.iter().find(|object| optional_text(object, "name") == Some(name))
}

/// A required member.
pub(crate) fn get<'a>(value: &'a Value, key: &str, context: &str) -> Result<&'a Value, LoadError> {
    value.get(key).ok_or_else(|| LoadError::invalid(format!("lacks \"{key}\""), context))
}

/// A required string member.
pub(crate) fn text<'a>(value: &'a Value, key: &str, context: &str) -> Result<&'a str, LoadError> {
    as_text(get(value, key, context)?, key, context)
}

/// A value that must be a string.
pub(crate) fn as_text<'a>(value: &'a Value, what: &str, context: &str) -> Result<&'a str, LoadError> {
    value.as_str().ok_or_else(|| LoadError::invalid(format!("\"{what}\" is not a string"), context))
}

/// A required non-negative number.
pub(crate) fn number(value: &Value, key: &str, context: &str) -> Result<u64, LoadError> {
    get(value, key, context)?
        .as_u64()
        .ok_or_else(|| LoadError::invalid(format!("\"{key}\" is not a non-negative number"), context))
}

/// A required array.
pub(crate) fn list<'a>(value: &'a Value, key: &str, context: &str) -> Result<&'a [Value], LoadError> {
    as_list(get(value, key, context)?, key, context)
}

/// A value that must be an array.
pub(crate) fn as_list<'a>(value: &'a Value, what: &str, context: &str) -> Result<&'a [Value], LoadError> {
    value.as_array().map(Vec::as_slice).ok_or_else(|| LoadError::invalid(format!("\"{what}\" is not a list"), context))
}

/// An array that may be absent or null.
pub(crate) fn list_or_empty<'a>(value: &'a Value, key: &str, context: &str) -> Result<&'a [Value], LoadError> {
    match optional(value, key) {
        Some(member) => as_list(member, key, context),
        None => Ok(&[]),
    }
}

/// A boolean member that may be absent.
pub(crate) fn flag(value: &Value, key: &str) -> bool {
    value.get(key).and_then(Value::as_bool).unwrap_or(false)
}

/// A pair of strings such as `["header", "field"]`.
pub(crate) fn pair<'a>(value: &'a Value, context: &str) -> Result<(&'a str, &'a str), LoadError> {
    match value.as_array().map(Vec::as_slice) {
        Some([header, field]) => Ok((as_text(header, "header", context)?, as_text(field, "field", context)?)),
        _ => Err(LoadError::invalid("expected [header, field]", context)),
    }
}

/// A number written as "0x…", "-0x…" or as a JSON number, up to the width of the widest field.
pub(crate) fn as_integer(value: &Value, context: &str) -> Result<BigInt, LoadError> {
    if let Some(number) = value.as_i64() {
        return Ok(number.into());
    }

    let text = as_text(value, "hexstr", context)?;
    let digits = hex_digits(text);
    if digits.len() > MAX_WIDTH as usize / 4 + 1 {
        return Err(LoadError::unsupported(format!("a constant of more than {MAX_WIDTH} bits"), context));
    }

    // `parse_bytes` would accept a second sign after the prefix.
    let magnitude = BigInt::parse_bytes(digits.as_bytes(), 16).filter(|magnitude| magnitude.sign() != Sign::Minus);
    let magnitude = magnitude.ok_or_else(|| not_hexadecimal(text, context))?;
    Ok(if text.starts_with('-') { -magnitude } else { magnitude })
}

/// A non-negative number of at most 128 bits, in the notation of [`as_integer`].
pub(crate) fn as_u128(value: &Value, context: &str) -> Result<u128, LoadError> {
    if let Some(number) = value.as_i64() {
        return u128::try_from(number).map_err(|_| negative(context));
    }

    let text = as_text(value, "hexstr", context)?;
    let digits = hex_digits(text).trim_start_matches('0');
    if digits.len() > 32 {
        return Err(LoadError::unsupported(format!("a constant wider than 128 bits ({text})"), context));
    }
    if digits.is_empty() {
        return Ok(0);
    }

    let magnitude = u128::from_str_radix(digits, 16).map_err(|_| not_hexadecimal(text, context))?;
    if text.starts_with('-') && magnitude != 0 {
        return Err(negative(context));
    }
    Ok(magnitude)
}

/// A non-negative number, truncated to `width` bits, as values of at most 128 bits each (see
/// [`pieces`](crate::pieces)).
pub(crate) fn as_pieces(value: &Value, width: u32, context: &str) -> Result<Vec<u128>, LoadError> {
    let (sign, magnitude) = as_integer(value, context)?.into_parts();
    if sign == Sign::Minus {
        return Err(negative(context));
    }
    Ok(cut_number(&magnitude, width))
}

/// The text without its "-" and its "0x".
fn hex_digits(text: &str) -> &str {
    let unsigned = text.strip_prefix('-').unwrap_or(text);
    unsigned.strip_prefix("0x").unwrap_or(unsigned)
}

fn not_hexadecimal(text: &str, context: &str) -> LoadError {
    LoadError::invalid(format!("{text:?} is not a hexadecimal number"), context)
}

fn negative(context: &str) -> LoadError {
    LoadError::invalid("expected a non-negative number", context)
}
