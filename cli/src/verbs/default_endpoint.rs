//! Chooses the endpoint of a command that has no `--endpoint`.

use anyhow::{Result, bail};
use berth_cli_base::pages;
use berth_client::Client;
use berth_client::view::SYSTEM_ENDPOINT;

/// Returns a tenant's own endpoint, else the cell's only endpoint, else the endpoint `default`.
pub async fn find(client: &Client) -> Result<String> {
    if let Some(own) = client.caller().await?.endpoint {
        return Ok(own);
    }
    let endpoints = pages::all(async |query| client.endpoints(&query).await).await?;
    choose(endpoints.into_iter().map(|endpoint| endpoint.name).collect())
}

/// Returns the endpoint of `--endpoint`, or else the result of [`find`].
pub async fn or_default(client: &Client, named: Option<String>) -> Result<String> {
    match named {
        Some(name) => Ok(name),
        None => find(client).await,
    }
}

fn choose(mut names: Vec<String>) -> Result<String> {
    names.retain(|name| name != SYSTEM_ENDPOINT);
    names.sort();
    match names.as_slice() {
        [] => bail!("the cell has no endpoint; create one with `berth endpoint create`"),
        [only] => Ok(only.clone()),
        all if all.iter().any(|name| name == "default") => Ok("default".to_owned()),
        all => bail!("choose an endpoint with --endpoint: {}", all.join(", ")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_endpoint_or_default_is_chosen_and_others_are_listed() {
        let check = |names: &str| {
            let chosen = choose(names.split(' ').map(str::to_owned).collect());
            chosen.unwrap_or_else(|error| error.to_string())
        };
        assert_eq!(check("system red"), "red");
        assert_eq!(check("red default"), "default");
        assert_eq!(check("red system blue"), "choose an endpoint with --endpoint: blue, red");
        assert!(check("system").contains("berth endpoint create"));
    }
}
