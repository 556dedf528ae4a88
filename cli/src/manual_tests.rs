//! Checks the command line against the manual: the generated reference, and the example commands in
//! pages and help.

use crate::grammar::{self, nouns};
use crate::help::groups;
use clap::{Arg, Command};
use std::fmt::Write as _;
use std::path::Path;

const INTRODUCTION: &str = "\
# Command-line reference

<!-- Generated from the code: UPDATE_EXPECT=1 cargo xtask test reference -->

Every subcommand of `berth`. The sections after the table explain the syntax that they share.
";

/// Among other mistakes, catches a flag shared by several subcommands that has the same name as one
/// subcommand's own flag.
#[test]
fn clap_command_definitions_are_consistent() {
    grammar::command().debug_assert();
}

#[test]
fn cli_reference_is_current() {
    let mut root = grammar::command().disable_help_subcommand(true);
    root.build();
    let mut page = format!("{INTRODUCTION}\n| Task | Commands |\n|---|---|\n");
    for (title, names) in groups() {
        let links: Vec<_> = names.iter().map(|name| format!("[{name}](#berth-{name})")).collect();
        writeln!(page, "| {title} | {} |", links.join(", ")).unwrap();
    }
    // All subcommands that call the API share the connection options, so the reference page lists
    // these options once instead of under each subcommand.
    let api = <crate::verbs::connection::Connection as clap::Args>::augment_args(Command::new(""));
    let api: Vec<_> = api.get_arguments().map(Arg::get_id).collect();
    let get = root.find_subcommand("get").unwrap();
    let shared: Vec<_> = get.get_arguments().filter(|one| api.contains(&one.get_id())).collect();
    let global: Vec<_> = root.get_arguments().filter(|one| one.is_global_set()).collect();
    write!(page, "\n{}", include_str!("reference_introduction.md")).unwrap();
    write!(page, "\n## Global options\n{}", table(&global)).unwrap();
    write!(page, "\n## Connection options\n{}", table(&shared)).unwrap();
    for name in groups().flat_map(|(_, names)| names) {
        for command in with_descendants(root.find_subcommand(name).unwrap()) {
            let path = command.get_bin_name().unwrap().trim_start_matches("berth ");
            let is_generated =
                |it: &nouns::Noun| path.strip_prefix(it.name).and_then(|it| it.strip_prefix(' '));
            let noun = nouns::named(name).and_then(|it| Some((it, is_generated(it)?)));
            if noun.is_none_or(|(noun, verb)| grammar::synonym(noun, verb).is_none()) {
                page += &section(command, &global, &shared);
            }
            if let Some(noun) = nouns::named(path) {
                page += &synonyms(noun, command);
            }
        }
    }
    expect_test::expect_file!["../../docs/reference/cli.md"].assert_eq(&page);
}

#[test]
fn example_commands_in_help_parse() {
    let root = grammar::command();
    let examples: Vec<_> = with_descendants(&root).into_iter().flat_map(examples).collect();
    assert!(examples.len() > 50, "{} examples", examples.len());
    assert_parse(examples.into_iter().map(|example| ("--help".to_owned(), example)));
}

#[test]
fn example_commands_in_manual_parse() {
    let root = Path::new(concat!(env!("CARGO_MANIFEST_DIR"), "/.."));
    let mut found = Vec::new();
    for folder in [".", "docs", "docs/decisions"] {
        for entry in std::fs::read_dir(root.join(folder)).unwrap() {
            let file = entry.unwrap().path();
            if file.extension().is_some_and(|extension| extension == "md") {
                let commands = commands(&std::fs::read_to_string(&file).unwrap());
                found.extend(commands.into_iter().map(|line| (file.display().to_string(), line)));
            }
        }
    }
    assert!(found.len() > 100, "{} commands", found.len());
    assert_parse(found);
}

