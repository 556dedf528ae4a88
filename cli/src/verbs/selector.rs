//! Selectors as command-line arguments. [`berth_model::selector`] has the syntax.

use berth_client::view::TermView;
use berth_model::selector;
pub use berth_model::selector::format_terms;

/// The selector terms parsed from one command-line argument.
#[derive(Clone, Debug)]
pub struct Terms(pub Vec<TermView>);

/// Returns the name or ID of the host, if host selectors name exactly one host.
pub fn single_host(selectors: &[String]) -> Option<&str> {
    let [only] = selectors else { return None };
    selector::is_name(only).then_some(only)
}

pub fn joined(arguments: Vec<Terms>) -> Vec<TermView> {
    arguments.into_iter().flat_map(|terms| terms.0).collect()
}

pub fn parse(text: &str) -> Result<Terms, String> {
    selector::parse(text).map(Terms)
}
