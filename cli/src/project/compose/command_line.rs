//! The arguments of `docker compose`, as far as berth needs to understand them.

/// The options of `docker compose` itself that take a value.
const GLOBAL_WITH_VALUE: [&str; 10] = [
    "-f",
    "--file",
    "-p",
    "--project-name",
    "--project-directory",
    "--profile",
    "--env-file",
    "--ansi",
    "--progress",
    "--parallel",
];
/// The long options of the commands below that take a value.
const LONG_WITH_VALUE: &str = "attach cap-add cap-drop entrypoint env env-from-file exit-code-from \
    label name no-attach publish pull rmi scale timeout user volume wait-timeout workdir";
/// The commands that create or start containers.
const START_COMMANDS: [&str; 7] = ["up", "create", "run", "start", "restart", "scale", "watch"];
/// The commands that work only on the project's files or on images.
const IMAGE_COMMANDS: [&str; 8] =
    ["build", "pull", "push", "config", "convert", "publish", "bridge", "version"];

#[derive(Debug, Default)]
pub struct CommandLine {
    pub push_outside: bool,
    pub pod: bool,
    pub leave_pod: bool,
    pub keep_path: bool,
    /// The options before the command.
    pub global: Vec<String>,
    pub command: String,
    words: Vec<String>,
    /// The command's options. The command that `run` executes is not parsed.
    options: Vec<CommandOption>,
    /// The services that the command names.
    pub services: Vec<String>,
}

#[derive(Debug)]
struct CommandOption {
    /// The name without dashes.
    name: String,
    value: Option<String>,
    /// The option's positions in `words`.
    span: std::ops::Range<usize>,
}

impl CommandLine {
    pub fn parse(arguments: Vec<String>) -> CommandLine {
        let (mut line, mut arguments) = (CommandLine::default(), arguments.into_iter());
        while let Some(word) = arguments.next() {
            match word.as_str() {
                "--pod" => line.pod = true,
                "--leave-pod" => line.leave_pod = true,
                "--keep-path" => line.keep_path = true,
                "--push-outside" => line.push_outside = true,
                option if option.starts_with('-') => {
                    let value = GLOBAL_WITH_VALUE.contains(&option).then(|| arguments.next());
                    line.global.extend([word].into_iter().chain(value.flatten()));
                }
                _ => {
                    line.command = word;
                    break;
                }
            }
        }
        line.words = arguments.collect();
        line.parse_options();
        line
    }

    fn parse_options(&mut self) {
        let short_with_value = if self.command == "run" { "elpuvw" } else { "t" };
        let mut next = 0;
        while let Some(word) = self.words.get(next) {
            let (first, mut found) = (next, Vec::new());
            next += 1;
            let mut following = || {
                next += 1;
                self.words.get(next - 1).cloned()
            };
            if let Some(long) = word.strip_prefix("--") {
                found.push(match long.split_once('=') {
                    Some((name, value)) => (name.to_owned(), Some(value.to_owned())),
                    None if LONG_WITH_VALUE.split(' ').any(|it| it == long) => {
                        (long.to_owned(), following())
                    }
                    None => (long.to_owned(), None),
                });
            } else if let Some(letters) = word.strip_prefix('-') {
                for (at, letter) in letters.char_indices() {
                    let rest = &letters[at + letter.len_utf8()..];
                    if !short_with_value.contains(letter) && !rest.starts_with('=') {
                        found.push((letter.to_string(), None));
                        continue;
                    }
                    let attached =
                        (!rest.is_empty()).then(|| rest.strip_prefix('=').unwrap_or(rest));
                    found.push((
                        letter.to_string(),
                        attached.map(str::to_owned).or_else(&mut following),
                    ));
                    break;
                }
            } else {
                // `scale` takes SERVICE=COUNT.
                self.services.extend(word.split('=').next().map(str::to_owned));
                if matches!(self.command.as_str(), "run" | "exec") {
                    return;
                }
            }
            let option = |(name, value)| CommandOption { name, value, span: first..next };
            self.options.extend(found.into_iter().map(option));
        }
    }

    /// Returns the arguments of `docker`.
    pub fn arguments(&self) -> Vec<&str> {
        let command = Some(&self.command).filter(|it| !it.is_empty());
        let words = self.global.iter().chain(command).chain(&self.words).map(String::as_str);
        ["compose"].into_iter().chain(words).collect()
    }

