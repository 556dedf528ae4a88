//! The identity that a request claims, derived from its connection and headers. Performs no I/O.
//!
//! A connection without TLS comes from this machine, so its client counts as the local user. The
//! exceptions are requests that a browser sends for a web page (recognized by `Origin`, or by a
//! rebound DNS name in `Host`) and requests that a proxy forwards. These are unauthenticated unless
//! they present a credential. Programs other than browsers also send `Origin` when they open a
//! websocket, but its value distinguishes them from web pages.
//!
//! A browser presents its client certificate for any page's requests, so a client certificate does
//! not authenticate a request from a web page either. Pages, including berth's console, must send a
//! token.

use super::Denied;
use base64::prelude::{BASE64_STANDARD, Engine as _};
use berth_model::auth::certificate::{Certificate, CertificateSubject};
use berth_model::{Credential, Timestamp};
use berth_wire::tls::{Peer, Role};
use std::net::IpAddr;

/// The client authentication that a connection provides.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Connection {
    /// A connection without TLS, which is served only on loopback.
    Local,
    /// A TLS connection without a client certificate.
    Anonymous,
    Certified(Peer),
}

#[derive(Clone, Debug)]
pub enum Claim {
    Local,
    /// An admin certificate, verified in the TLS handshake.
    Admin(Certificate),
    /// A tenant certificate, valid for the endpoint that it names.
    Tenant(Certificate),
    Token(Credential),
}

/// Headers that indicate a request relayed by a proxy.
const PROXY_HEADERS: [&str; 3] = ["forwarded", "x-forwarded-for", "via"];

impl Claim {
    /// Derives the claimed identity of a request. `header` returns the value of a header. A token
    /// takes precedence over other credentials, so a client that presents one has only the token's
    /// rights.
    pub fn read<'a>(
        connection: &Connection,
        header: impl Fn(&str) -> Option<&'a str>,
    ) -> Result<Claim, Denied> {
        if let Some(authorization) = header("authorization") {
            let token =
                token_in(authorization, is_from_page(&header)).ok_or(Denied::UnknownToken)?;
            return token.parse().map(Claim::Token).map_err(|_| Denied::UnknownToken);
        }
        match connection {
            _ if is_from_page(&header) => Err(Denied::Nobody),
            Connection::Certified(peer) if peer.identity.role == Role::Client => {
                Ok(Claim::Admin(certificate(peer)))
            }
            Connection::Certified(peer) if peer.identity.role == Role::Endpoint => {
                Ok(Claim::Tenant(certificate(peer)))
            }
            Connection::Local if is_from_local_program(&header) => Ok(Claim::Local),
            Connection::Certified(_) | Connection::Local | Connection::Anonymous => {
                Err(Denied::Nobody)
            }
        }
    }
}

pub fn certificate(peer: &Peer) -> Certificate {
    let holder = CertificateSubject::new(peer.identity.role.as_str(), peer.identity.id.as_str());
    Certificate {
        holder: holder.held_by(peer.holder.as_deref()),
        issued_at: Timestamp(peer.issued_at_ms),
    }
}

/// Returns a bearer token, or the password of Basic authentication. A browser adds a remembered
/// password to the requests of any page, so pages cannot use that.
fn token_in(authorization: &str, is_from_page: bool) -> Option<String> {
    let (scheme, value) = authorization.split_once(' ')?;
    if scheme.eq_ignore_ascii_case("basic") && !is_from_page {
        let pair = String::from_utf8(BASE64_STANDARD.decode(value.trim()).ok()?).ok()?;
        return Some(pair.split_once(':')?.1.to_owned());
    }
    scheme.eq_ignore_ascii_case("bearer").then(|| value.trim().to_owned())
}

/// Whether the request was sent by a web page. Browsers send `Sec-Fetch-Site` to loopback and HTTPS
/// servers, except on websocket requests. The value is `none` if the user typed the address.
fn is_from_page<'a>(header: impl Fn(&str) -> Option<&'a str>) -> bool {
    let is_foreign = |origin: &str| {
        let authority = origin.split_once("://").map(|(_, authority)| authority);
        !authority.zip(header("host")).is_some_and(|(from, to)| from.eq_ignore_ascii_case(to))
    };
    header("sec-fetch-site").is_some_and(|site| site != "none")
        || header("origin").is_some_and(is_foreign)
}

