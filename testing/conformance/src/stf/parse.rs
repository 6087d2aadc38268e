//! Parses a file of packet tests into [`Command`]s, one for each line. Names and wide numbers stay text, because only
//! the runner knows the program that gives them their meaning.
//!
//! The language is p4c's (STF tests for BMv2) with a few more commands:
//!
//! | command | effect |
//! | --- | --- |
//! | `add TABLE [PRIORITY] KEY:VALUE… ACTION(ARG:VALUE, …)` | inserts an entry; a higher priority wins |
//! | `add TABLE … member(N)`, `add TABLE … group(N)` | inserts an entry that refers to a member or a group |
//! | `setdefault TABLE ACTION(…)` | changes the default action |
//! | `member PROFILE N ACTION(…)`, `group PROFILE N MEMBER…` | creates a member, a group |
//! | `packet PORT HEX`, `expect PORT [HEX]`, `no_packet` | sends, expects; `*` any digit, `$` end of the frame |
//! | `mirroring_add SESSION PORT`, `mirroring_add_mc SESSION GROUP` | sets the destination of clones |
//! | `mc_mgrp_create`, `mc_node_create`, `mc_node_associate` | configures multicast |
//! | `value_set NAME VALUE…` | sets the members of a parser value set |
//! | `register_write NAME INDEX VALUE`, `check_register NAME(INDEX) == VALUE` | writes, checks a register |
//! | `check_counter NAME(INDEX) packets == N` | checks a counter; also `bytes`, and the other comparisons |
//! | `meter_set_rates NAME INDEX RATE:BURST RATE:BURST` | committed and peak rate, in units per µs |
//! | `expect_digest NAME FIELD…` | a digest with these fields: numbers, names of errors, `invalid` for a header |
//! | `wait` | waits until all sent frames are processed |
//! | `test NAME` | begins another test on the same switch |
//!
//! Values: `0x12**` and `0b1*0` contain wildcards; further forms are `VALUE/PREFIX`, `VALUE&&&MASK` and `LOW..HIGH`.
//!
//! For a direct meter, INDEX is the number of the entry that the test added to its table, from 0.
//!
//! `test` removes the entries and settings of the previous test, and sets the counters that it checked to 0. Registers
//! keep their values.

use anyhow::{Context, Result, bail, ensure};

use super::expect::Pattern;
use super::tokens::Tokens;

/// Commands that p4c's runner ignores as well.
const IGNORED_COMMANDS: [&str; 5] = ["register_read", "counter_read", "mirroring_get", "meter_get_rates", "remove"];

/// A key field: name and value.
pub type Key = (String, Value);

/// Match value of a key field.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Value {
    /// A number, possibly with wildcards.
    Number(String),
    /// A number and the length of the prefix.
    Prefix(String, u32),
    /// A number and a mask.
    Mask(String, String),
    /// Bounds, both included.
    Range(String, String),
}

/// An action call: name, and arguments by name.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Call {
    /// The name, or the last part of it.
    pub name: String,
    /// Argument names and values.
    pub args: Vec<(String, String)>,
}

/// Action of an entry.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum EntryAction {
    /// Calls an action.
    Action(Call),
    /// Refers to a member of the action profile.
    Member(u32),
    /// Refers to a group of the action profile.
    Group(u32),
}

/// Committed and peak rate in units per second, each with a burst in units.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Rates {
    /// Committed rate and burst.
    pub committed: (u64, u64),
    /// Peak rate and burst.
    pub peak: (u64, u64),
}

/// The operator of a check.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Comparison {
    /// `==`
    Equal,
    /// `!=`
    Different,
    /// `<`
    Less,
    /// `<=`
    AtMost,
    /// `>`
    More,
    /// `>=`
    AtLeast,
}

impl Comparison {
    /// Compares two numbers.
    pub fn holds(self, left: u64, right: u64) -> bool {
        match self {
            Self::Equal => left == right,
            Self::Different => left != right,
            Self::Less => left < right,
            Self::AtMost => left <= right,
            Self::More => left > right,
            Self::AtLeast => left >= right,
        }
    }
}

/// One line of a test.
#[derive(Debug, Clone, PartialEq, Eq)]
#[expect(missing_docs, reason = "described in the module's table")]
pub enum Command {
    Add {
        table: String,
        priority: Option<i32>,
        keys: Vec<Key>,
        does: EntryAction,
    },
    SetDefault {
        table: String,
        call: Call,
    },
    Member {
        profile: String,
        id: u32,
        call: Call,
    },
    Group {
        profile: String,
        id: u32,
        members: Vec<u32>,
    },
    Packet {
        port: u16,
        frame: Vec<u8>,
    },
    Expect {
        port: u16,
        pattern: Option<Pattern>,
    },
    NoPacket,
    Mirror {
        session: u32,
        port: u16,
    },
    MirrorGroup {
        session: u32,
        group: u32,
    },
    MirrorDelete {
        session: u32,
    },
    McGroup {
        group: u32,
    },
    McNode {
        rid: u32,
        ports: Vec<u16>,
    },
    McAssociate {
        group: u32,
        node: usize,
    },
    ValueSet {
        name: String,
        values: Vec<Value>,
    },
    RegisterWrite {
        name: String,
        index: u64,
        value: String,
    },
    RegisterReset {
        name: String,
    },
    CheckRegister {
        name: String,
        index: u64,
        is: Comparison,
        value: u64,
    },
    CounterWrite {
        name: String,
        index: u64,
        packets: u64,
        bytes: u64,
    },
    CheckCounter {
        name: String,
        index: u64,
        bytes: bool,
        is: Comparison,
        value: u64,
    },
    Meter {
        name: String,
        index: Option<u64>,
        rates: Rates,
    },
    ExpectDigest {
        name: String,
        fields: Vec<String>,
    },
    Wait,
    Test {
        name: String,
    },
    /// Without effect on the results: reads that p4c's runner ignores as well.
    Nothing,
}

