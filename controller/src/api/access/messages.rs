//! Conversions between the messages of the `Access` service and the replicated state. Pure.
//!
//! An endpoint is a host on a gateway's LAN. A metanet is a network that endpoints attach to, and an access link is a
//! gateway's LAN for endpoints. A metalink joins one endpoint to one metanet with a promised rate, and is named by its
//! gateway and a number, the MLI. The functions `…_of` check a request, and those named `…_to_api` make an answer, with
//! the figures that follow from the state.

use std::collections::BTreeSet;
use std::fmt::Display;

use dmux_api::v1;
use dmux_wire::{GatewayId, MacAddr};
use thiserror::Error;

use crate::internal::model::{
    AccessLink, Admission, Claim, Endpoint, LinkKey, MAX_LINK_NAME, Metalink, MetalinkId, Metanet, Mli, Model,
};
use crate::internal::{PolicyEffect, UplinkUse, is_automatic};
use crate::messages::{metanet_id, metanet_name};

/// A wrong value in a request.
#[derive(Debug, Error)]
pub(crate) enum RequestError {
    #[error("give the id of a gateway, 1 to 65535; GetGateways lists them")]
    GatewayId,
    #[error("give the access link's gateway and name")]
    NoLink,
    #[error("an access link's name has at most {MAX_LINK_NAME} bytes")]
    LinkNameTooLong,
    #[error("give the metalink's gateway and MLI")]
    NoMetalink,
    #[error("port {0} is above 65535")]
    Port(u32),
    /// The message of the value's own parser or check.
    #[error("{0}")]
    Value(String),
}

impl RequestError {
    fn value(why: impl Display) -> Self {
        Self::Value(why.to_string())
    }
}

/// The metanet that a request asks for.
pub(crate) fn metanet_of(wanted: v1::Metanet) -> Result<Metanet, RequestError> {
    let metanet = Metanet {
        id: metanet_id(wanted.id.as_ref()).map_err(RequestError::value)?,
        admission: wanted.admit_up_to.map_or(Admission::ByOperator, |up_to| Admission::Automatic { up_to }),
        allow: parse_macs(&wanted.allow)?,
        deny: parse_macs(&wanted.deny)?,
        name: wanted.name,
        multipoint: wanted.multipoint,
    };
    // A metanet that is too long for one command could not be proposed.
    metanet.check().map_err(RequestError::value)?;
    Ok(metanet)
}

/// A metanet, with the number and the total rate of its metalinks.
pub(crate) fn metanet_to_api(model: &Model, metanet: &Metanet) -> v1::Metanet {
    let usage = model.metanet_use(metanet.id);
    let macs = |list: &BTreeSet<MacAddr>| list.iter().map(MacAddr::to_string).collect();
    v1::Metanet {
        id: Some(metanet_name(metanet.id)),
        name: metanet.name.clone(),
        admit_up_to: match metanet.admission {
            Admission::Automatic { up_to } => Some(up_to),
            Admission::ByOperator => None,
        },
        allow: macs(&metanet.allow),
        deny: macs(&metanet.deny),
        metalinks: usage.metalinks as u64,
        promised: usage.rate,
        multipoint: metanet.multipoint,
        shared_mli: model.shared_mli(metanet.id).map_or(0, |mli| mli.0),
    }
}

/// The access link that a request asks for. Fields that are 0 or empty get their defaults.
pub(crate) fn link_of(wanted: &v1::AccessLink) -> Result<AccessLink, RequestError> {
    let default = AccessLink::new(link_key(wanted.id.as_ref())?, wanted.capacity);
    let nonzero_or = |value, fallback| if value == 0 { fallback } else { value };
    Ok(AccessLink {
        endpoint_maximum: nonzero_or(wanted.endpoint_maximum, default.endpoint_maximum),
        short_lease_ms: nonzero_or(wanted.short_lease_ms, default.short_lease_ms),
        long_lease_ms: nonzero_or(wanted.long_lease_ms, default.long_lease_ms),
        authenticate: wanted.authenticate,
        out_of_profile: match wanted.out_of_profile.as_str() {
            "" => default.out_of_profile,
            name => name.parse().map_err(RequestError::value)?,
        },
        lend_unused: wanted.lend_unused,
        ..default
    })
}

/// An access link, with the rates that are promised on it to long-term and short-term leases. `yielding` is the
/// short-term rate that is not renewed because long-term claims are `waiting`. `in_site` and `lent` stay empty, because
/// only its own gateway knows them.
pub(crate) fn link_to_api(model: &Model, link: &AccessLink) -> v1::AccessLink {
    let promised = model.link_use(&link.key);
    let uplink = UplinkUse::of(model, link.key.gateway);
    v1::AccessLink {
        id: Some(v1::AccessLinkName { gateway: link.key.gateway.0.into(), name: link.key.name.clone() }),
        capacity: link.capacity,
        endpoint_maximum: link.endpoint_maximum,
        short_lease_ms: link.short_lease_ms,
        long_lease_ms: link.long_lease_ms,
        long_promised: promised.long,
        short_promised: promised.short,
        yielding: promised.yielding,
        waiting: promised.waiting,
        metalinks: promised.metalinks as u64,
        authenticate: link.authenticate,
        out_of_profile: link.out_of_profile.to_string(),
        in_site: String::new(),
        lend_unused: link.lend_unused,
        lent: None,
        uplink_capacity: uplink.map(|uplink| uplink.capacity),
        uplink_free: uplink.map(|uplink| uplink.free()),
    }
}

