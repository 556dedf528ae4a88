//! The text form of selectors, for labels and for hosts.
//!
//! - `app=web`: the label has this value.
//! - `app=web,api`: the label has any of these values.
//! - `app!=web`: the label has another value or is absent.
//! - `app`, `!app`: the label exists, or does not exist.
//!
//! kubectl's forms are accepted too: `app==web`, `app=web,tier=db`, `app in (web, api)` and `app
//! notin (web)`. A value in double quotes is taken literally.

use crate::view::TermView;

/// Whether a part of a host selector is the name or ID of a host, and not a condition.
pub fn is_name(text: &str) -> bool {
    !text.contains(['=', ',', '!', '('])
}

/// Parses the terms of a selector, all of which must hold.
///
/// # Errors
/// Returns a sentence that explains the syntax.
pub fn parse(text: &str) -> Result<Vec<TermView>, String> {
    read(text).ok_or_else(|| {
        format!(
            "`{text}` is not a selector; write app=web, app=web,api, app!=web, app or !app, with commas \
             between terms and double quotes around an unusual value"
        )
    })
}

fn read(text: &str) -> Option<Vec<TermView>> {
    let mut terms = Vec::new();
    // Whether the previous selector term accepts more values. After a term such as `app=web`, a
    // bare word (`api` in `app=web,api`) is another value, not a new term.
    let mut takes_values = false;
    for part in split(text)? {
        let is_plain =
            part.starts_with('"') || !part.contains(['=', '(']) && !part.starts_with('!');
        match terms.last_mut() {
            Some(TermView::In { values, .. } | TermView::NotIn { values, .. })
                if takes_values && is_plain =>
            {
                values.push(value(part).filter(|_| !part.is_empty())?);
            }
            _ => {
                terms.push(term(part)?);
                takes_values = part.contains('=');
            }
        }
    }
    Some(terms)
}

/// Splits `text` at commas outside parentheses and quotes, and trims each part. Returns `None` if
/// parentheses or quotes are unbalanced.
fn split(text: &str) -> Option<Vec<&str>> {
    let (mut depth, mut quoted) = (0, false);
    let parts = text.split(|c| {
        match c {
            '"' => quoted = !quoted,
            '(' if !quoted => depth += 1,
            ')' if !quoted => depth -= 1,
            _ => {}
        }
        c == ',' && depth == 0 && !quoted
    });
    let parts: Vec<&str> = parts.map(str::trim).collect();
    (depth == 0 && !quoted).then_some(parts)
}

fn term(text: &str) -> Option<TermView> {
    let end = text.find(|c: char| c.is_whitespace() || "=!".contains(c)).unwrap_or(text.len());
    let (name, rest) = (&text[..end], text[end..].trim_start());
    if name.is_empty() {
        return Some(TermView::Absent { label: label(rest.strip_prefix('!')?.trim_start())? });
    }
    let label = label(name)?;
    let list =
        |word: &str| rest.strip_prefix(word)?.trim_start().strip_prefix('(')?.strip_suffix(')');
    let values = |list: &str| split(list)?.into_iter().map(value).collect::<Option<Vec<_>>>();
    if let Some(one) = rest.strip_prefix("==").or_else(|| rest.strip_prefix('=')) {
        Some(TermView::In { label, values: vec![value(one.trim_start())?] })
    } else if let Some(one) = rest.strip_prefix("!=") {
        Some(TermView::NotIn { label, values: vec![value(one.trim_start())?] })
    } else if let Some(list) = list("in") {
        Some(TermView::In { label, values: values(list)? })
    } else if let Some(list) = list("notin") {
        Some(TermView::NotIn { label, values: values(list)? })
    } else {
        rest.is_empty().then_some(TermView::Exists { label })
    }
}

fn label(name: &str) -> Option<String> {
    let is_reserved = |c: char| c.is_whitespace() || "=!<>~()\"".contains(c);
    (!name.is_empty() && !name.contains(is_reserved)).then(|| name.to_owned())
}

/// Parses a label value. Rejects text that is probably an unsupported selector syntax, such as
/// `~web`, `(web,api)` or `web tier=db`.
fn value(text: &str) -> Option<String> {
    if let Some(quoted) = text.strip_prefix('"') {
        return quoted.strip_suffix('"').filter(|inner| !inner.contains('"')).map(str::to_owned);
    }
    let joins_terms = text.contains('=') && text.contains([' ', '\t', ';', '&', '|']);
    (!text.starts_with(['=', '~', '(', '\'']) && !joins_terms).then(|| text.to_owned())
}

/// Formats selector terms in this syntax, separated by spaces.
pub fn format_terms(terms: &[TermView]) -> String {
    let one = |term: &TermView| match term {
        TermView::Exists { label } => label.clone(),
        TermView::Absent { label } => format!("!{label}"),
        TermView::In { label, values } => format!("{label}={}", values.join(",")),
        TermView::NotIn { label, values } => format!("{label}!={}", values.join(",")),
    };
    terms.iter().map(one).collect::<Vec<_>>().join(" ")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(text: &str) -> String {
        parse(text).map_or("refused".to_owned(), |terms| format_terms(&terms))
    }

    #[test]
    fn selector_terms_round_trip() {
        for text in
            ["app=web", "app=web,api", "app!=web", "app", "!app", "app=", "key=a=b", "a=b c"]
        {
            assert_eq!(check(text), text);
        }
    }

    #[test]
    fn kubectl_selector_syntax_is_accepted() {
        for (text, expected) in [
            ("app==web", "app=web"),
            (" app = web ", "app=web"),
            ("app=web, api", "app=web,api"),
            ("app=web,tier=db", "app=web tier=db"),
            ("app=web,api,tier!=db,!canary", "app=web,api tier!=db !canary"),
            ("app in (web, api),tier", "app=web,api tier"),
            ("app=web,tier notin (db)", "app=web tier!=db"),
            ("app,tier", "app tier"),
            (r#"app="web""#, "app=web"),
        ] {
            assert_eq!(check(text), expected, "{text}");
        }
        let quoted = TermView::In { label: "a".to_owned(), values: vec!["b, c=d".to_owned()] };
        assert_eq!(parse(r#"a="b, c=d""#).unwrap(), [quoted]);
    }

    #[test]
    fn unsupported_selector_syntax_is_rejected() {
        for text in [
            "",
            "!",
            "=web",
            "!=web",
            "!a=b",
            "app===web",
            "app=~web",
            "app!~web",
            "app=web,",
            "app>1",
            "app=web tier=db",
            "app=web;tier=db",
            "app=web&&tier=db",
            "app in web",
            "app in (web",
            "app=(web,api)",
            "app=\"web",
            "app='web'",
        ] {
            assert_eq!(check(text), "refused", "{text}");
        }
    }
}
