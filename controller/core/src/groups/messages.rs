//! Encoding of messages between controllers (proto/dmux/peers/v1/peers.proto).
//!
//! The controllers of one cluster exchange the member counts of anycast groups, and a few facts about routers. "Peer"
//! means another controller of the cluster here. Each request has its reply:
//!
//! | request | reply |
//! | --- | --- |
//! | [`PeerRequest::Joined`] | [`encode_inaccuracy`] |
//! | [`PeerRequest::Follow`] | [`encode_news`] |
//! | [`PeerRequest::Draw`] | [`encode_drawn`] |
//! | [`unheard_request`] | [`encode_unheard`] |
//! | [`Poll`], a datagram between the switches | the same [`Poll`] with `news` |
//!
//! A *member* is a backend server. It is *silent* while it should get no new flows. A gateway numbers the changes of
//! its counts. It begins a new *era* when it may have lost some.

use std::collections::BTreeSet;
use std::net::SocketAddrV4;

use dmux_wire::{GatewayId, ProtocolId};
use prost::Message;
use prost::bytes::Bytes;

use self::peers::question::What;
use super::MAX_SAMPLED_MEMBERS;
use super::count::Count;
use super::join::MemberReport;
use super::remote::GROUPS_PER_POLL;
use super::rendezvous::{MembersByGateway, MembershipDelta};
use crate::model::{GroupAddress, RegistrationKey, Transport};

#[allow(missing_docs, clippy::all, clippy::pedantic, unreachable_pub)]
pub mod peers {
    include!(concat!(env!("OUT_DIR"), "/dmux.peers.v1.rs"));
}

/// A request from another gateway's controller.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PeerRequest {
    /// Reports the gateway's members. The reply is the allowed error of its counts, in percent.
    Joined(MemberReport),
    /// Requests the changes of the collected counts that the caller lacks. It names the era, and the number of the last
    /// change that it has.
    Follow((u64, u64)),
    /// Requests some members of a group.
    Draw(MemberQuery),
}

/// A request for a random sample of up to `count` members of a group, other than those in `exclude`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MemberQuery {
    pub group: GroupAddress,
    pub count: usize,
    pub exclude: BTreeSet<SocketAddrV4>,
}

impl PeerRequest {
    /// The request as a `Question` message.
    pub fn encode(&self) -> Bytes {
        let what = match self {
            Self::Joined(MemberReport { all, counts }) => {
                let counts = counts.iter().map(|&(group, count)| count_message(group, count)).collect();
                What::Joined(peers::Joined { all: *all, counts })
            }
            Self::Follow((era, seen)) => What::Follow(peers::Follow { era: *era, seen: *seen }),
            Self::Draw(MemberQuery { group, count, exclude }) => What::Draw(peers::Draw {
                group: Some(group_message(*group)),
                count: u32::try_from(*count).unwrap_or(u32::MAX),
                exclude: exclude.iter().copied().map(host_message).collect(),
            }),
        };
        peers::Question { what: Some(what), ..Default::default() }.encode_to_vec().into()
    }

    /// Reads a request. The error is a sentence for its sender.
    pub fn decode(bytes: Bytes) -> Result<Self, String> {
        let question = peers::Question::decode(bytes).map_err(|e| format!("the request does not decode: {e}"))?;
        match question.what.ok_or("this release of dmux does not support the request")? {
            What::Joined(peers::Joined { all, counts }) => {
                let counts =
                    counts.into_iter().map(read_count).collect::<Option<_>>().ok_or("a group has no address")?;
                Ok(Self::Joined(MemberReport { all, counts }))
            }
            What::Follow(peers::Follow { era, seen }) => Ok(Self::Follow((era, seen))),
            What::Call(_) | What::Turn(_) => Err("this request is handled by a different service".into()),
            What::Draw(peers::Draw { group: name, count, exclude }) => {
                let group = name.and_then(read_group).ok_or("a group has no address")?;
                let exclude = exclude
                    .into_iter()
                    .map(read_host)
                    .collect::<Option<_>>()
                    .ok_or("a port is not between 1 and 65535")?;
                Ok(Self::Draw(MemberQuery { group, count: (count as usize).min(MAX_SAMPLED_MEMBERS), exclude }))
            }
        }
    }
}

/// Asks a gateway which of its routers it cannot vouch for: those that have sent nothing since its last outage, and
/// those of `in_doubt` that declare support for checks. `in_doubt` are the routers that have never answered the
/// caller's checks.
pub fn unheard_request(in_doubt: &[RegistrationKey]) -> Bytes {
    peers::Question { what: None, unheard: true, in_doubt: in_doubt.iter().copied().map(router_message).collect() }
        .encode_to_vec()
        .into()
}

