//! The gateways of a member on a joined machine. They follow the agent's file, so that no new gateway restarts the member.

use std::collections::BTreeSet;
use std::net::SocketAddrV4;
use std::time::Duration;

use anyhow::Context;
use dmux_cli::machine_folder::MachineFolder;
use dmux_controller::machines::Network;
use dmux_wire::DMUX_PORT;
use tokio::sync::watch;

const READ_EVERY: Duration = Duration::from_secs(1);

/// The registration addresses at which the machine's servers join, now and after each change.
pub(super) fn registrations(folder: MachineFolder) -> anyhow::Result<watch::Receiver<BTreeSet<SocketAddrV4>>> {
    let answer = folder.answer()?.context("this machine has not joined a network; run `dmux join`")?;
    let (changes, registrations) = watch::channel(registrations_in(&answer.network));
    tokio::spawn(follow(folder, changes));
    Ok(registrations)
}

async fn follow(folder: MachineFolder, changes: watch::Sender<BTreeSet<SocketAddrV4>>) {
    loop {
        tokio::time::sleep(READ_EVERY).await;
        // The agent reports a damaged file, and the last gateways are the best guess meanwhile.
        let Ok(Some(answer)) = folder.answer() else { continue };
        let registrations = registrations_in(&answer.network);
        if registrations != *changes.borrow() {
            changes.send_replace(registrations);
        }
    }
}

fn registrations_in(network: &Network) -> BTreeSet<SocketAddrV4> {
    // A site with one address needs members of its own, because no other site can answer from that address.
    if network.sites.iter().any(|site| site.has_one_address) {
        network.sites.iter().map(|site| SocketAddrV4::new(site.gateway, DMUX_PORT)).collect()
    } else {
        [SocketAddrV4::new(network.registration, DMUX_PORT)].into()
    }
}
