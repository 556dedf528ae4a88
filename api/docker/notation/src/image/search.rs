//! `docker search`: chooses the registry for a term, and filters and renders the results.

use super::reference;
use crate::Invalid;
use crate::filter::Filters;
use berth_model::image::registry::FoundRepository;
use serde_json::{Value, json};

/// Default number of search results.
const LIMIT_DEFAULT: u32 = 25;
const LIMIT_MAX: u32 = 100;

/// Splits `term` into a registry, by default Docker Hub, and the query to send there.
pub fn split_term(term: &str) -> Result<(String, String), Invalid> {
    if term.contains("://") {
        return Err(Invalid::bad(format!(
            "invalid repository name: repository name ({term}) should not have a scheme"
        )));
    }
    let is_registry = |first: &str| first == "localhost" || first.contains(['.', ':']);
    let prefixed = term.split_once('/').filter(|(first, _)| is_registry(first));
    let (registry, query) = match prefixed {
        None => ("docker.io", term),
        Some(("index.docker.io", query)) => ("docker.io", query),
        Some(prefixed) => prefixed,
    };
    if reference::parse(&format!("{registry}/any")).is_err() {
        return Err(Invalid::bad(format!("invalid registry name: {registry:?}")));
    }
    let library = if registry == "docker.io" { "library/" } else { "" };
    let query = query.strip_prefix(library).unwrap_or(query);
    Ok((registry.to_owned(), query.to_owned()))
}

pub fn limit(requested: Option<u32>) -> Result<u32, Invalid> {
    match requested.unwrap_or(0) {
        0 => Ok(LIMIT_DEFAULT),
        limit if limit <= LIMIT_MAX => Ok(limit),
        limit => {
            Err(Invalid::bad(format!("limit {limit} is outside the range of [1, {LIMIT_MAX}]")))
        }
    }
}

/// The filters on search results.
pub struct SearchFilters {
    official: Option<bool>,
    /// The `is-automated` search filter. Registries do not report automated builds, so `true`
    /// matches no result.
    automated: bool,
    stars: u64,
}

impl SearchFilters {
    pub fn read(filters: &str) -> Result<SearchFilters, Invalid> {
        let filters = Filters::parse(filters, &["is-automated", "is-official", "stars"])?;
        let mut stars = 0;
        for value in filters.values("stars") {
            let min_stars: u64 = value
                .parse()
                .map_err(|_| Invalid::bad(format!("invalid filter 'stars={value}'")))?;
            stars = stars.max(min_stars);
        }
        let automated = filters.boolean("is-automated")?.unwrap_or(false);
        Ok(SearchFilters { official: filters.boolean("is-official")?, automated, stars })
    }

    pub fn show(&self, found: &[FoundRepository]) -> Value {
        let matches = |one: &&FoundRepository| {
            let official = self.official.is_none_or(|wanted| wanted == one.official);
            official && !self.automated && one.stars >= self.stars
        };
        let results = found.iter().filter(matches).map(|one| {
            json!({
                "name": one.name,
                "description": one.description,
                "star_count": one.stars,
                "is_official": one.official,
                "is_automated": false,
            })
        });
        results.collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn search_term_prefix_selects_registry() {
        let check = |term: &str| match split_term(term) {
            Ok((registry, wanted)) => format!("{registry} {wanted}"),
            Err(refused) => refused.to_string(),
        };
        assert_eq!(check("busybox"), "docker.io busybox");
        assert_eq!(check("library/busybox"), "docker.io busybox");
        assert_eq!(check("Team/a b"), "docker.io Team/a b");
        assert_eq!(check("index.docker.io/team/app"), "docker.io team/app");
        assert_eq!(check("localhost:5000/library/app"), "localhost:5000 library/app");
        assert!(check("https://a.example/x").ends_with("should not have a scheme"));
        for other in ["a.example@127.0.0.1/x", "a.example?b/x", "a.example:b/x", "./x"] {
            assert!(check(other).starts_with("invalid registry name"), "{other}");
        }
    }

    #[test]
    fn search_limit_defaults_to_25_and_rejects_over_100() {
        assert_eq!((limit(None), limit(Some(0)), limit(Some(100))), (Ok(25), Ok(25), Ok(100)));
        let refused = limit(Some(101)).unwrap_err().to_string();
        assert_eq!(refused, "limit 101 is outside the range of [1, 100]");
    }

    #[test]
    fn search_results_are_filtered_by_stars_and_flags() {
        let one = |name: &str, stars, official| FoundRepository {
            name: name.to_owned(),
            description: String::new(),
            stars,
            official,
        };
        let found = [one("box", 30, true), one("team/box", 3, false)];
        let check = |filters: &str| match SearchFilters::read(filters) {
            Ok(search_filters) => {
                let results = search_filters.show(&found);
                let names = results.as_array().unwrap().iter().map(|one| one["name"].as_str());
                names.map(Option::unwrap).collect::<Vec<_>>().join(" ")
            }
            Err(refused) => refused.to_string(),
        };
        assert_eq!(check(""), "box team/box");
        assert_eq!(check(r#"{"is-official":["false"]}"#), "team/box");
        assert_eq!(check(r#"{"stars":{"3":true,"4":true}}"#), "box");
        assert_eq!(check(r#"{"is-automated":["false"]}"#), "box team/box");
        assert_eq!(check(r#"{"is-automated":["true"]}"#), "");
        assert_eq!(check(r#"{"stars":["many"]}"#), "invalid filter 'stars=many'");
    }
}