/// Whether a web page may be served in response to this request. Over a connection without TLS, a
/// public DNS name in `Host` indicates DNS rebinding, so the page is refused unless a proxy
/// forwarded the request.
pub fn may_serve_page<'a>(
    connection: &Connection,
    header: impl Fn(&str) -> Option<&'a str>,
) -> bool {
    *connection != Connection::Local
        || header("host").is_none_or(is_name_of_this_machine)
        || PROXY_HEADERS.iter().any(|name| header(name).is_some())
}

fn is_from_local_program<'a>(header: impl Fn(&str) -> Option<&'a str>) -> bool {
    header("origin").is_none_or(|origin| is_own_websocket(origin, &header))
        && header("host").is_none_or(is_name_of_this_machine)
        && PROXY_HEADERS.iter().all(|name| header(name).is_none())
}

/// Whether the request is a websocket upgrade whose `Origin` matches its `Host`, which shows that
/// it comes from a program and not from a web page. The only page with that origin is berth's
/// console, which sends its token instead. Another server's page cannot obtain that origin by DNS
/// rebinding, because `Host` must be an IP address or localhost. A page can send `Upgrade` only by
/// opening a websocket.
fn is_own_websocket<'a>(origin: &str, header: impl Fn(&str) -> Option<&'a str>) -> bool {
    let Some(host) = header("host") else { return false };
    let is_websocket = |protocol: &str| protocol.eq_ignore_ascii_case("websocket");
    header("upgrade").is_some_and(is_websocket)
        && is_address_or_localhost(name(host))
        && origin.strip_prefix("http://").is_some_and(|from| from.eq_ignore_ascii_case(host))
}

/// Whether `host` is an IP address or a name that public DNS does not resolve.
fn is_name_of_this_machine(host: &str) -> bool {
    let name = name(host);
    is_address_or_localhost(name) || !name.contains('.')
}

fn is_address_or_localhost(name: &str) -> bool {
    let lower = name.to_ascii_lowercase();
    name.parse::<IpAddr>().is_ok() || lower == "localhost" || lower.ends_with(".localhost")
}

/// Strips the port and IPv6 brackets from a `Host` header value.
fn name(host: &str) -> &str {
    let name = match host.rsplit_once(':') {
        Some((name, port)) if port.bytes().all(|byte| byte.is_ascii_digit()) => name,
        Some(_) | None => host,
    };
    name.trim_start_matches('[').trim_end_matches(']')
}

#[cfg(test)]
mod tests {
    use super::*;
    use berth_wire::tls::Identity;

    fn claim(connection: &Connection, headers: &[(&str, &str)]) -> String {
        let header =
            |name: &str| headers.iter().find(|(found, _)| *found == name).map(|(_, value)| *value);
        match Claim::read(connection, header) {
            Ok(Claim::Local) => "Local".to_owned(),
            Ok(Claim::Admin(certificate)) => {
                format!("admin {} of {}", certificate.holder, certificate.issued_at.0)
            }
            Ok(Claim::Tenant(certificate)) => format!("tenant {}", certificate.holder.id),
            Ok(Claim::Token(token)) => token.id().to_string(),
            Err(denied) => format!("{denied:?}"),
        }
    }

    fn certified(role: Role) -> Connection {
        let identity = Identity::new("cell-1", role, "alice");
        Connection::Certified(Peer { identity, issued_at_ms: 7, expires_at_ms: 8, holder: None })
    }

    #[test]
    fn web_page_is_not_authenticated_by_loopback_or_certificate() {
        for connection in [Connection::Local, certified(Role::Client), certified(Role::Endpoint)] {
            for site in ["same-origin", "same-site", "cross-site"] {
                assert_eq!(claim(&connection, &[("sec-fetch-site", site)]), "Nobody");
            }
            for origin in ["null", "https://pages.example"] {
                let headers = [("host", "localhost:7101"), ("origin", origin)];
                assert_eq!(claim(&connection, &headers), "Nobody");
            }
            assert_ne!(claim(&connection, &[("sec-fetch-site", "none")]), "Nobody");
        }
    }

