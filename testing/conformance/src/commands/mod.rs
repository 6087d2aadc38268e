//! The subcommands of `dmux-conformance`. Each has its `Options` and a function `run`, which returns whether all is
//! well.

pub mod diff;
pub mod fuzz;
pub mod stf;