/// The routers in doubt, if this is such a request.
pub fn decode_unheard_request(bytes: &Bytes) -> Option<Vec<RegistrationKey>> {
    let question = peers::Question::decode(bytes.clone()).ok()?;
    if !question.unheard {
        return None;
    }
    question.in_doubt.into_iter().map(read_router).collect()
}

/// The reply to [`unheard_request`].
pub fn encode_unheard(routers: impl Iterator<Item = RegistrationKey>) -> Bytes {
    peers::Unheard { routers: routers.map(router_message).collect() }.encode_to_vec().into()
}

/// Reads what [`encode_unheard`] has written.
pub fn decode_unheard(bytes: Bytes) -> Option<BTreeSet<RegistrationKey>> {
    peers::Unheard::decode(bytes).ok()?.routers.into_iter().map(read_router).collect()
}

/// A poll for a gateway's own counts; with `news`, its answer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Poll {
    pub nonce: u64,
    /// The era and the number of the last change that the polling gateway has.
    pub seen: (u64, u64),
    pub news: Option<MembershipDelta>,
}

impl Poll {
    /// The padding of a request: the most bytes that the groups of an answer take. So a forged request causes no larger
    /// answer.
    const PADDING: usize = 46 * GROUPS_PER_POLL;

    /// The payload of the datagram.
    pub fn encode(self) -> Vec<u8> {
        let Self { nonce, seen: (era, seen), news } = self;
        let padding = vec![0; if news.is_none() { Self::PADDING } else { 0 }];
        peers::Poll { nonce, era, seen, news: encode_news(news).into(), padding }.encode_to_vec()
    }

    /// Reads a datagram; `None` if it is invalid, or a request without its padding.
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let peers::Poll { nonce, era, seen, news, padding } = peers::Poll::decode(bytes).ok()?;
        let news = decode_news(news.into()).ok()?;
        let is_unpadded_request = news.is_none() && padding.len() < Self::PADDING;
        if is_unpadded_request {
            return None;
        }
        Some(Self { nonce, seen: (era, seen), news })
    }
}

/// The reply to [`PeerRequest::Joined`].
pub fn encode_inaccuracy(percent: u32) -> Bytes {
    peers::Noted { inaccuracy_percent: percent }.encode_to_vec().into()
}

/// Reads what [`encode_inaccuracy`] has written.
pub fn decode_inaccuracy(bytes: Bytes) -> Result<u32, String> {
    peers::Noted::decode(bytes).map(|noted| noted.inaccuracy_percent).map_err(|e| e.to_string())
}

/// The reply to [`PeerRequest::Follow`]; empty without changes.
pub fn encode_news(news: Option<MembershipDelta>) -> Bytes {
    let Some(MembershipDelta { era, seen, all, groups }) = news else { return Bytes::new() };
    let groups = groups.into_iter().map(|(group, locations)| locations_message(group, locations)).collect();
    peers::News { era, seen, all, groups }.encode_to_vec().into()
}

/// Reads what [`encode_news`] has written.
pub fn decode_news(bytes: Bytes) -> Result<Option<MembershipDelta>, String> {
    if bytes.is_empty() {
        return Ok(None);
    }
    let peers::News { era, seen, all, groups } = peers::News::decode(bytes).map_err(|e| e.to_string())?;
    let groups = groups.into_iter().map(read_locations).collect::<Option<_>>();
    Ok(Some(MembershipDelta { era, seen, all, groups: groups.ok_or("a group or a gateway is invalid")? }))
}

/// The reply to [`PeerRequest::Draw`].
pub fn encode_drawn(members: &[SocketAddrV4]) -> Bytes {
    peers::Drawn { members: members.iter().copied().map(host_message).collect() }.encode_to_vec().into()
}

/// Reads what [`encode_drawn`] has written.
pub fn decode_drawn(bytes: Bytes) -> Result<Vec<SocketAddrV4>, String> {
    let drawn = peers::Drawn::decode(bytes).map_err(|e| e.to_string())?;
    drawn
        .members
        .into_iter()
        .map(read_host)
        .collect::<Option<_>>()
        .ok_or_else(|| "a port is not between 1 and 65535".into())
}

// The rest converts single values. Each `read_` function returns `None` if a field is missing or out of range.

fn count_message(group: GroupAddress, count: Count) -> peers::Count {
    peers::Count {
        group: Some(group_message(group)),
        members: count.members,
        backups: count.live_backups() + count.silent(),
        are_silent: count.silent() > 0,
        mean_weight: count.mean_weight().unwrap_or_default(),
        // Despite its name, the field has the flag of live members, too.
        is_shedding: count.has_movable_flows(),
    }
}

fn read_count(message: peers::Count) -> Option<(GroupAddress, Count)> {
    let peers::Count { group, members, backups, are_silent, mean_weight, is_shedding } = message;
    Some((read_group(group?)?, received_count(members, backups, are_silent, mean_weight, is_shedding)))
}