    #[test]
    fn only_client_and_endpoint_certificates_authenticate() {
        assert_eq!(claim(&certified(Role::Client), &[]), "admin client/alice of 7");
        assert_eq!(claim(&certified(Role::Endpoint), &[]), "tenant alice");
        for role in [Role::Scheduler, Role::Node, Role::Keeper, Role::Switch, Role::Monitor] {
            assert_eq!(claim(&certified(role), &[]), "Nobody");
        }
        assert_eq!(claim(&Connection::Anonymous, &[]), "Nobody");
    }

    #[test]
    fn token_overrides_other_credentials_even_when_invalid() {
        let token = Credential::random(&mut rand::rng());
        let valid = format!("bearer {}", token.reveal());
        let wrong = format!("Bearer {}0", token.reveal());
        for connection in [Connection::Local, Connection::Anonymous, certified(Role::Client)] {
            let with = |value| claim(&connection, &[("authorization", value)]);
            assert_eq!(with(&valid), token.id().to_string());
            for refused in [wrong.as_str(), "Bearer", "", "Basic YTpi"] {
                assert_eq!(with(refused), "UnknownToken", "{refused}");
            }
        }
    }

    #[test]
    fn browser_and_proxy_requests_do_not_count_as_local_user() {
        let local = |headers: &[(&str, &str)]| claim(&Connection::Local, headers);
        assert_eq!(local(&[]), "Local");
        for host in ["127.0.0.1:7101", "localhost:80", "[::1]:1", "::1", "docker", "a.localhost"] {
            assert_eq!(local(&[("host", host)]), "Local", "{host}");
        }
        for host in ["evil.example", "evil.example:7101", "127.0.0.1.evil.example:80"] {
            assert_eq!(local(&[("host", host)]), "Nobody", "{host}");
        }
        for name in ["origin", "via", "forwarded", "x-forwarded-for"] {
            assert_eq!(local(&[(name, "x")]), "Nobody", "{name}");
        }
    }

    #[test]
    fn local_websocket_requires_origin_matching_host() {
        let check = |host: &str, origin: &str, upgrade: &str| {
            let headers = [("host", host), ("origin", origin), ("upgrade", upgrade)];
            claim(&Connection::Local, &headers)
        };
        for host in ["127.0.0.1:7101", "[::1]:7101", "localhost:7101", "localhost"] {
            let own = format!("http://{host}");
            assert_eq!(check(host, &own, "websocket"), "Local", "{host}");
            assert_eq!(check(host, &own, "tcp"), "Nobody", "{host}");
            for other in ["http://127.0.0.1:80", "https://localhost:7101", "null", ""] {
                assert_eq!(check(host, other, "websocket"), "Nobody", "{other} to {host}");
            }
        }
        // A DNS server could resolve these names to this host (DNS rebinding).
        for host in ["evil.example:7101", "docker:7101"] {
            assert_eq!(check(host, &format!("http://{host}"), "websocket"), "Nobody", "{host}");
        }
    }
}

#[cfg(test)]
mod parsers {
    use super::*;
    use berth_fuzz::Fuzz;

    const HEADERS: [&str; 5] = ["authorization", "host", "origin", "upgrade", "via"];

    /// The fuzz input holds one header value per line. An empty line means that the header is
    /// absent.
    #[test]
    fn arbitrary_authentication_headers_do_not_panic() {
        let token = format!("Bearer {}", Credential::random(&mut rand::rng()).reveal());
        let websocket = "\nlocalhost:80\nhttp://localhost:80\nwebsocket".to_owned();
        let seeds = [token, "\n127.0.0.1:7101".to_owned(), "\n[::1]:80".to_owned(), websocket];
        let words = ["\n", ":", "[", "]", ".localhost", "evil.example", "Bearer ", "\u{130}"];
        Fuzz::new(seeds.map(String::into_bytes)).with_words(&words).run(|input| {
            let text = String::from_utf8_lossy(input);
            let header = |name: &str| {
                let at = HEADERS.iter().position(|header| *header == name)?;
                text.split('\n').nth(at).filter(|value| !value.is_empty())
            };
            Claim::read(&Connection::Local, header)
        });
    }

    #[test]
    fn basic_password_is_a_token_unless_a_page_sent_it() {
        assert_eq!(token_in("Basic YTpi", false).as_deref(), Some("b"));
        assert_eq!([token_in("Basic YTpi", true), token_in("Basic YQ==", false)], [None, None]);
    }
}
