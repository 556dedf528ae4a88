//! The grammar `berth NOUN VERB`, generated from [`nouns`].
//!
//! [`crate::Arguments`] defines each command once. This module offers those commands under their nouns,
//! and translates a command line to its implementation, such as `host list` to `get hosts`.
//!
//! Guarantees: a command line that [`crate::Arguments`] accepts keeps its meaning, except that `berth delete`
//! takes the first of several words for a kind if it is one.

pub mod nouns;
#[cfg(test)]
mod tests;

use crate::Arguments;
use crate::verbs::delete::FirstWord;
use clap::error::ErrorKind;
use clap::{Arg, Command, CommandFactory as _, Parser as _};
use nouns::Noun;
use std::ffi::OsString;

/// A parsed command line.
pub struct Invocation {
    pub arguments: Arguments,
    /// Must be checked before the command runs.
    pub first_word: Option<FirstWord>,
}

/// A verb of a noun, and the command that implements it.
struct Verb {
    name: &'static str,
    implementation: Result<Vec<&'static str>, &'static str>,
}

/// Returns all commands, for help, completions and the reference.
pub fn command() -> Command {
    let defined = Arguments::command();
    nouns::all().fold(defined.clone(), |root, noun| {
        let own = defined.find_subcommand(noun.name);
        let new = || Command::new(noun.name).subcommand_required(true).arg_required_else_help(true);
        let aliases = noun.spellings().filter(|it| *it != noun.name);
        let base = own.cloned().unwrap_or_else(new).about(noun.about).aliases(aliases);
        let all =
            verbs(&defined, noun).iter().fold(base, |it, verb| offer(it, &defined, noun, verb));
        match own {
            Some(_) => root.mut_subcommand(noun.name, |_| all),
            None => root.subcommand(all),
        }
    })
}

/// Parses a command line, whose first word is the program.
pub fn parse(
    words: impl IntoIterator<Item = impl Into<OsString>>,
) -> Result<Invocation, clap::Error> {
    let mut words: Vec<OsString> = words.into_iter().map(Into::into).collect();
    let mut root = crate::help::with_template(command(), &words);
    let kind = noun_first(&root, &mut words);
    let matches = root.try_get_matches_from_mut(&words)?;
    let mut first_word = matches.subcommand_matches("delete").and_then(|leaf| {
        let mut names = leaf.get_many::<String>("containers").filter(|it| it.len() > 1)?;
        Some(FirstWord { word: names.next()?.clone(), is_kind: false, matches: leaf.clone() })
    });
    if let Some((noun, own)) = matches.subcommand()
        && let Some((noun, (name, leaf))) = nouns::named(noun).zip(own.subcommand())
        && let Some(verb) =
            verbs(&Arguments::command(), noun).into_iter().find(|it| it.name == name)
        && let [first, second, ..] = positions(&root, &words)[..]
    {
        let implementation = verb.implementation.map_err(|reason| {
            let text = format!("berth cannot delete a {}: {reason}\n", noun.name);
            clap::Error::raw(ErrorKind::InvalidSubcommand, text)
        })?;
        words.remove(second);
        words.splice(first..=first, implementation.into_iter().map(OsString::from));
        first_word = kind.map(|word| FirstWord { word, is_kind: true, matches: leaf.clone() });
    }
    Ok(Invocation { arguments: Arguments::try_parse_from(words)?, first_word })
}

/// Returns the verbs that every noun has, and those in its row. A noun's own `list` or `show` stays.
fn verbs(defined: &Command, noun: &Noun) -> Vec<Verb> {
    let of = |name, command: &'static str| Verb {
        name,
        implementation: Ok(command.split(' ').collect()),
    };
    let read = |name, command| match find(defined, &[noun.name, name]) {
        Some(_) => Verb { name, implementation: Ok(vec![noun.name, name]) },
        None => Verb { name, implementation: Ok(vec![command, noun.plural]) },
    };
    let reads = [("list", "get"), ("show", "describe"), ("get", "get"), ("describe", "describe")];
    let reads = reads.into_iter().filter(|(name, _)| noun.verbs.iter().all(|it| it.0 != *name));
    let delete =
        Verb { name: "delete", implementation: noun.delete.map(|it| it.split(' ').collect()) };
    let further = noun.verbs.iter().map(|(name, command)| of(name, command));
    // The client-only build lacks some commands.
    let further = further.filter(|it| {
        cfg!(server)
            || it.implementation.as_ref().is_ok_and(|words| find(defined, &words[..1]).is_some())
    });
    reads.map(|(name, command)| read(name, command)).chain([delete]).chain(further).collect()
}

/// Returns the command that implements a verb, unless it is one of the noun's own.
#[cfg(test)]
pub fn synonym(noun: &Noun, verb: &str) -> Option<Vec<&'static str>> {
    let verb = verbs(&Arguments::command(), noun).into_iter().find(|it| it.name == verb)?;
    verb.implementation.ok().filter(|words| words[0] != noun.name)
}

