//! One of the duties (promises) that `dmux status` checks: that frames pass between a gateway and each endpoint of a
//! LAN. An endpoint is a host that leases a rate from the gateway, and keeps renewing it. Two faults can be observed:
//! an endpoint stops renewing, or it repeats its messages as if it got no answers. A host without a lease shows
//! nothing, so a LAN without a fault is "unchecked", and never "working". Pure.

use dmux_api::states::{FindingKind, Severity};
use dmux_wire::ethernet::SUBSTRATE;
use dmux_wire::units::counted;

use super::{Failure, Verdict};
use crate::actor::access::endpoint_watch::EndpointFault;
use crate::internal::model::Endpoint;
use crate::problem::Problem;
use crate::site::AccessLan;

/// The verdict about one LAN. `faults` are those of all LANs; the finding names this LAN's first one.
pub(super) fn judge(lan: &AccessLan, faults: &[(Endpoint, EndpointFault)]) -> Verdict {
    let mut own = faults.iter().filter(|(endpoint, _)| lan.ports.contains(&endpoint.port));
    let Some((Endpoint { mac, .. }, fault)) = own.next() else {
        return Verdict::Unchecked("the LANs' hosts that hold no lease");
    };

    let switches = format!(
        "let the LAN's switches pass EtherType {SUBSTRATE:#X} in both directions, untagged and in VLAN {}",
        lan.provisioned_vid
    );
    let (what, remedy) = match fault {
        EndpointFault::Silent => (
            "holds a lease, but is unresponsive",
            format!("if its host runs and is plugged in, {switches}; if it is gone, wait, or `dmux metalink remove`"),
        ),
        EndpointFault::Repeats => (
            "keeps repeating its messages",
            format!("see `dmux endpoint status` or `dmux client status` there; if it gets no answers, {switches}"),
        ),
    };
    let mut cause = format!("endpoint {mac} of access link {} {what}", lan.name);
    let others = own.count();
    if others > 0 {
        cause.push_str(&format!("; see also {}", counted(others, "other endpoint")));
    }

    // A host may just have been switched off, and any station can repeat messages.
    let problem = Problem::new(cause, remedy);
    Verdict::Failing(Some(Failure {
        severity: Severity::Warning,
        kind: FindingKind::Port,
        other_gateway: None,
        problem,
    }))
}
