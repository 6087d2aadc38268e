//! Allowed dependencies between crates, and no cycles between the modules of a crate.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::process::Command;

use serde_json::Value;

/// Each crate with the workspace crates that it may use. See also [`FREE`] and [`FOR_ALL`].
const ALLOWED: &[(&str, &[&str])] = &[
    ("dmux-wire", &[]),
    ("dmux-raft-store", &["dmux-kernel", "dmux-tls"]),
    ("dmux-p4rt", &[]),
    ("dmux-metrics", &[]),
    ("dmux-tls", &[]),
    ("dmux-kernel", &[]),
    ("dmux-mechanisms", &[]),
    ("dmux-api", &[]),
    ("dmux-tables", &["dmux-p4rt", "dmux-wire"]),
    ("dmux-softswitch-pipeline", &["dmux-kernel", "dmux-wire"]),
    (
        "dmux-softswitch",
        &["dmux-kernel", "dmux-lab", "dmux-metrics", "dmux-p4rt", "dmux-softswitch-pipeline", "dmux-tls", "dmux-wire"],
    ),
    ("dmux-tofino-adapter", &["dmux-p4rt", "dmux-softswitch", "dmux-tls"]),
    ("dmux-tofino-testing", &["dmux-host-access", "dmux-lab", "dmux-lab-hosts", "dmux-p4rt", "dmux-tofino-adapter"]),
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
    ("dmux-nftables", &["dmux-kernel", "dmux-wire"]),
    ("dmux-netdev", &["dmux-kernel", "dmux-lab", "dmux-wire"]),
    ("dmux-host-base", &["dmux-kernel", "dmux-kit", "dmux-netdev", "dmux-wire"]),
    ("dmux-host-access", &["dmux-host-base", "dmux-kernel", "dmux-lab", "dmux-lab-hosts", "dmux-netdev", "dmux-wire"]),
    ("dmux-host-encryption", &["dmux-host-base", "dmux-tls", "dmux-wire"]),
    ("dmux-host-agent", BELOW_DAEMONS),
    ("dmux-host-client", BELOW_DAEMONS),
    ("dmux-host-endpoint", BELOW_DAEMONS),
    ("dmux-host-member", BELOW_DAEMONS),
    ("dmux-host-router", BELOW_DAEMONS),
    (
        "dmux-host",
        &[
            "dmux-host-access",
            "dmux-host-agent",
            "dmux-host-base",
            "dmux-host-client",
            "dmux-host-encryption",
            "dmux-host-endpoint",
            "dmux-host-member",
            "dmux-host-router",
            "dmux-kernel",
            "dmux-lab-hosts",
            "dmux-netdev",
            "dmux-wire",
        ],
    ),
    ("dmux-lab-hosts", &["dmux-host-endpoint", "dmux-metanet", "dmux-wire"]),
    ("dmux-lab", &["dmux-controller-core", "dmux-host-base", "dmux-kernel", "dmux-lab-hosts", "dmux-wire"]),
    ("dmux-tiers", &[]),
    ("dmux-workspace-hack", &[]),
    ("dmux-mdp", &["dmux-host", "dmux-kit", "dmux-lab", "dmux-metanet", "dmux-wire"]),
    ("dmux-simtest", &["dmux-controller", "dmux-host", "dmux-p4rt", "dmux-raft-store", "dmux-tables", "dmux-wire"]),
    (
        "dmux-conformance",
        &[
            "dmux-controller-core",
            "dmux-softswitch",
            "dmux-softswitch-pipeline",
            "dmux-tables",
            "dmux-p4rt",
            "dmux-wire",
        ],
    ),
];
/// What the crate of a host's daemon may use. None may use that of another daemon.
const BELOW_DAEMONS: &[&str] = &[
    "dmux-host-access",
    "dmux-host-base",
    "dmux-host-encryption",
    "dmux-kernel",
    "dmux-kit",
    "dmux-lab",
    "dmux-lab-hosts",
    "dmux-metanet",
    "dmux-netdev",
    "dmux-nftables",
    "dmux-overlay",
    "dmux-tls",
    "dmux-wire",
];
/// The crates that may use all libraries.
const FREE: &[&str] = &["dmux", "dmux-bench", "dmux-cli", "dmux-daemons", "dmux-lab-scenarios", "dmux-machines"];
/// The crates that all others may use.
const FOR_ALL: &[&str] = &["dmux-mechanisms", "dmux-tiers", HACK];
const HACK: &str = "dmux-workspace-hack";
/// The crates for tests and labs.
const FOR_TESTS: &[&str] = &["dmux-lab", "dmux-tiers", "dmux-tofino-testing", HACK];
/// The only crates that may depend on those outside their tests.
const TEST_TOOLS: &[&str] = &["dmux-bench", "dmux-lab-scenarios", "dmux-tofino-testing"];

