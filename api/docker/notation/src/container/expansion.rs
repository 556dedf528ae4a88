//! Dockerfile word expansion: splits at spaces, removes quotes and backslashes, and substitutes
//! variables.
//!
//! Guarantees: the expanded size is bounded, however often a text refers to a long variable.

use crate::Invalid;
use serde_json::Value;
use std::iter::Peekable;
use std::str::Chars;

/// Maximum size of an expanded Dockerfile word in bytes. This is the kernel's limit on one
/// environment variable of a program.
const WORD_MAX: usize = 128 << 10;
/// Maximum nesting depth of `${NAME:-default}` substitutions.
const DEPTH_MAX: usize = 8;

/// Parses name-value pairs in the form `a=b "c d"=e`, or in the legacy form `name rest of line`.
pub fn pairs(text: &str, environment: &[Value]) -> Result<Vec<(String, String)>, Invalid> {
    let first = text.split(char::is_whitespace).next().unwrap_or_default();
    if !first.contains('=') {
        let (name, value) = text.split_once(char::is_whitespace).ok_or_else(|| {
            Invalid::bad(format!("{text:?}: a name must be followed by `=` and a value"))
        })?;
        return Ok(vec![(expand(name, environment)?, expand(value.trim(), environment)?)]);
    }
    let pair = |word: String| match word.split_once('=') {
        Some((name, value)) if !name.is_empty() => {
            Ok((expand(name, environment)?, expand(value, environment)?))
        }
        Some(_) | None => Err(Invalid::bad(format!("{word:?} is not of the form `name=value`"))),
    };
    words(text).into_iter().map(pair).collect()
}

/// Splits text at unquoted whitespace, keeping quotes and backslashes.
pub fn words(text: &str) -> Vec<String> {
    let mut words = Vec::new();
    let mut word = String::new();
    let mut quote = None;
    let mut rest = text.chars();
    while let Some(c) = rest.next() {
        if quote.is_none() && c.is_whitespace() {
            words.push(std::mem::take(&mut word));
            continue;
        }
        word.push(c);
        match (quote, c) {
            (Some(open), c) if c == open => quote = None,
            (None, '"' | '\'') => quote = Some(c),
            (None | Some('"'), '\\') => word.extend(rest.next()),
            (_, _) => {}
        }
    }
    words.push(word);
    words.retain(|word| !word.is_empty());
    words
}

/// Expands quotes, escapes and variables in a word. `environment` holds strings of the form
/// `name=value`.
pub fn expand(word: &str, environment: &[Value]) -> Result<String, Invalid> {
    expand_within(word, environment, 0)
}

fn expand_within(word: &str, environment: &[Value], depth: usize) -> Result<String, Invalid> {
    let mut expanded = String::new();
    let mut quote = None;
    let mut rest = word.chars().peekable();
    while let Some(c) = rest.next() {
        match (quote, c) {
            (Some(open), c) if c == open => quote = None,
            (Some('\''), c) => expanded.push(c),
            (None, '"' | '\'') => quote = Some(c),
            (None, '\\') => expanded.extend(rest.next()),
            (Some(_), '\\') => {
                // Within double quotes, a backslash escapes only `"`, `$` and another backslash.
                let escaped = rest.next_if(|next| ['"', '$', '\\'].contains(next));
                expanded.push(escaped.unwrap_or('\\'));
            }
            (_, '$') => expanded.push_str(&variable(&mut rest, environment, depth)?),
            (_, c) => expanded.push(c),
        }
        if expanded.len() > WORD_MAX {
            return Err(Invalid::bad(format!(
                "{}: the expanded text is longer than 128 \
                 KiB",
                short(word)
            )));
        }
    }
    if quote.is_some() {
        return Err(Invalid::bad(format!("{}: unterminated quote", short(word))));
    }
    Ok(expanded)
}

/// Expands the variable reference after a `$`: `NAME`, `{NAME}`, `{NAME:-default}` or
/// `{NAME:+alternative}`.
fn variable(
    rest: &mut Peekable<Chars<'_>>,
    environment: &[Value],
    depth: usize,
) -> Result<String, Invalid> {
    let braced = rest.next_if_eq(&'{').is_some();
    let mut name = String::new();
    while let Some(c) = rest.next_if(|c| c.is_ascii_alphanumeric() || *c == '_') {
        name.push(c);
    }
    let mut texts = environment.iter().filter_map(Value::as_str);
    let value = texts.find_map(|text| text.strip_prefix(&name)?.strip_prefix('='));
    if !braced {
        return Ok(if name.is_empty() { "$" } else { value.unwrap_or_default() }.to_owned());
    }
    let (mut inside, mut open) = (String::new(), 1);
    for c in rest.by_ref() {
        match c {
            '{' => open += 1,
            '}' => open -= 1,
            _ => {}
        }
        if open == 0 {
            break;
        }
        inside.push(c);
    }
    let invalid = || Invalid::bad(format!("${{{name}{}: not a known substitution", short(&inside)));
    if open > 0 || name.is_empty() || depth == DEPTH_MAX {
        return Err(invalid());
    }
    if inside.is_empty() {
        return Ok(value.unwrap_or_default().to_owned());
    }
    // In the forms with a colon, `${NAME:-x}` and `${NAME:+x}`, an empty variable counts as unset.
    let (value, operation) = match inside.strip_prefix(':') {
        Some(operation) => (value.filter(|value| !value.is_empty()), operation),
        None => (value, inside.as_str()),
    };
    if let Some(default) = operation.strip_prefix('-') {
        return match value {
            Some(value) => Ok(value.to_owned()),
            None => expand_within(default, environment, depth + 1),
        };
    }
    let alternative = operation.strip_prefix('+').ok_or_else(invalid)?;
    match value {
        Some(_) => expand_within(alternative, environment, depth + 1),
        None => Ok(String::new()),
    }
}

fn short(text: &str) -> String {
    format!("{:?}", text.chars().take(80).collect::<String>())
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn check(word: &str) -> String {
        let environment = [json!("A=one"), json!("AB=two"), json!("EMPTY=")];
        expand(word, &environment).unwrap_or_else(|error| error.to_string())
    }

    #[test]
    fn words_are_split_at_unquoted_whitespace() {
        assert_eq!(words(r#" a  "b c"d 'e "f' g\ h "#), ["a", r#""b c"d"#, r#"'e "f'"#, r"g\ h"]);
        assert_eq!(words(""), [""; 0]);
    }

    #[test]
    fn variables_are_substituted_like_in_shell() {
        assert_eq!(check("$A/$AB/${A}B"), "one/two/oneB");
        assert_eq!(check(r#"'$A' "$A" \$A "\$A \n""#), r#"$A one $A $A \n"#);
        assert_eq!(check("${NONE:-x$A} ${EMPTY:-y}${EMPTY-z} ${A:+w}${NONE:+v}"), "xone y w");
        assert_eq!(check("5$ $"), "5$ $");
        assert_eq!(check("${A"), "${A\"\": not a known substitution");
        assert!(check("${A%x}").contains("not a known substitution"));
        assert!(check(&"${NONE:-".repeat(100_000)).contains("not a known substitution"));
        let deep = format!("{}{}", "${NONE:-".repeat(9), "}".repeat(9));
        assert!(check(&deep).contains("not a known substitution"));
    }
}
