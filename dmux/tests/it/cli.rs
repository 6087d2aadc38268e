//! Wrong arguments and files are refused with a message that names the remedy.

use std::fs;
use std::process::{Command, Output};

use dmux_host::namespace;
use dmux_lab::machine::{HERE, sysctl};

use crate::support::{self, DMUX};

/// Runs dmux in an empty network namespace, so that nothing is reached if a check fails.
fn dmux(arguments: &[&str]) -> Output {
    namespace::apart(DMUX.as_ref()).args(arguments).output().expect("unshare runs")
}

/// Runs dmux, which must fail with all of these words on standard error.
fn refused(arguments: &[&str], words: &[&str]) {
    let output = dmux(arguments);
    let said = String::from_utf8_lossy(&output.stderr);
    assert!(!output.status.success(), "{arguments:?} succeeded");
    assert!(!said.contains("panicked"), "{arguments:?}: {said}");
    support::assert_no_repeated_errors(&said);
    for word in words {
        assert!(said.contains(word), "{arguments:?} does not say {word:?}: {said}");
    }
}

const CONFIG: &str = r#"
node = 1
data = "data"
authority = "authority.crt"
[gateway]
id = 1
name = "berlin"
address = "192.0.2.1"
[switch]
p4runtime = "127.0.0.1:1"
pipeline = "gateway"
[cluster]
listen = "127.0.0.1:0"
members = { 1 = "127.0.0.1:1" }
[api]
listen = "127.0.0.1:0"
[dmux]
prefix = "198.51.100.0/24"
registration = "198.51.100.2"
services = { 1 = "198.51.100.1" }
[[site.ports]]
number = 1
role = "wan"
mac = "02:00:00:00:00:01"
"#;

#[test]
fn a_wrong_configuration_names_the_key_and_the_remedy() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("c.toml");
    let file = path.to_str().unwrap();
    let controller = ["controller", "--config", file];
    refused(&controller, &["c.toml", "No such file"]);
    for (from, to, words) in [
        ("node = 1\n", "nodes = 1\n", &["unknown field", "nodes"][..]),
        ("node = 1\n", "node = 0\n", &["node: 0 is not a node id"]),
        ("id = 1\n", "id = 0\n", &["gateway.id"]),
        ("\"192.0.2.1\"", "\"192.0.2.256\"", &["192.0.2.256", "address"]),
        ("[api]\nlisten = \"127.0.0.1:0\"", "[api]\nlisten = \"0.0.0.0:0\"", &["api.listen", "loopback"]),
        ("[dmux]\n", "[metrics]\nlisten = \"192.0.2.1:0\"\n[dmux]\n", &["metrics.listen", "loopback"]),
        ("\"198.51.100.2\"", "\"198.51.101.2\"", &["dmux", "198.51.101.2", "outside"]),
        ("198.51.100.0/24", "198.51.100.1/24", &["did you mean 198.51.100.0/24"]),
        ("{ 1 = \"198.51.100.1\" }", "{ x = \"198.51.100.1\" }", &["dmux.services", "service index"]),
        ("number = 1\n", "number = 511\n", &["site.ports[0].number", "511"]),
        ("02:00:00:00:00:01", "03:00:00:00:00:01", &["site.ports[0].mac"]),
        ("{ 1 = \"127.0.0.1:1\" }", "{ one = \"127.0.0.1:1\" }", &["cluster.members", "node id"]),
    ] {
        assert!(CONFIG.contains(from), "{from}");
        fs::write(&path, CONFIG.replace(from, to)).unwrap();
        refused(&controller, words);
    }
    fs::write(&path, CONFIG).unwrap();
    refused(&controller, &["switch.pipeline", ".json"]);
}

#[test]
fn a_configuration_is_read_however_it_was_saved() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("c.toml");
    let controller = ["controller", "--config", path.to_str().unwrap()];
    let marked = format!("\u{feff}{}", CONFIG.replace('\n', "\r\n"));
    let utf16 = |bytes: fn(u16) -> [u8; 2]| marked.encode_utf16().flat_map(bytes).collect::<Vec<_>>();
    for saved in [marked.clone().into_bytes(), utf16(u16::to_le_bytes), utf16(u16::to_be_bytes)] {
        fs::write(&path, saved).unwrap();
        // The configuration is read; only the P4 program that it names is missing.
        refused(&controller, &["switch.pipeline", ".json"]);
    }
    // "Zürich" in Windows-1252.
    let legacy = CONFIG.as_bytes().iter().map(|&byte| if byte == b'b' { 0xfc } else { byte });
    fs::write(&path, legacy.collect::<Vec<_>>()).unwrap();
    refused(&controller, &["c.toml", "line 7 is not in UTF-8", "save the file as UTF-8"]);
}

