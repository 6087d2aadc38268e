//! Names in place of numbers, values as people type them, and names that must not reach a terminal (docs/reference/cli.md).

use std::process::Command;

use crate::member_checks::{Echo, member, wait_for_line};
use crate::support::members::WEB;
use crate::support::namespace::{Host, inside};
use crate::support::{DMUX, Gateway, get, manual, refused, succeed, testbed, wait};

#[test]
fn objects_are_named_in_commands_lists_and_completions() {
    inside(|| {
        let ([server], gateway) = Gateway::start_with_hosts();
        let api = gateway.api.address().to_string();
        gateway.run("group create 198.51.100.20:80/TCP --name web --margin-ms 1s --affinity No");
        let _echo = Echo::start(&server, 1);
        let joined = member(&gateway, &server, 1, WEB, &[]);
        wait_for_line(&joined, 1, "is a member of");
        gateway.run("member drain web s");
        let members = wait("it is drained", || {
            Some(gateway.run("get member s --gateway g1")).filter(|list| list.contains("drained"))
        });
        assert!(members.contains(" g1 ") && members.contains("web s"), "{members}");
        refused(&["member", "drain", "web", "t", "--api", &api], &["no member \"t\""]);
        refused(&["gateway", "drain", "rome", "--api", &api], &["no gateway \"rome\""]);
        assert!(gateway.run("explain --client 203.0.113.9 --group web").contains("at gateway g1"));

        let all = wait("it is synced", || Some(gateway.run("get gateway g1")).filter(|all| all.contains("synced")));
        assert!(["switches:", "ports:", "members:"].iter().all(|part| all.contains(part)), "{all}");
        assert_eq!(get(&api, "gateway g1")["ports"][0]["number"], 1);
        assert_eq!(get(&api, "members --gateway 2"), serde_json::json!([]));
        refused(&["get", "routers", "--group", "web", "--api", &api], &["--group selects nothing"]);
        let narrow = Command::new(DMUX).args(["get", "members", "--api", &api]).env("COLUMNS", "80").output().unwrap();
        assert!(String::from_utf8_lossy(&narrow.stdout).lines().all(|line| line.chars().count() <= 80), "{narrow:?}");

        for (line, expected) in
            [("gateway drain g", "g1"), ("member drain w", "web"), ("member drain web s", "s"), ("stat", "status")]
        {
            let script = format!(
                "dmux() {{ '{DMUX}' \"$@\"; }}; source <(dmux completion bash); COMP_WORDS=(dmux {line}); \
                 COMP_CWORD=$((${{#COMP_WORDS[@]}} - 1)); _clap_complete_dmux dmux \"${{COMP_WORDS[-1]}}\"; echo \"${{COMPREPLY[@]}}\""
            );
            // Names are offered only if the controller answers within a second.
            wait(line, || {
                let offered = Command::new("bash").args(["-c", &script]).env("DMUX_API", &api).output().unwrap();
                (String::from_utf8_lossy(&offered.stdout).trim() == expected).then_some(())
            });
        }
    });
}

#[test]
fn the_commands_of_the_page_work() {
    inside(|| {
        let server = Host::on(1, "port1");
        let mut gateway = Gateway::start_on(&["port1"], 2);
        let api = gateway.api.address().to_string();
        gateway.run(&format!("group create {WEB} --name web"));
        let _echo = Echo::start(&server, 1);
        let joined = member(&gateway, &server, 1, WEB, &[]);
        wait_for_line(&joined, 1, "is a member of");
        let _router = gateway.named_router(2, "r1", 7);
        wait("the router is registered", || gateway.run("get routers").contains("r1").then_some(()));

        let block = manual("reference/cli.md").split("```\n").nth(1).expect("a block");
        let commands = block.replace("berlin", "g1").replace("web s1", "web s");
        let script = format!("dmux() {{ '{DMUX}' \"$@\"; }}\n{commands}complete -p dmux");
        let said = dmux_lab::run(Command::new("bash").args(["-ec", &script]).env("DMUX_API", &api)).unwrap();
        assert!(
            ["gateway g1 is drained", "members:", "_clap_complete_dmux"].iter().all(|part| said.contains(part)),
            "{said}"
        );
        for list in ["get routers", "get members"] {
            wait(list, || gateway.run(list).contains(" drain").then_some(()));
        }
    });
}

