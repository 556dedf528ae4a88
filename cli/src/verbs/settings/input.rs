//! Collects the objects of the input files, and maps the API's errors back to files and lines.

use super::KINDS;
use super::syntax::{self, EXPANDED_MAX, SyntaxError};
use anyhow::{Context, Result, anyhow, bail, ensure};
use berth_client::view::{ProblemView, SYSTEM_ENDPOINT};
use berth_model::{Bytes, notation};
use serde_json::{Map, Value};
use std::cell::Cell;
use std::collections::BTreeMap;
use std::io::Read;
use std::path::{Path, PathBuf};

/// Maximum size of one file, in bytes. It equals the API's default limit on a request body.
pub const FILE_MAX: u64 = 4 << 20;

#[derive(Default)]
pub struct Input {
    files: Vec<File>,
    /// The objects, by the name of their list in the API.
    lists: BTreeMap<&'static str, Vec<(Value, Origin)>>,
    /// The origin of each object, by kind and full name.
    origins: BTreeMap<String, Origin>,
    expanded: usize,
}

struct File {
    name: String,
    text: String,
}

#[derive(Clone)]
struct Origin {
    file: usize,
    /// The object's path in the file, for [`syntax::line_of`].
    path: String,
}

impl Input {
    pub fn read(paths: &[PathBuf]) -> Result<Input> {
        let mut input = Input::default();
        for path in paths {
            if path.as_os_str() == "-" {
                input.add("standard input", std::io::stdin().lock())?;
                continue;
            }
            for path in if path.is_dir() { files_in(path)? } else { vec![path.clone()] } {
                let name = path.display().to_string();
                let file = std::fs::File::open(&path);
                input.add(&name, file.with_context(|| format!("cannot read {name}"))?)?;
            }
        }
        Ok(input)
    }

    /// Adds the objects of one file.
    pub fn add(&mut self, name: &str, source: impl Read) -> Result<()> {
        let mut bytes = Vec::new();
        let read = source.take(FILE_MAX + 1).read_to_end(&mut bytes);
        let length = read.with_context(|| format!("cannot read {name}"))?;
        ensure!(length as u64 <= FILE_MAX, "{name}: larger than {} MiB", FILE_MAX >> 20);
        let invalid =
            |error: SyntaxError| anyhow!("{}: {}", place(name, error.line), error.message);
        let text = syntax::decode(&bytes).map_err(invalid)?;
        let budget = Cell::new(EXPANDED_MAX - self.expanded);
        let documents = syntax::parse(&text, &budget).map_err(invalid)?;
        self.expanded = EXPANDED_MAX - budget.get();
        let file = self.files.len();
        self.files.push(File { name: name.to_owned(), text });
        for (index, document) in documents.into_iter().enumerate() {
            if let Value::Array(items) = document {
                for (position, item) in items.into_iter().enumerate() {
                    self.add_object(item, Origin { file, path: format!("{index}[{position}]") })?;
                }
            } else if !document.is_null() {
                self.add_object(document, Origin { file, path: index.to_string() })?;
            }
        }
        Ok(())
    }

    fn add_object(&mut self, object: Value, origin: Origin) -> Result<()> {
        let Value::Object(mut members) = object else {
            bail!("{}: expected an object with `kind` and `name`", self.place(&origin, ""));
        };
        let given = members.remove("kind").unwrap_or_default();
        let Some((kind, list)) = KINDS.into_iter().find(|(kind, _)| given == *kind) else {
            let kinds = KINDS.map(|(kind, _)| kind).join(", ");
            let hint = if given == "policy" { "; a policy is a field of its cluster" } else { "" };
            bail!("{}: kind: expected one of {kinds}{hint}", self.place(&origin, ".kind"));
        };
        // The API reports a missing or invalid name.
        if let Some(name) = members.get("name").and_then(Value::as_str) {
            let endpoint = members.get("endpoint").and_then(Value::as_str);
            let key = match endpoint.filter(|endpoint| *endpoint != SYSTEM_ENDPOINT) {
                Some(endpoint) => format!("{kind} {endpoint}/{name}"),
                None => format!("{kind} {name}"),
            };
            if let Some(first) = self.origins.insert(key.clone(), origin.clone()) {
                let (here, first) = (self.place(&origin, ".name"), self.place(&first, ".name"));
                bail!("{here}: name: {key} is also defined at {first}; remove one");
            }
        }
        let mut object = Value::Object(members);
        if let Err(field) = read_sizes(&mut object) {
            bail!(
                "{}: {}: expected bytes, or a size such as 512Mi",
                self.place(&origin, &field),
                &field[1..]
            );
        }
        self.lists.entry(list).or_default().push((object, origin));
        Ok(())
    }

