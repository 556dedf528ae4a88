//! Validates a body during deserialization, walking the JSON and its schema in step.

use super::distinct::Distinct;
use super::node::{Node, Others, Property, Types, Variants};
use serde::de::{
    Deserialize, DeserializeSeed, Deserializer, Error, IgnoredAny, MapAccess, SeqAccess, Visitor,
};
use serde_json::Value;
use std::cell::{Cell, RefCell};
use std::fmt;

/// Maximum length of a pattern that an error quotes.
const PATTERN_SHOWN_MAX: usize = 100;

pub(super) enum JsonPathSegment {
    Member(String),
    Item(usize),
}

/// The first schema violation in a request body, and its JSON path. The path is built while the
/// error propagates out of the nested values, so a valid body costs nothing.
#[derive(Default)]
pub(super) struct ValidationState {
    pub what: RefCell<Option<String>>,
    /// Path of the violation, innermost segment first.
    pub at: RefCell<Vec<JsonPathSegment>>,
    pub fractional: Cell<bool>,
}

impl ValidationState {
    fn violation<E: Error>(&self, what: impl Into<String>) -> E {
        *self.what.borrow_mut() = Some(what.into());
        E::custom("schema violation")
    }

    fn push_segment(&self, segment: impl FnOnce() -> JsonPathSegment) {
        if self.what.borrow().is_some() {
            self.at.borrow_mut().push(segment());
        }
    }
}

pub(super) struct Seed<'a> {
    pub node: &'a Node,
    pub state: &'a ValidationState,
    pub depth: u32,
}

impl<'de> DeserializeSeed<'de> for Seed<'_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<(), D::Error> {
        match &self.node.variants {
            // Buffer the whole object before validating it, because the tag field that selects the
            // enum variant may come last.
            Some(variants) => {
                let Distinct(value) = Distinct::deserialize(deserializer)?;
                self.variant(variants, &value).map_err(D::Error::custom)
            }
            None => deserializer.deserialize_any(self),
        }
    }
}

impl Seed<'_> {
    fn variant(self, variants: &Variants, value: &Value) -> Result<(), serde_json::Error> {
        if value.is_null() && self.node.types.has(Types::NULL) {
            return Ok(());
        }
        let Value::Object(map) = value else { return Err(self.wrong_type(type_of(value))) };
        let word = map.get(&variants.tag).and_then(Value::as_str);
        let chosen = variants.of.iter().find(|(name, _)| Some(name.as_str()) == word);
        let Some((_, node)) = chosen else {
            let known: Vec<&str> = variants.of.iter().map(|(name, _)| name.as_str()).collect();
            let error = self.state.violation(format!("expected one of {}", known.join(", ")));
            self.state.push_segment(|| JsonPathSegment::Member(variants.tag.clone()));
            return Err(error);
        };
        Seed { node, ..self }.deserialize(value)
    }

    fn wrong_type<E: Error>(&self, found: &str) -> E {
        self.state.violation(format!("expected {}, found {found}", self.node.types.names()))
    }

    fn check_integer<E: Error>(&self, number: i128) -> Result<(), E> {
        let node = self.node;
        if !node.types.has(Types::INTEGER) {
            return Err(self.wrong_type("number"));
        }
        let low = node.minimum.is_some_and(|min| number < min);
        let high = node.maximum.is_some_and(|max| number > max);
        if low || high {
            let min = node.minimum.map_or(String::new(), |min| format!(" from {min}"));
            let max = node.maximum.map_or(String::new(), |max| format!(" to {max}"));
            return Err(self.state.violation(format!("expected a number{min}{max}, not {number}")));
        }
        match node.multiple_of {
            Some(step) if number % step != 0 => {
                Err(self.state.violation(format!("expected a multiple of {step}, not {number}")))
            }
            Some(_) | None => Ok(()),
        }
    }

    fn text<E: Error>(&self, text: &str) -> Result<(), E> {
        let node = self.node;
        if !node.types.has(Types::STRING) {
            return Err(self.wrong_type("string"));
        }
        if let Some(words) = &node.words
            && !words.iter().any(|word| word == text)
        {
            return Err(self.state.violation(format!("expected one of {}", words.join(", "))));
        }
        let (min, max) = (node.min_length.unwrap_or(0), node.max_length.unwrap_or(usize::MAX));
        // Count characters only if the byte length leaves the length limits in doubt. A UTF-8
        // character takes 1 to 4 bytes.
        if text.len() > max || text.len() < min.saturating_mul(4) {
            let length = text.chars().count();
            if length < min || length > max {
                let max = node.max_length.map_or(String::new(), |max| format!(" to {max}"));
                let what = format!("expected {min}{max} characters, found {length}");
                return Err(self.state.violation(what));
            }
        }
        if let Some(pattern) = &node.pattern
            && !pattern.is_match(text)
        {
            let what = match pattern.as_str() {
                short if short.len() <= PATTERN_SHOWN_MAX => {
                    format!("expected a string that matches {short}")
                }
                _ => "invalid format; /v1/openapi.json has the pattern of this field".to_owned(),
            };
            return Err(self.state.violation(what));
        }
        Ok(())
    }

    fn deeper<'b>(&'b self, node: &'b Node) -> Seed<'b> {
        Seed { node, state: self.state, depth: self.depth + 1 }
    }

    fn depth<E: Error>(&self) -> Result<(), E> {
        if self.depth < DEPTH_MAX {
            return Ok(());
        }
        Err(E::custom(format!("the body is deeper than {DEPTH_MAX} levels")))
    }
}

