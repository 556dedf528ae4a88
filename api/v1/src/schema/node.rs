//! Compiles a JSON Schema: resolves references and builds the regexes.

use regex_lite::Regex;
use serde_json::{Map, Value};

/// A set of JSON types.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Types(u8);

impl Types {
    pub const NULL: Types = Types(1);
    pub const BOOLEAN: Types = Types(2);
    pub const INTEGER: Types = Types(4);
    pub const STRING: Types = Types(8);
    pub const ARRAY: Types = Types(16);
    pub const OBJECT: Types = Types(32);
    pub const ANY: Types = Types(63);

    const NAMES: [(&'static str, Types); 6] = [
        ("null", Types::NULL),
        ("boolean", Types::BOOLEAN),
        ("integer", Types::INTEGER),
        ("string", Types::STRING),
        ("array", Types::ARRAY),
        ("object", Types::OBJECT),
    ];

    pub fn has(self, other: Types) -> bool {
        self.0 & other.0 == other.0
    }

    fn with(self, other: Types) -> Types {
        Types(self.0 | other.0)
    }

    /// Formats the set for error messages: `string or null`.
    pub fn names(self) -> String {
        let present = Self::NAMES.iter().filter(|(_, one)| self.has(*one)).map(|(name, _)| *name);
        present.collect::<Vec<_>>().join(" or ")
    }
}

/// The compiled constraints on one JSON value.
#[derive(Clone, Debug, Default)]
pub struct Node {
    pub types: Types,
    pub minimum: Option<i128>,
    pub maximum: Option<i128>,
    pub multiple_of: Option<i128>,
    pub min_length: Option<usize>,
    pub max_length: Option<usize>,
    pub pattern: Option<Regex>,
    /// Allowed strings, from `enum` or `const`.
    pub words: Option<Vec<String>>,
    /// The required boolean value, from `const`.
    pub truth: Option<bool>,
    pub items: Option<Box<Node>>,
    pub min_items: Option<usize>,
    pub max_items: Option<usize>,
    /// The object's declared properties, sorted by name.
    pub properties: Vec<Property>,
    pub others: Others,
    pub names: Option<Box<Node>>,
    pub max_properties: Option<usize>,
    /// Names of properties of which exactly one must be present.
    pub one_of: Vec<String>,
    /// The variants of a tagged object.
    pub variants: Option<Variants>,
}

#[derive(Clone, Debug)]
pub struct Property {
    pub name: String,
    pub required: bool,
    pub node: Node,
}

/// The schema's `additionalProperties`: the rule for fields that it does not list.
#[derive(Clone, Debug, Default)]
pub enum Others {
    #[default]
    Any,
    None,
    Each(Box<Node>),
}

#[derive(Clone, Debug)]
pub struct Variants {
    /// Name of the discriminator field.
    pub tag: String,
    pub of: Vec<(String, Node)>,
}

/// A schema that uses a feature which this module does not support.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the schema at {at}: {what}")]
pub struct UnsupportedSchema {
    at: String,
    what: String,
}

/// Compiles `schema`, resolving references by name in `definitions`.
pub fn compile(
    schema: &Value,
    definitions: &Map<String, Value>,
) -> Result<Node, UnsupportedSchema> {
    Compiler { definitions }.node(schema, "$", 0)
}

struct Compiler<'a> {
    definitions: &'a Map<String, Value>,
}

/// A schema nested deeper than this is assumed to be recursive.
const NESTING_MAX: u32 = 32;
/// Annotation keywords, which do not affect validation.
const ANNOTATIONS: [&str; 8] =
    ["title", "description", "default", "examples", "example", "format", "deprecated", "$schema"];