/// Parses a test. Each command has its line number, from 1.
///
/// # Errors
/// The first invalid line, with its number.
pub fn parse(text: &str) -> Result<Vec<(usize, Command)>> {
    let mut commands = Vec::new();
    for (n, line) in text.lines().enumerate() {
        let line = line.split('#').next().unwrap_or_default().trim();
        if !line.is_empty() {
            commands.push((n + 1, command(line).with_context(|| format!("line {}: {line}", n + 1))?));
        }
    }
    Ok(commands)
}

/// Parses a line without its comment.
fn command(line: &str) -> Result<Command> {
    let (word, rest) = line.split_once(char::is_whitespace).unwrap_or((line, ""));
    let word = word.to_ascii_lowercase();

    // The digits of a frame are no tokens, because blanks may stand anywhere between them.
    if word == "packet" {
        let (port, data) = port_and_data(rest)?;
        let digits: String = data.chars().filter(|c| !c.is_whitespace()).collect();
        return Ok(Command::Packet { port, frame: unhex(&digits)? });
    }
    if word == "expect" {
        let (port, data) = port_and_data(rest)?;
        let pattern = if data.trim().is_empty() { None } else { Some(Pattern::new(data)) };
        return Ok(Command::Expect { port, pattern });
    }

    let mut tokens = Tokens::new(rest)?;
    if IGNORED_COMMANDS.contains(&word.as_str()) {
        return Ok(Command::Nothing);
    }
    let command = arguments(&word, &mut tokens)?;
    ensure!(tokens.done(), "more than {word} takes: {:?}", tokens.left());
    Ok(command)
}

/// Parses the arguments of the command `word`. The fields of each variant take the tokens in the order in which they
/// stand here.
fn arguments(word: &str, tokens: &mut Tokens) -> Result<Command> {
    Ok(match word {
        "add" => add(tokens)?,
        "setdefault" => Command::SetDefault { table: tokens.word()?, call: call(tokens)? },
        "member" => Command::Member { profile: tokens.word()?, id: tokens.int()?, call: call(tokens)? },
        "group" => Command::Group { profile: tokens.word()?, id: tokens.int()?, members: tokens.ints()? },
        "value_set" => Command::ValueSet { name: tokens.word()?, values: tokens.remaining(value)? },

        "mirroring_add" => Command::Mirror { session: tokens.int()?, port: tokens.int()? },
        "mirroring_add_mc" => Command::MirrorGroup { session: tokens.int()?, group: tokens.int()? },
        "mirroring_delete" => Command::MirrorDelete { session: tokens.int()? },
        "mc_mgrp_create" => Command::McGroup { group: tokens.int()? },
        "mc_node_create" => Command::McNode { rid: tokens.int()?, ports: tokens.ints()? },
        "mc_node_associate" => Command::McAssociate { group: tokens.int()?, node: tokens.int()? },

        "register_write" => {
            Command::RegisterWrite { name: tokens.word()?, index: tokens.int()?, value: tokens.word()? }
        }
        "register_reset" => Command::RegisterReset { name: tokens.word()? },
        "check_register" => {
            let (name, index) = indexed(tokens)?;
            Command::CheckRegister { name, index, is: comparison(tokens)?, value: tokens.int()? }
        }
        "counter_write" => Command::CounterWrite {
            name: tokens.word()?,
            index: tokens.int()?,
            packets: tokens.int()?,
            bytes: tokens.int()?,
        },
        "check_counter" => check_counter(tokens)?,
        "meter_set_rates" => Command::Meter { name: tokens.word()?, index: Some(tokens.int()?), rates: rates(tokens)? },
        "meter_array_set_rates" => Command::Meter { name: tokens.word()?, index: None, rates: rates(tokens)? },

        "no_packet" => Command::NoPacket,
        "expect_digest" => Command::ExpectDigest { name: tokens.word()?, fields: tokens.remaining(Tokens::word)? },
        "wait" => Command::Wait,
        "test" => Command::Test { name: tokens.word()? },
        other => bail!("{other} is not a command"),
    })
}