/// Crates without IO, and libraries that would give them some.
const PURE: &[&str] = &["dmux-controller-core", "dmux-controller-routing", "dmux-mechanisms", "dmux-wire"];
const WITH_IO: &[&str] = &["libc", "rand", "rustix", "socket2", "tokio", "tonic"];

/// Folders that only sort the modules of `dmux-cli`, and of the controller.
const COMMAND_GROUPS: &[&str] = &["set_up", "look", "change"];
const SUBJECTS: &[&str] = &["api", "actor", "routers", "groups", "access", "cluster", "site"];
const LABS: &[&str] = &["anycast", "disaster", "federation", "hosts", "internet", "metalinks", "protocol", "steps"];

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
            if ours.contains(on) && !FOR_ALL.contains(&on) {
                assert!(may.contains(&on), "{name} depends on {on}; it may depend on {may:?} only");
                seen += 1;
            }
        }
    }
    assert!(seen >= 6, "only {seen} edges seen: is the metadata read rightly?");
}

/// A dependency, as a manifest declares it.
#[derive(Debug, serde::Deserialize)]
struct Dependency {
    name: String,
    /// "dev", "build", or none for an ordinary dependency.
    kind: Option<String>,
    features: BTreeSet<String>,
    /// The directory of a crate of this workspace.
    path: Option<String>,
}

impl Dependency {
    fn is_for_tests(&self) -> bool {
        self.kind.as_deref() == Some("dev")
    }

    fn is_for_build_script(&self) -> bool {
        self.kind.as_deref() == Some("build")
    }

    /// Whether this declaration enables all that `other` does. Cargo keeps the features of build scripts apart.
    fn covers(&self, other: &Self) -> bool {
        let is_same_build = self.name == other.name && self.is_for_build_script() == other.is_for_build_script();
        is_same_build && self.features.is_superset(&other.features)
    }
}

/// The dependencies of each crate of the workspace, by the crate's name.
fn declared_dependencies() -> BTreeMap<String, Vec<Dependency>> {
    let mut declared = BTreeMap::new();
    for package in packages() {
        let name = package["name"].as_str().expect("name").to_owned();
        declared.insert(name, serde_json::from_value(package["dependencies"].clone()).expect("dependencies"));
    }
    declared
}

#[test]
fn production_code_does_not_use_the_crates_for_tests() {
    let mut declared = declared_dependencies();
    declared.retain(|name, _| !TEST_TOOLS.contains(&name.as_str()));

    for (name, dependencies) in declared {
        for on in dependencies.iter().filter(|on| FOR_TESTS.contains(&on.name.as_str())) {
            assert!(on.is_for_tests(), "{name} uses {} outside its tests", on.name);
        }
    }
}

#[test]
fn the_tests_of_each_crate_get_the_features_of_the_whole_workspace() {
    let mut declared = declared_dependencies();
    let hack = declared.remove(HACK).expect("the crate");

    for (name, dependencies) in declared {
        let has_hack = dependencies.iter().any(|on| on.name == HACK);
        assert!(has_hack || dependencies.is_empty(), "{name}: add {HACK} to its [dev-dependencies]");

        for library in dependencies.iter().filter(|on| on.path.is_none()) {
            let is_covered = hack.iter().any(|listed| listed.covers(library));
            assert!(is_covered, "{name} has {library:?}: add it to testing/workspace-hack/Cargo.toml");
        }
    }
}

#[test]
fn only_two_libraries_build_netlink_messages() {
    let mut declared = declared_dependencies();
    declared.retain(|name, on| name != HACK && on.iter().any(|on| on.name.starts_with("netlink-packet-")));

    assert_eq!(declared.keys().collect::<Vec<_>>(), ["dmux-kernel", "dmux-nftables"]);
}

