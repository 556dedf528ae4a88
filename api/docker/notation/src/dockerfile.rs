//! Finds the images that a Dockerfile needs, so that the builder gets them from the endpoint.
//!
//! Does not: validate the Dockerfile. The builder does, with Docker's own messages.

use super::container::expansion::{expand, words};
use parse_dockerfile::{Flag, Instruction};
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};

/// Maximum size of a Dockerfile that is parsed, in bytes.
pub const LENGTH_MAX: usize = 1 << 20;
/// Limit on each of these counts in a Dockerfile: build stages, referenced images, and `ARG`
/// declarations before the first stage.
const COUNT_MAX: usize = 256;
/// Length at which a Dockerfile's `ARG` values and image names are truncated. Longer than any valid
/// image reference.
const VALUE_MAX: usize = 1024;

const PLATFORM_ARGUMENTS: [(&str, &str); 6] = [
    ("TARGETPLATFORM", "linux/amd64"),
    ("TARGETOS", "linux"),
    ("TARGETARCH", "amd64"),
    ("BUILDPLATFORM", "linux/amd64"),
    ("BUILDOS", "linux"),
    ("BUILDARCH", "amd64"),
];

/// The options of a build that affect which images it needs.
#[derive(Clone, Debug, Default)]
pub struct BuildOptions {
    pub arguments: BTreeMap<String, String>,
    /// Name of the target stage, or empty for the last stage.
    pub target: String,
    /// `--build-context`: replacements for stages and images, by name.
    pub contexts: BTreeMap<String, String>,
    /// Whether the build uses BuildKit, which runs only the stages that the target needs. The
    /// classic builder runs every stage up to the target.
    pub is_buildkit: bool,
}

/// Returns the images that a Dockerfile needs, or `None` if the Dockerfile cannot be parsed.
pub fn needed_images(text: &str, options: &BuildOptions) -> Option<BTreeSet<String>> {
    let dockerfile = parse_dockerfile::parse(text).ok()?;
    let declarations = dockerfile.global_args().flat_map(|arg| words(&arg.arguments.value));
    let variables = variables(declarations, options)?;
    let stages: Vec<_> = dockerfile.stages().collect();
    if stages.len() > COUNT_MAX {
        return None;
    }
    let name_of = |index: usize| stages[index].from.as_.as_ref().map(|(_, name)| &*name.value);
    let named = |name: &str, before: usize| {
        (0..before).rfind(|index| name_of(*index).is_some_and(|it| it.eq_ignore_ascii_case(name)))
    };
    let target = match options.target.as_str() {
        "" => stages.len().checked_sub(1)?,
        target => named(target, stages.len())?,
    };
    let mut images = BTreeSet::new();
    let mut pending: Vec<usize> = (if options.is_buildkit { target } else { 0 }..=target).collect();
    let mut seen = BTreeSet::new();
    while let Some(index) = pending.pop() {
        if !seen.insert(index) {
            continue;
        }
        if let Some(name) = name_of(index).filter(|name| options.contexts.contains_key(*name)) {
            images.extend(options.image_for(name));
            continue;
        }
        let base = expand(&stages[index].from.image.value, &variables).ok()?;
        match named(&base, index) {
            Some(stage) => pending.push(stage),
            None => images.extend(options.image_for(&base)),
        }
        for source in stages[index].instructions.iter().flat_map(sources) {
            let numbered = source.parse().ok().filter(|number| *number < stages.len());
            match numbered.or_else(|| named(source, stages.len())) {
                Some(stage) => pending.push(stage),
                None => images.extend(options.image_for(source)),
            }
        }
    }
    if options.is_buildkit {
        let directive = dockerfile.parser_directives.syntax.as_ref().map(|it| it.value.value);
        let syntax = options.arguments.get("BUILDKIT_SYNTAX").map(String::as_str).or(directive);
        images.extend(syntax.and_then(|it| it.split_whitespace().next()).map(str::to_owned));
    }
    (images.len() <= COUNT_MAX).then_some(images)
}

/// Returns the global build arguments as `NAME=value` strings, with the last declaration first.
fn variables(
    declarations: impl Iterator<Item = String>,
    options: &BuildOptions,
) -> Option<Vec<Value>> {
    let mut variables = Vec::new();
    let platform = PLATFORM_ARGUMENTS.iter().map(|(name, value)| format!("{name}={value}"));
    for (count, declaration) in platform.chain(declarations).enumerate() {
        if count > COUNT_MAX {
            return None;
        }
        let (name, default) = match declaration.split_once('=') {
            Some((name, default)) => (name, Some(default)),
            None => (declaration.as_str(), None),
        };
        let value = match (options.arguments.get(name), default) {
            (Some(argument), _) => argument.clone(),
            (None, Some(default)) => expand(default, &variables).ok()?,
            (None, None) => continue,
        };
        let value: String = value.chars().take(VALUE_MAX).collect();
        variables.insert(0, format!("{name}={value}").into());
    }
    Some(variables)
}