/// An operator's request for a metalink, which is called a claim. Each claim has a request number; one without gets the
/// time in µs.
pub(crate) fn claim_of(wanted: &v1::ClaimMetalinkRequest, now_ms: u64) -> Result<Claim, RequestError> {
    let port = u16::try_from(wanted.port).map_err(|_| RequestError::Port(wanted.port))?;
    Ok(Claim {
        link: link_key(wanted.link.as_ref())?,
        endpoint: Endpoint { port, mac: parse_mac(&wanted.mac)? },
        metanet: metanet_id(wanted.metanet.as_ref()).map_err(RequestError::value)?,
        rate: wanted.rate,
        lease: wanted.lease.parse().map_err(RequestError::value)?,
        request: if wanted.request == 0 { now_ms.saturating_mul(1000) } else { wanted.request },
        by_operator: true,
        chain: Vec::new(),
    })
}

/// A metalink, without the fields about the switch. `renewal_rate` is set if its metanet's rules will lower or end it.
pub(crate) fn metalink_to_api(model: &Model, metalink: &Metalink) -> v1::Metalink {
    v1::Metalink {
        id: Some(metalink_name(metalink.id())),
        cell: metalink.cell.0.into(),
        link: metalink.link.name.clone(),
        port: metalink.endpoint.port.into(),
        mac: metalink.endpoint.mac.to_string(),
        metanet: Some(metanet_name(metalink.metanet)),
        rate: metalink.rate,
        lease: metalink.lease.to_string(),
        until_ms: metalink.until,
        granted_at_ms: metalink.granted_at,
        request: metalink.request,
        yields: metalink.yields,
        automatic: is_automatic(model, metalink.id()),
        renewal_rate: match PolicyEffect::at_next_renewal(model, metalink) {
            PolicyEffect::Keeps => None,
            PolicyEffect::LowersTo(rate) => Some(rate),
            PolicyEffect::Ends => Some(0),
        },
        ..Default::default()
    }
}

/// Checks the range of a gateway's id.
pub(crate) fn gateway_id(id: u32) -> Result<GatewayId, RequestError> {
    match u16::try_from(id) {
        Ok(0) | Err(_) => Err(RequestError::GatewayId),
        Ok(id) => Ok(GatewayId(id)),
    }
}

/// The key of the access link that a request names.
pub(crate) fn link_key(name: Option<&v1::AccessLinkName>) -> Result<LinkKey, RequestError> {
    let name = name.ok_or(RequestError::NoLink)?;
    if name.name.len() > MAX_LINK_NAME {
        return Err(RequestError::LinkNameTooLong);
    }
    Ok(LinkKey { gateway: gateway_id(name.gateway)?, name: name.name.clone() })
}

/// A metalink's id as a message.
pub(crate) fn metalink_name(id: MetalinkId) -> v1::MetalinkName {
    v1::MetalinkName { gateway: id.gateway.0.into(), mli: id.mli.0 }
}

/// The id of the metalink that a request names.
pub(crate) fn metalink_id(name: Option<&v1::MetalinkName>) -> Result<MetalinkId, RequestError> {
    let name = name.ok_or(RequestError::NoMetalink)?;
    Ok(MetalinkId { gateway: gateway_id(name.gateway)?, mli: Mli(name.mli) })
}

fn parse_mac(text: &str) -> Result<MacAddr, RequestError> {
    text.parse().map_err(RequestError::value)
}

fn parse_macs(texts: &[String]) -> Result<BTreeSet<MacAddr>, RequestError> {
    texts.iter().map(|text| parse_mac(text)).collect()
}

#[cfg(test)]
mod tests {
    use dmux_wire::ProtocolId;

    use super::*;
    use crate::internal::model::Destination;

    #[test]
    fn parse_errors_name_the_invalid_value() {
        let id = Some(v1::MetanetName { protocol: 41, provider: 0 });
        let metanet = v1::Metanet { id, name: "video".into(), ..Default::default() };
        assert_eq!(metanet_of(metanet.clone()).unwrap().id, Destination::any(ProtocolId(41)));
        let bad = v1::Metanet { deny: vec!["02:00".into()], ..metanet.clone() };
        assert!(metanet_of(bad).unwrap_err().to_string().contains("02:00"));
        let long = (0..5_000_u64).map(|n| MacAddr::from_u64(n).to_string()).collect();
        assert!(metanet_of(v1::Metanet { allow: long, ..metanet }).unwrap_err().to_string().contains("at most"));
        for (protocol, word) in [(0, "0"), (70_000, "70000")] {
            assert!(metanet_id(Some(&v1::MetanetName { protocol, provider: 7 })).unwrap_err().contains(word));
        }
        assert!(link_key(Some(&v1::AccessLinkName { gateway: 0, name: "a".into() })).is_err());
        let claim = v1::ClaimMetalinkRequest {
            link: Some(v1::AccessLinkName { gateway: 1, name: "a".into() }),
            port: 3,
            mac: "02:00:00:00:00:07".into(),
            metanet: Some(v1::MetanetName { protocol: 41, provider: 7 }),
            rate: 5,
            lease: "long".into(),
            request: 0,
        };
        assert_eq!(claim_of(&claim, 3).unwrap().request, 3_000, "µs");
        let refused = |change: fn(&mut v1::ClaimMetalinkRequest)| {
            let mut bad = claim.clone();
            change(&mut bad);
            claim_of(&bad, 3).unwrap_err().to_string()
        };
        assert!(refused(|c| c.lease = "medium".into()).contains("medium"));
        assert!(refused(|c| c.port = 70_000).contains("70000"));
        assert!(refused(|c| c.mac = "x".into()).contains("x"));
        assert!(refused(|c| c.metanet = None).contains("protocol"));
    }
}