/// The files below a folder, without tests, as the path of their module and their code.
fn sources(folder: &Path, module: &[String]) -> Vec<(Vec<String>, String)> {
    let mut found = Vec::new();
    for entry in std::fs::read_dir(folder).expect("a folder") {
        let path = entry.expect("a file").path();
        let mut module = module.to_vec();
        match path.file_stem().and_then(|name| name.to_str()).expect("a name") {
            // `compat` only has earlier names of items, which their modules re-export.
            "tests" | "lib" | "main" | "compat" => continue,
            "mod" => {}
            name => module.push(name.to_owned()),
        }

        if path.is_dir() {
            found.extend(sources(&path, &module));
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            let text = std::fs::read_to_string(&path).expect("a source file");
            let text = text.split("#[cfg(test)]\nmod tests {").next().unwrap_or_default();
            found.push((module, text.lines().filter(|line| !line.trim_start().starts_with("//")).collect()));
        }
    }
    found
}

/// The paths in a module's code that begin with `crate` or `super`, from the crate's root.
fn used_paths(module: &[String], code: &str) -> Vec<String> {
    let mut paths = Vec::new();
    for (start, word) in code.match_indices("crate::").chain(code.match_indices("super::")) {
        if code[..start].ends_with(':') {
            continue;
        }
        let rest = code[start..].trim_start_matches(|c: char| c.is_alphanumeric() || "_:".contains(c));
        let path = &code[start..code.len() - rest.len()];
        let depth = if word == "crate::" { 0 } else { module.len().saturating_sub(path.matches(word).count()) };
        let path = [&module[..depth], &[path.replace(word, "")]].concat().join("::");

        let list = rest.strip_prefix('{').and_then(|list| list.split('}').next()).unwrap_or_default();
        paths.extend(list.split(',').map(|name| format!("{path}{}", name.trim())));
    }
    paths
}

/// The modules of a crate, each with those that it uses. Those in `folders` count one by one.
fn modules(src: &Path, folders: &[&str]) -> BTreeMap<String, BTreeSet<String>> {
    let mut uses: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
    for (module, code) in sources(src, &[]) {
        let used = uses.entry(counted_as(&module.join("::"), folders)).or_default();
        used.extend(used_paths(&module, &code).iter().map(|path| counted_as(path, folders)));
    }
    uses
}

/// A path up to its first part that is none of these folders.
fn counted_as(path: &str, folders: &[&str]) -> String {
    let depth = path.split("::").take_while(|part| folders.contains(part)).count();
    path.split("::").take(depth + 1).collect::<Vec<_>>().join("::")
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
    // A compiled program contains its hot paths and machine code, which are made from it.
    for package in packages.iter().filter(|package| package["name"] != "dmux-softswitch-pipeline") {
        let src = Path::new(package["manifest_path"].as_str().expect("a path")).with_file_name("src");
        let found = entangled(modules(&src, if package["name"] == "dmux-cli" { COMMAND_GROUPS } else { &[] }));
        assert!(found.is_empty(), "{}: {found:?}", src.display());
    }

    let controller = modules(Path::new(concat!(env!("CARGO_MANIFEST_DIR"), "/../controller/src")), SUBJECTS);
    assert!(controller["actor::access::lending"].contains("actor::access::attachment"), "{controller:?}");
    assert_eq!(entangled(controller), BTreeSet::new());

    let needs = |own: &str, others: &[&str]| (own.to_owned(), others.iter().map(|&other| other.to_owned()).collect());
    let circle = [needs("a", &["b"]), needs("b", &["c"]), needs("c", &["b", "d"]), needs("d", &[])];
    assert_eq!(entangled(circle.into()), ["b".to_owned(), "c".to_owned()].into());
}

#[test]
fn labs_do_not_import_each_other() {
    let modules = modules(Path::new(concat!(env!("CARGO_MANIFEST_DIR"), "/lab/scenarios/src")), &[]);
    let labs: BTreeSet<_> = LABS.iter().map(|&lab| lab.to_owned()).collect();
    for lab in &labs {
        assert_eq!(modules[lab].intersection(&labs).find(|other| *other != lab), None, "{lab}");
    }
}
