//! Packet tests in p4c's language (STF, the Simple Test Framework), run on a switch through P4Runtime. A test writes
//! table entries, sends frames, and lists the frames that it expects. [`parse`] reads a file into commands, [`run()`]
//! executes them, and the other modules serve these two.
//!
//! A test passes if the program loads and each port received exactly the expected frames, in order. As in p4c, ports
//! that the test does not mention are ignored. A refused write is reported but is not a failure, as in p4c's runner,
//! where the switch's command line prints the error and continues. Checks of counters and registers are an extension of
//! the language, and do fail.

pub mod expect;
pub mod names;
pub mod number;
pub mod parse;
pub mod replication;
mod run;
mod tokens;
mod undo;

pub use run::{Outcome, digest_configs, digests, run};
