//! Calls about metanets, access links and metalinks.

pub(crate) mod messages;
pub(crate) mod metanets;
pub(crate) mod service;
pub(crate) mod usage;
