//! Marks: instrumentation in the code of programs that are traced or counted. Other programs have none, so it costs
//! them nothing.
//!
//! A mark is an instruction ([`Op::Mark`](super::ops::Op::Mark)) that does not change the packet. It counts hits and
//! misses of a table, or reports the packet's position to a *trace*, the text that tells a user what happened to one
//! packet. [`Marking`] chooses which marks the compiler generates. A [`Named`] value tells a trace the name of a field
//! or argument, and where the packet stores it.

use super::layout::Named;

/// The instrumentation of a program.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Marking {
    /// None: the fastest code.
    #[default]
    None,
    /// Hits and misses of each table are counted.
    Tables,
    /// Every step can be traced. The program is compiled step by step as written, without optimisation.
    Steps,
}

/// The content of a mark.
#[derive(Debug)]
pub(crate) enum Mark {
    /// The start of a part of the program: a parser state, a pipeline, a conditional with its outcome.
    Part(String),
    /// A statement within a part: an extraction, a primitive.
    Statement(String),
    /// The key of a table lookup, with the name and the slots of each of its fields.
    Key { table: usize, parts: Vec<Named> },
    /// The result of a table lookup, with the name of the action and the slots of its arguments.
    Lookup { table: usize, hit: bool, action: Option<String>, args: Vec<Named> },
}