/// Parses `NAME(INDEX) packets == N`. Without a comparison the command checks nothing.
fn check_counter(tokens: &mut Tokens) -> Result<Command> {
    let (name, index) = indexed(tokens)?;
    if tokens.done() {
        return Ok(Command::Nothing);
    }
    let bytes = match tokens.word()?.to_ascii_lowercase().as_str() {
        "bytes" => true,
        "packets" => false,
        other => bail!("{other} is neither packets nor bytes"),
    };
    Ok(Command::CheckCounter { name, index, bytes, is: comparison(tokens)?, value: tokens.int()? })
}

fn port_and_data(rest: &str) -> Result<(u16, &str)> {
    let rest = rest.trim_start();
    let (port, data) = rest.split_once(char::is_whitespace).unwrap_or((rest, ""));
    Ok((port.parse().with_context(|| format!("{port} is not a port"))?, data))
}

fn unhex(digits: &str) -> Result<Vec<u8>> {
    ensure!(digits.is_ascii() && digits.len().is_multiple_of(2), "a frame needs an even number of digits");
    let byte = |at| u8::from_str_radix(&digits[at..at + 2], 16).context("a frame is written in hexadecimal");
    (0..digits.len()).step_by(2).map(byte).collect()
}

/// Parses `TABLE [PRIORITY] KEY:VALUE… ACTION(…) [= NAME]`.
fn add(tokens: &mut Tokens) -> Result<Command> {
    let table = tokens.word()?;
    let mut priority = None;
    if tokens.peek(1) != Some(":")
        && let Some(n) = tokens.peek(0).and_then(|w| w.parse().ok())
    {
        priority = Some(n);
        tokens.word()?;
    }

    let mut keys = Vec::new();
    while tokens.peek(1) == Some(":") {
        let name = tokens.word()?;
        tokens.punctuation(":")?;
        keys.push((name, value(tokens)?));
    }

    // `member(7)` refers to a member, but `member(port:7)` calls an action of that name.
    let does = match (tokens.peek(0), tokens.peek(2)) {
        (Some(kind @ ("member" | "group")), Some(id)) if id.parse::<u32>().is_ok() => {
            let member = kind == "member";
            tokens.word()?;
            tokens.punctuation("(")?;
            let id = tokens.int()?;
            tokens.punctuation(")")?;
            if member { EntryAction::Member(id) } else { EntryAction::Group(id) }
        }
        _ => EntryAction::Action(call(tokens)?),
    };

    // An optional name for the entry, which has no use.
    if tokens.peek(0) == Some("=") {
        tokens.punctuation("=")?;
        tokens.word()?;
    }
    Ok(Command::Add { table, priority, keys, does })
}

/// Parses `ACTION(ARG:VALUE, …)`.
fn call(tokens: &mut Tokens) -> Result<Call> {
    let name = tokens.word()?;
    let mut args = Vec::new();
    tokens.punctuation("(")?;
    while tokens.peek(0) != Some(")") {
        let name = tokens.word()?;
        tokens.punctuation(":")?;
        args.push((name, tokens.word()?));
        if tokens.peek(0) == Some(",") {
            tokens.punctuation(",")?;
        }
    }
    tokens.punctuation(")")?;
    Ok(Call { name, args })
}

fn value(tokens: &mut Tokens) -> Result<Value> {
    let first = tokens.word()?;
    if let Some((low, high)) = first.split_once("..") {
        return Ok(Value::Range(low.to_owned(), high.to_owned()));
    }
    match tokens.peek(0) {
        Some("/") => {
            tokens.punctuation("/")?;
            Ok(Value::Prefix(first, tokens.int()?))
        }
        Some("&&&") => {
            tokens.punctuation("&&&")?;
            Ok(Value::Mask(first, tokens.word()?))
        }
        _ => Ok(Value::Number(first)),
    }
}

/// Parses `NAME(INDEX)`.
fn indexed(tokens: &mut Tokens) -> Result<(String, u64)> {
    let name = tokens.word()?;
    tokens.punctuation("(")?;
    let index = tokens.int()?;
    tokens.punctuation(")")?;
    Ok((name, index))
}

fn comparison(tokens: &mut Tokens) -> Result<Comparison> {
    Ok(match tokens.next()?.as_str() {
        "==" => Comparison::Equal,
        "!=" => Comparison::Different,
        "<" => Comparison::Less,
        "<=" => Comparison::AtMost,
        ">" => Comparison::More,
        ">=" => Comparison::AtLeast,
        other => bail!("{other} is not a comparison"),
    })
}

fn rates(tokens: &mut Tokens) -> Result<Rates> {
    Ok(Rates { committed: rate_and_burst(tokens)?, peak: rate_and_burst(tokens)? })
}

/// Parses `RATE:BURST`. BMv2's command line uses units per µs, P4Runtime units per second.
fn rate_and_burst(tokens: &mut Tokens) -> Result<(u64, u64)> {
    let rate: f64 = tokens.word()?.parse().context("a rate is a number")?;
    tokens.punctuation(":")?;
    ensure!((0.0..=1e12).contains(&rate), "{rate} is not a rate");
    Ok(((rate * 1e6).round() as u64, tokens.int()?))
}

#[cfg(test)]
mod tests;
