//! Allowed dependencies between crates, and no cycles between the modules of a crate.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::process::Command;

use serde_json::Value;

/// Each crate with the workspace crates that it may use. `dmux` and `dmux-bench` may use all, and all may
/// use `dmux-mechanisms`.
const ALLOWED: &[(&str, &[&str])] = &[
    ("dmux-wire", &[]),
    ("dmux-raft-store", &["dmux-tls"]),
    ("dmux-p4rt", &[]),
    ("dmux-metrics", &[]),
    ("dmux-tls", &[]),
    ("dmux-kernel", &[]),
    ("dmux-mechanisms", &[]),
    ("dmux-api", &[]),
    ("dmux-tables", &["dmux-p4rt", "dmux-wire"]),
    ("dmux-softswitch-pipeline", &["dmux-wire"]),
    (
        "dmux-softswitch",
        &["dmux-kernel", "dmux-lab", "dmux-metrics", "dmux-p4rt", "dmux-softswitch-pipeline", "dmux-tls", "dmux-wire"],
    ),
    ("dmux-controller-routing", &["dmux-wire"]),
    ("dmux-controller-core", &["dmux-controller-routing", "dmux-p4rt", "dmux-tables", "dmux-wire"]),
    (
        "dmux-controller",
        &[
            "dmux-api",
            "dmux-controller-core",
            "dmux-kernel",
            "dmux-raft-store",
            "dmux-tables",
            "dmux-metrics",
            "dmux-p4rt",
            "dmux-tls",
            "dmux-wire",
        ],
    ),
    ("dmux-metanet", &[]),
    ("dmux-kit", &[]),
    ("dmux-overlay", &["dmux-kit"]),
    ("dmux-frm", &["dmux-kernel", "dmux-kit", "dmux-overlay", "dmux-wire"]),
    ("dmux-i3", &["dmux-kit", "dmux-overlay", "dmux-tls", "dmux-wire"]),
    ("dmux-host", &["dmux-kernel", "dmux-kit", "dmux-lab", "dmux-metanet", "dmux-tls", "dmux-wire"]),
    ("dmux-lab", &["dmux-controller", "dmux-host", "dmux-wire"]),
    ("dmux-mdp", &["dmux-host", "dmux-kit", "dmux-lab", "dmux-metanet", "dmux-wire"]),
    ("dmux-simtest", &["dmux-controller", "dmux-host", "dmux-p4rt", "dmux-raft-store", "dmux-tables", "dmux-wire"]),
    ("dmux-conformance", &["dmux-controller-core", "dmux-softswitch", "dmux-tables", "dmux-p4rt", "dmux-wire"]),
];
const FREE: &[&str] = &["dmux", "dmux-bench"];

/// Crates without IO, and libraries that would give them some.
const PURE: &[&str] = &["dmux-controller-core", "dmux-controller-routing", "dmux-mechanisms", "dmux-wire"];
const WITH_IO: &[&str] = &["libc", "rand", "rustix", "socket2", "tokio", "tonic"];

/// The crates of the workspace, as `cargo metadata` describes them.
fn packages() -> Vec<Value> {
    let output = Command::new(env!("CARGO"))
        .args(["metadata", "--no-deps", "--offline", "--format-version", "1"])
        .current_dir(env!("CARGO_MANIFEST_DIR"))
        .output()
        .expect("cargo metadata runs");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let metadata: Value = serde_json::from_slice(&output.stdout).expect("cargo metadata prints JSON");
    metadata["packages"].as_array().expect("packages").clone()
}

#[test]
fn crates_have_only_allowed_dependencies() {
    let packages = &packages();
    let ours: BTreeSet<&str> = packages.iter().filter_map(|p| p["name"].as_str()).collect();
    let allowed: BTreeMap<&str, &[&str]> = ALLOWED.iter().copied().collect();

    let mut seen = 0;
    for package in packages {
        let name = package["name"].as_str().expect("name");
        if FREE.contains(&name) {
            continue;
        }
        let may = allowed.get(name).unwrap_or_else(|| panic!("{name} is new: say here what it may depend on"));
        // Including development dependencies.
        for dependency in package["dependencies"].as_array().expect("dependencies") {
            let on = dependency["name"].as_str().expect("name");
            assert!(!(PURE.contains(&name) && WITH_IO.contains(&on)), "{name} has no IO, and depends on {on}");
            if ours.contains(on) && on != "dmux-mechanisms" {
                assert!(may.contains(&on), "{name} depends on {on}; it may depend on {may:?} only");
                seen += 1;
            }
        }
    }
    assert!(seen >= 6, "only {seen} edges seen: is the metadata read rightly?");
}

