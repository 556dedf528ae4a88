//! Decodes and parses YAML and JSON files, and finds the line of a field.
//!
//! The parsers report positions only in errors. So [`line_of`] parses the text again, and fails on
//! purpose at the field.

use serde::de::{DeserializeSeed, Deserializer, Error, IgnoredAny, MapAccess, SeqAccess, Visitor};
use serde_json::{Map, Value};
use serde_saphyr::{DuplicateKeyPolicy, MergeKeyPolicy, NonFiniteFloatPolicy};
use std::cell::{Cell, RefCell};
use std::fmt;

/// Limit on the size of the parsed input, which YAML aliases can multiply.
pub const EXPANDED_MAX: usize = 8 << 20;
/// The size that each value counts towards [`EXPANDED_MAX`], in addition to its text.
const VALUE_SIZE: usize = 8;

#[derive(Debug)]
pub struct SyntaxError {
    pub line: Option<usize>,
    pub message: String,
}

/// Decodes UTF-8, or UTF-16 with a byte order mark.
pub fn decode(bytes: &[u8]) -> Result<String, SyntaxError> {
    let invalid = |line: Option<usize>| SyntaxError {
        line,
        message: "invalid text encoding; save the file as UTF-8".to_owned(),
    };
    let utf16 = |rest: &[u8], unit: fn([u8; 2]) -> u16| {
        let (pairs, odd) = rest.as_chunks::<2>();
        let units: Vec<u16> = pairs.iter().copied().map(unit).collect();
        String::from_utf16(&units).ok().filter(|_| odd.is_empty()).ok_or_else(|| invalid(None))
    };
    let text = match bytes {
        [0xff, 0xfe, rest @ ..] => utf16(rest, u16::from_le_bytes)?,
        [0xfe, 0xff, rest @ ..] => utf16(rest, u16::from_be_bytes)?,
        _ => String::from_utf8(bytes.to_vec()).map_err(|error| {
            let valid = &bytes[..error.utf8_error().valid_up_to()];
            invalid(Some(valid.split(|byte| *byte == b'\n').count()))
        })?,
    };
    let is_forbidden =
        |it: char| it.is_ascii_control() && !matches!(it, '\t' | '\n' | '\r' | '\x7f');
    if let Some(at) = text.find(is_forbidden) {
        let line = Some(text[..at].split('\n').count());
        return Err(match text.as_bytes()[at] {
            0 => invalid(line),
            byte => {
                SyntaxError { line, message: format!("remove the control character U+{byte:04X}") }
            }
        });
    }
    // Concatenated files have a byte order mark at the start of each part.
    Ok(text.trim_start_matches('\u{feff}').replace("\n\u{feff}", "\n"))
}

/// Parses all documents. An empty document is null. `budget` is the unused part of
/// [`EXPANDED_MAX`].
pub fn parse(text: &str, budget: &Cell<usize>) -> Result<Vec<Value>, SyntaxError> {
    documents(text, budget, None)
}

/// Returns the line of the value at `path`, or else of its closest ancestor. A path starts with the
/// index of the document, as in `0[2].quota`.
pub fn line_of(text: &str, mut path: &str) -> Option<usize> {
    loop {
        match documents(text, &Cell::new(EXPANDED_MAX), Some(path)) {
            Err(error) => return error.line,
            Ok(_) => path = &path[..path.rfind(['.', '['])?],
        }
    }
}

