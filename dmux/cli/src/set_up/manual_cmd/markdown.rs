//! The help of all commands as one page of Markdown, which is docs/reference/commands.md.

use clap::builder::StyledStr;
use clap::{Arg, Command};

const INTRODUCTION: &str = "\
# Commands

<!-- `make commands` writes this page from the help. Do not edit it. -->

This page has the `--help` of every command. [The command line](cli.md) has the rules that hold for all commands.

| command | purpose |
| --- | --- |
";

const COMMON_HEADING: &str = "\n## Common options\n\nEach command lists those of these options that it takes:\n\n";
/// The ids of the options that the page describes only once.
const COMMON_OPTIONS: [&str; 3] = ["api", "context", "dry_run"];
const INHERITED_HEADING: &str = "\nOptions that all its subcommands take, too:\n";

fn is_common(argument: &Arg) -> bool {
    argument.is_global_set() && COMMON_OPTIONS.contains(&argument.get_id().as_str())
}

/// The page: a table of the commands, and a section for each command and subcommand.
pub(super) fn page(mut program: Command) -> String {
    // This gives subcommands their full names and their parents' global options.
    program.build();
    let mut commands: Vec<_> = visible_subcommands(&program).collect();
    commands.sort_by_key(|command| command.get_name());

    let mut page = INTRODUCTION.to_owned();
    for command in &commands {
        let name = command.get_name();
        page += &format!("| [{name}](#dmux-{name}) | {} |\n", prose(command.get_about()));
    }

    page += COMMON_HEADING;
    for id in COMMON_OPTIONS {
        let mut arguments = commands.iter().flat_map(|command| visible_arguments(command));
        page.extend(arguments.find(|argument| is_common(argument) && argument.get_id() == id).map(list_item));
    }

    for command in commands {
        page += &section(command, "##", &[]);
    }
    page
}

fn visible_subcommands(command: &Command) -> impl Iterator<Item = &Command> {
    command.get_subcommands().filter(|subcommand| !subcommand.is_hide_set())
}

fn visible_arguments(command: &Command) -> impl Iterator<Item = &Arg> {
    command.get_arguments().filter(|argument| !argument.is_hide_set() && argument.get_id() != "help")
}

fn shows(command: &Command, argument: &Arg) -> bool {
    visible_arguments(command).any(|own| own.get_id() == argument.get_id())
}

/// Whether a command has subcommands, and all of them take this option of the command.
fn passes_on(command: &Command, argument: &Arg) -> bool {
    let mut subcommands = visible_subcommands(command).peekable();
    argument.is_global_set() && subcommands.peek().is_some() && subcommands.all(|child| shows(child, argument))
}

/// The section of a command, followed by the sections of its subcommands. It omits the options in `inherited`, which
/// the section of its parent lists.
fn section(command: &Command, heading: &str, inherited: &[&Arg]) -> String {
    let name = command.get_bin_name().unwrap_or_default();
    let about = prose(command.get_long_about().or(command.get_about()));
    let mut text = format!("\n{heading} {name}\n\n{about}\n");
    for alias in command.get_visible_aliases() {
        text += &format!("\nAlias: `{alias}`\n");
    }

    text += &format!("\n```text\n{}\n{}```\n", command.clone().render_usage(), own_examples(command));

    let is_inherited = |argument: &&Arg| inherited.iter().any(|listed| listed.get_id() == argument.get_id());
    let arguments = visible_arguments(command).filter(|argument| !is_inherited(argument));
    let (passed_on, own): (Vec<_>, Vec<_>) = arguments.partition(|argument| passes_on(command, argument));
    text += &list(&own);
    if !passed_on.is_empty() {
        text += INHERITED_HEADING;
        text += &list(&passed_on);
    }

    let listed = [inherited, &passed_on].concat();
    for subcommand in visible_subcommands(command) {
        text += &section(subcommand, "###", &listed);
    }
    text
}

/// The paragraph with a command's examples, without those that its subcommands have, too. Empty if none is left.
fn own_examples(command: &Command) -> String {
    let examples_of = |command: &Command| command.get_after_help().map(ToString::to_string).unwrap_or_default();
    let examples = examples_of(command);
    let Some((title, lines)) = examples.split_once('\n') else { return String::new() };

    let of_subcommands: Vec<_> = visible_subcommands(command).map(examples_of).collect();
    let is_repeated = |line: &str| of_subcommands.iter().flat_map(|text| text.lines()).any(|other| other == line);
    let own: Vec<_> = lines.lines().filter(|line| !is_repeated(line)).collect();
    if own.is_empty() {
        return String::new();
    }
    format!("\n{title}\n{}\n", own.join("\n"))
}

/// A list of arguments, in which the common options share the last item. Empty without arguments.
fn list(arguments: &[&Arg]) -> String {
    if arguments.is_empty() {
        return String::new();
    }

    let (common, others): (Vec<&Arg>, Vec<&Arg>) = arguments.iter().partition(|argument| is_common(argument));
    let mut text = "\n".to_owned();
    text.extend(others.into_iter().map(list_item));
    if !common.is_empty() {
        let names: Vec<_> =
            common.iter().filter_map(|option| option.get_long()).map(|name| format!("`--{name}`")).collect();
        text += &format!("- [{}](#common-options)\n", names.join(", "));
    }
    text
}

/// An option or a positional argument, with its default and its possible values.
fn list_item(argument: &Arg) -> String {
    let short = argument.get_short().map(|letter| format!("-{letter}, ")).unwrap_or_default();
    let help = prose(argument.get_long_help().or(argument.get_help())).replace("\n\n", " ");
    let mut item = format!("- `{short}{argument}`: {help}");
    if !argument.get_action().takes_values() {
        return item + "\n";
    }

    if !argument.is_hide_default_value_set() {
        for default in argument.get_default_values() {
            item += &format!(" [default: {}]", default.display());
        }
    }
    if !argument.is_hide_possible_values_set() {
        for value in argument.get_possible_values().iter().filter(|value| !value.is_hide_set()) {
            item += &format!("\n  - `{}`", value.get_name());
            if value.get_help().is_some() {
                item += &format!(": {}", prose(value.get_help()));
            }
        }
    }
    item + "\n"
}

/// A help text in which Markdown interprets only the code spans.
fn prose(help: Option<&StyledStr>) -> String {
    let mut text = String::new();
    let mut is_code = false;
    for character in help.map(ToString::to_string).unwrap_or_default().chars() {
        match character {
            '`' => is_code = !is_code,
            '\\' | '<' | '*' | '~' | '|' if !is_code => text.push('\\'),
            _ => {}
        }
        text.push(character);
    }
    text
}
