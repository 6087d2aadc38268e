//! Machines that join by a token.

pub(super) mod listener;
pub(super) mod service;
