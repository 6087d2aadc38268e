//! The fields and variants of each format version, as listed in `types.txt`.

use std::sync::LazyLock;

use super::Level;

/// The replicated types.
pub(super) const TYPES: &str = include_str!("types.txt");

/// The size that grown types had in an older format version.
#[derive(Debug)]
pub(super) struct OlderTypes {
    pub(super) level: Level,
    grown: Vec<GrownType>,
}

#[derive(Debug)]
struct GrownType {
    name: &'static str,
    /// The variant whose fields are counted; empty for the type itself.
    variant: &'static str,
    /// Number of fields or variants in the older version.
    has: usize,
    /// Number of fields or variants in the newest version.
    all: usize,
}

impl OlderTypes {
    /// From a list of types in the syntax of `types.txt`.
    pub(super) fn of(types: &'static str, level: Level) -> Self {
        let mut grown: Vec<GrownType> = Vec::new();
        for line in types.lines().filter(|line| !line.starts_with('#')) {
            match (line.strip_prefix("  "), grown.last_mut()) {
                (Some(part), Some(last)) => {
                    let since = part.split(' ').next().and_then(|since| since.parse().ok());
                    last.all += 1;
                    last.has += usize::from(since.is_some_and(|since| Level(since) <= level));
                }
                _ => {
                    let (name, variant) = line.split_once("::").unwrap_or((line, ""));
                    grown.push(GrownType { name, variant, has: 0, all: 0 });
                }
            }
        }
        // An older version never contains a type that was added later.
        grown.retain(|grown| 0 < grown.has && grown.has < grown.all);
        Self { level, grown }
    }

    /// Number of fields or variants of a type, or of fields of a variant, in this version. `all` is the number in the
    /// newest version.
    pub(super) fn has(&self, name: &str, variant: &str, all: usize) -> usize {
        // Few types grow between releases, so a linear search is fast.
        let grown = self.grown.iter().find(|grown| grown.name == name && grown.variant == variant);
        grown.map_or(all, |grown| grown.has)
    }
}

/// The differences of an older version from the newest; `None` for the newest version, and for versions that this
/// program does not support.
pub(super) fn older_types(level: Level) -> Option<&'static OlderTypes> {
    static OLDER: LazyLock<Vec<OlderTypes>> =
        LazyLock::new(|| (Level::FIRST.0..Level::NEWEST.0).map(|level| OlderTypes::of(TYPES, Level(level))).collect());
    OLDER.get(usize::from(level.0.checked_sub(Level::FIRST.0)?))
}
