//! Splits one line of a packet test into tokens, which the parser then takes from left to right. A token is a sign, a
//! quoted name, or a *word*: a name or a number.

use anyhow::{Context, Result, ensure};

use super::number;

/// The tokens of a line.
pub(super) struct Tokens {
    tokens: Vec<String>,
    /// The position of the next token.
    at: usize,
}

impl Tokens {
    /// Splits a text. Fails at a character that belongs to no token.
    pub(super) fn new(text: &str) -> Result<Self> {
        // Longer signs stand before those with which they begin.
        const SIGNS: [&str; 13] = ["&&&", "==", "!=", "<=", ">=", "(", ")", ",", ":", "/", "=", "<", ">"];
        let mut tokens = Vec::new();
        let mut rest = text.trim_start();
        while !rest.is_empty() {
            let length = if let Some(quoted) = rest.strip_prefix('"') {
                let end = quoted.find('"').context("a quoted name does not end")?;
                tokens.push(quoted[..end].to_owned());
                end + 2
            } else if let Some(sign) = SIGNS.iter().find(|s| rest.starts_with(**s)) {
                tokens.push((*sign).to_owned());
                sign.len()
            } else {
                let word = |c: char| c.is_ascii_alphanumeric() || "_$.[]*-".contains(c);
                let end = rest.find(|c| !word(c)).unwrap_or(rest.len());
                ensure!(end > 0, "{:?} is not valid here", rest.chars().next().unwrap_or_default());
                tokens.push(rest[..end].to_owned());
                end
            };
            rest = rest[length..].trim_start();
        }
        Ok(Self { tokens, at: 0 })
    }

    /// The next token, or the one so many after it, without taking it.
    pub(super) fn peek(&self, ahead: usize) -> Option<&str> {
        self.tokens.get(self.at + ahead).map(String::as_str)
    }

    /// Whether all tokens are taken.
    pub(super) fn done(&self) -> bool {
        self.at == self.tokens.len()
    }

    /// The tokens that are not taken yet.
    pub(super) fn left(&self) -> &[String] {
        &self.tokens[self.at..]
    }

    /// Takes any token.
    pub(super) fn next(&mut self) -> Result<String> {
        let token = self.tokens.get(self.at).cloned().context("the line ends too early")?;
        self.at += 1;
        Ok(token)
    }

    /// Takes a name or a number.
    pub(super) fn word(&mut self) -> Result<String> {
        let token = self.next()?;
        let first = token.chars().next().unwrap_or_default();
        ensure!(!"(),:/=<>!&".contains(first), "expected a name or number, got {token:?}");
        Ok(token)
    }

    /// Takes exactly this sign.
    pub(super) fn punctuation(&mut self, sign: &str) -> Result<()> {
        let token = self.next()?;
        ensure!(token == sign, "expected {sign:?}, got {token:?}");
        Ok(())
    }

    /// Takes a number.
    pub(super) fn int<T: TryFrom<u64>>(&mut self) -> Result<T> {
        let word = self.word()?;
        T::try_from(number::small(&word)?).ok().with_context(|| format!("{word} is too large"))
    }

    /// Takes numbers until the line ends.
    pub(super) fn ints<T: TryFrom<u64>>(&mut self) -> Result<Vec<T>> {
        self.remaining(Self::int)
    }

    /// Calls `take` until the line ends.
    pub(super) fn remaining<T>(&mut self, take: impl Fn(&mut Self) -> Result<T>) -> Result<Vec<T>> {
        let mut all = Vec::new();
        while !self.done() {
            all.push(take(self)?);
        }
        Ok(all)
    }
}