impl Compiler<'_> {
    fn node(&self, schema: &Value, at: &str, depth: u32) -> Result<Node, UnsupportedSchema> {
        let unsupported = |what: String| UnsupportedSchema { at: at.to_owned(), what };
        if depth > NESTING_MAX {
            return Err(unsupported("it refers to itself".to_owned()));
        }
        if schema == &Value::Bool(true) {
            return Ok(Node { types: Types::ANY, ..Node::default() });
        }
        let Value::Object(keywords) = schema else {
            return Err(unsupported(format!("{schema} is not a schema")));
        };
        let mut node = Node { types: Types::ANY, ..Node::default() };
        if let Some(Value::String(reference)) = keywords.get("$ref") {
            let name = reference.rsplit('/').next().unwrap_or_default();
            let target = self.definitions.get(name);
            let target = target.ok_or_else(|| unsupported(format!("no definition of {name}")))?;
            node = self.node(target, name, depth + 1)?;
        }
        for (keyword, value) in keywords {
            match keyword.as_str() {
                "$ref" | "required" => {}
                "type" => node.types = types(value).map_err(unsupported)?,
                "minimum" => node.minimum = Some(integer(value).map_err(unsupported)?),
                "maximum" => node.maximum = Some(integer(value).map_err(unsupported)?),
                "multipleOf" => node.multiple_of = Some(integer(value).map_err(unsupported)?),
                "minLength" => node.min_length = Some(size(value).map_err(unsupported)?),
                "maxLength" => node.max_length = Some(size(value).map_err(unsupported)?),
                "minItems" => node.min_items = Some(size(value).map_err(unsupported)?),
                "maxItems" => node.max_items = Some(size(value).map_err(unsupported)?),
                "maxProperties" => node.max_properties = Some(size(value).map_err(unsupported)?),
                "pattern" => node.pattern = Some(pattern(value).map_err(unsupported)?),
                "const" => constant(value, &mut node).map_err(unsupported)?,
                "enum" => node.words = Some(texts(value).map_err(unsupported)?),
                "items" => node.items = Some(Box::new(self.node(value, "[]", depth + 1)?)),
                "propertyNames" => {
                    node.names = Some(Box::new(self.node(value, "a name", depth + 1)?));
                }
                "additionalProperties" => {
                    node.others = match value.as_bool() {
                        Some(false) => Others::None,
                        Some(true) => Others::Any,
                        None => Others::Each(Box::new(self.node(value, "*", depth + 1)?)),
                    };
                }
                "properties" => {
                    let required =
                        keywords.get("required").map(texts).transpose().map_err(unsupported)?;
                    node.properties =
                        self.properties(value, required.unwrap_or_default(), at, depth)?;
                }
                "oneOf" | "anyOf" => self.alternatives(value, &mut node, at, depth)?,
                other if ANNOTATIONS.contains(&other) => {}
                other => return Err(unsupported(format!("unsupported keyword `{other}`"))),
            }
        }
        Ok(node)
    }

    fn properties(
        &self,
        value: &Value,
        required: Vec<String>,
        at: &str,
        depth: u32,
    ) -> Result<Vec<Property>, UnsupportedSchema> {
        let Value::Object(map) = value else {
            return Err(UnsupportedSchema {
                at: at.to_owned(),
                what: "properties must be an object".to_owned(),
            });
        };
        let mut properties = Vec::with_capacity(map.len());
        for (name, schema) in map {
            let node = self.node(schema, name, depth + 1)?;
            let required = required.contains(name);
            properties.push(Property { name: name.clone(), required, node });
        }
        properties.sort_by(|a, b| a.name.cmp(&b.name));
        Ok(properties)
    }

    /// Compiles `oneOf` or `anyOf`. Supports a nullable type, exactly one of several required
    /// fields, a string enum, and tagged variants.
    fn alternatives(
        &self,
        value: &Value,
        node: &mut Node,
        at: &str,
        depth: u32,
    ) -> Result<(), UnsupportedSchema> {
        let unsupported =
            |what: &str| UnsupportedSchema { at: at.to_owned(), what: what.to_owned() };
        let Value::Array(all) = value else {
            return Err(unsupported("alternatives must be an array"));
        };
        let is_null = |one: &Value| one["type"] == "null";
        if let [one, other] = all.as_slice()
            && (is_null(one) || is_null(other))
        {
            let some = if is_null(one) { other } else { one };
            *node = self.node(some, at, depth + 1)?;
            node.types = node.types.with(Types::NULL);
            return Ok(());
        }
        let only_required = |one: &Value| {
            let map = one.as_object().filter(|map| map.len() == 1)?;
            match map.get("required")?.as_array()?.as_slice() {
                [name] => name.as_str().map(str::to_owned),
                _ => None,
            }
        };
        if let Some(names) = all.iter().map(only_required).collect::<Option<Vec<String>>>() {
            node.one_of = names;
            return Ok(());
        }
        // A Rust enum whose unit variants have doc comments is generated as a `oneOf` of string
        // constants. Compile it into one list of allowed strings.
        let text = |one: &Value| match one["const"].as_str() {
            Some(word) => Some(vec![word.to_owned()]),
            None => texts(&one["enum"]).ok(),
        };
        if let Some(words) = all.iter().map(text).collect::<Option<Vec<Vec<String>>>>() {
            node.types = Types::STRING;
            node.words = Some(words.concat());
            return Ok(());
        }
        let mut of = Vec::new();
        let mut tag = None;
        for variant in all {
            let compiled = self.node(variant, at, depth + 1)?;
            let fixed = compiled.properties.iter().find_map(|property| {
                let word = property.node.words.as_ref().filter(|words| words.len() == 1)?;
                Some((property.name.clone(), word[0].clone()))
            });
            let (name, word) = fixed.ok_or_else(|| unsupported("a variant without a tag"))?;
            if tag.get_or_insert(name.clone()) != &name {
                return Err(unsupported("variants with different tags"));
            }
            of.push((word, compiled));
        }
        let tag = tag.ok_or_else(|| unsupported("no variants"))?;
        node.types = Types::OBJECT;
        node.variants = Some(Variants { tag, of });
        Ok(())
    }
}

