use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::sync::LazyLock;

use serde::{Deserialize, Serialize};

use super::super::state::State;
use super::super::{Command, Model, Reply};
use super::trace::{Parts, Trace};
use super::types::{OlderTypes, TYPES, older_types};
use super::*;

/// The released format versions, each with the CRC-32 of its lines in `types.txt` and of all lines before.
const RELEASED: [(Level, u32); 12] = [
    (Level::V15, 0xaa9993e1),
    (Level::V16, 0xe2caf0df),
    (Level::V17, 0x28651576),
    (Level::V18, 0x2ed5fb7a),
    (Level::V19, 0x48d6e39d),
    (Level::V20, 0x6abb99b5),
    (Level::V21, 0xf642b07b),
    (Level::V22, 0x6f33aca2),
    (Level::V23, 0x53e1ac79),
    (Level::V24, 0x072d3957),
    (Level::V25, 0x1735d3a0),
    (Level::V26, 0x1a3ce377),
];

/// The lines of a type: version, name, type.
type Lines = Vec<(Level, String, String)>;

fn listed() -> BTreeMap<String, Lines> {
    let mut types: BTreeMap<String, Lines> = BTreeMap::new();
    let mut name = "";
    for line in TYPES.lines().filter(|line| !line.is_empty() && !line.starts_with('#')) {
        let Some(part) = line.strip_prefix("  ") else {
            name = line;
            assert!(types.insert(name.to_owned(), Lines::new()).is_none(), "{name} is there twice");
            continue;
        };
        let mut words = part.splitn(3, ' ');
        let mut next = || words.next().unwrap_or_default().to_owned();
        let (level, part, is) = (next().parse().expect("a level in front"), next(), next());
        types.get_mut(name).expect("a type's name above").push((Level(level), part, is));
    }
    types
}

fn trace(level: Level) -> BTreeMap<String, Parts> {
    let mut trace = Trace::new(older_types(level));
    trace.add::<State>();
    trace.add::<Command>();
    trace.add::<Reply>();
    trace.types
}

#[test]
fn released_types_are_unchanged_and_additions_are_listed() {
    let mut listed = listed();
    let mut missing = String::new();
    for (name, parts) in trace(Level::NEWEST) {
        let lines = listed.remove(&name).unwrap_or_default();
        for (n, (level, part, is)) in lines.iter().enumerate() {
            let now = parts.get(n);
            assert!(
                now.is_some_and(|(now, now_is)| now == part && now_is == is),
                "{name} has `{part} {is}` since level {level}, and now {now:?} in its place. Controllers of that level read and write \
                 it by its place, so it stays as it was: put it back, and add what is new at the end"
            );
        }
        if lines.len() < parts.len() {
            writeln!(missing, "\n{name}").unwrap();
        }
        for (part, is) in parts.iter().skip(lines.len()) {
            writeln!(missing, "  {} {part} {is}", Level::NEWEST).unwrap();
        }
    }
    assert!(
        listed.is_empty(),
        "{:?} are replicated no more, but older controllers know them: put them back",
        listed.keys()
    );
    assert!(missing.is_empty(), "types.txt lacks these lines; add each at the end of its type:\n{missing}");
}

#[test]
fn released_format_versions_are_frozen() {
    for (level, crc) in RELEASED {
        let mut lines = String::new();
        for (name, parts) in listed() {
            let old = parts.iter().filter(|(since, ..)| *since <= level);
            old.for_each(|(since, part, is)| writeln!(lines, "{name} {since} {part} {is}").unwrap());
        }
        let now = crc32fast::hash(lines.as_bytes());
        assert_eq!(
            now, crc,
            "the lines of level {level} in types.txt are not those of its release: put them back, and give what is new the next \
             level, `Level::NEWEST`"
        );
    }
}

#[test]
fn levels_only_grow_within_a_type() {
    for (name, lines) in listed() {
        assert!(lines.is_sorted_by_key(|(level, ..)| *level), "{name}: what is new comes at the end");
        assert!(lines.iter().all(|(level, ..)| level.is_known()), "{name} has a level that there is not");
    }
}

#[test]
fn every_level_is_read_by_derived_code() {
    for level in Level::FIRST.0..Level::NEWEST.0 {
        trace(Level(level));
    }
}

/// The same type in two releases: the current one and the previous one.
mod now {
    use super::*;

    #[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
    pub enum Grown {
        Unit,
        Fields {
            a: u32,
            list: Vec<Inner>,
            #[serde(default)]
            new: Option<u8>,
        },
        Two(u8, String),
        New(u8),
    }

    #[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
    pub struct Inner {
        pub at: (u16, [u8; 3]),
        pub by: BTreeMap<u8, Option<String>>,
        #[serde(default = "seven")]
        pub seven: u8,
        #[serde(default)]
        pub late: bool,
    }

