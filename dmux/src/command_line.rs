//! The rules that hold for all commands: the sections of the help, and the spellings of values and of lists.

use std::any::TypeId;
use std::ffi::{OsStr, OsString};
use std::path::Path;

use clap::{Arg, ArgMatches, Command, ValueEnum};
use dmux_cli::listing::Resource;
use dmux_cli::names::{known_protocols, parse_protocol};
use dmux_wire::ProtocolId;
use dmux_wire::units::parse_yes_or_no;

/// The commands by their use.
const SECTIONS: [(&str, &[&str]); 6] = [
    ("Try it", &["lab"]),
    ("Set up", &["up", "invite", "join", "down", "leave", "site", "ca", "context", "completion", "manual"]),
    ("Daemons", &["controller", "switch", "router", "member", "client", "endpoint", "agent"]),
    ("Protocols", &["multicast-router", "i3"]),
    ("Look", &["status", "get", "explain", "watch", "ping", "dashboard", "export"]),
    (
        "Change",
        &[
            "apply",
            "machine",
            "gateway",
            "node",
            "group",
            "filter",
            "entry",
            "prefix",
            "peer",
            "metanet",
            "access-link",
            "metalink",
            "config",
            "revoke",
            "backup",
            "restore",
        ],
    ),
];
/// Options with an optional yes or no.
const OPTIONAL_ANSWERS: [&str; 3] = ["--multipoint", "--authenticate", "--lend-unused"];

/// Parses the arguments of this process, or ends it with the help or an error.
pub fn parse(program: Command, arguments: impl IntoIterator<Item = OsString>) -> ArgMatches {
    let mut arguments: Vec<_> = arguments.into_iter().map(with_home).collect();
    if let [_, command, verb, ..] = &mut arguments[..]
        && let Some(resource) = listed_resource(command, verb)
    {
        *command = "get".into();
        *verb = resource.name().into();
    }

    let has_command = arguments.get(1).is_some_and(|first| program.find_subcommand(first).is_some());
    let mut program = ignoring_case(if has_command { program } else { with_sections(program) });
    let matches = program.try_get_matches_from_mut(&arguments);
    matches
        .or_else(|error| program.try_get_matches_from(with_joined_answers(arguments)).or(Err(error)))
        .unwrap_or_else(|error| error.exit())
}

/// The list of `dmux get` that `dmux group list` or a similar command stands for.
fn listed_resource(command: &OsStr, verb: &OsStr) -> Option<Resource> {
    if verb != "list" && verb != "ls" {
        return None;
    }
    match command.to_str()? {
        // `dmux switch FILE` loads a P4 program, whatever the file's name.
        "switch" if Path::new(verb).is_file() => None,
        "invite" => Some(Resource::Invitations),
        "revoke" => Some(Resource::Revocations),
        kind => Resource::from_str(kind, false).ok(),
    }
}

/// Lets every option of the type [`ProtocolId`] accept the names of the known protocols.
pub fn with_protocol_names(command: Command) -> Command {
    command.mut_args(accept_protocol_names).mut_subcommands(with_protocol_names)
}

fn accept_protocol_names(argument: Arg) -> Arg {
    if argument.get_value_parser().type_id() != TypeId::of::<ProtocolId>() {
        return argument;
    }
    let help = argument.get_help().map(ToString::to_string).unwrap_or_default();
    argument.value_parser(parse_protocol).help(format!("{help} [or a name: {}]", known_protocols()))
}

fn with_sections(program: Command) -> Command {
    let heading = *program.get_styles().get_header();
    let mut template = "{about-with-newline}\n{usage-heading} {usage}\n".to_owned();
    for (title, names) in SECTIONS {
        let commands = names.iter().filter_map(|name| program.find_subcommand(name));
        let commands = commands.zip(0..).map(|(command, order)| command.clone().display_order(order));
        let mut section =
            Command::new("").disable_help_subcommand(true).subcommands(commands).help_template("{subcommands}");
        template += &format!("\n{heading}{title}:{heading:#}\n{}", section.render_help().ansi());
    }
    program.help_template(format!("{template}\n{heading}Options:{heading:#}\n{{options}}{{after-help}}"))
}

fn ignoring_case(command: Command) -> Command {
    let ignore = |argument: Arg| {
        let has_choices = argument.get_action().takes_values() && !argument.get_possible_values().is_empty();
        argument.ignore_case(has_choices)
    };
    command.mut_args(ignore).mut_subcommands(ignoring_case)
}

/// Replaces the `~` that shells leave: in quotes, and after `--option=`.
fn with_home(argument: OsString) -> OsString {
    let expanded = || {
        let text = argument.to_str()?;
        let start = if text.starts_with("--") { text.find('=')? + 1 } else { 0 };
        let (option, value) = text.split_at(start);
        Some(format!("{option}{}/{}", std::env::var("HOME").ok()?, value.strip_prefix("~/")?))
    };
    expanded().map_or(argument, OsString::from)
}

/// Makes `--multipoint yes` one word. It is the second attempt, because `yes` may also be the name of an object.
fn with_joined_answers(arguments: Vec<OsString>) -> Vec<OsString> {
    let mut joined: Vec<OsString> = Vec::new();
    for argument in arguments {
        let is_answer = argument.to_str().is_some_and(|text| parse_yes_or_no(text).is_ok());
        match joined.last_mut().filter(|last| is_answer && OPTIONAL_ANSWERS.iter().any(|option| last == option)) {
            Some(option) => option.extend(["=".into(), argument]),
            None => joined.push(argument),
        }
    }
    joined
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;

    #[test]
    fn the_names_of_protocols_have_the_numbers_of_their_crates() {
        assert_eq!(parse_protocol("multicast"), Ok(ProtocolId(dmux_frm::PROTOCOL)));
        assert_eq!(parse_protocol("i3"), Ok(ProtocolId(dmux_i3::PROTOCOL)));
    }

    #[test]
    fn list_keeps_its_meaning_as_a_subcommand_and_as_a_file_name() {
        for command in ["context", "backup"] {
            let matches = parse(crate::program(), ["dmux", command, "list"].map(OsString::from));
            assert_eq!(matches.subcommand_name(), Some(command));
        }
    }

    #[test]
    fn the_help_has_each_command_once() {
        let program = crate::Cli::command();
        let mut shown: Vec<_> =
            program.get_subcommands().filter(|command| !command.is_hide_set()).map(Command::get_name).collect();
        let mut listed: Vec<_> = SECTIONS.iter().flat_map(|(_, names)| names.iter().copied()).collect();
        shown.sort_unstable();
        listed.sort_unstable();
        assert_eq!(shown, listed);
    }
}
