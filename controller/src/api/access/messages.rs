//! Conversions between the messages of the `Access` service and the model.

use std::collections::BTreeSet;

use dmux_api::v1;
use dmux_wire::{GatewayId, MacAddr};

use crate::internal::{PolicyEffect, UplinkUse, is_automatic};
use crate::messages::{metanet_id, metanet_name};
use crate::model::{
    AccessLink, Admission, Claim, Endpoint, LinkKey, MAX_LINK_NAME, Metalink, MetalinkId, Metanet, Mli, Model,
};

pub(crate) fn metanet_of(wanted: v1::Metanet) -> Result<Metanet, String> {
    let macs = |list: &[String]| list.iter().map(|text| mac(text)).collect::<Result<BTreeSet<_>, _>>();
    let metanet = Metanet {
        id: metanet_id(wanted.id.as_ref())?,
        admission: wanted.admit_up_to.map_or(Admission::ByOperator, |up_to| Admission::Automatic { up_to }),
        allow: macs(&wanted.allow)?,
        deny: macs(&wanted.deny)?,
        name: wanted.name,
        multipoint: wanted.multipoint,
    };
    // A metanet that is too long for one command could not be proposed.
    metanet.check().map(|()| metanet)
}

pub(crate) fn metanet_to_api(model: &Model, metanet: &Metanet) -> v1::Metanet {
    let has = model.metanet_use(metanet.id);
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
        metalinks: has.metalinks as u64,
        promised: has.rate,
        multipoint: metanet.multipoint,
        shared_mli: model.shared_mli(metanet.id).map_or(0, |mli| mli.0),
    }
}

pub(crate) fn link_of(wanted: &v1::AccessLink) -> Result<AccessLink, String> {
    let usual = AccessLink::new(link_key(wanted.id.as_ref())?, wanted.capacity);
    let or = |value, default| if value == 0 { default } else { value };
    Ok(AccessLink {
        endpoint_maximum: or(wanted.endpoint_maximum, usual.endpoint_maximum),
        short_lease_ms: or(wanted.short_lease_ms, usual.short_lease_ms),
        long_lease_ms: or(wanted.long_lease_ms, usual.long_lease_ms),
        authenticate: wanted.authenticate,
        out_of_profile: match wanted.out_of_profile.as_str() {
            "" => usual.out_of_profile,
            name => name.parse()?,
        },
        lend_unused: wanted.lend_unused,
        ..usual
    })
}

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

pub(crate) fn claim_of(wanted: &v1::ClaimMetalinkRequest, now: u64) -> Result<Claim, String> {
    let port = u16::try_from(wanted.port).map_err(|_| format!("port {} is above 65535", wanted.port))?;
    Ok(Claim {
        link: link_key(wanted.link.as_ref())?,
        endpoint: Endpoint { port, mac: mac(&wanted.mac)? },
        metanet: metanet_id(wanted.metanet.as_ref())?,
        rate: wanted.rate,
        lease: wanted.lease.parse()?,
        request: if wanted.request == 0 { now.saturating_mul(1000) } else { wanted.request },
        by_operator: true,
        chain: Vec::new(),
    })
}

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

pub(crate) fn gateway_id(id: u32) -> Result<GatewayId, String> {
    let id = u16::try_from(id).ok().filter(|&id| id > 0).map(GatewayId);
    id.ok_or_else(|| "give the id of a gateway, 1 to 65535; GetGateways lists them".into())
}

pub(crate) fn link_key(name: Option<&v1::AccessLinkName>) -> Result<LinkKey, String> {
    let name = name.ok_or("give the access link's gateway and name")?;
    if name.name.len() > MAX_LINK_NAME {
        return Err(format!("an access link's name has at most {MAX_LINK_NAME} bytes"));
    }
    Ok(LinkKey { gateway: gateway_id(name.gateway)?, name: name.name.clone() })
}

pub(crate) fn metalink_name(id: MetalinkId) -> v1::MetalinkName {
    v1::MetalinkName { gateway: id.gateway.0.into(), mli: id.mli.0 }
}

pub(crate) fn metalink_id(name: Option<&v1::MetalinkName>) -> Result<MetalinkId, String> {
    let name = name.ok_or("give the metalink's gateway and MLI")?;
    Ok(MetalinkId { gateway: gateway_id(name.gateway)?, mli: Mli(name.mli) })
}

fn mac(text: &str) -> Result<MacAddr, String> {
    text.parse().map_err(|e: dmux_wire::ParseMacError| e.to_string())
}

#[cfg(test)]
mod tests {
    use dmux_wire::ProtocolId;

    use super::*;
    use crate::model::Destination;

    #[test]
    fn parse_errors_name_the_invalid_value() {
        let id = Some(v1::MetanetName { protocol: 41, provider: 0 });
        let metanet = v1::Metanet { id, name: "video".into(), ..Default::default() };
        assert_eq!(metanet_of(metanet.clone()).unwrap().id, Destination::any(ProtocolId(41)));
        let bad = v1::Metanet { deny: vec!["02:00".into()], ..metanet.clone() };
        assert!(metanet_of(bad).unwrap_err().contains("02:00"));
        let long = (0..5_000_u64).map(|n| MacAddr::from_u64(n).to_string()).collect();
        assert!(metanet_of(v1::Metanet { allow: long, ..metanet }).unwrap_err().contains("at most"));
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
            claim_of(&bad, 3).unwrap_err()
        };
        assert!(refused(|c| c.lease = "medium".into()).contains("medium"));
        assert!(refused(|c| c.port = 70_000).contains("70000"));
        assert!(refused(|c| c.mac = "x".into()).contains("x"));
        assert!(refused(|c| c.metanet = None).contains("protocol"));
    }
}
