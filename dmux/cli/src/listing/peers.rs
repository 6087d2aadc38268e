//! Table of peers.

use std::time::Duration;

use dmux_api::v1::Peer;
use dmux_wire::units::exact_time;

use super::{Columns, age};

pub(super) fn peers(list: &[Peer]) -> Columns {
    let header = ["NAME", "STATE", "PREFIX", "EXPORTS", "IMPORTS", "OFFERS", "ROUTERS", "GUESTS", "REFUSED"];
    let more = ["ALL GATEWAYS", "MARGIN", "MAX ROUTERS", "EXPIRE AFTER", "ADDRESSES", "CAS", "LAST REFUSAL"];
    let mut t = Columns::new(&header, &more);
    let joined = |list: &[String]| if list.is_empty() { "-".to_owned() } else { list.join(", ") };
    let time = |ms: u32| exact_time(Duration::from_millis(ms.into()));
    for peer in list {
        let refused: Vec<_> =
            peer.refusals.iter().map(|refusal| format!("{} {}", refusal.reason, refusal.count)).collect();
        let last = peer.refusals.iter().max_by_key(|refusal| refusal.last_at_ms);
        t.row([
            peer.name.clone(),
            match peer.lost_since_ms {
                Some(since) => format!("{}, lost for {}: {}", peer.state, age(since), peer.detail),
                None => peer.state.clone(),
            },
            peer.prefix.clone(),
            joined(&peer.exports),
            joined(&peer.imports),
            joined(&peer.offers),
            peer.routers.to_string(),
            peer.guests.to_string(),
            joined(&refused),
            peer.gateways.to_string(),
            time(peer.margin_ms),
            peer.max_routers.to_string(),
            time(peer.expire_after_ms),
            joined(&peer.addresses),
            joined(&peer.authorities),
            last.map_or_else(|| "-".into(), |last| last.last.clone()),
        ]);
    }
    t
}
