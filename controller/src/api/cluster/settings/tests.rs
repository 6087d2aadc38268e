use std::net::Ipv4Addr;
use std::sync::LazyLock;

use dmux_p4rt::P4Info;
use dmux_wire::GatewayId;

use super::*;
use crate::internal::model::{Command, Gateway, Level};
use crate::internal::user_tables::Program;

/// A cluster with the gateways berlin and paris.
pub(super) fn empty() -> Model {
    let gateway = |id: u8, name: &str| {
        let unicast = Ipv4Addr::new(192, 0, 2, id);
        let gateway =
            Gateway { id: GatewayId(id.into()), name: name.into(), unicast, api: String::new(), node: id.into() };
        Command::PutGateway { at: 0, gateway }
    };
    let mut model = Model::new();
    for (index, command) in
        (1..).zip([Command::RaiseLevel { level: Level::NEWEST }, gateway(1, "berlin"), gateway(2, "paris")])
    {
        assert_eq!(model.apply_command(index, &command).refusal(), None);
    }
    model
}

/// The example of the manual, which has every key.
fn example() -> &'static str {
    let page = include_str!("../../../../../docs/guide/settings.md");
    page.split("```toml\n").nth(1).and_then(|rest| rest.split("```").next()).expect("an example")
}

/// Applies a file as a cluster may: the commands of each step in another order. Returns the number of changes.
pub(super) fn apply(model: &mut Model, text: &str, prune: bool) -> Result<usize, String> {
    apply_at(target(), model, text, prune)
}

/// berlin, whose program has users' tables of all kinds.
pub(super) fn target() -> Target<'static> {
    const TEXT: &str = include_str!("../../../../../bmv2-configs/examples/all_kinds-core.p4info.txtpb");
    static INFO: LazyLock<P4Info> = LazyLock::new(|| P4Info::from_text(TEXT).unwrap());
    Target { program: Program(&INFO), gateway: GatewayId(1), default_gateways: &[] }
}

pub(super) fn apply_at(target: Target<'_>, model: &mut Model, text: &str, prune: bool) -> Result<usize, String> {
    let files = [v1::SettingsFile { name: "a.toml".into(), text: text.into() }];
    let wanted = Wanted::read(&files, model, prune, target).map_err(|error| error.to_string())?;
    let changes = Changes::between(model.clone(), &wanted, prune, 0).map_err(|error| error.to_string())?;
    for command in changes.steps.iter().flat_map(|step| step.iter().rev()) {
        assert_eq!(model.apply_command(model.applied() + 1, command).refusal(), None, "{command:?}");
    }
    Ok(changes.total())
}

pub(super) fn exported(model: &Model) -> String {
    export::text(model).unwrap()
}

#[test]
fn an_export_applied_to_an_empty_cluster_gives_the_same_export() {
    let mut first = empty();
    assert!(apply(&mut first, example(), false).unwrap() >= 10);
    assert_eq!(apply(&mut first, example(), true), Ok(0));
    let text = exported(&first);
    let key = |line: &'static str| line.split([' ', '#']).next().filter(|key| !key.is_empty());
    let (without_routers, _) = example().split_once("[[routers]]").expect("the last section");
    for key in without_routers.lines().filter_map(key) {
        assert!(text.lines().any(|line| line.starts_with(key)), "{key}: {text}");
    }
    let mut second = empty();
    apply(&mut second, &text, false).unwrap();
    assert_eq!(exported(&second), text);
    assert_eq!(apply(&mut first, &text, true), Ok(0));
}

#[test]
fn only_pruning_removes_what_a_file_lacks() {
    let mut model = empty();
    apply(&mut model, example(), false).unwrap();
    assert_eq!(apply(&mut model, "", false), Ok(0));
    let web = "[[groups]]\naddress = \"198.51.100.20:80/tcp\"\nname = \"web\"\n";
    apply(&mut model, web, true).unwrap();
    assert_eq!(exported(&model), web);
    apply(&mut model, "", true).unwrap();
    assert_eq!(exported(&model), "");
}

