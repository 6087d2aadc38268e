//! A gateway with an access LAN.

mod faults;
mod network;

use self::network::Network;
use super::{Moment, at_both_moments, sabotage};

#[test]
#[ignore = "long, needs nft"]
fn endpoints_that_hold_leases_and_fall_silent_are_named() {
    sabotage(Network::new, Moment::Later, |_| {
        let mut blocks = faults::blocks_and_links();
        blocks.retain(|fault| fault.to_string() == "EtherType 0x88B5 is blocked towards the gateway");
        blocks
    });
}

at_both_moments! {
    Network::new, "long, needs nft",
    blocks_and_links: |_| faults::blocks_and_links(),
    processes: |_| faults::processes(),
    wrong_options: faults::wrong_options,
    wrong_keys: faults::wrong_keys,
}
