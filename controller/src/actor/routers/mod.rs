//! Routers: their registrations and checks.

pub(crate) mod checks;
pub(crate) mod explain;
pub(crate) mod probe_calls;
pub(crate) mod provisional;
pub(crate) mod registration;
