//! The fields and variants of each format version, as listed in `types.txt`.
//!
//! Types grow only at their end, so an older version of a type is described by the number of its *parts*: the fields of
//! a struct, or the variants of an enum. `read.rs` and `write.rs` ask for these numbers. In `types.txt`, a line with a
//! type's name is followed by an indented line for each part, which begins with the version that added it:
//!
//! ```text
//! Group
//!   17 address GroupAddress
//!   17 name text
//!   18 policy GroupPolicy
//! ```
//!
//! The fields of an enum's variant are listed under the name `Enum::Variant`.

use std::sync::LazyLock;

use super::Level;

/// The replicated types.
pub(super) const TYPES: &str = include_str!("types.txt");

/// In place of the name of a variant: the parts of the type itself are meant.
pub(super) const WHOLE_TYPE: &str = "";

/// The size that grown types had in an older format version.
#[derive(Debug)]
pub(super) struct OlderTypes {
    pub(super) level: Level,
    grown: Vec<GrownType>,
}

#[derive(Debug)]
struct GrownType {
    name: &'static str,
    /// The variant whose fields are counted; [`WHOLE_TYPE`] for the type itself.
    variant: &'static str,
    /// Number of parts in the older version.
    older_parts: usize,
    /// Number of parts in the newest version.
    newest_parts: usize,
}

impl OlderTypes {
    /// From a list of types in the syntax of `types.txt`.
    pub(super) fn of(types: &'static str, level: Level) -> Self {
        let mut all: Vec<GrownType> = Vec::new();
        for line in types.lines().filter(|line| !line.starts_with('#')) {
            if let Some(part) = line.strip_prefix("  ")
                && let Some(current) = all.last_mut()
            {
                current.newest_parts += 1;
                if added_in(part).is_some_and(|added| added <= level) {
                    current.older_parts += 1;
                }
            } else {
                let (name, variant) = line.split_once("::").unwrap_or((line, WHOLE_TYPE));
                all.push(GrownType { name, variant, older_parts: 0, newest_parts: 0 });
            }
        }

        // A type without parts in the older version was added later, so data of that version never contains it.
        all.retain(|known| 0 < known.older_parts && known.older_parts < known.newest_parts);
        Self { level, grown: all }
    }

    /// Number of parts that a type has in this version, or of the fields of one `variant`. `newest` is the number
    /// in the newest version.
    pub(super) fn part_count(&self, name: &str, variant: &str, newest: usize) -> usize {
        // Few types grow between releases, so a linear search is fast.
        let grown = self.grown.iter().find(|grown| grown.name == name && grown.variant == variant);
        grown.map_or(newest, |grown| grown.older_parts)
    }
}

/// The version at the beginning of a part's line.
fn added_in(part: &str) -> Option<Level> {
    let number = part.split(' ').next()?;
    number.parse().ok().map(Level)
}

/// The differences of an older version from the newest; `None` for the newest version, and for versions that this
/// program does not support.
pub(super) fn older_types(level: Level) -> Option<&'static OlderTypes> {
    static OLDER: LazyLock<Vec<OlderTypes>> =
        LazyLock::new(|| (Level::FIRST.0..Level::NEWEST.0).map(|level| OlderTypes::of(TYPES, Level(level))).collect());
    OLDER.get(usize::from(level.0.checked_sub(Level::FIRST.0)?))
}
