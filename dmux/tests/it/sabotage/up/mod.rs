//! A gateway of `dmux up` on a cloud VM.

mod disks;
mod faults;
mod network;

use self::network::Network;
use super::{Moment, at_both_moments, sabotage};

#[test]
#[ignore = "long, needs nft"]
fn a_public_port_that_the_provider_blocks_is_named() {
    sabotage(Network::new, Moment::Later, |_| {
        let mut blocks = faults::blocks();
        blocks.retain(|fault| fault.to_string() == "TCP 80 is blocked towards the VM");
        blocks
    });
}

at_both_moments! {
    Network::new, "long, needs nft",
    blocked_packets: |_| faults::blocks(),
    links_and_directories: |_| faults::links_and_directories(),
    stopped_processes: |_| faults::stopped_processes(),
    frozen_processes: |_| faults::frozen_processes(),
    wrong_options: faults::wrong_options,
}
