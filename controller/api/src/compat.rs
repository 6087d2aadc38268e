//! Names of earlier releases, for programs that use this crate.

pub use crate::{DRY_RUN_PACKAGE as TRIED_PACKAGE, collect_stream as whole};
