//! The command line of BMv2's `simple_switch_grpc`, for scripts that start the embedded switch in its place.

use std::ffi::OsString;
use std::path::Path;

use super::BMV2;

use dmux_cli::output::print_warning;

/// BMv2's defaults. It has no CPU port unless one is given, and no program can send to this one.
const DEFAULTS: [(&str, &str); 3] =
    [("--device-id", "0"), ("--grpc-server-addr", "0.0.0.0:9559"), ("--cpu-port", "65535")];
/// Flags without a meaning here: those with a value, and those without.
const IGNORED_OPTIONS: [&str; 10] = [
    "--thrift-port",
    "--nanolog",
    "--notifications-addr",
    "--debugger-addr",
    "--max-port-count",
    "--log-file-max-size",
    "--log-file-max-files",
    "--max-mc-groups",
    "--max-l1-entries",
    "--max-l2-entries",
];
const IGNORED_FLAGS: [&str; 3] = ["--debugger", "--enable-swap", "--disable-swap"];
const TLS: &str = "--grpc-server-ssl";
const CLIENT_AUTHENTICATION: &str = "--grpc-server-with-client-auth";
/// Options of TLS: BMv2's name, the name here, and the flags without which BMv2 does not use it.
const TLS_OPTIONS: [(&str, &str, &[&str]); 3] = [
    ("--grpc-server-cert", "--tls-cert", &[TLS]),
    ("--grpc-server-key", "--tls-key", &[TLS]),
    ("--grpc-server-cacert", "--tls-ca", &[TLS, CLIENT_AUTHENTICATION]),
];

/// Translates a command line of BMv2 to one of `dmux switch`. Any other one stays.
pub fn from_bmv2(arguments: Vec<OsString>) -> Vec<OsString> {
    let Some(given) = bmv2_part(&arguments) else { return arguments };
    if given.iter().any(|argument| argument == "-v" || argument == "--version") {
        return ["dmux", "--version"].map(OsString::from).into();
    }
    let (translated, ignored) = translate(given);
    if !ignored.is_empty() {
        print_warning(format_args!("warning: the embedded switch has no use for {}", ignored.join(", ")));
    }
    translated
}

/// The arguments of a process with BMv2's name, or of `dmux switch` with BMv2's `--` before further flags.
fn bmv2_part(arguments: &[OsString]) -> Option<&[OsString]> {
    let (program, rest) = arguments.split_first()?;
    if Path::new(program).file_name() == Some(BMV2.as_ref()) {
        return Some(rest);
    }
    let (command, rest) = rest.split_first()?;
    let has_separator = rest.windows(2).any(|pair| pair[0] == "--" && pair[1].as_encoded_bytes().starts_with(b"--"));
    (command == "switch" && has_separator).then_some(rest)
}

/// The command line of `dmux switch`, and the flags that it lacks.
fn translate(given: &[OsString]) -> (Vec<OsString>, Vec<&str>) {
    let has = |flag: &str| given.iter().any(|argument| name_of(argument) == flag);
    let mut translated = vec![OsString::from("dmux"), "switch".into()];
    translated
        .extend(DEFAULTS.iter().filter(|(flag, _)| !has(flag)).map(|(flag, value)| format!("{flag}={value}").into()));
    // A flag of TLS without its file stays, and is refused, because the server would otherwise be open.
    let is_omitted = |name: &str| match name {
        TLS => has("--grpc-server-cert"),
        CLIENT_AUTHENTICATION => has("--grpc-server-cacert"),
        _ => name == "--",
    };
    let mut ignored = Vec::new();
    let mut rest = given.iter();
    while let Some(argument) = rest.next() {
        let name = name_of(argument);
        let mut value = || match argument.to_str().and_then(|text| text.split_once('=')) {
            Some((_, value)) => Some(value.into()),
            None => rest.next().cloned(),
        };
        if let Some((_, own, needs)) = TLS_OPTIONS.iter().find(|(option, ..)| *option == name) {
            let file = value().filter(|_| needs.iter().all(|flag| has(flag)));
            translated.extend(file.into_iter().flat_map(|file| [own.into(), file]));
        } else if IGNORED_OPTIONS.contains(&name) {
            value();
            ignored.push(name);
        } else if IGNORED_FLAGS.contains(&name) {
            ignored.push(name);
        } else if !is_omitted(name) {
            translated.push(argument.clone());
        }
    }
    (translated, ignored)
}

/// An argument without its `=VALUE`.
fn name_of(argument: &OsString) -> &str {
    argument.to_str().and_then(|text| text.split('=').next()).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn translated(line: &str) -> String {
        let arguments = from_bmv2(line.split(' ').map(OsString::from).collect());
        arguments.iter().map(|argument| argument.to_str().unwrap()).collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn a_line_for_bmv2_gets_its_defaults() {
        let tutorial = "-i 1@s1-eth1 --pcap pcaps --nanolog ipc:///tmp/log.ipc --device-id 3 a.json --thrift-port=9090 \
                        --debugger -- --grpc-server-addr 0.0.0.0:50051";
        let own = "dmux switch --cpu-port=65535 -i 1@s1-eth1 --pcap pcaps --device-id 3 a.json --grpc-server-addr 0.0.0.0:50051";
        assert_eq!(translated(&format!("/usr/bin/{BMV2} {tutorial}")), own);
        assert_eq!(translated(&format!("dmux switch {tutorial}")), own);
        assert!(translated(BMV2).ends_with("--device-id=0 --grpc-server-addr=0.0.0.0:9559 --cpu-port=65535"));
        for other in ["dmux switch -i 1@veth0 -- a.json", "dmux switch --no-p4", "dmux get -- --x"] {
            assert_eq!(translated(other), other);
        }
    }

    #[test]
    fn tls_is_on_as_in_bmv2() {
        let files = "--grpc-server-cert c --grpc-server-key=k --grpc-server-cacert a";
        let with = |flags: &str| translated(&format!("{BMV2} -- {files} {flags}"));
        assert!(!with("--no-p4").contains("tls"));
        assert!(with(TLS).ends_with("--tls-cert c --tls-key k"));
        assert!(with(&format!("{TLS} {CLIENT_AUTHENTICATION}")).ends_with("--tls-key k --tls-ca a"));
        assert!(translated(&format!("{BMV2} -- {TLS}")).ends_with(TLS));
    }
}