#[test]
fn values_are_read_as_people_type_them() {
    let gateway = Gateway::start_access();
    let api = gateway.api.address().to_string();
    let link = gateway.run("access-link create lan --gateway g1 --capacity 1.5G --endpoint-maximum 100mbit --long-lease 2h --lend-unused yes");
    assert!(
        link.contains("1500 Mbit/s, up to 100 Mbit/s an endpoint, leases of 1m and 2h, unused capacity is lent"),
        "{link}"
    );
    let metanet = gateway.run("metanet create 41 --name video --admit-up-to 20Mbps --deny 02-00-00-00-00-AB");
    assert!(metanet.contains("20 Mbit/s an endpoint, never 02:00:00:00:00:ab"), "{metanet}");
    let claim = "metalink claim --gateway g1 --access-link lan --port 1 --mac 02:00:00:00:01:01 --metanet video --rate 1M --lease long";
    let claimed = gateway.run(claim);
    assert!(["ends in 2 h", "ends in 119 min"].iter().any(|end| claimed.contains(end)), "{claimed}");
    let typo = Command::new(DMUX)
        .args("access-link create lna --gateway 1 --capacity 1M --api".split(' '))
        .arg(&api)
        .output()
        .unwrap();
    assert!(String::from_utf8_lossy(&typo.stderr).contains("gateway g1 has no access link lna"), "{typo:?}");

    let file = gateway.dir.path().join("controller1.toml");
    let config = std::fs::read_to_string(&file).unwrap();
    let typed = config
        .replace("keepalive_ms = 200", "keepalive_ms = '0.2s'")
        .replace("listen = \"127.0.0.1", "listen = \"localhost");
    assert!(typed.contains("0.2s") && typed.contains("localhost"));
    std::fs::write(&file, typed).unwrap();
    let checked = Command::new(DMUX)
        .args(["controller", "--check=~/controller1.toml"])
        .env("HOME", gateway.dir.path())
        .output()
        .unwrap();
    assert!(checked.status.success(), "{checked:?}");
}

#[test]
fn list_after_a_kind_of_object_is_dmux_get() {
    let gateway = Gateway::start(1);
    gateway.run(&format!("group create {WEB} --name web"));
    assert_eq!(gateway.run("group list web -o json"), gateway.run("get groups -o json"));
    for (line, column) in [("router ls", "PROVIDER"), ("switch list", "ENTRIES"), ("revoke list", "FINGERPRINT")] {
        assert!(gateway.run(line).contains(column), "{line}");
    }
}

#[test]
fn protocols_have_names_in_options_and_tables_but_not_in_json() {
    let gateway = Gateway::start(1);
    let api = gateway.api.address().to_string();
    gateway.run("config set --protocol multicast --buckets 64");
    assert!(gateway.run("config get").contains("256 (multicast)"));

    gateway.run("filter deny 203.0.113.9 --protocol IPv6");
    assert!(gateway.run("get filters").contains("41 (ipv6)"));
    assert_eq!(get(&api, "filters")[0]["service"], "41");
}

#[test]
fn the_name_of_a_metanet_takes_precedence_over_that_of_a_protocol() {
    let gateway = Gateway::start(1);
    assert!(gateway.run("metanet create ipv6:7 --name i3 --by-owner").contains("metanet 41:7"));
    assert!(gateway.run("metanet remove i3").contains("metanet 41:7"));
}

#[test]
fn control_characters_reach_no_terminal() {
    let gateway = Gateway::start(1);
    let api = gateway.api.address().to_string();
    let name = "web\x1b[1A\x1b[2K\nforged";
    refused(&["group", "create", WEB, "--name", name, "--api", &api], &["control characters"]);
    refused(&["metanet", "create", "41", "--by-owner", "--name", name, "--api", &api], &["control characters"]);
    succeed(&["revoke", "--fingerprint", &"ab".repeat(32), "--note", "a\u{202e}b", "--api", &api]);
    for text in [gateway.run("get revocations"), gateway.run("get changes"), gateway.controller.log()] {
        assert!(text.contains("a\\u{202e}b") && !text.contains(['\x1b', '\u{202e}']), "{text}");
    }
}

#[test]
fn a_wrong_port_is_named() {
    let gateway = Gateway::start(1);
    let switch = gateway.api.switch().unwrap().endpoint;
    for (address, words) in [
        (gateway.cluster.to_string(), "controllers talk to each other"),
        (switch, "such as a switch"),
        (gateway.metrics.to_string(), "does not speak gRPC"),
    ] {
        refused(&["get", "gateways", "--api", &address], &[words, "51710"]);
        refused(&["export", "--api", &address], &[words]);
    }
}

#[test]
#[ignore = "needs openssl"]
fn keys_are_read_by_openssl_and_unusable_ones_are_named() {
    let (folder, testbed) = testbed();
    let openssl =
        |line: &str| dmux_lab::run(Command::new("openssl").args(line.split(' ')).current_dir(folder.path())).unwrap();
    testbed
        .run(&["ca", "controller", "--ca", &testbed.path("authority"), "--name", "g", "--out", &testbed.path("own")])
        .unwrap();
    openssl("pkey -in own/controller.key -aes256 -passout pass:secret -out passphrase.key");
    openssl("pkey -in own/controller.key -outform der -out der.key");
    openssl("genpkey -algorithm EC -pkeyopt ec_paramgen_curve:P-521 -out p521.key");
    for (key, words) in [("passphrase.key", "has a passphrase"), ("der.key", "in DER"), ("p521.key", "P-521")] {
        let [mut controller] = crate::support::controllers(1);
        let files = [("cert", "own/controller.crt"), ("key", key), ("ca", "own/ca.crt"), ("listen", "127.0.0.1:0")];
        crate::support::set_section(&mut controller, "api.remote", &files);
        let mut check = testbed.command(&["controller", "--check", &testbed.write_config(&controller).unwrap()]);
        let said = dmux_lab::outcome(&mut check).unwrap().text;
        assert!(said.contains(key) && said.contains(words), "{said}");
    }
}
