//! Values of the configuration file in the spellings of the command line: `"2s"`, `"yes"`, `"localhost:51710"`.
//!
//! The parser knows only plain values. So [`normalise`] rewrites the file's text before it is parsed, and keeps each
//! value on its line, so that errors name the right one.

use std::ops::Range;

use dmux_wire::units::{parse_millis, parse_seconds, parse_yes_or_no};
use toml::de::{DeTable, DeValue};

/// The keys whose values are `true` or `false`.
const FLAGS: [&str; 2] = ["standby", "ttl_security"];
/// The keys of `dmux site new` whose values are numbers, which templates often quote.
const NUMBERS: [&str; 5] = ["id", "mtu", "node", "number", "port"];

/// The text with such values in their plain form, and with the same lines. `home` replaces the `~` of paths. A value
/// that is not understood stays, so that the error quotes it.
pub(super) fn normalise(text: &str, home: Option<&str>) -> String {
    let mut replacements = Vec::new();
    if let Ok(table) = DeTable::parse(text) {
        collect(table.get_ref(), home, &mut replacements);
    }

    // Replacing from the end keeps the other spans valid.
    replacements.sort_by_key(|(span, _)| std::cmp::Reverse(span.start));
    let mut text = text.to_owned();
    for (span, plain) in replacements {
        text.replace_range(span, &plain);
    }
    text
}

/// Finds the strings in a table, at any depth, that have a plain form. Adds their spans in the text with that form.
fn collect(table: &DeTable<'_>, home: Option<&str>, replacements: &mut Vec<(Range<usize>, String)>) {
    for (key, value) in table {
        match value.get_ref() {
            DeValue::String(text) => {
                if let Some(plain) = plain_form(key.get_ref(), text, home) {
                    replacements.push((value.span(), plain));
                }
            }
            DeValue::Table(table) => collect(table, home, replacements),
            DeValue::Array(items) => {
                for table in items.iter().filter_map(|item| item.get_ref().as_table()) {
                    collect(table, home, replacements);
                }
            }
            _ => {}
        }
    }
}

/// The TOML of a string's plain form, if it has another one.
fn plain_form(key: &str, text: &str, home: Option<&str>) -> Option<String> {
    let quoted = |text: String| toml::Value::String(text).to_string();
    match key {
        _ if key.ends_with("_ms") => parse_millis(text).ok().map(|ms| ms.to_string()),
        _ if key.ends_with("_s") => parse_seconds(text).ok().map(|seconds| seconds.to_string()),
        _ if FLAGS.contains(&key) => parse_yes_or_no(text).ok().map(|is_set| is_set.to_string()),
        _ if NUMBERS.contains(&key) => text.parse::<u64>().ok().map(|number| number.to_string()),
        "listen" => text.strip_prefix("localhost:").map(|port| quoted(format!("127.0.0.1:{port}"))),
        // Any other string may be a path. A name is none, even if it begins with `~/`.
        "name" => None,
        _ => Some(quoted(format!("{}/{}", home?, text.strip_prefix("~/")?))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_get_their_plain_form_in_their_line() {
        let typed = "data = '~/d'\n[a]\nlisten = 'localhost:1' # here\nname = '~/n'\n[[b.c]]\nx_ms = '2s'\ny_s = '5min'\nstandby = 'Yes'\nz_ms = 'soon'";
        let plain = "data = \"/home/a/d\"\n[a]\nlisten = \"127.0.0.1:1\" # here\nname = '~/n'\n[[b.c]]\nx_ms = 2000\ny_s = 300\nstandby = true\nz_ms = 'soon'";
        assert_eq!(normalise(typed, Some("/home/a")), plain);
        assert_eq!(normalise("node = '7'", None), "node = 7");
        assert_eq!(normalise("x_ms = '2s", None), "x_ms = '2s");
    }
}
