//! `dmux apply` and `dmux export`, with the commands and the example of docs/guide/settings.md.

use std::fs;
use std::process::Command;

use crate::support::{Api, DMUX, Gateway, controllers, manual, refused, run_at, testbed, wait};

const PAGE: &str = "guide/settings.md";

/// The first block of the page with this start.
fn block(start: &str) -> &'static str {
    manual(PAGE).split(start).nth(1).and_then(|rest| rest.split("```").next()).expect("a block")
}

#[test]
fn the_example_is_applied_once_and_exported_to_another_cluster() {
    let start = || {
        let (folder, testbed) = testbed();
        let mut all = controllers::<2>(2);
        let mut processes = Vec::new();
        for (controller, name) in all.iter_mut().zip(["berlin", "paris"]) {
            controller.set("gateway.name", name);
            processes.push(testbed.start_controller(controller, &["--bootstrap"]).unwrap());
        }
        let api = all[0].api.to_string();
        wait("both are gateways", || Api::new(all[0].api).gateways().filter(|gateways| gateways.len() == 2));
        // Drains need the newest format.
        wait("the format has risen", || testbed.run(&["gateway", "undrain", "paris", "--api", &api]).ok());
        (processes, api, folder)
    };
    let (_processes, api, folder) = start();
    let file = folder.path().join("example.toml");
    fs::write(&file, block("```toml\n")).unwrap();
    let apply = |more: &str| run_at(&api, &format!("apply -f {} {more}", folder.path().join("example.toml").display()));
    let tried = apply("--dry-run");
    assert!(
        tried.contains("group 198.51.100.20:80/tcp: new: affinity no") && tried.ends_with("would be made\n"),
        "{tried}"
    );
    assert_eq!(run_at(&api, "export").lines().count(), 1);
    assert_eq!(apply("").replace("are made", "would be made"), tried);
    assert_eq!(apply(""), "nothing to change\n");
    assert!(run_at(&api, "get groups -o wide").contains("weighted within 20 ms"));
    assert!(run_at(&api, "get changes").contains("Apply"));

    let commands = format!("set -e; dmux() {{ '{DMUX}' \"$@\"; }}\n{}", block("```\n"));
    let ran =
        Command::new("sh").args(["-c", &commands]).current_dir(folder.path()).env("DMUX_API", &api).output().unwrap();
    assert_eq!(String::from_utf8_lossy(&ran.stdout), "nothing to change\n".repeat(3), "{ran:?}");

    let (_others, other, _folder) = start();
    run_at(&other, &format!("apply -f {}", folder.path().join("settings.toml").display()));
    assert_eq!(run_at(&other, "export"), run_at(&api, "export"));
}

#[test]
#[ignore = "check"]
fn a_fault_in_one_file_of_a_directory_changes_nothing() {
    let mut gateway = Gateway::start_cluster_access();
    let dir = gateway.dir.path().join("settings");
    fs::create_dir(&dir).unwrap();
    let api = gateway.api.address().to_string();
    let apply = ["apply", "--prune", "-f", dir.to_str().unwrap(), "--api", &api];
    refused(&apply, &["no *.toml file"]);
    // As an editor of Windows saves it.
    let groups = crate::status::groups(2).replace('\n', "\r\n");
    fs::write(
        dir.join("a.toml"),
        [0xfeff].into_iter().chain(groups.encode_utf16()).flat_map(u16::to_le_bytes).collect::<Vec<_>>(),
    )
    .unwrap();
    fs::write(dir.join("b.toml"), "\n[[scopes]]\ngroup = 'g0'\nclients = '10.0.0.0/8'\nto = 'g0'\n").unwrap();
    refused(&apply, &["b.toml, line 3: ", "Nothing is changed"]);
    assert_eq!(gateway.run("export").lines().count(), 1);
    refused(&["apply", "--prune", "-f", "/dev/null", "--api", "127.0.0.1:1"], &["is empty"]);
    refused(&["apply", "-f", "/dev/zero", "--api", &api], &["/dev/zero", "more than"]);

    fs::remove_file(dir.join("b.toml")).unwrap();
    assert!(crate::support::succeed(&apply).ends_with("2 changes are made\n"));
    gateway.others.iter_mut().for_each(|(other, _)| other.kill());
    gateway.api.finds("no-quorum", "");
    refused(&apply, &["no quorum", "nothing is changed"]);
    assert_eq!(gateway.run("export").matches("[[groups]]").count(), 2);
}
