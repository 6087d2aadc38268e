//! Tables of the nodes and of their certificates.

use dmux_api::v1::{Certificate, Node, NodeList};
use dmux_wire::units::{counted, date};
use serde::Serialize;

use super::{Columns, silent_for};
use crate::input::unix_now;

/// Warnings: no quorum, wrong clocks, full disks, certificates that expire soon.
pub fn warnings(list: &NodeList) -> Vec<String> {
    let mut all = Vec::new();
    if !list.quorum {
        all.push("no quorum: this controller reaches no leader with a majority of the voters. Gateways go on serving, and changes fail".to_owned());
    }
    for node in &list.nodes {
        let clock = node.clock.iter().map(|clock| &clock.warning);
        let own = clock
            .chain(node.disk.iter().map(|disk| &disk.warning))
            .chain(node.certificates.iter().map(|certificate| &certificate.warning));
        all.extend(own.filter(|warning| !warning.is_empty()).map(|warning| format!("node {}: {warning}", node.id)));
    }
    all
}

/// A certificate file of a node's controller.
#[derive(Debug, Serialize)]
pub struct NodeCertificate {
    node: u64,
    #[serde(flatten)]
    certificate: Certificate,
}

/// The certificates of all nodes, the next to expire first.
pub fn by_expiry(nodes: Vec<Node>) -> Vec<NodeCertificate> {
    let own = |node: Node| {
        node.certificates.into_iter().map(move |certificate| NodeCertificate { node: node.id, certificate })
    };
    let mut all: Vec<_> = nodes.into_iter().flat_map(own).collect();
    all.sort_by_key(|known| known.certificate.ends_at_ms);
    all
}

pub fn certificates(list: &[NodeCertificate]) -> Columns {
    let mut t = Columns::new(&["NODE", "STATE", "FILE"], &["EXPIRES"]);
    let now = unix_now().as_millis() as u64;
    for NodeCertificate { node, certificate } in list {
        let end = certificate.ends_at_ms;
        t.row([node.to_string(), validity_left(end, now), certificate.file.clone(), date(end)]);
    }
    t
}

pub fn nodes(list: &[Node]) -> Columns {
    let header = ["NODE", "ROLE", "VOTES", "GATEWAY", "BEHIND", "VERSION"];
    let mut t = Columns::new(&header, &["ADDRESS", "CERTIFICATES", "CLOCK"]);
    for n in list {
        let gateway = if n.gateway == 0 { "-".into() } else { n.gateway.to_string() };
        let behind = n.behind.map_or_else(|| "?".into(), |behind| behind.to_string());
        let end = n.certificates.iter().map(|certificate| certificate.ends_at_ms).min();
        t.row([
            n.id.to_string(),
            silent_for(&n.role, n.silent_ms),
            if n.votes { "yes" } else { "no" }.into(),
            gateway,
            behind,
            n.build.as_ref().map_or_else(|| "?".into(), |build| format!("{} ({})", build.version, build.commit)),
            n.address.clone(),
            end.map_or_else(|| "-".into(), |end| validity_left(end, unix_now().as_millis() as u64)),
            n.clock.as_ref().map_or_else(|| "?".into(), |clock| format!("{:+.1} s", clock.offset_ms as f64 / 1000.0)),
        ]);
    }
    t
}

/// Time left until a certificate expires.
fn validity_left(end: u64, now: u64) -> String {
    const DAY: u64 = 86_400_000;
    match end.checked_sub(now) {
        Some(left) => format!("valid for {}", counted(left / DAY, "day")),
        None => "expired".into(),
    }
}

#[cfg(test)]
mod tests {
    use dmux_api::v1::ClockOffset;

    use super::*;

    #[test]
    fn a_wide_table_shows_the_earliest_certificate_expiry() {
        let now = unix_now().as_millis() as u64;
        let certificate =
            |days: u64| Certificate { ends_at_ms: now + days * 86_400_000 + 60_000, ..Certificate::default() };
        let node = |certificates| Node { id: 1, role: "leader".into(), certificates, ..Node::default() };
        let last = |node: Node| nodes(&[node]).text(true).lines().nth(1).unwrap_or_default().trim_end().to_owned();
        assert!(last(node(vec![certificate(300), certificate(20), certificate(90)])).contains("valid for 20 days"));
        assert!(!last(node(Vec::new())).contains("valid for"));
        assert_eq!(validity_left(now - 1, now), "expired");
        let clock = Some(ClockOffset { offset_ms: -1_500, warning: String::new() });
        assert!(last(Node { clock, ..node(Vec::new()) }).ends_with("-1.5 s"));
    }
}