/// The output of `dmux … | head` is a closed pipe once `head` has exited.
#[test]
#[ignore = "check"]
fn a_closed_pipe_does_not_cause_a_panic() {
    let gateway = support::Gateway::start(1);
    let api = gateway.api.address().to_string();
    let out = gateway.dir.path().join("another-authority").display().to_string();
    let absent = support::free_addresses(1)[0].to_string();
    for arguments in [
        &["get", "switches", "--api", &api][..],
        &["config", "get", "--api", &api],
        &["watch", "--api", &api],
        &["ca", "init", "--out", &out],
        &["--help"],
        &["get", "gateways", "--api", &absent],
    ] {
        let (reader, writer) = std::io::pipe().unwrap();
        drop(reader);
        let mut command = Command::new(DMUX);
        let status = command.args(arguments).stdout(writer.try_clone().unwrap()).stderr(writer).status().unwrap();
        // Status 101 is a panic, whose message is lost with the pipe.
        assert!(status.code().is_some_and(|code| code < 2), "{arguments:?}: {status}");
    }
}

#[test]
fn a_controller_does_not_start_in_an_empty_directory_by_accident() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("c.toml");
    let root = concat!(env!("CARGO_MANIFEST_DIR"), "/../bmv2-configs/gateway");
    fs::write(&path, CONFIG.replace("\"gateway\"", &format!("{root:?}"))).unwrap();
    let output = dmux(&["ca", "init", "--out", dir.path().join("ca").to_str().unwrap()]);
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    fs::copy(dir.path().join("ca/ca.crt"), dir.path().join("authority.crt")).unwrap();
    let file = path.to_str().unwrap();
    refused(&["controller", "--config", file], &["--bootstrap", "--join"]);
    fs::write(&path, fs::read_to_string(&path).unwrap().replace("{ 1 =", "{ 2 =")).unwrap();
    refused(&["controller", "--bootstrap", "--config", file], &["cluster.members", "node 1"]);
}

#[test]
fn flow_addresses_need_no_program_of_their_own() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("c.toml");
    let output = dmux(&["ca", "init", "--out", dir.path().join("ca").to_str().unwrap()]);
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    fs::copy(dir.path().join("ca/ca.crt"), dir.path().join("authority.crt")).unwrap();
    let config = CONFIG.replace("[switch]", "flow_addresses = \"192.0.2.16/28\"\n[switch]");
    let check = ["controller", "--check", path.to_str().unwrap()];
    // The second one was necessary in earlier releases, and had files.
    for pipeline in ["", "pipeline = \"bmv2-configs/gateway-16\"\n"] {
        fs::write(&path, config.replace("pipeline = \"gateway\"\n", pipeline)).unwrap();
        let output = dmux(&check);
        assert!(output.status.success(), "{pipeline}: {}", String::from_utf8_lossy(&output.stderr));
    }
    let root = concat!(env!("CARGO_MANIFEST_DIR"), "/../bmv2-configs/gateway");
    fs::write(&path, config.replace("\"gateway\"", &format!("{root:?}"))).unwrap();
    refused(&check, &["gateway.flow_addresses", "switch.pipeline"]);
}

#[test]
fn a_check_reads_the_certificates_for_peers() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("c.toml");
    assert!(dmux(&["ca", "init", "--out", dir.path().join("ca").to_str().unwrap()]).status.success());
    fs::copy(dir.path().join("ca/ca.crt"), dir.path().join("authority.crt")).unwrap();
    let peering = "[peering]\nname = 'north'\nlisten = '127.0.0.1:1'\n\
        [peering.tls]\ncert = 'none.crt'\nkey = 'none.key'\nca = 'authority.crt'\n";
    fs::write(&path, CONFIG.replace("pipeline = \"gateway\"\n", "") + peering).unwrap();
    refused(&["controller", "--check", path.to_str().unwrap()], &["peering.tls.cert", "none.crt"]);
}

