//! Released methods of the fleet that berth itself does not call.

use super::Fleet;
use super::rules::ScopeBuckets;
use berth_model::Token;

#[doc(hidden)]
impl Fleet {
    pub fn token_named(&self, name: &str) -> Option<&Token> {
        self.tokens().find(|token| token.name == name)
    }

    pub fn domain_levels(&self) -> impl Iterator<Item = (&String, &ScopeBuckets)> {
        self.levels.domains()
    }
}
