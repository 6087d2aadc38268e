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

/// For each plain value or list of plain values inside: its key, and a copy of the whole that lacks it.
pub fn missing_keys(whole: &Value) -> Vec<(String, Value)> {
    let mut all = Vec::new();
    match whole {
        Value::Table(table) => {
            for (name, part) in table {
                let inner = missing_keys(part);
                if inner.is_empty() {
                    let mut copy = table.clone();
                    copy.remove(name);
                    all.push((format!(".{name}"), Value::Table(copy)));
                }
                for (key, spoilt) in inner {
                    let mut copy = table.clone();
                    copy.insert(name.clone(), spoilt);
                    all.push((format!(".{name}{key}"), Value::Table(copy)));
                }
            }
        }
        Value::Array(array) => {
            for (index, part) in array.iter().enumerate() {
                for (key, spoilt) in missing_keys(part) {
                    let mut copy = array.clone();
                    copy[index] = spoilt;
                    all.push((format!("[{index}]{key}"), Value::Array(copy)));
                }
            }
        }
        _ => {}
    }
    all
}

/// A file with one mistake.
pub struct SpoiltFile {
    /// With its tables, as in `site.ports[0].number`.
    pub key: String,
    pub what: String,
    pub text: String,
}

/// The file with another value, for each of its keys.
pub fn files_with_a_wrong_key(text: &str) -> Vec<SpoiltFile> {
    let mut files = Vec::new();
    for (key, value, spoilt) in spoilt_values(&Value::Table(text.parse().unwrap())) {
        let key = key.trim_start_matches('.').to_owned();
        files.push(SpoiltFile { what: format!("{key} is {value}"), key, text: toml::to_string(&spoilt).unwrap() });
    }
    files
}

/// The file without a key, for each of its keys.
pub fn files_without_a_key(text: &str) -> Vec<SpoiltFile> {
    let mut files = Vec::new();
    for (key, spoilt) in missing_keys(&Value::Table(text.parse().unwrap())) {
        let key = key.trim_start_matches('.').to_owned();
        files.push(SpoiltFile { what: format!("{key} is missing"), key, text: toml::to_string(&spoilt).unwrap() });
    }
    files
}

/// A command line with one mistake.
pub struct SpoiltLine {
    /// The option that has the mistake, with its right value.
    pub option: String,
    pub what: String,
    pub arguments: Vec<String>,
}

/// The arguments with each option missing, and with another value.
pub fn spoilt_options(right: &[String]) -> Vec<SpoiltLine> {
    let mut lines = Vec::new();
    for (at, name) in right.iter().enumerate().filter(|(_, argument)| argument.starts_with('-')) {
        let value = right.get(at + 1).filter(|next| !next.starts_with('-'));
        let words = at..=at + usize::from(value.is_some());
        let option = right[words.clone()].join(" ");

        let mut without = right.to_vec();
        without.drain(words);
        lines.push(SpoiltLine { what: format!("lacks {option}"), option: option.clone(), arguments: without });

        if let Some(value) = value {
            let mut mistyped = right.to_vec();
            mistyped[at + 1] = mistype(value);
            lines.push(SpoiltLine { what: format!("has {name} {}", mistyped[at + 1]), option, arguments: mistyped });
        }
    }
    lines
}
