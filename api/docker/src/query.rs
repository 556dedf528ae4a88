//! Parses query parameters as Docker Engine does.

use super::error::DockerError;
use berth_docker_notation::Invalid;
use berth_docker_notation::fields;
use std::collections::BTreeMap;

/// The supported query parameters of one request.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Query {
    parameters: BTreeMap<String, Vec<String>>,
}

impl Query {
    /// Parses `text`, the query string of a request to the route `endpoint`.
    pub fn read(endpoint: &str, text: &str) -> Result<Self, DockerError> {
        let pairs = form_urlencoded::parse(text.as_bytes()).into_owned().collect();
        Ok(Self { parameters: fields::check_query(endpoint, pairs)? })
    }

    /// Returns the parameter's first value, or an empty string if the parameter is absent.
    pub fn text(&self, name: &str) -> &str {
        self.parameters.get(name).and_then(|values| values.first()).map_or("", String::as_str)
    }

    /// Returns all values of a parameter, which may be repeated.
    pub fn all(&self, name: &str) -> &[String] {
        self.parameters.get(name).map_or(&[], Vec::as_slice)
    }

    /// Parses a boolean parameter. Any value other than empty, `0`, `no`, `false` or `none` is
    /// true.
    pub fn truth(&self, name: &str) -> bool {
        let value = self.text(name).trim().to_ascii_lowercase();
        !matches!(value.as_str(), "" | "0" | "no" | "false" | "none")
    }

    /// Like [`Self::truth`], for a parameter that is true by default.
    pub fn truth_or_absent(&self, name: &str) -> bool {
        self.text(name).is_empty() || self.truth(name)
    }

    /// Parses an integer parameter. Returns `None` if the parameter is absent.
    pub fn number<T: std::str::FromStr>(&self, name: &str) -> Result<Option<T>, Invalid> {
        match self.text(name) {
            "" => Ok(None),
            text => text.parse().map(Some).map_err(|_| {
                Invalid::bad(format!("{name}: {text:?} is not a number in the allowed range"))
            }),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn booleans_and_numbers_parse_as_in_docker_engine() {
        let text = "all=1&limit=x&size=0&filters=%7B%22a%22%3A1%7D&frob=1";
        let query = Query::read("GET /containers/json", text).unwrap();
        assert!(query.truth("all") && !query.truth("size") && !query.truth("frob"));
        assert_eq!(query.text("filters"), r#"{"a":1}"#);
        assert!(query.number::<u32>("limit").is_err());
        assert_eq!(query.number::<u32>("absent"), Ok(None));
        let refused = Query::read("DELETE /containers/{id}", "link=1").unwrap_err();
        assert_eq!(refused.status, 400);
    }
}
