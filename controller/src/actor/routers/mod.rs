//! Routers: their registrations and checks, and the paths to them.

pub(crate) mod checks;
pub(crate) mod explain;
pub(crate) mod paths;
pub(crate) mod probe_calls;
pub(crate) mod provisional;
pub(crate) mod registration;
