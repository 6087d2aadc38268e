//! The commands under "Set up" in `dmux --help`.

pub(crate) mod ca_cmd;
pub(crate) mod completion_cmd;
pub(crate) mod context_cmd;
pub(crate) mod manual_cmd;
pub(crate) mod site_cmd;
