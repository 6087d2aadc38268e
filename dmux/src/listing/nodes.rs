//! `dmux get nodes`.

use dmux_api::v1::{Node, NodeList};

use super::{Columns, silent_for};
use crate::input::unix_now;
use crate::output::print_warning;

/// Prints warnings: no quorum, wrong clocks, certificates that expire soon.
pub fn warn(list: &NodeList) {
    if !list.quorum {
        print_warning(format_args!("no quorum: a majority of the voters does not answer, so nothing can be changed"));
    }
    for node in &list.nodes {
        if let Some(clock) = node.clock.as_ref().filter(|clock| !clock.warning.is_empty()) {
            print_warning(format_args!("node {}: {}", node.id, clock.warning));
        }
        for certificate in node.certificates.iter().filter(|certificate| !certificate.warning.is_empty()) {
            print_warning(format_args!("node {}: {}", node.id, certificate.warning));
        }
    }
}

pub fn nodes(list: &[Node], wide: bool) -> String {
    let header = ["NODE", "ROLE", "VOTES", "GATEWAY", "BEHIND"];
    let mut t = Columns::new(&header, &["ADDRESS", "CERTIFICATES", "CLOCK"], wide);
    for n in list {
        let gateway = if n.gateway == 0 { "-".into() } else { format!("{} ({})", n.gateway, n.name) };
        let behind = n.behind.map_or_else(|| "?".into(), |behind| behind.to_string());
        let end = n.certificates.iter().map(|certificate| certificate.ends_at_ms).min();
        t.row([
            n.id.to_string(),
            silent_for(&n.role, n.silent_ms),
            if n.votes { "yes" } else { "no" }.into(),
            gateway,
            behind,
            n.address.clone(),
            end.map_or_else(|| "-".into(), |end| validity_left(end, unix_now().as_millis() as u64)),
            n.clock.as_ref().map_or_else(|| "?".into(), |clock| format!("{:+.1} s", clock.offset_ms as f64 / 1000.0)),
        ]);
    }
    t.text()
}

/// Time left until a certificate expires.
fn validity_left(end: u64, now: u64) -> String {
    const DAY: u64 = 86_400_000;
    match end.checked_sub(now) {
        Some(left) => format!("valid for {} days", left / DAY),
        None => "expired".into(),
    }
}

#[cfg(test)]
mod tests {
    use dmux_api::v1::{Certificate, ClockOffset};

    use super::*;

    #[test]
    fn a_wide_table_shows_the_earliest_certificate_expiry() {
        let now = unix_now().as_millis() as u64;
        let certificate =
            |days: u64| Certificate { ends_at_ms: now + days * 86_400_000 + 60_000, ..Certificate::default() };
        let node = |certificates| Node { id: 1, role: "leader".into(), certificates, ..Node::default() };
        let last = |node: Node| nodes(&[node], true).lines().nth(1).unwrap_or_default().trim_end().to_owned();
        assert!(last(node(vec![certificate(300), certificate(20), certificate(90)])).contains("valid for 20 days"));
        assert!(!last(node(Vec::new())).contains("valid for"));
        assert_eq!(validity_left(now - 1, now), "expired");
        let clock = Some(ClockOffset { offset_ms: -1_500, warning: String::new() });
        assert!(last(Node { clock, ..node(Vec::new()) }).ends_with("-1.5 s"));
    }
}