/// Returns the stages and images that an instruction copies or mounts from.
fn sources<'a>(instruction: &'a Instruction<'_>) -> Vec<&'a str> {
    fn values<'a>(flags: &'a [Flag<'_>], name: &'a str) -> impl Iterator<Item = &'a str> {
        let flags = flags.iter().filter(move |flag| flag.name.value == name);
        flags.filter_map(|flag| Some(flag.value.as_ref()?.value.trim_matches(['"', '\''])))
    }
    if let Instruction::Copy(copy) = instruction {
        values(&copy.options, "from").collect()
    } else if let Instruction::Run(run) = instruction {
        let fields = values(&run.options, "mount").flat_map(|mount| mount.split(','));
        fields.filter_map(|field| Some(field.strip_prefix("from=")?.trim_matches('"'))).collect()
    } else {
        Vec::new()
    }
}

/// Returns the name that a `--build-context` must have for BuildKit to use that context in place of
/// `image`.
pub fn context_name(image: &str) -> &str {
    let name = image.strip_prefix("docker.io/").unwrap_or(image);
    let name = name.strip_prefix("library/").filter(|it| !it.contains('/')).unwrap_or(name);
    name.strip_suffix(":latest").unwrap_or(name)
}

impl BuildOptions {
    /// Resolves a name to an image, applying `--build-context` replacements. Returns `None` for
    /// `scratch` and for contexts that are not images.
    fn image_for(&self, name: &str) -> Option<String> {
        let image = match self.contexts.get(context_name(name)) {
            Some(context) => context.strip_prefix("docker-image://")?,
            None => name,
        };
        (!matches!(image, "" | "scratch")).then(|| image.chars().take(VALUE_MAX).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const STAGES: &str = "# syntax=docker/dockerfile:1
ARG VERSION=3 FLAVOR
ARG BASE=python:${VERSION}${FLAVOR:+-$FLAVOR}
FROM unused AS Lint
from --platform=$BUILDPLATFORM tools-$TARGETARCH as tools
FROM scratch AS empty
FROM $BASE AS app
COPY --from=1 /a /a
RUN --mount=type=bind,from=assets:2,target=/x <<END
FROM not-an-instruction
END
FROM app
COPY --chown=1 \\
  --from=nginx /b /b
COPY --from=EMPTY / /
";

    fn check(text: &str, options: &BuildOptions) -> String {
        needed_images(text, options).map_or("unreadable".into(), |it| Vec::from_iter(it).join(" "))
    }

    fn buildkit() -> BuildOptions {
        BuildOptions { is_buildkit: true, ..BuildOptions::default() }
    }

    #[test]
    fn buildkit_skips_unused_stages_and_classic_builder_does_not() {
        let common = "nginx python:3 tools-amd64";
        assert_eq!(check(STAGES, &buildkit()), format!("assets:2 docker/dockerfile:1 {common}"));
        assert_eq!(check(STAGES, &BuildOptions::default()), format!("assets:2 {common} unused"));
        let options = BuildOptions { target: "tools".into(), ..BuildOptions::default() };
        assert_eq!(check(STAGES, &options), "tools-amd64 unused");
    }

    #[test]
    fn build_args_and_named_contexts_change_required_images() {
        let map = |pairs: &[(&str, &str)]| {
            pairs.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect()
        };
        let options = BuildOptions {
            arguments: map(&[("FLAVOR", "slim"), ("BUILDKIT_SYNTAX", "frontend")]),
            contexts: map(&[("nginx", "docker-image://caddy"), ("tools", "local:tools")]),
            ..buildkit()
        };
        assert_eq!(check(STAGES, &options), "assets:2 caddy frontend python:3-slim");
    }

    #[test]
    fn stage_may_share_name_with_its_base_image() {
        assert_eq!(check("FROM node AS node\r\nFROM node\r\n", &buildkit()), "node");
        assert_eq!(check("\u{feff}FROM node\n", &buildkit()), "node");
    }

    #[test]
    fn malformed_or_oversized_dockerfile_yields_no_image_list() {
        for text in ["", "RUN x", "FROM a\nFROB", "FROM ${a", &"FROM a\n".repeat(COUNT_MAX + 1)] {
            assert_eq!(check(text, &buildkit()), "unreadable", "{text}");
        }
    }
}

#[cfg(test)]
mod parsers {
    use super::*;

    #[test]
    fn arbitrary_dockerfile_yields_bounded_image_list() {
        let seed =
            "# escape=`\nARG a=b\nFROM $a AS c\nRUN --mount=from=d <<E\nE\nCOPY --from=0 e f";
        let options = BuildOptions { is_buildkit: true, ..BuildOptions::default() };
        berth_fuzz::Fuzz::new([seed.into()])
            .with_words(&["FROM ", "${a:-", "--from=", "\\\n"])
            .run(|input| {
                let images = needed_images(&String::from_utf8_lossy(input), &options);
                assert!(images.ok_or("unreadable")?.len() <= COUNT_MAX);
                Ok::<(), &str>(())
            });
    }
}
