//! The commands under "Set up" in `dmux --help`.

pub mod ca_cmd;
pub mod completion_cmd;
pub(crate) mod context_cmd;
pub(crate) mod manual_cmd;
pub mod site_cmd;
