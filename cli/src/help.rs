//! The top-level help, with the subcommands grouped by task. Clap can group only flags.

use clap::Command;
use std::fmt::Write as _;

/// Every visible subcommand is in exactly one group.
pub const GROUPS: &[(&str, &[&str])] = &[
    ("Set up", &["init", "join", "readdress", "context", "doctor", "assets", "up", "down"]),
    (
        "Inspect",
        &["status", "ui", "get", "describe", "events", "incident", "monitoring", "support-bundle"],
    ),
    ("Projects", &["compose", "files", "pod"]),
    (
        "Container VMs",
        &["run", "logs", "exec", "create", "start", "stop", "delete", "migrate", "unpin"],
    ),
    (
        "Placement",
        &["explain", "capacity", "what-if", "rule", "policy", "place", "extend", "release"],
    ),
    ("Hosts and clusters", &["host", "maintenance", "cluster", "balance", "ha", "risk"]),
    ("Replicas and secrets", &["service", "secret"]),
    ("Declarative settings", &["apply", "export"]),
    ("Storage and networks", &["datastore", "volume", "volume-store", "replaced-disk", "network"]),
    ("Access", &["endpoint", "user", "token", "ca", "secret-key", "audit"]),
    ("Schedulers and backups", &["replica", "backup", "restore", "recover", "hold"]),
    ("Services", &["scheduler", "node", "keeper", "switch", "config"]),
    ("Other", &["bench", "simulate", "completions", "version"]),
];

/// Replaces clap's flat list of subcommands with [`GROUPS`].
pub fn grouped(command: Command) -> Command {
    let names = GROUPS.iter().flat_map(|(_, names)| *names);
    let width = names.map(|name| name.len()).max().unwrap_or_default();
    let mut list = String::new();
    for (title, names) in GROUPS {
        // Separate the groups of subcommands by a line that holds one space, because scripts that
        // parse the help take an empty line as the end of the command list.
        let _ = writeln!(list, " \n {title}");
        // A subcommand may have no description: in a build without benchmarks, `simulate` is only
        // an alias.
        for name in *names {
            let about = command.find_subcommand(name).and_then(Command::get_about);
            let _ = writeln!(list, "  {name:width$}  {}", about.cloned().unwrap_or_default());
        }
    }
    command.help_template(format!(
        "{{about-with-newline}}\n{{usage-heading}} {{usage}}\n\nCommands:\n{list}\nOptions:\n\
         {{options}}\n\nRun `berth help COMMAND` for the options and examples of a command.\n"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::CommandFactory as _;

    #[test]
    fn each_subcommand_is_listed_in_exactly_one_group() {
        let command = crate::Arguments::command();
        let help = grouped(command.clone()).render_long_help().to_string();
        for subcommand in command.get_subcommands().filter(|command| !command.is_hide_set()) {
            let start = format!("  {} ", subcommand.get_name());
            let lines: Vec<_> = help.lines().filter(|line| line.starts_with(&start)).collect();
            assert_eq!(lines.len(), 1, "add `{}` to GROUPS once", subcommand.get_name());
            assert!(lines[0].len() <= 100, "{}", lines[0]);
        }
        for name in GROUPS.iter().flat_map(|(_, names)| *names) {
            assert!(command.find_subcommand(name).is_some(), "there is no `berth {name}`");
        }
    }
}
