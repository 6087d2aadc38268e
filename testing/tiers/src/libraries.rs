//! Finds the shared libraries that cargo has built with a test. Cargo has no variable for them, as it has for binaries.

use std::path::PathBuf;
use std::{env, fs};

/// The folder with the newest build of a package's shared library.
///
/// # Panics
/// If the package has none, or is no dependency of the test.
pub fn folder_of_shared_library(package: &str) -> PathBuf {
    // Each result of the compiler is in build/PACKAGE/HASH/out/.
    let test = env::current_exe().expect("the test has a path");
    let builds = test.ancestors().nth(4).expect("cargo has built the test").join(package);
    let name = format!("lib{}.so", package.replace('-', "_"));

    let folders = fs::read_dir(&builds).into_iter().flatten().flatten().map(|build| build.path().join("out"));
    let dated = folders.filter_map(|folder| Some((folder.join(&name).metadata().ok()?.modified().ok()?, folder)));
    let (_, newest) = dated.max().unwrap_or_else(|| panic!("{} has no {name}", builds.display()));
    newest
}
