//! Names of commands and flags in earlier releases mean the same as the documented ones.

use std::path::Path;
use std::process::Command;

use dmux_host::namespace;

use crate::support::{Gateway, succeed};

/// Runs a command. Returns its exit status and its whole output.
fn outcome(mut command: Command, dir: &Path, line: &str) -> (Option<i32>, String) {
    command.args(line.split_whitespace()).current_dir(dir).env("DMUX_CONTEXTS", "contexts.toml");
    let outcome = dmux_lab::outcome(&mut command).unwrap();
    (outcome.code, outcome.text)
}

/// Checks that two forms of a command are accepted and have the same outcome.
fn same(dmux: impl Fn() -> Command, dir: &Path, more: &str, [earlier, documented]: [&str; 2]) {
    let [earlier, documented] =
        [earlier, documented].map(|line| (outcome(dmux(), dir, &format!("{line}{more}")), line));
    // 2 is the status of clap's errors.
    assert_ne!(documented.0.0, Some(2), "{documented:?}");
    assert_eq!(earlier.0, documented.0, "{}, {}", earlier.1, documented.1);
}

#[test]
fn earlier_names_work_at_a_controller() {
    let gateway = Gateway::start_access();
    let (dir, api) = (gateway.dir.path(), format!(" --api {}", gateway.api.address()));
    let dmux = || Command::new(env!("CARGO_BIN_EXE_dmux"));
    for line in [
        "access-link create lan --gateway 1 --capacity 10M",
        "metanet create 41 --name video --admit-up-to 5M",
        "metalink claim --gateway 1 --access-link lan --port 1 --mac 02:00:00:00:01:01 --metanet 41 --rate 1M --lease long",
        "group create 198.51.100.20:80/tcp --name web",
    ] {
        succeed(&format!("{line}{api}").split_whitespace().collect::<Vec<_>>());
    }
    let claim = "--gateway 1 --port 2 --mac 02:00:00:00:01:02 --rate 1M --lease long";
    for (earlier, documented) in [
        ("access-link put --gateway 1 --name lan --capacity 20M", "access-link create lan --gateway 1 --capacity 20M"),
        ("access-link set lan --gateway 1 --capacity 20M", "access-link create lan --gateway 1 --capacity 20M"),
        ("access-link remove --gateway 1 --name lan", "access-link remove lan --gateway 1"),
        ("access-link delete lan --gateway 1", "access-link remove lan --gateway 1"),
        ("metanet create --protocol 42 --name voice --by-operator", "metanet create 42 --name voice --by-owner"),
        (
            "metanet put --protocol 42 --provider 7 --name voice --by-operator",
            "metanet create 42:7 --name voice --by-owner",
        ),
        ("metanet set 42 --name voice --by-owner", "metanet create 42 --name voice --by-owner"),
        ("metanet delete --protocol 41", "metanet remove 41"),
        ("invite site", "invite gateway"),
        ("group set web --margin-ms 20 --within-ms 50", "group set web --margin 20ms --within 50ms"),
        (
            "config set --protocol 41 --policy weighted --margin-ms 5",
            "config set --protocol 41 --policy weighted --margin 5ms",
        ),
        (
            "metanet serve --protocol 41 --approve-up-to 1M --only 02:00:00:00:01:02",
            "metanet admit 41 --admit-up-to 1M --allow 02:00:00:00:01:02",
        ),
        (
            &format!("metalink claim {claim} --link lan --protocol 41"),
            &format!("metalink claim {claim} --access-link lan --metanet 41"),
        ),
        (
            &format!("metalink set {claim} --access-link lan --metanet 41"),
            &format!("metalink create {claim} --access-link lan --metanet 41"),
        ),
        ("metalink adjust --gateway 1 --mli 1 --rate 2M", "metalink adjust 1 --gateway 1 --rate 2M"),
        ("metalink renew --gateway 1 --mli 9", "metalink renew 9 --gateway 1"),
        ("metalink revoke --gateway 1 --mli 1", "metalink remove 1 --gateway 1"),
        ("metalink delete 1 --gateway 1", "metalink remove 1 --gateway 1"),
        ("group put 198.51.100.21:80/tcp --name new", "group create 198.51.100.21:80/tcp --name new"),
        ("group set 198.51.100.20:80/tcp --name old", "group create 198.51.100.20:80/tcp --name old"),
        ("group delete 198.51.100.20:80/tcp", "group remove 198.51.100.20:80/tcp"),
        (
            "group scope 198.51.100.20:80/tcp --clients 10.1.0.0/16 --delete",
            "group scope 198.51.100.20:80/tcp --clients 10.1.0.0/16 --remove",
        ),
        (
            "prefix put 203.0.113.0/24 --gateways 1 --registration 203.0.113.2",
            "prefix create 203.0.113.0/24 --gateways 1 --registration 203.0.113.2",
        ),
        (
            "prefix set 203.0.113.0/24 --gateways 1 --registration 203.0.113.2",
            "prefix create 203.0.113.0/24 --gateways 1 --registration 203.0.113.2",
        ),
        ("prefix delete 203.0.113.0/24", "prefix remove 203.0.113.0/24"),
        ("drain --router 203.0.113.1:4000 --protocol 41", "drain 203.0.113.1:4000 --protocol 41"),
        ("clear-penalty --router 203.0.113.1:4000 --protocol 41", "clear-penalty 203.0.113.1:4000 --protocol 41"),
        ("gateway hand-over --gateway 1 --to 2", "gateway hand-over 1 --to 2"),
        ("gateway remove --gateway 4", "gateway remove 4"),
        ("gateway delete 4", "gateway remove 4"),
        ("node delete 9", "node remove 9"),
        (
            "member --group 198.51.100.20:80/tcp --serve 203.0.113.1:80 --unchecked",
            "member --group 198.51.100.20:80/tcp --server 203.0.113.1:80 --no-health-check",
        ),
    ] {
        same(dmux, dir, &format!(" --dry-run{api}"), [earlier, documented]);
    }
    for (earlier, documented) in [
        ("get capacity -o json", "get access-links -o json"),
        ("config get --json", "config get -o json"),
        ("get groups --dry-run", "get groups"),
    ] {
        same(dmux, dir, &api, [earlier, documented]);
    }
}

