//! This gateway's place among the others.

pub(crate) mod clock_offsets;
pub(crate) mod events;
pub(crate) mod gateway_claim;
pub(crate) mod gateway_ownership;
pub(crate) mod probing;
