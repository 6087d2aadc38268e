//! `--pcap DIR` with a space, as in scripts for BMv2.

use std::ffi::{OsStr, OsString};
use std::path::Path;

const FLAG: &str = "--pcap";

/// Joins `--pcap DIR` to `--pcap=DIR`. The directory is optional, so the next argument can also be the program.
pub fn spaced_pcap(arguments: impl IntoIterator<Item = OsString>) -> Vec<OsString> {
    let mut joined: Vec<OsString> = Vec::new();
    for argument in arguments {
        let is_switch = joined.get(1).is_some_and(|command| command == "switch");
        match joined.last_mut() {
            Some(flag) if is_switch && flag == FLAG && is_folder(&argument) => {
                flag.push("=");
                flag.push(argument);
            }
            _ => joined.push(argument),
        }
    }
    joined
}

/// Whether an argument names a directory, existing or not.
fn is_folder(argument: &OsStr) -> bool {
    let path = Path::new(argument);
    let is_flag = argument.as_encoded_bytes().starts_with(b"-");
    path.is_dir() || !(is_flag || path.is_file() || path.extension() == Some(OsStr::new("json")))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn joined(line: &str) -> String {
        let arguments = spaced_pcap(line.split(' ').map(OsString::from));
        arguments.iter().map(|a| a.to_str().unwrap()).collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn a_folder_belongs_to_the_flag_and_a_program_does_not() {
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path().to_str().unwrap();
        let odd = format!("{dir}/v1.json");
        std::fs::create_dir(&odd).unwrap();
        let program = format!("{dir}/program");
        std::fs::write(&program, "").unwrap();
        for (line, expected) in [
            (format!("dmux switch --pcap {dir} a.json"), format!("dmux switch --pcap={dir} a.json")),
            (format!("dmux switch --pcap {dir}/none"), format!("dmux switch --pcap={dir}/none")),
            (format!("dmux switch a.json --pcap {odd}"), format!("dmux switch a.json --pcap={odd}")),
        ] {
            assert_eq!(joined(&line), expected);
        }
        for line in [
            "dmux switch --pcap a.json",
            &format!("dmux switch --pcap {program}"),
            "dmux switch --pcap -i 1@veth0",
            "dmux switch --pcap=/tmp /tmp",
            "dmux switch --pcap",
            &format!("dmux lab --pcap {dir}"),
        ] {
            assert_eq!(joined(line), line);
        }
    }
}