#[test]
fn a_fault_names_its_line() {
    let web = "[[groups]]\naddress = '198.51.100.20:80/TCP'\nname = 'web'\n";
    for (more, line, words) in [
        ("polcy = 'closest'", 4, "unknown field `polcy`"),
        ("margin = 10", 4, "with its unit"),
        ("affinity = 'maybe'", 4, "yes or no"),
        ("copies = 2", 2, "need udp"),
        ("[[groups]\n", 4, ""),
        (web, 5, "a.toml, line 2 has this object already"),
        ("[[groups]]\naddress = '10.0.0.1:80/tcp'\nname = 'x'", 5, "not in the anycast prefix"),
        ("[[groups]]\naddress = '198.51.100.21:80/tcp'\nname = \"\\u001b\"", 5, "control characters"),
        ("[[members]]\ngroup = 'www'\nserver = '203.0.113.7:80'", 5, "no group \"www\""),
        ("[[members]]\ngroup = 'web'\nserver = '127.0.0.1:80'", 5, "not the address of a server"),
        ("[[gateways]]\ngateway = 'rome'\ndrained = true", 5, "no gateway \"rome\""),
        ("[[gateways]]\ngateway = 9\ndrained = true", 5, "no gateway 9"),
        ("[[protocols]]\nprotocol = 41\n[[protocols]]\nprotocol = 42\nbuckets = 3", 7, "buckets"),
        ("[[access_links]]\ngateway = 1\nname = 'lan'\ncapacity = '1 MB/s'", 7, "bytes"),
    ] {
        let error = apply(&mut empty(), &format!("{web}{more}"), false).unwrap_err();
        assert!(error.starts_with(&format!("a.toml, line {line}: ")) && error.contains(words), "{more}: {error}");
    }
}

#[test]
fn pruning_moves_a_named_group() {
    let file = |last| {
        format!(
            "[[members]]\ngroup = 'web'\nserver = '203.0.113.7:80'\nweight = 5\n[[groups]]\naddress = '198.51.100.{last}:80/tcp'\nname = 'web'"
        )
    };
    let mut model = empty();
    apply(&mut model, &file(20), false).unwrap();
    assert!(apply(&mut model, &file(21), false).unwrap_err().contains("several groups"));
    assert_eq!(apply(&mut model, &file(21), true), Ok(3));
}

#[test]
fn draining_all_gateways_gets_a_warning() {
    for (paris, warnings) in [(false, 0), (true, 1)] {
        let text = format!("gateways = [{{ gateway = 1, drained = true }}, {{ gateway = 2, drained = {paris} }}]");
        let files = [v1::SettingsFile { name: String::new(), text }];
        let wanted = Wanted::read(&files, &empty(), false, target()).unwrap();
        assert_eq!(Changes::between(empty(), &wanted, false, 0).unwrap().warnings.len(), warnings);
    }
}

#[test]
fn objects_are_found_in_each_notation_of_toml() {
    let inline = "# [[groups]]\r\ngroups = [ # [\n{ address = '198.51.100.20:80/tcp', name = 'a' },\n\n  { address = '198.51.100.21:80/tcp', name = 'b' },\n]\n";
    let table = "  [[ metanets ]]\nmetanet = 41\nname = \"\"\"\n[[m]]\"\"\"\nallow = [\n'02:00:00:00:00:01',\n]\n[[metanets]]\nmetanet = 42\nname = 'n'";
    assert_eq!(apply(&mut empty(), &format!("{inline}{table}"), false), Ok(4));
    for (right, wrong, line) in [("name = 'b'", "nme = 'b'", 5), ("},\n]", "},,\n]", 5), ("},\n]\n", "},", 5)] {
        let error = apply(&mut empty(), &inline.replace(right, wrong), false).unwrap_err();
        assert!(error.starts_with(&format!("a.toml, line {line}: ")), "{error}");
    }
}

#[test]
fn the_parser_gets_little_of_a_large_wrong_file() {
    let rows = "10.0.17.203,512,80,1,0\n".repeat(100_000);
    for (text, line) in
        [(rows.clone(), 1), (format!("[[groups]]\n{rows}"), 2), (rows.replace('\n', ","), 1), ("[".repeat(1 << 20), 1)]
    {
        assert!(pieces::pieces(&text).next().unwrap().text.len() < 3 * pieces::MAX_TOKENS);
        let error = apply(&mut empty(), &text, false).unwrap_err();
        assert!(error.starts_with(&format!("a.toml, line {line}: ")), "{error}");
    }
}
