//! Views of tokens, without their secrets.

use super::names::meta;
use berth_model::auth::token::Joiner;
use berth_model::view::{GrantView, TokenView};
use berth_model::{Grant, Token};
use berth_scheduler::Fleet;

pub fn token(fleet: &Fleet, token: &Token) -> TokenView {
    TokenView {
        id: token.id.to_string(),
        name: token.name.clone(),
        meta: meta(fleet, &token.meta),
        grant: grant(&token.grant),
        expires_at_ms: token.expires_at.map(|end| end.0),
    }
}

fn grant(grant: &Grant) -> GrantView {
    match grant {
        Grant::Api(role) => GrantView::Api { role: *role },
        Grant::Join { process: Joiner::NewHost, left } => {
            GrantView::JoinNode { host: None, uses: *left }
        }
        Grant::Join { process: Joiner::Host(host), left } => {
            GrantView::JoinNode { host: Some(host.to_string()), uses: *left }
        }
        Grant::Join { process: Joiner::Replica(replica), left: _ } => {
            GrantView::JoinScheduler { replica: *replica }
        }
    }
}
