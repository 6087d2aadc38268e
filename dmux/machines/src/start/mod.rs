//! The start and the end of a machine's daemons: as units, or in this process.
//!
//! ```text
//!   dmux up, dmux join:      args ─▶ preconditions ─▶ launch ─▶ verification
//!   dmux down, dmux leave:           preconditions ─▶ shutdown
//! ```

mod args;
mod launch;
mod patience;
mod preconditions;
mod shutdown;
mod verification;

pub(crate) use self::args::StartArgs;
pub(crate) use self::patience::patiently;
pub(crate) use self::preconditions::{require_machine, require_root};
pub(crate) use self::shutdown::{down, stop};