/// Adds a verb to its noun's command.
fn offer(own: Command, defined: &Command, noun: &Noun, verb: &Verb) -> Command {
    let (order, aliases): (usize, &[&str]) = match verb.name {
        "list" => (0, &["ls"]),
        "show" => (0, &[]),
        "delete" => (998, &["rm", "remove"]),
        _ => (997, &[]),
    };
    let named = |command: Command| {
        let old = Some(command.get_name()).filter(|it| *it != verb.name).map(str::to_owned);
        let is_new = |it: &&str| {
            old.as_deref() != Some(it) && command.get_all_aliases().all(|has| has != *it)
        };
        let aliases = Vec::from_iter(aliases.iter().copied().filter(is_new));
        command.name(verb.name).aliases(aliases).display_order(order)
    };
    let command = match verb.implementation.as_deref() {
        Err(_) => Command::new(verb.name).hide(true).disable_help_flag(true).arg(
            Arg::new("ignored").num_args(0..).allow_hyphen_values(true).trailing_var_arg(true),
        ),
        Ok(&[name, old]) if name == noun.name => {
            let old = Some(old).filter(|it| *it != verb.name);
            return own
                .mut_subcommand(old.unwrap_or(verb.name), |it| named(it).visible_aliases(old));
        }
        Ok(&[name @ ("get" | "describe"), _]) => reader(defined, name, noun, verb.name),
        Ok(words) => {
            let (path, flags) = words.split_at(words.partition_point(|it| !it.starts_with("--")));
            let command = find(defined, path).expect("the table names only defined commands");
            let flags = flags.iter().map(|it| it.trim_start_matches('-'));
            flags.fold(command.clone(), |it, flag| it.mut_arg(flag, |arg| arg.hide(true)))
        }
    };
    own.subcommand(named(command.name(verb.name)))
}

/// Returns `berth get` or `berth describe` for one kind, with the filters that apply to it.
fn reader(defined: &Command, name: &str, noun: &Noun, verb: &'static str) -> Command {
    let command = find(defined, &[name]).expect("`get` and `describe` are defined");
    let is_filter = |flag: &str| nouns::all().any(|it| it.filters.contains(&flag));
    let applies = |arg: &&Arg| {
        let flag = format!("--{}", arg.get_long().unwrap_or_default());
        arg.get_id() != "kind"
            && (!is_filter(&flag) || noun.filters.contains(&flag.as_str()) || name != "get")
    };
    let about = match name {
        "get" => format!("List {}", noun.plural.replace('-', " ").replace("vms", "VMs")),
        _ => "Show objects in detail".to_owned(),
    };
    let arguments = command.get_arguments().filter(applies).cloned();
    Command::new(verb).about(about).args(arguments).hide(verb == name)
}

fn find<'a>(root: &'a Command, path: &[&str]) -> Option<&'a Command> {
    path.iter().try_fold(root, |command, name| command.find_subcommand(name))
}

/// Turns `delete KIND NAME` into `KIND delete NAME`, and returns the word for the kind. With one word,
/// `berth delete` names a container VM.
fn noun_first(root: &Command, words: &mut Vec<OsString>) -> Option<String> {
    let [delete, kind, ..] = positions(root, words)[..] else { return None };
    let word = words[kind]
        .to_str()
        .filter(|it| words[delete] == "delete" && nouns::named(it).is_some())?;
    let is_one_container =
        Arguments::command().try_get_matches_from(&*words).is_ok_and(|matches| {
            let names = matches.subcommand().and_then(|(_, it)| it.get_raw("containers"));
            names.is_some_and(|it| it.len() == 1)
        });
    let word = (!is_one_container).then(|| word.to_owned())?;
    words[delete..=kind].rotate_right(1);
    Some(word)
}

/// Returns the indexes of the words that are neither flags nor their values. It knows the flags that may precede
/// a verb or a kind: the global ones, and those of `berth delete`.
fn positions(root: &Command, words: &[OsString]) -> Vec<usize> {
    let flags = root
        .get_arguments()
        .chain(find(root, &["delete"]).into_iter().flat_map(Command::get_arguments));
    let flags = flags.filter(|it| !it.is_positional() && it.get_action().takes_values());
    let spell = |it: &Arg| {
        [it.get_long().map(|it| format!("--{it}")), it.get_short().map(|it| format!("-{it}"))]
    };
    let with_values: Vec<String> = flags.flat_map(spell).flatten().collect();
    let is_value = |at: usize| with_values.iter().any(|flag| words[at - 1] == **flag);
    (1..words.len())
        .filter(|at| !words[*at].as_encoded_bytes().starts_with(b"-") && !is_value(*at))
        .collect()
}