impl<'de> Visitor<'de> for Seed<'_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("JSON")
    }

    fn visit_unit<E: Error>(self) -> Result<(), E> {
        if self.node.types.has(Types::NULL) { Ok(()) } else { Err(self.wrong_type("null")) }
    }

    fn visit_bool<E: Error>(self, value: bool) -> Result<(), E> {
        if !self.node.types.has(Types::BOOLEAN) {
            return Err(self.wrong_type("boolean"));
        }
        match self.node.truth {
            Some(only) if only != value => Err(self.state.violation(format!("expected {only}"))),
            Some(_) | None => Ok(()),
        }
    }

    fn visit_u64<E: Error>(self, number: u64) -> Result<(), E> {
        self.check_integer(i128::from(number))
    }

    fn visit_i64<E: Error>(self, number: i64) -> Result<(), E> {
        self.check_integer(i128::from(number))
    }

    fn visit_f64<E: Error>(self, number: f64) -> Result<(), E> {
        match as_integer(number) {
            Some(integer) => {
                self.state.fractional.set(true);
                self.check_integer(i128::from(integer))
            }
            None if self.node.types == Types::ANY && self.node.maximum.is_none() => Ok(()),
            None => Err(self.wrong_type("number with a fraction, or one too large")),
        }
    }

    fn visit_str<E: Error>(self, text: &str) -> Result<(), E> {
        self.text(text)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<(), A::Error> {
        self.depth()?;
        if !self.node.types.has(Types::ARRAY) {
            return Err(self.wrong_type("array"));
        }
        let any = Node { types: Types::ANY, ..Node::default() };
        let node = self.node.items.as_deref().unwrap_or(&any);
        let max = self.node.max_items.unwrap_or(usize::MAX);
        let mut count = 0;
        loop {
            match items.next_element_seed(self.deeper(node)) {
                Ok(Some(())) => count += 1,
                Ok(None) => break,
                Err(error) => {
                    self.state.push_segment(|| JsonPathSegment::Item(count));
                    return Err(error);
                }
            }
            if count > max {
                return Err(self.state.violation(format!("expected at most {max} items")));
            }
        }
        match self.node.min_items {
            Some(min) if count < min => {
                Err(self.state.violation(format!("expected at least {min} items, found {count}")))
            }
            Some(_) | None => Ok(()),
        }
    }

    fn visit_map<A: MapAccess<'de>>(self, mut members: A) -> Result<(), A::Error> {
        self.depth()?;
        let node = self.node;
        if !node.types.has(Types::OBJECT) {
            return Err(self.wrong_type("object"));
        }
        let mut seen: u128 = 0;
        let mut count = 0;
        while let Some(key) = members.next_key_seed(KeySeed { parent: &self })? {
            count += 1;
            let walked = match key {
                Key::Known(position) => {
                    let property = &node.properties[position];
                    if seen >> position & 1 == 1 {
                        let found = self.state.violation("the field is given twice");
                        self.state.push_segment(|| JsonPathSegment::Member(property.name.clone()));
                        return Err(found);
                    }
                    seen |= 1 << position;
                    let walked = members.next_value_seed(self.deeper(&property.node));
                    walked.map_err(|error| (error, property.name.clone()))
                }
                Key::Other(name, Some(node)) => {
                    members.next_value_seed(self.deeper(node)).map_err(|error| (error, name))
                }
                Key::Other(name, None) => {
                    members.next_value::<IgnoredAny>().map(drop).map_err(|error| (error, name))
                }
            };
            if let Err((error, name)) = walked {
                self.state.push_segment(|| JsonPathSegment::Member(name));
                return Err(error);
            }
        }
        if let Some(max) = node.max_properties.filter(|max| count > *max) {
            return Err(self.state.violation(format!("expected at most {max} fields")));
        }
        self.check_required(seen)
    }
}