fn assert_parse(commands: impl IntoIterator<Item = (String, String)>) {
    let failure = |(source, command): (String, String)| {
        let words = command
            .split_whitespace()
            .take_while(|word| *word != ">")
            .map(|word| word.trim_matches(['\'', '"']));
        let error = grammar::parse(words).err().filter(clap::Error::use_stderr)?;
        Some(format!("{source}: {command}\n{error}"))
    };
    let failures: Vec<_> = commands.into_iter().filter_map(failure).collect();
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

/// Extracts the `berth` commands from a page's code blocks. In a block with `$` prompts, lines
/// without a prompt are output.
fn commands(page: &str) -> Vec<String> {
    let whole_lines = page.replace("\\\n", " ");
    let blocks = whole_lines.split("```").skip(1).step_by(2);
    let lines = blocks.flat_map(|block| {
        let prompt = if block.contains("$ ") { "$ " } else { "" };
        block.lines().filter_map(move |line| line.trim_start().strip_prefix(prompt))
    });
    let commands = lines.filter_map(|line| line.split(['#', '|', '>']).next());
    let commands = commands.map(|line| line.trim_start_matches("sudo "));
    commands.filter(|line| line.starts_with("berth ")).map(str::to_owned).collect()
}

fn with_descendants(command: &Command) -> Vec<&Command> {
    let visible = command.get_subcommands().filter(|command| !command.is_hide_set());
    [command].into_iter().chain(visible.flat_map(with_descendants)).collect()
}

fn examples(command: &Command) -> Vec<String> {
    let text = command.get_after_help().map(ToString::to_string).unwrap_or_default();
    let lines = text.lines().map(|line| line.trim().trim_start_matches("sudo "));
    lines.filter(|line| line.starts_with("berth ")).map(str::to_owned).collect()
}

fn section(command: &Command, global: &[&Arg], shared: &[&Arg]) -> String {
    let name = command.get_bin_name().unwrap();
    let level = "#".repeat(name.split(' ').count().min(3));
    let about = command.get_long_about().or(command.get_about());
    let about = about.unwrap_or_else(|| panic!("`{name}` has no help text")).to_string();
    let usage = command.clone().render_usage();
    let about = about.trim_end_matches('.');
    let mut text = format!("\n{level} {name}\n\n{about}.\n\n```text\n{usage}\n```\n");
    let is_in = |list: &[&Arg], one: &Arg| {
        list.iter()
            .any(|other| other.get_id() == one.get_id() && other.get_help() == one.get_help())
    };
    let mut own: Vec<_> = command.get_arguments().filter(|one| !is_in(global, one)).collect();
    own.retain(|one| !one.is_hide_set() && !matches!(one.get_long(), Some("help" | "version")));
    let connects = shared.iter().all(|one| is_in(&own, one));
    own.retain(|one| !(connects && is_in(shared, one)));
    text += &table(&own);
    if connects {
        text += "\nAlso takes the [connection options](#connection-options).\n";
    }
    let examples = examples(command);
    if !examples.is_empty() {
        write!(text, "\n```sh\n{}\n```\n", examples.join("\n")).unwrap();
    }
    text
}

/// Lists the verbs of a noun that are described under another command.
fn synonyms(noun: &nouns::Noun, command: &Command) -> String {
    let row = |verb: &Command| {
        let words = grammar::synonym(noun, verb.get_name())?;
        let is_reader = ["get", "describe"].contains(&words[0]);
        let anchor =
            words.iter().take(if is_reader { 1 } else { 3 }).filter(|it| !it.starts_with('-'));
        let anchor = anchor.copied().collect::<Vec<_>>().join("-");
        let filters = match (words[0], noun.filters) {
            ("get", all @ [_, ..]) => format!(", with `{}`", all.join("`, `")),
            _ => String::new(),
        };
        Some(format!(
            "| `{}` | [`berth {}`](#berth-{anchor}){filters} |\n",
            verb.get_name(),
            words.join(" ")
        ))
    };
    let rows: String =
        command.get_subcommands().filter(|it| !it.is_hide_set()).filter_map(row).collect();
    if rows.is_empty() { rows } else { format!("\n| Verb | Same as |\n|---|---|\n{rows}") }
}

fn table(arguments: &[&Arg]) -> String {
    let rows: String = arguments.iter().map(|argument| row(argument)).collect();
    if rows.is_empty() { rows } else { format!("\n| Argument | Description |\n|---|---|\n{rows}") }
}

fn row(argument: &Arg) -> String {
    let help = argument.get_long_help().or(argument.get_help());
    let help = help.unwrap_or_else(|| panic!("`{argument}` has no help text")).to_string();
    let mut text = format!("{}.", help.trim_end_matches('.').replace('\n', " "));
    if argument.get_action().takes_values() {
        let values = argument.get_possible_values();
        let values = values.iter().filter(|value| !value.is_hide_set()).map(|value| {
            let help = value.get_help().map(|help| format!(" ({help})")).unwrap_or_default();
            format!("`{}`{help}", value.get_name())
        });
        let defaults = argument.get_default_values().iter().filter(|value| !value.is_empty());
        let defaults = defaults.map(|value| format!("`{}`", value.display()));
        for (title, list) in
            [("Values", values.collect::<Vec<_>>()), ("Default", defaults.collect())]
        {
            if !list.is_empty() {
                write!(text, " {title}: {}.", list.join(", ")).unwrap();
            }
        }
    }
    if let Some(variable) = argument.get_env() {
        write!(text, " Environment: `{}`.", variable.display()).unwrap();
    }
    let short = argument.get_short().map(|short| format!("-{short}, ")).unwrap_or_default();
    let [name, text] = [format!("{short}{argument}"), text].map(|cell| cell.replace('|', "\\|"));
    format!("| `{name}` | {text} |\n")
}
