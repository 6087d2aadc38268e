//! Metrics of peering.

use dmux_api::states::PeerState;
use dmux_metrics::Text;
use dmux_raft_store::Store;

use crate::messages::peer_state;
use crate::model::Model;
use crate::model::peering::PeerCluster;
use crate::peering::Peering;
use crate::replicated::Replicated;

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
        connected.sample(&[("peer", &peer.name)], u8::from(peer_state(peer, has_quorum).0 == PeerState::Connected));
    }
    type Get = fn(&Model, &PeerCluster) -> usize;
    let families: [(&str, &str, Get); 3] = [
        ("dmux_peer_gateways", "Gateways of the peer.", |_, peer| peer.gateways.len()),
        ("dmux_peer_routers", "Routers that are imported from the peer.", |model, peer| model.imported_count(peer)),
        ("dmux_peer_guests", "Routers with the peer's certificates that are registered here.", |_, peer| {
            peer.guests.len()
        }),
    ];
    for (name, help, get) in families {
        let mut family = text.family(name, help);
        for peer in model.peers() {
            family.sample(&[("peer", &peer.name)], get(model, peer));
        }
    }
    let mut refused = text.family("dmux_peer_refusals_total", "Refused exports and connections of the peer.");
    for peer in model.peers() {
        for (reason, refusal) in &peer.refusals {
            refused.sample(&[("peer", &peer.name), ("reason", reason)], refusal.count);
        }
    }
}
