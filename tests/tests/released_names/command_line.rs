//! Subcommands, flags, enumerated values and environment variables of `berth`.
//!
//! A scope is a command, such as `berth volume restore`. Its names are `--flag`, `-f`,
//! `--flag=value`, `<ARGUMENT>=value`, `$VARIABLE` and bare subcommands.

use super::berth;
use super::list::{self, Item, Items, item};

const KIND: &str = "command-line";

#[test]
fn released_subcommands_flags_and_values_still_exist() {
    let listed = listed("berth");
    list::record(KIND, &listed);
    let absent = [
        ("berth", "absent"),
        ("berth absent", "--help"),
        // These two commands take a positional argument, so verify that the check does not mistake
        // a nonexistent subcommand or flag for that argument.
        ("berth rule create", "absent"),
        ("berth create", "--absent"),
        ("berth get", "-Z"),
        ("berth get", "--output=absent"),
        ("berth get", "<KIND>=absent"),
        ("berth get", "$BERTH_ABSENT"),
    ];
    let is_present = |item: &Item| listed.contains(item) || is_accepted(item);
    list::assert_kept(&list::released(KIND), &absent, is_present);
}

/// Collects all names from the help of `command` and of its subcommands.
fn listed(command: &str) -> Items {
    let mut items = Items::new();
    for name in names(&help(command).unwrap_or_else(|| panic!("`{command}` has no help"))) {
        if is_subcommand(&name) {
            items.extend(listed(&format!("{command} {name}")));
        }
        items.insert(item(command, &name));
    }
    items
}

/// Whether `berth` accepts a subcommand, flag or value that its help does not show, such as a
/// hidden alias.
fn is_accepted((command, name): &Item) -> bool {
    if is_subcommand(name) {
        return help(&format!("{command} {name}")).is_some();
    }
    let Some(text) = help(command) else { return false };
    let is_shown = names(&text).contains(name);
    if is_shown || name.starts_with('$') {
        return is_shown;
    }
    let word = name.split_once(">=").map_or(name.as_str(), |(_, value)| value);
    let arguments: Vec<&str> = command.split(' ').skip(1).chain([word, "--help"]).collect();
    let outcome = berth(&arguments);
    let shows_help = outcome.code == Some(0) && outcome.stdout.contains("Usage:");
    shows_help || outcome.stderr.contains("a value is required for")
}

fn is_subcommand(name: &str) -> bool {
    name.starts_with(char::is_alphabetic)
}

/// Returns a command's help, or `None` if it does not exist. `berth help a b` fails unless both
/// words are subcommands, whereas `berth a b --help` may parse `b` as an argument.
fn help(command: &str) -> Option<String> {
    let arguments: Vec<&str> = ["help"].into_iter().chain(command.split(' ').skip(1)).collect();
    let outcome = berth(&arguments);
    (outcome.code == Some(0)).then_some(outcome.stdout)
}

/// Extracts the subcommands, flags, enumerated values and environment variables from one command's
/// help text.
fn names(help: &str) -> Vec<String> {
    let mut names = Vec::new();
    let (mut in_commands, mut argument) = (false, String::new());
    for line in help.lines().skip_while(|line| !line.starts_with("Usage:")) {
        let text = line.trim_start();
        let indent = line.len() - text.len();
        let Some(first) = text.split_whitespace().next() else { continue };
        if indent == 0 {
            in_commands = line == "Commands:";
        } else if in_commands {
            names.extend((indent == 2 && first != "help").then(|| first.to_owned()));
        } else if indent <= 6 && first.starts_with('-') {
            for flag in text.split(' ').take_while(|word| word.starts_with('-')) {
                argument = flag.trim_end_matches([',', '.']).to_owned();
                names.push(argument.clone());
            }
        } else if indent == 2 {
            argument = format!("<{}>", first.trim_matches(['<', '>', '[', ']', '.']));
        } else if let Some(value) = text.strip_prefix("- ") {
            names.push(format!("{argument}={}", value.split(':').next().unwrap_or(value)));
        }
        let values = annotation(text, "[possible values: ").into_iter().flat_map(|v| v.split(", "));
        names.extend(values.map(|value| format!("{argument}={value}")));
        let variable = annotation(text, "[env: ").and_then(|text| text.split('=').next());
        names.extend(variable.map(|variable| format!("${variable}")));
    }
    names
}

fn annotation<'a>(line: &'a str, opening: &str) -> Option<&'a str> {
    line.split_once(opening)?.1.split(']').next()
}