#[test]
fn earlier_names_work_on_a_host() {
    let folder = tempfile::tempdir().unwrap();
    let dir = folder.path();
    std::fs::write(dir.join("file"), "").unwrap();
    // An empty network namespace, so that no command reaches anything.
    let isolated = || namespace::apart(env!("CARGO_BIN_EXE_dmux").as_ref());
    let site = "site new --name berlin --address 192.0.2.1 --interface absent --credentials .";
    let router = "--address 192.0.2.1 --provider 7 --credentials absent";
    let ipv6_router = format!("router {router} --protocol 41 --tun v6 --prefix 2001:db8:7::/48");
    for (earlier, documented) in [
        (
            "ca router --issuer . --address 192.0.2.1 --name r --out r",
            "ca router --ca . --address 192.0.2.1 --name r --out r",
        ),
        ("endpoint --interface absent --certificate a --key b", "endpoint --interface absent --cert a --key b"),
        (&format!("{site} --member 1=192.0.2.9:1"), &format!("{site} --controller 1=192.0.2.9:1")),
        (
            "context put berlin --api berlin:1 --credentials absent",
            "context create berlin --api berlin:1 --credentials absent",
        ),
        (
            "context set berlin --api berlin:1 --credentials absent",
            "context create berlin --api berlin:1 --credentials absent",
        ),
        ("context delete berlin", "context remove berlin"),
        (&format!("{site} --authority absent"), &format!("{site} --ca-cert absent")),
        ("client --encrypt require --authority absent", "client --encrypt require --ca-cert absent"),
        (&format!("frm {router}"), &format!("multicast-router {router}")),
        (
            &format!("{ipv6_router} --peer auto --only-encrypted-peers"),
            &format!("{ipv6_router} --neighbour auto --only-encrypted-neighbours"),
        ),
        ("lab --json --keep .", "lab -o json --keep ."),
        (
            "ping --protocol 41 --client 127.0.0.1 --service 127.0.0.1 --via 127.0.0.1:1",
            "ping --protocol 41 --client 127.0.0.1 --service 127.0.0.1 --explain 127.0.0.1:1",
        ),
    ] {
        same(isolated, dir, "", [earlier, documented]);
    }
}

/// `--dry-run` is in the help of the commands that it works with.
#[test]
fn only_commands_that_change_the_cluster_show_a_dry_run() {
    for (command, shows) in [
        ("access-link create", true),
        ("config set", true),
        ("drain", true),
        ("gateway hand-over", true),
        ("group create", true),
        ("revoke", true),
        ("config get", false),
        ("explain", false),
        ("gateway remove", false),
        ("get", false),
        ("group discover", false),
        ("member", false),
        ("metanet admit", false),
        ("node remove", false),
        ("switch validate", false),
        ("watch", false),
    ] {
        let help = succeed(&command.split(' ').chain(["--help"]).collect::<Vec<_>>());
        assert_eq!(help.contains("--dry-run"), shows, "{command}: {help}");
    }
}
