//! Comments for the configuration that `dmux site new` writes.

const INTRODUCTION: &str = "\
# The configuration of one gateway's controller. docs/reference/configuration.md has all keys.
# `dmux controller --check FILE` checks a change, and `systemctl reload dmux-controller` adopts it.
";

/// The start of a line, and the comment above it.
const COMMENTS: [(&str, &str); 20] = [
    ("admin_group =", "Besides root, the members of this group may make changes from this machine."),
    ("authority =", "The CA that certifies router providers, the same at all gateways."),
    ("data =", "The Raft log and state of this node. Never copy it to another machine."),
    ("node =", "The id of this controller in the cluster. A lost node returns under a new one."),
    ("[api]", "The API of `dmux status` and `dmux get`, without TLS, so on loopback only."),
    ("[cluster]", "The address at which the other controllers reach this one."),
    ("[cluster.members]", "The first nodes of the cluster. Only --bootstrap reads the others."),
    ("[cluster.tls]", "The certificate with which controllers authenticate each other."),
    (
        "[dmux]",
        "The anycast prefix of a new cluster, and the address at which routers register. The same at all gateways.",
    ),
    ("[dmux.services]", "The addresses to which clients tunnel their packets."),
    ("[gateway]", "This gateway. Its address belongs to the switch: no kernel may have it."),
    ("[api.remote]", "The API for operators on other machines, with mutual TLS."),
    ("[issuer]", "This gateway issues the certificates of machines that join (docs/guide/start.md)."),
    ("[site.ipv6.next_hops.", "The way to IPv6 clients (docs/guide/ipv6.md)."),
    ("[site.next_hops.agent]", "The agent of this machine, which has the tunnels to other machines."),
    (
        "[site.next_hops.",
        "The next router. Add [announce] to announce the prefix to it by BGP (docs/guide/routing.md).",
    ),
    ("[[site.access_links]]", "An access LAN, with the VLANs and the priority of metalinks (docs/guide/access.md)."),
    ("[[site.ports]]", "A port of the switch, with the switch's own MAC address."),
    ("[[site.routes]]", "Where the switch sends packets."),
    ("[switch]", "The P4Runtime server of this gateway's switch."),
];

/// The text of a configuration with comments.
pub fn commented(text: &str) -> String {
    let with_comment = |line: &str| match COMMENTS.iter().find(|(start, _)| line.starts_with(start)) {
        Some((_, comment)) => format!("# {comment}\n{line}\n"),
        None => format!("{line}\n"),
    };
    format!("{INTRODUCTION}\n{}", text.lines().map(with_comment).collect::<String>())
}
