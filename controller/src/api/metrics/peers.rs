//! Metrics of peering. A peer is another operator's cluster, with which this one exchanges protocol routers: the
//! daemons that serve clients' tunnelled packets. Each cluster exports its routers, and imports the other's.

use dmux_api::states::PeerState;
use dmux_metrics::Text;
use dmux_raft_store::Store;

use crate::internal::model::Model;
use crate::messages::peer_state;
use crate::peering::Peering;
use crate::replicated::Replicated;

/// The metrics of each peer, and the requests of other clusters that this controller has refused.
pub(crate) fn peers(store: &Store<Replicated>, peering: &Peering) -> String {
    let mut text = Text::default();
    let has_quorum = store.has_quorum();
    store.read(|r| of_peers(&mut text, r, has_quorum));

    let help = "Tokens and connections of other clusters that this controller has refused.";
    let mut refused = text.family("dmux_peering_requests_refused_total", help);
    for (reason, count) in peering.refused_requests() {
        refused.sample(&[("reason", &reason.code())], count);
    }
    text.finish()
}

fn of_peers(text: &mut Text, model: &Model, has_quorum: bool) {
    let mut connected = text.family("dmux_peer_connected", "Whether the peer's exports arrive.");
    for peer in model.peers() {
        let (state, _) = peer_state(peer, has_quorum);
        connected.sample(&[("peer", &peer.name)], u8::from(state == PeerState::Connected));
    }

    let mut gateways = text.family("dmux_peer_gateways", "Gateways of the peer.");
    for peer in model.peers() {
        gateways.sample(&[("peer", &peer.name)], peer.gateways.len());
    }

    let mut routers = text.family("dmux_peer_routers", "Routers that are imported from the peer.");
    for peer in model.peers() {
        routers.sample(&[("peer", &peer.name)], model.imported_count(peer));
    }

    let mut guests = text.family("dmux_peer_guests", "Routers with the peer's certificates that are registered here.");
    for peer in model.peers() {
        guests.sample(&[("peer", &peer.name)], peer.guests.len());
    }

    let mut refused = text.family("dmux_peer_refusals_total", "Refused exports and connections of the peer.");
    for peer in model.peers() {
        for (reason, refusal) in &peer.refusals {
            refused.sample(&[("peer", &peer.name), ("reason", reason)], refusal.count);
        }
    }
}
