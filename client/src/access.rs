//! The client's credentials, and how it verifies schedulers.

use crate::{Client, ClientError};
use berth_model::Credential;
use berth_wire::tls::{Role, Tls, Trust};
use reqwest::header::HeaderValue;
use std::net::IpAddr;
use std::sync::Arc;

/// How the client verifies that an `https` server is a scheduler of the cell, and whether it
/// presents a certificate.
#[derive(Clone, Copy, Debug)]
pub enum Security<'a> {
    /// No TLS. Only `http` URLs can be used, which is meant for a scheduler on this machine.
    Plain,
    /// Verifies the server against the cell's CA, without presenting a client certificate.
    Authority(&'a Trust),
    /// Verifies the server against the cell's CA, and presents a client certificate.
    Certificate(&'a Tls),
}

impl Security<'_> {
    pub(crate) fn is_plain(self) -> bool {
        matches!(self, Security::Plain)
    }

    pub(crate) fn config(self) -> Result<rustls::ClientConfig, rustls::Error> {
        match self {
            Security::Plain => config_without_roots(),
            Security::Authority(trust) => Ok((*trust.client_config()).clone()),
            Security::Certificate(tls) => Ok((*tls.client_config_for(Role::Scheduler)).clone()),
        }
    }
}

/// Returns a TLS configuration with no trusted root certificates, for a client that uses only plain
/// HTTP. `reqwest` needs a TLS configuration even then.
fn config_without_roots() -> Result<rustls::ClientConfig, rustls::Error> {
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    Ok(rustls::ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()?
        .with_root_certificates(rustls::RootCertStore::empty())
        .with_no_client_auth())
}

impl Client {
    /// Sends `token` with every request. Fails if any scheduler URL would expose the token over
    /// plain HTTP to another machine.
    pub fn with_token(mut self, token: &Credential) -> Result<Self, ClientError> {
        if let Some(server) =
            self.servers.iter().map(|it| &it.url).find(|server| is_remote_plaintext(server))
        {
            return Err(ClientError::TokenInTheClear(server.clone()));
        }
        let text = format!("Bearer {}", token.reveal());
        let mut value = HeaderValue::try_from(text).expect("hex digits are visible ASCII");
        value.set_sensitive(true);
        self.authorization = Some(value);
        Ok(self)
    }
}

/// Returns whether `server` is a plain HTTP URL of another machine. Every host name except
/// `localhost` counts as remote.
fn is_remote_plaintext(server: &str) -> bool {
    let Some(rest) = server.strip_prefix("http://") else { return false };
    let authority = rest.split('/').next().unwrap_or_default();
    let host = match authority.strip_prefix('[').and_then(|rest| rest.split_once(']')) {
        Some((address, _)) => address,
        None => authority.split(':').next().unwrap_or_default(),
    };
    !(host == "localhost" || host.parse::<IpAddr>().is_ok_and(|address| address.is_loopback()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn client(server: &str) -> Client {
        Client::new(&[server.to_owned()], None).unwrap()
    }

    #[test]
    fn token_over_plain_http_is_allowed_only_on_loopback() {
        let token = Credential::random(&mut rand::rng());
        for loopback in ["http://127.0.0.1:7101", "http://localhost", "http://[::1]:7101/"] {
            assert!(client(loopback).with_token(&token).is_ok(), "{loopback}");
        }
        for remote in ["http://192.0.2.1:7101", "http://api.example", "http://127.0.0.1.example"] {
            let refused = client(remote).with_token(&token);
            assert!(matches!(refused, Err(ClientError::TokenInTheClear(_))), "{remote}");
        }
    }

    #[test]
    fn debug_output_omits_token() {
        let token = Credential::random(&mut rand::rng());
        let client = client("http://127.0.0.1:1").with_token(&token).unwrap();
        let text = token.reveal();
        let secret = text.rsplit('-').next().unwrap();
        assert!(!format!("{client:?} {token:?}").contains(secret));
    }
}