#[test]
fn invalid_arguments_are_refused_with_a_hint() {
    refused(&["get", "gateways", "--api", "127.0.0.1:1"], &["no controller answers", "--api"]);
    refused(&["switch", "--p4runtime", "here"], &["--p4runtime"]);
    refused(&["switch", "--p4runtime", "127.0.0.1:0", "--pipeline", "/nonexistent/p"], &["/nonexistent/p"]);
    let switch = ["switch", "--p4runtime", "127.0.0.1:0", "--device-id", "1", "--cpu-port", "510", "--port"];
    for (port, word) in
        [("x@lo", "x"), ("1@no-such-interface", "no-such-interface"), ("1@udp:nowhere", "udp:"), ("1", "@")]
    {
        refused(&[&switch[..], &[port]].concat(), &[word]);
    }
    refused(&["access-link", "put", "--gateway", "1", "--name", "a", "--capacity", "100MB"], &["100MB", "bit/s"]);
    refused(&["metanet", "create", "41", "--by-owner", "--admit-up-to", "1M"], &["--admit-up-to"]);
    refused(&["ping", "--protocol", "0"], &["--protocol 0"]);
    refused(&["ping", "--protocol", "ipv7"], &["ipv6 = 41"]);
    let member = ["member", "--group", "192.0.2.1:53/udp", "--serve", "127.0.0.1:53", "--dry-run"];
    refused(&member, &["has no dry run"]);
    let nearest = ["--credentials", "member", "--registration", "127.0.0.1:9"];
    refused(&[&member[..], &nearest].concat(), &["has no dry run"]);
    refused(&["metanet", "serve", "--protocol", "41", "--approve-up-to", "10M", "--dry-run"], &["have no dry run"]);
    refused(&["dashboard", "--dry-run"], &["omit --dry-run"]);
    refused(&["dashboard", "--prometheus", "localhost:9090"], &["--prometheus", "http://HOST:PORT"]);
    refused(&["explain", "--client", "203.0.113.9"], &["--protocol"]);
    refused(&["explain", "--metalink", "1", "--protocol", "41"], &["--metalink", "cannot be used with", "--protocol"]);
    let full = tempfile::tempdir().unwrap();
    fs::write(full.path().join("something"), "x").unwrap();
    refused(&["lab", "--keep", full.path().to_str().unwrap()], &["not empty"]);
    refused(
        &[
            "ca",
            "provider",
            "--ca",
            "/nonexistent",
            "--id",
            "7",
            "--protocol",
            "41",
            "--name",
            "x",
            "--out",
            "/nonexistent/y",
        ],
        &["/nonexistent"],
    );
}

/// All resources of `dmux get`, from its error message.
fn resources() -> Vec<String> {
    let said = dmux(&["get", "nothing-of-this-name"]);
    let said = String::from_utf8_lossy(&said.stderr).into_owned();
    let list = said.split("possible values: ").nth(1).and_then(|rest| rest.split(']').next()).expect("a list");
    list.split(", ").map(str::to_owned).collect()
}

/// The words in the first line of a table.
fn headings(table: &str) -> Vec<&str> {
    table.lines().next().unwrap_or_default().split_whitespace().collect()
}

#[test]
#[ignore = "long"]
fn every_resource_has_all_output_formats() {
    let gateway = support::Gateway::start(1);
    let api = gateway.api.address().to_string();
    let resources = resources();
    assert!(resources.len() >= 4 && resources.iter().any(|r| r == "routers"), "{resources:?}");
    for resource in resources {
        let show = |format: &str| support::succeed(&["get", &resource, "--api", &api, "-o", format]);
        let (narrow, wide) = (show("table"), show("wide"));
        // Only the headings are compared, because ages change between two commands.
        assert_eq!(headings(&gateway.run(&format!("get {resource}"))), headings(&narrow), "{resource}");
        assert!(headings(&narrow).len() > 1, "{resource}: {narrow}");
        assert!(headings(&wide).len() > headings(&narrow).len(), "{resource}: {wide}");
        let document: serde_json::Value = serde_json::from_str(&show("json")).expect("JSON");
        assert!(document.is_array(), "{resource}: {document}");
    }
}

#[test]
fn the_help_warns_that_an_access_links_capacity_limits_all_traffic() {
    let help = support::succeed(&["access-link", "create", "--help"]);
    let help = help.split_whitespace().collect::<Vec<_>>().join(" ");
    assert!(help.contains("nine tenths of the LAN's real speed") && help.contains("limits all traffic"), "{help}");
}

#[test]
fn a_command_that_connects_to_itself_leaves_the_port_free_for_the_controller() {
    crate::support::namespace::inside(|| {
        // The only source port that the command can get is the API's.
        sysctl(HERE, "ipv4/ip_local_port_range", "51710 51710").unwrap();
        let status = std::process::Command::new(crate::support::DMUX).args(["get", "nodes"]).output().unwrap().status;

        assert!(!status.success());
        std::net::TcpListener::bind("127.0.0.1:51710").unwrap();
    });
}