/// The modules in a folder, each with those that it uses outside of its tests. `parent` is their way to name the
/// folder: `crate::` or `super::`.
fn modules(src: &Path, parent: &str) -> BTreeMap<String, BTreeSet<String>> {
    let mut uses: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
    let mut folders = vec![src.to_owned()];
    while let Some(folder) = folders.pop() {
        for entry in std::fs::read_dir(&folder).expect("a folder") {
            let path = entry.expect("a file").path();
            let name = path.file_stem().and_then(|name| name.to_str()).expect("a name").to_owned();
            if path.is_dir() && name != "tests" {
                folders.push(path);
            } else if path.extension().is_some_and(|e| e == "rs") && !["tests", "lib", "main"].contains(&&*name) {
                let top = path.strip_prefix(src).expect("below it").components().next().expect("a part");
                let top = top.as_os_str().to_str().expect("UTF-8").trim_end_matches(".rs").to_owned();
                let text = std::fs::read_to_string(&path).expect("a source file");
                let text = text.split("#[cfg(test)]\nmod tests {").next().unwrap_or_default();
                let code =
                    text.lines().filter(|line| !line.trim_start().starts_with("//")).collect::<Vec<_>>().join(" ");
                let found = uses.entry(top).or_default();
                for used in code.split(parent).skip(1) {
                    let (list, alone) = (used.strip_prefix('{'), used);
                    let names =
                        list.and_then(|list| list.split('}').next()).map_or(vec![alone], |l| l.split(',').collect());
                    found.extend(names.iter().map(|name| {
                        name.trim()
                            .split(|c: char| !c.is_alphanumeric() && c != '_')
                            .next()
                            .unwrap_or_default()
                            .to_owned()
                    }));
                }
            }
        }
    }
    uses
}

/// Repeatedly removes modules without remaining dependencies. The rest are in cycles, or depend on one.
fn entangled(mut uses: BTreeMap<String, BTreeSet<String>>) -> BTreeSet<String> {
    loop {
        let left: BTreeSet<_> = uses.keys().cloned().collect();
        let used: BTreeSet<_> =
            uses.iter().flat_map(|(own, used)| used.iter().filter(move |used| *used != own)).cloned().collect();
        uses.retain(|own, needs| used.contains(own) && needs.iter().any(|other| other != own && left.contains(other)));
        if uses.len() == left.len() {
            return left;
        }
    }
}

#[test]
fn modules_have_no_cyclic_dependencies() {
    let packages = packages();
    assert!(packages.len() >= 13, "only {} crates seen", packages.len());
    for package in &packages {
        let src = Path::new(package["manifest_path"].as_str().expect("a path")).with_file_name("src");
        let mut modules = modules(&src, "crate::");
        // It only has earlier names of items, which their modules re-export.
        modules.remove("compat");
        let found = entangled(modules);
        assert!(found.is_empty(), "{}: {found:?}", src.display());
    }
    for folder in ["api", "actor"] {
        let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("../controller/src").join(folder);
        let modules = modules(&folder, "super::");
        assert!(modules.values().filter(|uses| !uses.is_empty()).count() > 10, "{modules:?}");
        let found = entangled(modules);
        assert!(found.is_empty(), "{}: {found:?}", folder.display());
    }
    let needs = |own: &str, others: &[&str]| (own.to_owned(), others.iter().map(|&other| other.to_owned()).collect());
    let circle = [needs("a", &["b"]), needs("b", &["c"]), needs("c", &["b", "d"]), needs("d", &[])];
    assert_eq!(entangled(circle.into()), ["b".to_owned(), "c".to_owned()].into());
}
