//! An endpoint against a simulated gateway.

mod changes;
mod channel;
mod conversation;
mod silence;

use dmux_lab::simulated_gateway::{self as gateway, MAC, metanet};
use dmux_wire::metalink::Lease;

use super::*;

pub(super) fn wanted(protocol: u16, rate: u64) -> MetalinkRequest {
    MetalinkRequest { metanet: metanet(protocol), rate, lease: Lease::Long }
}

pub(super) fn endpoint(wanted: &[MetalinkRequest], seed: u8) -> EndpointCore {
    let config = EndpointConfig { mac: MAC, wanted: wanted.to_vec(), timers: RetryPolicy::default() };
    EndpointCore::new(config, None, [seed; 32])
}

pub(super) fn at(mono: Duration) -> Now {
    Now { mono, unix: Duration::from_secs(1_700_000_000) + mono }
}

pub(super) fn sent(actions: &[Action]) -> Vec<Vec<u8>> {
    let frame = |action: &Action| if let Action::Send(frame) = action { Some(frame.clone()) } else { None };
    actions.iter().filter_map(frame).collect()
}

pub(super) fn events_of(actions: &[Action]) -> Vec<Event> {
    let event = |action: &Action| if let Action::Tell(event) = action { Some(event.clone()) } else { None };
    actions.iter().filter_map(event).collect()
}
