//! Positions in the files of `dmux apply`. Each object and each command keeps the position that it comes from, so that
//! a refusal can name the file and the line. Pure.

use std::collections::BTreeMap;

use dmux_api::v1;

use super::error::{Fault, SettingsError};
use super::file::Key;
use crate::internal::model::Command;

/// Maximum objects of one kind in all files: more than a cluster can have.
const MAX_OBJECTS: usize = 1 << 17;

/// A position in a file.
#[derive(Debug, Clone, Copy)]
pub(super) struct Place<'a> {
    file: &'a v1::SettingsFile,
    /// In bytes from the start of the file.
    offset: usize,
}

impl<'a> Place<'a> {
    pub fn new(file: &'a v1::SettingsFile, offset: usize) -> Self {
        Self { file, offset }
    }

    /// The position of a key in the piece that begins here. A piece is a part of a file that is parsed on its own.
    pub fn of<T>(self, key: &Key<T>) -> Self {
        self.plus(key.span().start)
    }

    pub fn plus(self, bytes: usize) -> Self {
        Self { offset: self.offset + bytes, ..self }
    }

    /// The error of a fault at this place.
    pub fn error(self, fault: impl Into<Fault>) -> SettingsError {
        SettingsError::InFile { line: self.line(), fault: fault.into() }
    }

    /// The file and the line, such as `a.toml, line 3`.
    pub fn line(self) -> String {
        let breaks = self.file.text.bytes().take(self.offset).filter(|byte| *byte == b'\n').count();
        format!("{}, line {}", self.file.name, breaks + 1)
    }
}

/// A command, with the place that asks for it. Removals have none.
pub(super) type Placed<'a> = (Option<Place<'a>>, Command);

/// Objects by their keys, each with the place that defines it.
pub(super) type Objects<'a, K, T> = BTreeMap<K, (Place<'a>, T)>;

/// Adds an object, unless the files have it twice.
pub(super) fn insert<'a, K: Ord, T>(
    all: &mut Objects<'a, K, T>,
    place: Place<'a>,
    key: K,
    object: T,
) -> Result<(), SettingsError> {
    if all.len() >= MAX_OBJECTS {
        return Err(place.error(Fault::TooManyObjects));
    }
    match all.insert(key, (place, object)) {
        Some((first, _)) => Err(place.error(Fault::Duplicate { first_line: first.line() })),
        None => Ok(()),
    }
}
