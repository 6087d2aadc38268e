//! Command lines of the manual's pages, and other programs that tests need beside dmux.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use super::DMUX;

/// A value of PATH with which a shell finds the program under test as `dmux`.
pub fn path_with_dmux() -> String {
    let folder = Path::new(DMUX).parent().unwrap();
    format!("{}:{}", folder.display(), std::env::var("PATH").unwrap())
}

/// Splits a command into its words. A text in double quotes is one word.
pub fn words(command: &str) -> Vec<String> {
    let mut words = Vec::new();
    for (index, part) in command.split('"').enumerate() {
        let is_quoted = index % 2 == 1;
        if is_quoted {
            words.push(part.to_owned());
        } else {
            words.extend(part.split_whitespace().map(str::to_owned));
        }
    }
    words
}

/// Compiles C code to a library for LD_PRELOAD in a folder. Returns the library's path.
pub fn preload_library(dir: &Path, code: &str) -> PathBuf {
    let source = dir.join("preload.c");
    let library = dir.join("preload.so");
    fs::write(&source, code).expect("written");

    // Rust links with `cc`, so it is installed.
    dmux_lab::run(Command::new("cc").args(["-shared", "-fPIC", "-o"]).args([&library, &source]).arg("-ldl")).unwrap();
    library
}
