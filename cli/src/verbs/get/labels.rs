//! The selectors of `--label`. The API filters by `name` and `name=value`, and this module by all others.
//!
//! `name=text` also matches a label whose value is exactly `text`, whatever characters it has.

use super::Kind;
use crate::verbs::selector::{self, Terms};
use anyhow::{Context, Result, anyhow};
use berth_client::view::TermView;
use serde_json::Value;

#[derive(Clone, Debug)]
pub struct LabelSelector {
    pub text: String,
    terms: Result<Terms, String>,
}

pub fn parse(text: &str) -> Result<LabelSelector, String> {
    let selector = LabelSelector { text: text.to_owned(), terms: selector::parse(text) };
    match &selector.terms {
        Err(reason) if selector.literal().is_none() => Err(reason.clone()),
        Ok(_) | Err(_) => Ok(selector),
    }
}

/// Whether an object of `kind` matches all selectors.
pub fn match_all(
    selectors: &[&LabelSelector],
    kind: Kind,
    object: &impl serde::Serialize,
) -> Result<bool> {
    if selectors.is_empty() {
        return Ok(true);
    }
    let object = serde_json::to_value(object)?;
    let labels =
        object["labels"].as_object().context("this list takes only --label NAME and NAME=VALUE")?;
    // A host also matches by its fault domains and its cluster, as in a host selector.
    let values = |name: &str| {
        let domains = object["domain"].as_array().into_iter().flatten();
        let places = domains.filter(|it| it["level"] == name).map(|it| &it["name"]);
        let places = places
            .chain((name == "cluster").then(|| &object["cluster"]))
            .filter(|_| kind == Kind::Hosts);
        Vec::from_iter(labels.get(name).into_iter().chain(places).filter_map(Value::as_str))
    };
    let has_any = |name: &str, wanted: &[String]| {
        values(name).iter().any(|it| wanted.iter().any(|one| one == it))
    };
    let holds = |term: &TermView| match term {
        TermView::Exists { label } => !values(label).is_empty(),
        TermView::Absent { label } => values(label).is_empty(),
        TermView::In { label, values } => has_any(label, values),
        TermView::NotIn { label, values } => !has_any(label, values),
    };
    Ok(selectors.iter().all(|it| {
        it.terms.as_ref().is_ok_and(|terms| terms.0.iter().all(holds))
            || it.literal().is_some_and(|(name, value)| values(name).contains(&value))
    }))
}

impl LabelSelector {
    /// Whether the API's filter `label` means the same.
    pub fn is_plain(&self) -> bool {
        match self.terms.as_ref().map(|it| &it.0[..]) {
            Ok([TermView::Exists { label }]) => *label == self.text && is_name(label),
            Ok([TermView::In { label, values }]) => {
                matches!(&values[..], [only] if self.literal() == Some((label, only)))
            }
            Ok(_) | Err(_) => false,
        }
    }

    /// Fails if the text is no selector, and can match only literally.
    pub fn check_syntax(&self) -> Result<()> {
        self.terms.as_ref().map(drop).map_err(|reason| anyhow!("{reason}"))
    }

    fn literal(&self) -> Option<(&str, &str)> {
        self.text.split_once('=').filter(|(name, _)| is_name(name))
    }
}

fn is_name(text: &str) -> bool {
    text.starts_with(|it: char| it.is_ascii_alphanumeric() || it == '_')
        && text.chars().all(|it| it.is_ascii_alphanumeric() || "_./:-".contains(it))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn matches(kind: Kind, text: &str) -> bool {
        let labels = json!({"tier": "gold", "list": "a,b", "glob": "~x"});
        let object = json!({"labels": labels, "cluster": "east", "domain": [{"level": "rack", "name": "r1"}]});
        match_all(&[&parse(text).unwrap()], kind, &object).unwrap()
    }

    #[test]
    fn selector_matches_by_its_terms_or_by_its_literal_value() {
        for text in [
            "tier=gold,silver",
            "tier!=db",
            "app!=db",
            "!app",
            "tier in (gold)",
            "list=a,b",
            "glob=~x",
        ] {
            assert!(matches(Kind::Volumes, text), "{text}");
        }
        for text in
            ["tier!=gold", "tier=silver,iron", "!tier", "tier=gold,app=db", "list=a", "rack=r1"]
        {
            assert!(!matches(Kind::Volumes, text), "{text}");
        }
    }

    #[test]
    fn host_also_matches_by_fault_domain_and_cluster() {
        assert!(matches(Kind::Hosts, "rack=r1,r2,cluster=east,tier=gold"));
        assert!(!matches(Kind::Hosts, "rack!=r1"));
    }

    #[test]
    fn only_a_name_or_one_exact_value_is_left_to_the_api() {
        let texts =
            ["app", "app=web", "app=", "app==web", "app=a,b", "app= web", "!app", "app=~x", "a$=b"];
        assert_eq!(
            Vec::from_iter(texts.into_iter().filter(|it| parse(it).unwrap().is_plain())),
            texts[..3]
        );
        assert!(parse("app>1").is_err() && parse("app=~x").unwrap().check_syntax().is_err());
    }
}