impl Seed<'_> {
    /// Checks that the required fields are present. `seen` has one bit per property.
    fn check_required<E: Error>(&self, seen: u128) -> Result<(), E> {
        let is_present = |position: usize| seen >> position & 1 == 1;
        for (position, property) in self.node.properties.iter().enumerate() {
            if property.required && !is_present(position) {
                return Err(self.state.violation(format!("`{}` is missing", property.name)));
            }
        }
        if self.node.one_of.is_empty() {
            return Ok(());
        }
        let is_alternative = |property: &Property| self.node.one_of.contains(&property.name);
        let all = self.node.properties.iter().enumerate();
        let count =
            all.filter(|(at, property)| is_present(*at) && is_alternative(property)).count();
        if count == 1 {
            return Ok(());
        }
        let names = self.node.one_of.join(", ");
        Err(self.state.violation(format!("expected exactly one of {names}, found {count}")))
    }
}

enum Key<'a> {
    /// An object key that the schema declares, as an index into the schema's `properties`.
    Known(usize),
    Other(String, Option<&'a Node>),
}

struct KeySeed<'a, 'b> {
    parent: &'b Seed<'a>,
}

impl<'a, 'de> DeserializeSeed<'de> for KeySeed<'a, '_> {
    type Value = Key<'a>;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<Key<'a>, D::Error> {
        deserializer.deserialize_str(self)
    }
}

impl<'a, 'de> Visitor<'de> for KeySeed<'a, '_> {
    type Value = Key<'a>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a name")
    }

    fn visit_str<E: Error>(self, name: &str) -> Result<Key<'a>, E> {
        let node = self.parent.node;
        let state = self.parent.state;
        if let Ok(position) = node.properties.binary_search_by(|p| p.name.as_str().cmp(name)) {
            return Ok(Key::Known(position));
        }
        if let Some(names) = &node.names {
            let seed = Seed { node: names, state, depth: self.parent.depth };
            seed.text(name).inspect_err(|_: &E| {
                let excerpt: String = name.chars().take(80).collect();
                state.push_segment(|| JsonPathSegment::Member(format!("the name {excerpt:?}")));
            })?;
        }
        match &node.others {
            Others::Each(each) => Ok(Key::Other(name.to_owned(), Some(each))),
            Others::Any => Ok(Key::Other(name.to_owned(), None)),
            Others::None => {
                let known: Vec<&str> = node.properties.iter().map(|p| p.name.as_str()).collect();
                let excerpt: String = name.chars().take(80).collect();
                let hint = hint(name);
                Err(state.violation(format!(
                    "unknown field `{excerpt}`{hint}; expected one of: {}",
                    known.join(", ")
                )))
            }
        }
    }
}

fn type_of(value: &Value) -> &'static str {
    match value {
        Value::Null => "null",
        Value::Bool(_) => "boolean",
        Value::Number(_) => "number",
        Value::String(_) => "string",
        Value::Array(_) => "array",
        Value::Object(_) => "object",
    }
}

/// Returns a hint for a commonly misplaced or unsupported field name.
fn hint(name: &str) -> &'static str {
    match name {
        "disks" => {
            " (a container VM has only its delta disk, sized by `demand.disk_bytes`; use POST \
             /v1/placements to place additional disks)"
        }
        "networks" => {
            " (a container VM cannot be attached to networks here; set `network` to `egress` or \
             `none`, or use POST /v1/placements for a request that needs networks)"
        }
        "cpu_millis" | "memory_bytes" | "disk_bytes" => " (it belongs in `demand`)",
        _ => "",
    }
}

/// Maximum nesting depth of a request body.
pub const DEPTH_MAX: u32 = 32;

#[expect(clippy::cast_possible_truncation, reason = "the number is an integer within bounds")]
pub fn as_integer(number: f64) -> Option<i64> {
    let is_integer = number.fract() == 0.0 && number.abs() <= EXACT_MAX;
    is_integer.then_some(number as i64)
}

/// 2^53. Above this value, `f64` cannot represent every integer.
pub const EXACT_MAX: f64 = 9_007_199_254_740_992.0;