    /// Returns the values of the command's option with one of these names.
    pub fn values<'a>(&'a self, names: &'a [&str]) -> impl Iterator<Item = &'a str> {
        let options = self.options.iter().filter(|it| names.contains(&it.name.as_str()));
        options.filter_map(|option| option.value.as_deref())
    }

    /// Whether the command has a boolean option with one of these names.
    pub fn has(&self, names: &[&str]) -> bool {
        let last = self.options.iter().rfind(|it| names.contains(&it.name.as_str()));
        last.is_some_and(|it| {
            !matches!(it.value.as_deref(), Some("0" | "f" | "F" | "false" | "False" | "FALSE"))
        })
    }

    /// Removes a long option of the command.
    pub fn remove(&mut self, name: &str) {
        for option in self.options.iter().rev().filter(|it| it.name == name) {
            self.words.drain(option.span.start..option.span.end.min(self.words.len()));
        }
        (self.options, self.services) = (Vec::new(), Vec::new());
        self.parse_options();
    }

    /// The values of an option before the command, written as `-f x`, `-fx` or `--file=x`.
    pub fn global_values<'a>(&'a self, names: &'a [&str]) -> impl Iterator<Item = &'a str> {
        self.global.iter().enumerate().filter_map(move |(at, option)| {
            match names.iter().find_map(|name| option.strip_prefix(name))? {
                "" => self.global.get(at + 1).map(String::as_str),
                value => Some(value.strip_prefix('=').unwrap_or(value)),
            }
        })
    }

    pub fn project_name(&self) -> Option<String> {
        let named = self.global_values(&["-p", "--project-name"]).last().map(str::to_owned);
        named.or_else(|| std::env::var("COMPOSE_PROJECT_NAME").ok())
    }

    pub fn is_piped(&self) -> bool {
        self.global_values(&["-f", "--file"]).any(|file| file == "-")
    }

    pub fn is_dry_run(&self) -> bool {
        self.has(&["dry-run"]) || self.global.iter().any(|it| it == "--dry-run")
    }

    pub fn needs_no_containers(&self) -> bool {
        self.command.is_empty()
            || IMAGE_COMMANDS.contains(&self.command.as_str())
            || self.has(&["help"])
            || self.global.iter().any(|it| it == "--help")
    }

    pub fn starts_containers(&self) -> bool {
        START_COMMANDS.contains(&self.command.as_str()) && !self.is_dry_run()
    }

    pub fn removes_volumes(&self) -> bool {
        self.command == "down" && self.has(&["v", "volumes", "volume"]) && !self.is_dry_run()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> CommandLine {
        CommandLine::parse(text.split(' ').map(str::to_owned).collect())
    }

    #[test]
    fn command_is_found_after_global_options_and_their_values() {
        let line = parse("-f up --pod --file=b.yaml -fc.yaml -p run up --scale a=2 -t 5 web db");
        assert!(line.pod && line.starts_containers());
        assert_eq!(
            line.global_values(&["-f", "--file"]).collect::<Vec<_>>(),
            ["up", "b.yaml", "c.yaml"]
        );
        assert_eq!(
            (line.project_name(), &line.services[..]),
            (Some("run".to_owned()), &["web", "db"].map(str::to_owned)[..])
        );
        assert!(!line.arguments().contains(&"--pod"));
        assert!(parse("-f").needs_no_containers());
    }

    #[test]
    fn options_of_run_end_at_the_service() {
        let line = parse("run --rm -v /a:/a --volume=/b:/b -iv/c:/c -e -v web ls -v /d --dry-run");
        assert_eq!(line.values(&["v", "volume"]).collect::<Vec<_>>(), ["/a:/a", "/b:/b", "/c:/c"]);
        assert_eq!(line.services, ["web"]);
        assert!(line.starts_containers());
    }

    #[test]
    fn only_down_with_the_volume_flag_removes_volumes() {
        for (text, expected) in [
            ("down -v", true),
            ("down -vt 0", true),
            ("down -t0 --volumes", true),
            ("down --volumes=false", false),
            ("down -v --dry-run", false),
            ("down", false),
            ("rm -v", false),
        ] {
            assert_eq!(parse(text).removes_volumes(), expected, "{text}");
        }
    }

    #[test]
    fn removed_option_takes_its_value_along() {
        let mut line = parse("run --pull always --build web make --build");
        line.remove("pull");
        line.remove("build");
        assert_eq!(line.arguments(), ["compose", "run", "web", "make", "--build"]);
    }
}
