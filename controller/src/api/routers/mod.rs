//! Calls about routers, and the paths to them.

pub(crate) mod explain;
pub(crate) mod list;
pub(crate) mod probe;
pub(crate) mod registry;
