//! Tests of dmux's own P4 software switch, the *embedded switch*, against BMv2, the reference switch of the P4 project.
//! Both run the JSON that the compiler p4c makes of a program, and both are controlled by P4Runtime.
//!
//! | module | content |
//! | --- | --- |
//! | [`program`] | a compiled program: from files, or from P4 by p4c |
//! | [`target`] | the embedded switch in this process, or BMv2, behind one interface |
//! | [`stf`] | packet tests: p4c's language, translated to P4Runtime |
//! | [`diff`] | differential tests with generated entries and frames |
//! | [`fuzz`] | fuzzers of the loader and the packet path |
//! | [`generate`] | generators of entries and frames for a program |
//! | [`seeded_rng`] | a reproducible random generator |
//!
//! This is a development tool; dmux does not depend on it.

pub mod diff;
pub mod fuzz;
pub mod generate;
pub mod program;
pub mod seeded_rng;
pub mod stf;
pub mod target;