fn types(value: &Value) -> Result<Types, String> {
    let one = |value: &Value| {
        let known = Types::NAMES.iter().find(|(name, _)| value == name);
        known.map(|(_, types)| *types).ok_or_else(|| format!("unsupported type {value}"))
    };
    match value {
        Value::Array(all) => {
            all.iter().try_fold(Types::default(), |types, value| Ok(types.with(one(value)?)))
        }
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) | Value::Object(_) => {
            one(value)
        }
    }
}

fn integer(value: &Value) -> Result<i128, String> {
    let signed = value.as_i64().map(i128::from).or_else(|| value.as_u64().map(i128::from));
    signed.ok_or_else(|| format!("{value} is not an integer"))
}

fn size(value: &Value) -> Result<usize, String> {
    let size = value.as_u64().and_then(|size| usize::try_from(size).ok());
    size.ok_or_else(|| format!("{value} is not a size"))
}

fn pattern(value: &Value) -> Result<Regex, String> {
    let text = value.as_str().ok_or_else(|| format!("{value} is not a pattern"))?;
    // The document uses ECMA-262 regex syntax, which writes NUL as `\u0000`. Translate it to `\x00`
    // for the regex engine.
    let text = text.replace("\\u0000", "\\x00");
    Regex::new(&text).map_err(|error| format!("pattern {text}: {error}"))
}

fn texts(value: &Value) -> Result<Vec<String>, String> {
    let all = value.as_array().and_then(|all| {
        all.iter().map(|one| one.as_str().map(str::to_owned)).collect::<Option<Vec<_>>>()
    });
    all.ok_or_else(|| format!("{value} is not an array of strings"))
}

fn constant(value: &Value, node: &mut Node) -> Result<(), String> {
    match (value.as_str(), value.as_bool()) {
        (Some(text), _) => node.words = Some(vec![text.to_owned()]),
        (None, Some(boolean)) => node.truth = Some(boolean),
        (None, None) => return Err(format!("unsupported constant {value}")),
    }
    Ok(())
}