fn locations_message(group: GroupAddress, locations: MembersByGateway) -> peers::Members {
    let mut at = Vec::with_capacity(locations.len());
    for (gateway, count) in locations {
        let peers::Count { members, backups, are_silent, mean_weight, is_shedding, .. } = count_message(group, count);
        at.push(peers::At { gateway: gateway.0.into(), members, backups, are_silent, mean_weight, is_shedding });
    }
    peers::Members { group: Some(group_message(group)), at }
}

fn read_locations(message: peers::Members) -> Option<(GroupAddress, MembersByGateway)> {
    let group = read_group(message.group?)?;
    let mut locations = MembersByGateway::new();
    for peers::At { gateway, members, backups, are_silent, mean_weight, is_shedding } in message.at {
        let gateway = GatewayId(u16::try_from(gateway).ok()?);
        locations.insert(gateway, received_count(members, backups, are_silent, mean_weight, is_shedding));
    }
    Some((group, locations))
}

/// A count from the fields of a message. Silent members are sent as backups, with a flag.
fn received_count(members: u32, backups: u32, are_silent: bool, mean_weight: f32, is_shedding: bool) -> Count {
    let count = if are_silent { Count::only_silent(backups) } else { Count::live(members, backups) };
    count.with_mean_weight(mean_weight).with_movable_flows(is_shedding)
}

fn router_message(key: RegistrationKey) -> peers::Router {
    peers::Router { protocol: key.protocol.0.into(), host: Some(host_message(key.router)) }
}

fn read_router(message: peers::Router) -> Option<RegistrationKey> {
    Some(RegistrationKey { protocol: ProtocolId(message.protocol.try_into().ok()?), router: read_host(message.host?)? })
}

fn host_message(host: SocketAddrV4) -> peers::Host {
    peers::Host { address: host.ip().to_bits(), port: host.port().into() }
}

fn read_host(message: peers::Host) -> Option<SocketAddrV4> {
    Some(SocketAddrV4::new(message.address.into(), u16::try_from(message.port).ok()?))
}

fn group_message(GroupAddress { address, transport }: GroupAddress) -> peers::Group {
    peers::Group { address: address.ip().to_bits(), port: address.port().into(), protocol: transport.number().into() }
}

fn read_group(message: peers::Group) -> Option<GroupAddress> {
    let address = SocketAddrV4::new(message.address.into(), u16::try_from(message.port).ok()?);
    Some(GroupAddress { address, transport: Transport::numbered(u8::try_from(message.protocol).ok()?)? })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_decode_as_encoded() {
        let web: GroupAddress = "198.51.100.20:80/tcp".parse().unwrap();
        let count = Count::live(3, 1).with_mean_weight(2.5);
        for question in [
            PeerRequest::Joined(MemberReport { all: true, counts: vec![(web, count), (web, Count::NONE)] }),
            PeerRequest::Joined(MemberReport {
                all: false,
                counts: vec![(web, Count::only_silent(2).with_shedding(true))],
            }),
            PeerRequest::Joined(MemberReport::default()),
            PeerRequest::Follow((0, 0)),
            PeerRequest::Follow((u64::MAX, 7)),
            PeerRequest::Draw(MemberQuery { group: web, count: 3, exclude: [web.address].into() }),
        ] {
            assert_eq!(PeerRequest::decode(question.encode()), Ok(question));
        }
        assert_eq!(decode_inaccuracy(encode_inaccuracy(25)), Ok(25));
        assert_eq!(decode_drawn(encode_drawn(&[web.address])), Ok(vec![web.address]));
        let at = [(GatewayId(8), Count::only_silent(2).with_shedding(true)), (GatewayId(9), count)].into();
        let news = MembershipDelta { era: 1, seen: 2, all: true, groups: vec![(web, at)] };
        for news in [None, Some(news)] {
            assert_eq!(decode_news(encode_news(news.clone())), Ok(news));
        }
    }

    #[test]
    fn unknown_messages_are_refused() {
        assert!(PeerRequest::decode(Bytes::new()).unwrap_err().contains("does not support the request"));
        assert!(PeerRequest::decode("nonsense".into()).is_err());
        let nameless = peers::Joined { all: false, counts: vec![peers::Count::default()] };
        let question = peers::Question { what: Some(What::Joined(nameless)), ..Default::default() }.encode_to_vec();
        assert!(PeerRequest::decode(question.into()).unwrap_err().contains("address"));
        let nowhere = peers::At { gateway: 1 << 16, members: 1, ..Default::default() };
        let group = Some(peers::Group { address: 1, port: 80, protocol: 6 });
        let news = peers::News { groups: vec![peers::Members { group, at: vec![nowhere] }], ..Default::default() };
        assert!(decode_news(news.encode_to_vec().into()).is_err());
    }
}