fn documents(
    text: &str,
    budget: &Cell<usize>,
    target: Option<&str>,
) -> Result<Vec<Value>, SyntaxError> {
    // The YAML parser rejects some JSON, such as escaped surrogate pairs.
    if serde_json::from_str::<IgnoredAny>(text).is_ok() {
        let node = Node { path: 0.to_string(), target, budget };
        let value = node.deserialize(&mut serde_json::Deserializer::from_str(text));
        let value = value
            .map_err(|error| SyntaxError { line: Some(error.line()), message: error.to_string() });
        return Ok(vec![value?]);
    }
    STREAM.set(Stream { next: 0, target: target.map(str::to_owned), budget: budget.clone() });
    let all: Result<Vec<Document>, _> =
        serde_saphyr::from_str_multiple_with_options(text, options());
    let stream = STREAM.take();
    budget.set(stream.budget.get());
    all.map(|all| all.into_iter().map(|document| document.0).collect()).map_err(|error| {
        let location = error.location().or_else(|| start_of(text, stream.next.checked_sub(1)?));
        let line = location.and_then(|location| usize::try_from(location.line()).ok());
        // The parser blames a tab on the value before it.
        let mut rest = text.lines().zip(1..).skip(line.unwrap_or(0));
        if error.to_string().contains("found a tab")
            && let Some((source, line)) =
                rest.find(|(it, _)| it.trim_start_matches(' ').starts_with('\t'))
        {
            return SyntaxError {
                line: Some(line),
                message: format!("found a tab{}", hint(source)),
            };
        }
        let source = line.and_then(|line| text.lines().nth(line.saturating_sub(1)));
        SyntaxError { line, message: format!("{error}{}", hint(source.unwrap_or_default())) }
    })
}

/// Returns the start of a document. The parser gives no location for an error in its root value.
fn start_of(text: &str, document: usize) -> Option<serde_saphyr::Location> {
    let roots: Vec<serde_saphyr::Spanned<IgnoredAny>> =
        serde_saphyr::from_str_multiple_with_options(text, options()).ok()?;
    Some(roots.get(document)?.referenced)
}

/// Scalars follow YAML 1.2. [`Node`] handles repeated keys, merge keys and the size limit.
fn options() -> serde_saphyr::Options {
    serde_saphyr::options! {
        strict_booleans: true,
        leading_zero_numbers_as_strings: true,
        allow_numeric_underscores: false,
        lowercase_radix_prefixes_only: true,
        null_as_string: true,
        ignore_binary_tag_for_string: true,
        reject_unsupported_tags: true,
        non_finite_float_policy: NonFiniteFloatPolicy::Reject,
        duplicate_keys: DuplicateKeyPolicy::PassThrough,
        merge_keys: MergeKeyPolicy::AsOrdinary,
        skip_null_documents: false,
        with_snippet: false,
        budget: serde_saphyr::budget! {
            max_documents: EXPANDED_MAX,
            max_events: EXPANDED_MAX,
            max_nodes: EXPANDED_MAX,
            max_aliases: EXPANDED_MAX,
            max_anchors: EXPANDED_MAX,
            enforce_alias_anchor_ratio: false,
        },
    }
}

/// The state of the YAML text that is being parsed.
#[derive(Default)]
struct Stream {
    next: usize,
    target: Option<String>,
    budget: Cell<usize>,
}

thread_local! {
    /// The parser takes no seed for a text with several documents.
    static STREAM: RefCell<Stream> = RefCell::default();
}

struct Document(Value);

impl<'de> serde::Deserialize<'de> for Document {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Document, D::Error> {
        STREAM.with_borrow_mut(|Stream { next, target, budget }| {
            let node = Node { path: next.to_string(), target: target.as_deref(), budget };
            *next += 1;
            node.deserialize(deserializer).map(Document)
        })
    }
}

/// Names a likely cause of a syntax error in this line.
fn hint(line: &str) -> &'static str {
    match line.trim_start_matches(' ') {
        line if line.starts_with('\t') => "; indent with spaces, not tabs",
        line if line.starts_with("```") => "; remove the Markdown fence",
        line if line.starts_with("//") => "; a comment starts with #",
        line if line.contains('\u{a0}') => "; replace the no-break space",
        _ => "",
    }
}

/// Reads the value at `path`. Fails at the path `target`.
struct Node<'a> {
    path: String,
    target: Option<&'a str>,
    budget: &'a Cell<usize>,
}

