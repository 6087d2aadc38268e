//! For `Explain` and `Probe`: turns a request into a `Question`, which describes one packet of a client to the routers
//! of a protocol. Fields that the request leaves empty get their defaults. Pure.
//!
//! A client tunnels its packets to a service address, which lies in the anycast prefix of all gateways (the
//! dmux-prefix). It asks for a destination: a protocol, from one provider or from any. A router is a daemon that serves
//! such a destination.

use std::net::{IpAddr, Ipv4Addr};

use dmux_api::v1::ExplainRequest;
use dmux_wire::internal::twin;
use dmux_wire::{DMUX_PORT, ProtocolId, ProviderId};
use tonic::Status;

use crate::internal::Ipv6View;
use crate::internal::explain::{Ingress, Question};
use crate::internal::model::{Destination, Model};

/// Maximum number of alternatives that an error message lists.
pub(super) const MAX_LISTED: usize = 8;

/// Checks a request against the replicated state and fills in its defaults. A request without a client is about `own`,
/// the gateway's unicast address.
pub(crate) fn question(model: &Model, own: Ipv4Addr, request: &ExplainRequest) -> Result<Question, Status> {
    let (client, way) = client_and_ingress(model, own, &request.client)?;
    let dmux_prefix = model.config().dmux_prefix;
    if dmux_prefix.contains(client) {
        let why = format!("client {client} lies in the anycast prefix {dmux_prefix}: no client has such an address");
        return Err(Status::invalid_argument(why));
    }

    let Ok(protocol @ 1..) = u16::try_from(request.protocol) else {
        let why = format!("protocol {} is not a protocol id; use 1 to 65535", request.protocol);
        return Err(Status::invalid_argument(why));
    };
    let client_port = match u16::try_from(request.client_port) {
        Ok(0) => DMUX_PORT,
        Ok(port) => port,
        Err(_) => {
            return Err(Status::invalid_argument(format!("client port {} is not a UDP port", request.client_port)));
        }
    };
    let service = service_address(model, &request.service)?;

    let protocol = ProtocolId(protocol);
    check_protocol_is_known(model, protocol)?;
    let provider = if request.provider == 0 { ProviderId::ANY } else { ProviderId(request.provider) };
    Ok(Question { client, client_port, service, destination: Destination { protocol, provider }, way })
}

/// The client's address inside the switch, and where its packet enters the switch's tables.
fn client_and_ingress(model: &Model, own: Ipv4Addr, text: &str) -> Result<(Ipv4Addr, Ingress), Status> {
    if text.is_empty() {
        return Ok((own, Ingress::Controller));
    }
    match text.parse() {
        Ok(IpAddr::V4(client)) => Ok((client, Ingress::Outside)),
        Ok(IpAddr::V6(_)) if Ipv6View(model).prefix().is_none() => Err(Status::failed_precondition(
            "the service has no IPv6 address; `dmux prefix create` with an IPv6 prefix gives it one",
        )),
        // Inside the switch, an IPv4 address stands in for the client. The switch substitutes it after the table
        // `source_guard`, which would refuse it. So the packet enters like one of the controller, which skips that
        // table.
        Ok(client @ IpAddr::V6(_)) => Ok((twin::tunnel_client(client), Ingress::Controller)),
        Err(_) => {
            let given: String = text.chars().take(64).collect();
            Err(Status::invalid_argument(format!("client {given:?} is not an IP address; write it as 203.0.113.9")))
        }
    }
}

/// The anycast address to which the client sends: the given one, or else the cluster's first.
fn service_address(model: &Model, text: &str) -> Result<Ipv4Addr, Status> {
    let services = &model.config().services;
    let given = text.parse().ok();
    if let Some(service) = services.values().find(|service| text.is_empty() || Some(**service) == given) {
        return Ok(*service);
    }

    let known: Vec<_> = services.values().take(MAX_LISTED).map(Ipv4Addr::to_string).collect();
    Err(Status::invalid_argument(format!("{text:?} is not a service address; there are {}", known.join(", "))))
}

/// A protocol whose routers were all revoked counts as known, so that the explanation can name them.
fn check_protocol_is_known(model: &Model, protocol: ProtocolId) -> Result<(), Status> {
    let has_routers = model.gateways_serving(Destination::any(protocol)).next().is_some();
    if has_routers || model.revoked_routers(protocol).next().is_some() {
        return Ok(());
    }

    let mut known: Vec<_> = model.destinations().map(|(destination, _)| destination.protocol.to_string()).collect();
    known.dedup();
    known.truncate(MAX_LISTED);
    let hint = if known.is_empty() {
        "no protocol has routers".into()
    } else {
        format!("protocols with routers: {}", known.join(", "))
    };
    Err(Status::not_found(format!("protocol {protocol} is unknown: no router of it is registered; {hint}")))
}
