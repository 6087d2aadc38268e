//! The options that a machine's owner gives to a daemon, after `--` or in options.toml. Pure.

use serde::{Deserialize, Serialize};

/// Other names of the daemons' options, each with the name that the agent uses. That is the oldest name, because an
/// agent that outlives a downgrade starts the earlier release's binary.
const ALIASES: [(&str, &str); 2] = [("--neighbour", "--peer"), ("--neighbor", "--peer")];

/// One option with its values, in the owner's own words.
#[derive(Debug, Clone, PartialEq, Eq)]
struct OneOption {
    /// As `--mtu`, also if it was written `--mtu=1300`, and never an alias.
    name: String,
    words: Vec<String>,
}

impl OneOption {
    fn value(&self) -> Option<&str> {
        match self.words.as_slice() {
            [joined] => joined.split_once('=').map(|(_, value)| value),
            [_, value, ..] => Some(value),
            [] => None,
        }
    }
}

/// Options of a command line. The daemon itself checks them, so that `dmux join` takes all that the daemon has.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "Vec<String>", into = "Vec<String>")]
pub(crate) struct Options(Vec<OneOption>);

impl Options {
    pub fn has(&self, name: &str) -> bool {
        self.0.iter().any(|option| option.name == name)
    }

    /// The value of the first option with this name.
    pub fn value<'a>(&'a self, name: &'a str) -> Option<&'a str> {
        self.values(name).next()
    }

    /// The values of an option that may be repeated.
    pub fn values<'a>(&'a self, name: &'a str) -> impl Iterator<Item = &'a str> {
        self.0.iter().filter(move |option| option.name == name).filter_map(OneOption::value)
    }

    pub fn remove(&mut self, name: &str) {
        self.0.retain(|option| option.name != name);
    }

    pub fn add(&mut self, name: &str, value: impl ToString) {
        self.0.push(OneOption { name: name.to_owned(), words: vec![name.to_owned(), value.to_string()] });
    }

    pub fn add_flag(&mut self, name: &str) {
        self.0.push(OneOption { name: name.to_owned(), words: vec![name.to_owned()] });
    }

    /// Adds other options, which replace those of the same name.
    pub fn override_with(&mut self, other: &Self) {
        self.0.retain(|option| !other.has(&option.name));
        self.0.extend(other.0.iter().cloned());
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn words(&self) -> Vec<String> {
        self.0.iter().flat_map(|option| option.words.clone()).collect()
    }
}

impl From<Vec<String>> for Options {
    fn from(words: Vec<String>) -> Self {
        let mut options: Vec<OneOption> = Vec::new();
        for word in words {
            match options.last_mut() {
                Some(last) if !word.starts_with("--") => last.words.push(word),
                _ => {
                    let written = word.split_once('=').map_or(word.as_str(), |(name, _)| name);
                    let name = agents_name(written).to_owned();
                    options.push(OneOption { name, words: vec![word] });
                }
            }
        }
        Self(options)
    }
}

/// The name under which an owner's option replaces the agent's own.
fn agents_name(written: &str) -> &str {
    ALIASES.iter().find(|(alias, _)| *alias == written).map_or(written, |(_, name)| name)
}

impl From<Options> for Vec<String> {
    fn from(options: Options) -> Self {
        options.words()
    }
}
