//! The top-level help: a summary for `berth --help`, and every command with its description for `berth help`.

use crate::grammar::nouns;
use clap::Command;
use std::ffi::OsString;
use std::fmt::Write as _;

/// The commands that are not nouns. Every visible subcommand is in exactly one of these groups or a noun.
const COMMANDS: &[(&str, &[&str])] = &[
    (
        "Set up",
        &["login", "context", "init", "join", "readdress", "doctor", "assets", "up", "down"],
    ),
    ("Inspect", &["status", "ui", "events", "audit", "monitoring", "support-bundle"]),
    ("Any kind", &["get", "describe", "delete", "apply", "export"]),
    ("Projects", &["compose", "files"]),
    ("Planning", &["explain", "capacity", "what-if", "ha"]),
    ("Keys", &["ca", "secret-key"]),
    ("Daemons", &["scheduler", "node", "keeper", "switch"]),
    ("Other", &["bench", "simulate", "completions", "version"]),
];

/// Verbs that also work without their noun. Only `berth help` lists them.
const SHORTCUTS: &[&str] = &[
    "run",
    "create",
    "start",
    "stop",
    "restart",
    "logs",
    "exec",
    "migrate",
    "unpin",
    "place",
    "extend",
    "release",
    "maintenance",
    "balance",
    "backup",
    "restore",
    "recover",
];

type Group = (&'static str, Vec<&'static str>);

/// Returns all visible subcommands, by topic.
pub fn groups() -> impl Iterator<Item = Group> {
    noun_groups().chain(command_groups()).chain([("Shortcuts", SHORTCUTS.to_vec())])
}

fn noun_groups() -> impl Iterator<Item = Group> {
    nouns::TOPICS.iter().map(|(title, nouns)| (*title, nouns.iter().map(|it| it.name).collect()))
}

fn command_groups() -> impl Iterator<Item = Group> {
    COMMANDS.iter().map(|(title, names)| (*title, names.to_vec()))
}

/// Replaces clap's flat list of subcommands, as the command line `words` asks.
pub fn with_template(command: Command, words: &[OsString]) -> Command {
    let template = if matches!(words, [_, only] if only == "help") {
        full(&command)
    } else {
        summary(&command)
    };
    command.help_template(template)
}

/// Leaves out the commands that this build lacks.
fn present(command: &Command, (title, mut names): Group) -> Option<Group> {
    names.retain(|it| command.find_subcommand(it).is_some());
    (!names.is_empty()).then_some((title, names))
}

fn summary(command: &Command) -> String {
    let line = |group| {
        present(command, group).map(|(title, names)| format!("  {title:11}{}\n", names.join(", ")))
    };
    format!(
        "{{about-with-newline}}\n\
         {{usage-heading}} berth NOUN VERB, such as `berth host list`, or berth COMMAND\n\n\
         Nouns, with the verbs list, show and delete, and their own:\n{}\
         Other commands:\n{}\n\
         `berth help` describes them all, and `berth help host` lists a noun's verbs.\n",
        noun_groups().filter_map(line).collect::<String>(),
        command_groups().filter_map(line).collect::<String>(),
    )
}

fn full(command: &Command) -> String {
    let width = groups().flat_map(|(_, names)| names).map(str::len).max().unwrap_or_default();
    let mut list = String::new();
    for (title, names) in groups().filter_map(|it| present(command, it)) {
        // Separate the groups of subcommands by a line that holds one space, because scripts that
        // parse the help take an empty line as the end of the command list.
        let _ = writeln!(list, " \n {title}");
        // A subcommand may have no description: in a build without benchmarks, `simulate` is only
        // an alias.
        for name in names {
            let about = command.find_subcommand(name).and_then(Command::get_about);
            let _ = writeln!(list, "  {name:width$}  {}", about.cloned().unwrap_or_default());
        }
    }
    format!(
        "{{about-with-newline}}\n{{usage-heading}} {{usage}}\n\nCommands:\n{list}\nOptions:\n\
         {{options}}\n\nRun `berth help COMMAND` for the options and examples of a command.\n"
    )
}

#[cfg(test)]
mod tests {
    use crate::grammar;

    fn help(word: &str) -> String {
        grammar::parse(["berth", word]).err().unwrap().to_string()
    }

    #[test]
    fn each_subcommand_is_listed_in_exactly_one_group() {
        let (command, help) = (grammar::command(), help("help"));
        for subcommand in command.get_subcommands().filter(|command| !command.is_hide_set()) {
            let start = format!("  {} ", subcommand.get_name());
            let lines: Vec<_> = help.lines().filter(|line| line.starts_with(&start)).collect();
            assert_eq!(lines.len(), 1, "add `{}` to one group", subcommand.get_name());
            assert!(lines[0].len() <= 100, "{}", lines[0]);
        }
        for name in super::groups().flat_map(|(_, names)| names) {
            assert!(command.find_subcommand(name).is_some(), "there is no `berth {name}`");
        }
    }

    #[test]
    fn summary_fits_in_24_lines_of_80_columns() {
        let help = help("--help");
        assert!(help.lines().count() <= 24 && help.lines().all(|it| it.len() <= 80), "{help}");
    }

    #[test]
    fn each_shortcut_is_a_verb_of_a_noun() {
        for name in super::SHORTCUTS {
            let implements = |noun: &grammar::nouns::Noun| {
                noun.delete == Ok(name) || noun.verbs.iter().any(|(_, command)| command == name)
            };
            assert!(grammar::nouns::all().any(implements), "{name}");
        }
    }
}