impl<'a> Node<'a> {
    fn child(&self, path: String) -> Node<'a> {
        Node { path, target: self.target, budget: self.budget }
    }

    /// Accounts for a value or key with `length` bytes of text.
    fn enter<E: Error>(&self, length: usize) -> Result<(), E> {
        if self.target == Some(self.path.as_str()) {
            return Err(E::custom("found the target"));
        }
        let Some(left) = self.budget.get().checked_sub(VALUE_SIZE + length) else {
            let limit = EXPANDED_MAX >> 20;
            return Err(E::custom(format!("the input expands to more than {limit} MiB")));
        };
        self.budget.set(left);
        Ok(())
    }
}

impl<'de> DeserializeSeed<'de> for Node<'_> {
    type Value = Value;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<Value, D::Error> {
        deserializer.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for Node<'_> {
    type Value = Value;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a mapping, list, string, boolean or 64-bit number, without a tag")
    }

    fn visit_unit<E: Error>(self) -> Result<Value, E> {
        self.enter(0).map(|()| Value::Null)
    }

    fn visit_none<E: Error>(self) -> Result<Value, E> {
        self.visit_unit()
    }

    fn visit_bool<E: Error>(self, value: bool) -> Result<Value, E> {
        self.enter(0).map(|()| value.into())
    }

    fn visit_u64<E: Error>(self, value: u64) -> Result<Value, E> {
        self.enter(0).map(|()| value.into())
    }

    fn visit_i64<E: Error>(self, value: i64) -> Result<Value, E> {
        self.enter(0).map(|()| value.into())
    }

    fn visit_f64<E: Error>(self, value: f64) -> Result<Value, E> {
        if !value.is_finite() {
            return Err(E::custom("expected a finite number"));
        }
        self.enter(0).map(|()| value.into())
    }

    fn visit_str<E: Error>(self, value: &str) -> Result<Value, E> {
        self.enter(value.len()).map(|()| value.into())
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<Value, A::Error> {
        self.enter::<A::Error>(0)?;
        let mut values = Vec::new();
        loop {
            let item = self.child(format!("{}[{}]", self.path, values.len()));
            let Some(value) = items.next_element_seed(item)? else { return Ok(values.into()) };
            values.push(value);
        }
    }

    fn visit_map<A: MapAccess<'de>>(self, mut entries: A) -> Result<Value, A::Error> {
        self.enter::<A::Error>(0)?;
        let mut members: Map<String, Value> = Map::new();
        while let Some(name) = entries.next_key_seed(Key { parent: &self, seen: &members })? {
            let value = entries.next_value_seed(self.child(format!("{}.{name}", self.path)))?;
            members.insert(name, value);
        }
        // YAML's merge key adds the members of other mappings.
        let merged = match members.remove("<<") {
            Some(Value::Array(all)) => all,
            other => Vec::from_iter(other),
        };
        for mapping in merged {
            let Value::Object(mapping) = mapping else {
                return Err(A::Error::custom("`<<` takes a mapping or a list of mappings"));
            };
            for (name, value) in mapping {
                members.entry(name).or_insert(value);
            }
        }
        Ok(Value::Object(members))
    }
}

/// Maximum length of a key in bytes. It bounds the length of paths.
const KEY_MAX: usize = 255;

struct Key<'a, 'b> {
    parent: &'a Node<'b>,
    seen: &'a Map<String, Value>,
}

impl<'de> DeserializeSeed<'de> for Key<'_, '_> {
    type Value = String;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<String, D::Error> {
        deserializer.deserialize_str(self)
    }
}

impl Visitor<'_> for Key<'_, '_> {
    type Value = String;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a field name")
    }

    fn visit_str<E: Error>(self, name: &str) -> Result<String, E> {
        if name.len() > KEY_MAX {
            return Err(E::custom(format!("a field name is longer than {KEY_MAX} bytes")));
        }
        if self.seen.contains_key(name) {
            let hint = if name == "kind" { "; separate objects with `---`" } else { "" };
            return Err(E::custom(format!("the field `{name}` is given twice{hint}")));
        }
        let member = self.parent.child(format!("{}.{name}", self.parent.path));
        member.enter(name.len()).map(|()| name.to_owned())
    }
}