    /// Returns the body of `POST /v1/settings/apply`.
    pub fn body(&self) -> Value {
        let mut body = Map::new();
        for (list, objects) in &self.lists {
            let objects = objects.iter().map(|(object, _)| object.clone()).collect();
            body.insert((*list).to_owned(), Value::Array(objects));
        }
        Value::Object(body)
    }

    /// Formats a problem as `file:line: field: reason`, if it concerns an object of the input.
    pub fn locate(&self, problem: &ProblemView) -> Option<String> {
        let at = problem.at.as_deref()?;
        let (list, rest) = at.split_once('[')?;
        let (index, field) = rest.split_once(']')?;
        let (_, origin) = self.lists.get(list)?.get(index.parse::<usize>().ok()?)?;
        let reason = problem.detail.strip_prefix(at).and_then(|rest| rest.strip_prefix(": "));
        let reason = reason.unwrap_or(&problem.detail);
        // The API locates an unknown field at its parent.
        let unknown = reason.strip_prefix("unknown field `").and_then(|rest| rest.split_once('`'));
        let field = unknown.map_or_else(|| field.to_owned(), |(name, _)| format!("{field}.{name}"));
        // It locates an invalid key of a map at `the name "KEY"`.
        let field = match field.split_once(".the name \"") {
            Some((map, key)) => format!("{map}.{}", key.strip_suffix('"').unwrap_or(key)),
            None => field,
        };
        let is_unquoted = reason.starts_with("expected string")
            && (reason.contains("found number") || reason.contains("found boolean"));
        let hint = if is_unquoted { "; put the value in quotes" } else { "" };
        let place = self.place(origin, &field);
        Some(match field.strip_prefix('.') {
            Some(field) => format!("{place}: {field}: {reason}{hint}"),
            None => format!("{place}: {reason}"),
        })
    }

    /// Returns the file and line of an object's `field`, such as `.quota`.
    fn place(&self, origin: &Origin, field: &str) -> String {
        let File { name, text } = &self.files[origin.file];
        place(name, syntax::line_of(text, &format!("{}{field}", origin.path)))
    }
}

/// Converts sizes with units to the numbers that the API takes. Fails with the path of an invalid size.
fn read_sizes(value: &mut Value) -> Result<(), String> {
    for (index, item) in value.as_array_mut().into_iter().flatten().enumerate() {
        read_sizes(item).map_err(|path| format!("[{index}]{path}"))?;
    }
    for (name, member) in value.as_object_mut().into_iter().flatten() {
        if let Some(text) = member.as_str().filter(|_| name.contains("_bytes")) {
            *member = notation::size(text, Bytes(1)).ok_or_else(|| format!(".{name}"))?.0.into();
        } else if !name.ends_with("labels") {
            read_sizes(member).map_err(|path| format!(".{name}{path}"))?;
        }
    }
    Ok(())
}

fn place(name: &str, line: Option<usize>) -> String {
    line.map_or_else(|| name.to_owned(), |line| format!("{name}:{line}"))
}

/// Lists a directory's YAML and JSON files in name order. Skips hidden files, such as the lock
/// files of editors.
fn files_in(directory: &Path) -> Result<Vec<PathBuf>> {
    let failed = || format!("cannot read {}", directory.display());
    let mut files = Vec::new();
    for entry in std::fs::read_dir(directory).with_context(failed)? {
        let entry = entry.with_context(failed)?;
        let name = entry.file_name().to_string_lossy().to_lowercase();
        let is_settings = [".yaml", ".yml", ".json"].into_iter().any(|end| name.ends_with(end));
        if is_settings && !name.starts_with('.') && !entry.path().is_dir() {
            files.push(entry.path());
        }
    }
    ensure!(!files.is_empty(), "{} has no .yaml, .yml or .json file", directory.display());
    files.sort();
    Ok(files)
}
