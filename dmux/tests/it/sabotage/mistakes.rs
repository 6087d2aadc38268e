//! What people get wrong in options and files.

use toml::Value;

/// The text with another last digit, or with a further letter if it has no digit.
pub fn mistype(text: &str) -> String {
    let Some(at) = text.rfind(|letter: char| letter.is_ascii_digit()) else { return format!("{text}x") };
    let other = if &text[at..=at] == "5" { "6" } else { "5" };
    [&text[..at], other, &text[at + 1..]].concat()
}

/// For each plain value inside: its key, another value, and a copy of the whole that has that.
pub fn spoilt_values(whole: &Value) -> Vec<(String, Value, Value)> {
    let other = match whole {
        Value::Table(table) => {
            let mut all = Vec::new();
            for (name, part) in table {
                for (key, value, spoilt) in spoilt_values(part) {
                    let mut copy = table.clone();
                    copy.insert(name.clone(), spoilt);
                    all.push((format!(".{name}{key}"), value, Value::Table(copy)));
                }
            }
            return all;
        }
        Value::Array(array) => {
            let mut all = Vec::new();
            for (index, part) in array.iter().enumerate() {
                for (key, value, spoilt) in spoilt_values(part) {
                    let mut copy = array.clone();
                    copy[index] = spoilt;
                    all.push((format!("[{index}]{key}"), value, Value::Array(copy)));
                }
            }
            return all;
        }
        Value::String(text) => Value::from(mistype(text)),
        Value::Integer(number) => Value::from(number + 4),
        Value::Boolean(is_set) => Value::from(!is_set),
        other => panic!("no key has had a value like {other}"),
    };
    vec![(String::new(), other.clone(), other)]
}