    fn seven() -> u8 {
        7
    }
}

mod then {
    use super::*;

    #[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
    pub enum Grown {
        Unit,
        Fields { a: u32, list: Vec<Inner> },
        Two(u8, String),
    }

    #[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
    pub struct Inner {
        pub at: (u16, [u8; 3]),
        pub by: BTreeMap<u8, Option<String>>,
    }
}

const GROWN: &str = "\
Grown
  15 Unit
  15 Fields {}
  15 Two (u8, text)
  16 New u8
Grown::Fields
  15 a u32
  15 list [Inner]
  16 new u8?
Inner
  15 at (u16, [u8; 3])
  15 by {u8: text?}
  16 seven u8
  16 late bool";

fn older() -> &'static OlderTypes {
    static OLDER: LazyLock<OlderTypes> = LazyLock::new(|| OlderTypes::of(GROWN, Level::V15));
    &OLDER
}

#[test]
fn an_older_release_and_this_one_read_each_other() {
    let by = BTreeMap::from([(1, None), (200, Some("x".to_owned()))]);
    let then = [
        then::Grown::Unit,
        then::Grown::Fields { a: 70_000, list: vec![then::Inner { at: (300, [1, 2, 3]), by: by.clone() }] },
        then::Grown::Two(3, "three".into()),
    ];
    let inner = now::Inner { at: (300, [1, 2, 3]), by, seven: 7, late: false };
    let now = [
        now::Grown::Unit,
        now::Grown::Fields { a: 70_000, list: vec![inner.clone()], new: None },
        now::Grown::Two(3, "three".into()),
    ];
    let old = postcard::to_stdvec(&then).unwrap();
    let (read, rest): ([now::Grown; 3], _) = Reader::read(&old, older()).unwrap();
    assert_eq!((&read, rest), (&now, &[][..]));
    let (written, left_out) = Writer::write(&now, older(), vec![9]).unwrap();
    assert_eq!(written[1..], old);
    // 7 is not zero, so `encode` has to compare with the default.
    assert!(left_out.unwrap().to_string().contains("has no Inner.seven: upgrade"));

    let new = now::Grown::Fields { a: 1, list: vec![], new: Some(5) };
    let (_, left_out) = Writer::write(&new, older(), Vec::new()).unwrap();
    assert!(left_out.unwrap().to_string().contains("has no Fields.new: upgrade"));
    let refused = Writer::write(&now::Grown::New(1), older(), Vec::new()).unwrap_err();
    assert_eq!(refused, FormatError::Lacks { what: "Grown::New".into(), level: Level::V15 });
    let number_3 = [3, 1];
    assert!(Reader::read::<now::Grown>(&number_3, older()).is_err(), "no program of that level has written it");
}

#[test]
fn a_command_that_the_level_lacks_is_refused_with_what_to_do() {
    let raise = Command::RaiseLevel { level: Level::V16 };
    let refused = encode(&raise, Level::V15, Vec::new()).unwrap_err();
    assert_eq!(
        refused.to_string(),
        "the cluster's format has level 15, which has no Command::RaiseLevel: upgrade all controllers first"
    );
    let bytes = encode(&raise, Level::V16, Vec::new()).unwrap();
    assert_eq!(decode::<Command>(&bytes, Level::V16), Ok(raise));
    assert_eq!(decode::<Command>(&bytes, Level(99)), Err(FormatError::Unknown(Level(99))));
    assert_eq!(decode::<Command>(&[&bytes[..], &[0]].concat(), Level::V16), Err(FormatError::LeftOver(1)));
}

#[test]
fn a_snapshot_of_e1b6115_round_trips_exactly() {
    // From a cluster with every kind of state.
    let bytes = include_bytes!("e1b6115.snapshot");
    let model = Model::restore(bytes).unwrap();
    assert_eq!((model.level(), model.applied()), (Level::V15, 4_999));
    assert_eq!(model.snapshot().unwrap(), bytes);
}

#[test]
fn a_snapshot_is_written_in_the_level_of_the_cluster() {
    let mut model = Model::new();
    assert_eq!(model.snapshot().unwrap()[0], 15);
    assert_eq!(model.apply_command(1, &Command::RaiseLevel { level: Level::V16 }), Reply::Done);
    let snapshot = model.snapshot().unwrap();
    assert_eq!(snapshot[0], 16);
    assert_eq!(Model::restore(&snapshot).unwrap().level(), Level::V16);
    model.apply_command(2, &Command::RaiseLevel { level: Level::V15 });
    assert_eq!(model.level(), Level::V16, "it never falls");
}
