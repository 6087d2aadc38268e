//! The examples at the end of the commands' help.
//!
//! `examples.txt` has a paragraph for each example: a comment, and a command line without quotes. An example appears
//! in the help of the command that it runs, and in the help of that command's parent, unless the parent is `dmux` itself.

use clap::Command;

struct Example {
    comment: &'static str,
    line: &'static str,
}

impl Example {
    /// The arguments that the shell passes to dmux, beginning with `dmux`.
    fn arguments(&self) -> impl Iterator<Item = &'static str> {
        let words = self.line.trim_start_matches("sudo ").split(' ');
        words.take_while(|word| !["<", ">", "|"].contains(word))
    }

    /// Whether the example runs the command with this path, or one of its subcommands.
    fn runs(&self, path: &[&str]) -> bool {
        self.arguments().take(path.len()).eq(path.iter().copied())
    }
}

fn all() -> Vec<Example> {
    let paragraphs = include_str!("examples.txt").trim_end().split("\n\n");
    let pairs = paragraphs.filter_map(|paragraph| paragraph.split_once('\n'));
    pairs.map(|(comment, line)| Example { comment, line }).collect()
}

/// Adds the examples to the help of all commands.
pub fn add_to_help(program: Command) -> Command {
    let examples = all();
    program.mut_subcommands(|command| add_to_command(command, &["dmux"], &examples))
}

fn add_to_command(mut command: Command, parent: &[&str], examples: &[Example]) -> Command {
    let name = command.get_name().to_owned();
    let path = [parent, &[&name]].concat();

    let mut text = String::new();
    for Example { comment, line } in examples.iter().filter(|example| example.runs(&path)) {
        text += &format!("\n  {comment}\n  {line}");
    }
    if text.is_empty() {
        return command;
    }

    let heading = *command.get_styles().get_header();
    command = command.after_help(format!("{heading}Examples:{heading:#}{text}"));
    command.mut_subcommands(|subcommand| add_to_command(subcommand, &path, examples))
}

#[cfg(test)]
mod tests {
    use clap::FromArgMatches;

    use super::*;

    /// The width at which clap wraps the help without a terminal. A wrapped command cannot be pasted.
    const HELP_WIDTH: usize = 100;

    #[test]
    fn every_example_parses() {
        let mut program = crate::program();
        for example in all() {
            let matches = program.try_get_matches_from_mut(example.arguments());
            if let Err(error) = matches.and_then(|matches| crate::Cli::from_arg_matches(&matches)) {
                panic!("{}: {error}", example.line);
            }
        }
    }

    #[test]
    fn every_example_is_in_the_help_of_its_command_on_one_line() {
        let program = crate::program();
        for example in all() {
            let mut command = &program;
            for word in example.arguments().skip(1) {
                let Some(subcommand) = command.find_subcommand(word) else { break };
                command = subcommand;
            }
            let help = command.clone().term_width(HELP_WIDTH).render_help().to_string();
            assert!(help.contains(example.comment) && help.contains(example.line), "{}: {help}", example.line);
        }
    }
}
