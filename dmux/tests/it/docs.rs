//! Examples and links in the documentation work.

use std::path::{Path, PathBuf};

use dmux_controller::config::ConfigFile;

use crate::support::{manual, succeed};

const MANUAL: [&str; 4] = ["docs", "docs/guide", "docs/reference", "docs/internals"];

/// The path of a page, and its examples in TOML.
fn toml_examples(page: &str) -> (PathBuf, Vec<String>) {
    let path = root().join("docs").join(page);
    let text = std::fs::read_to_string(&path).expect("the page");
    let examples = text.split("```toml\n").skip(1).filter_map(|rest| Some(rest.split("```").next()?.to_owned()));
    (path, examples.collect())
}

#[test]
fn the_examples_of_a_configuration_can_be_loaded() {
    let (path, examples) = toml_examples("reference/configuration.md");
    let [whole] = &examples[..] else { panic!("say here what the other one is") };
    let config = ConfigFile::parse(whole, &path).expect("the example");
    assert_eq!((config.gateway.name.as_str(), config.site.access_links.len()), ("berlin", 1));

    // All keys of the last section are in the other page, the optional ones as comments.
    let (before, _) = whole.split_once("[announce]").expect("a section");
    let (_, examples) = toml_examples("guide/routing.md");
    let section = examples[0].replace("\n#", "\n").replace("via = \"kernel\"", "via = \"bgp\"");
    let config = ConfigFile::parse(&format!("{before}{section}"), &path).expect("the example of an announcement");
    assert_eq!(config.routing.announce.map(|announce| announce.standby), Some(true));
}

#[test]
fn the_reference_of_commands_is_current() {
    let current = succeed(&["manual", "--markdown"]);
    assert!(manual("reference/commands.md") == current, "docs/reference/commands.md is stale; run `make commands`");
}

/// The anchor of a heading, as GitHub generates it.
fn anchor(heading: &str) -> String {
    let text = heading.trim_start_matches('#').trim().to_lowercase();
    let kept = text.chars().filter(|c| c.is_alphanumeric() || " -_".contains(*c));
    kept.map(|c| if c == ' ' { '-' } else { c }).collect()
}

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..")
}

/// The pages in these folders of the repository.
fn pages(folders: &[&str]) -> Vec<PathBuf> {
    let files = folders.iter().flat_map(|folder| std::fs::read_dir(root().join(folder)).expect("a folder"));
    files
        .map(|file| file.expect("a file").path())
        .filter(|file| file.extension().is_some_and(|end| end == "md"))
        .collect()
}

#[test]
fn the_index_of_the_manual_has_every_page() {
    let docs = root().join("docs");
    let index = std::fs::read_to_string(docs.join("README.md")).expect("the index");
    for page in pages(&MANUAL) {
        let name = page.strip_prefix(&docs).expect("in the manual").to_string_lossy();
        assert!(name == "README.md" || index.contains(&format!("]({name})")), "the index lacks {name}");
    }
}

#[test]
fn links_between_pages_lead_to_a_file_and_a_heading() {
    let mut links = 0;
    for page in pages(&MANUAL).into_iter().chain(pages(&[".", "p4src", "raft-store"])) {
        let text = std::fs::read_to_string(&page).expect("a page");
        let targets = text.split("](").skip(1).filter_map(|rest| rest.split_once(')'));
        for target in targets.map(|(target, _)| target).filter(|target| !target.contains("://")) {
            let (file, heading) = target.split_once('#').unwrap_or((target, ""));
            let file = if file.is_empty() { page.clone() } else { page.with_file_name(file) };
            assert!(file.exists(), "{}: {target}", page.display());
            let has = |text: String| text.lines().any(|line| line.starts_with('#') && anchor(line) == heading);
            assert!(
                heading.is_empty() || std::fs::read_to_string(&file).is_ok_and(has),
                "{}: {target}",
                page.display()
            );
            links += 1;
        }
    }
    assert!(links > 50, "{links} links are all that was found");
}
