//! Access control of the web server: other sites in the browser, and other users of the machine, get no data and
//! change nothing.

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use hyper::HeaderMap;
use hyper::header::{AUTHORIZATION, HOST, HeaderName, ORIGIN};
use hyper::http::uri::Authority;
use parking_lot::Mutex;
use subtle::ConstantTimeEq;
use thiserror::Error;

/// Host names that no DNS server controls. Any port is accepted, because `ssh -L` may change it.
const LOOPBACK_NAMES: [&str; 3] = ["127.0.0.1", "localhost", "[::1]"];

/// Reason why a request is refused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
pub enum Refusal {
    #[error("the dashboard answers at 127.0.0.1 and localhost only")]
    Host,
    #[error("the dashboard answers its own pages only")]
    Origin,
    #[error("this browser is not signed in: open the address that `dmux dashboard` has printed")]
    Token,
}

/// The secrets of a running dashboard.
pub struct Guard {
    token: String,
    ticket: Mutex<Option<String>>,
}

/// 192 random bits as text.
pub fn secret() -> String {
    URL_SAFE_NO_PAD.encode(rand::random::<[u8; 24]>())
}

fn header(headers: &HeaderMap, name: HeaderName) -> &str {
    headers.get(name).and_then(|value| value.to_str().ok()).unwrap_or_default()
}

fn presents(headers: &HeaderMap, secret: &str) -> bool {
    let presented = header(headers, AUTHORIZATION).strip_prefix("Bearer ").unwrap_or_default();
    presented.as_bytes().ct_eq(secret.as_bytes()).into()
}

/// Checks the host name, against DNS rebinding, and the origin if there is one. Programs other than browsers send none.
pub fn check_site(headers: &HeaderMap) -> Result<(), Refusal> {
    let host = header(headers, HOST);
    if !host.parse::<Authority>().is_ok_and(|host| LOOPBACK_NAMES.contains(&host.host())) {
        return Err(Refusal::Host);
    }
    if headers.contains_key(ORIGIN) && header(headers, ORIGIN).strip_prefix("http://") != Some(host) {
        return Err(Refusal::Origin);
    }
    Ok(())
}

impl Guard {
    pub fn new() -> Self {
        Self { token: secret(), ticket: Mutex::new(None) }
    }

    /// The secret that each request for data must have.
    pub fn token(&self) -> &str {
        &self.token
    }

    /// A secret that can be exchanged for the token once. It replaces the token on the browser's command line, which
    /// other users of the machine can read.
    pub fn issue_ticket(&self) -> String {
        self.ticket.lock().insert(secret()).clone()
    }

    /// Exchanges a request's ticket for the token.
    pub fn redeem_ticket(&self, headers: &HeaderMap) -> Result<&str, Refusal> {
        self.ticket.lock().take_if(|ticket| presents(headers, ticket)).map(|_| self.token()).ok_or(Refusal::Token)
    }

    /// Checks a request's token. It is not a cookie, because browsers send cookies to all ports of a host.
    pub fn check_token(&self, headers: &HeaderMap) -> Result<(), Refusal> {
        if presents(headers, &self.token) { Ok(()) } else { Err(Refusal::Token) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn headers(all: &[(HeaderName, &str)]) -> HeaderMap {
        all.iter().map(|(name, value)| (name.clone(), value.parse().expect("a header"))).collect()
    }

    #[test]
    fn only_loopback_names_and_the_own_origin_are_accepted() {
        for host in ["127.0.0.1:51780", "localhost:8000", "[::1]:51780", "localhost"] {
            assert_eq!(check_site(&headers(&[(HOST, host)])), Ok(()));
            assert_eq!(check_site(&headers(&[(HOST, host), (ORIGIN, &format!("http://{host}"))])), Ok(()));
        }
        for host in ["", "example.net:51780", "localhost.example.net", "127.0.0.1.example.net:51780"] {
            assert_eq!(check_site(&headers(&[(HOST, host)])), Err(Refusal::Host), "{host}");
        }
        for origin in ["", "null", "http://127.0.0.1:8000", "http://example.net", "https://127.0.0.1:51780"] {
            let request = headers(&[(HOST, "127.0.0.1:51780"), (ORIGIN, origin)]);
            assert_eq!(check_site(&request), Err(Refusal::Origin), "{origin}");
        }
    }

    #[test]
    fn a_ticket_is_valid_once_and_is_no_token() {
        let guard = Guard::new();
        let bearer = |secret: &str| headers(&[(AUTHORIZATION, &format!("Bearer {secret}"))]);
        assert_eq!(guard.redeem_ticket(&bearer("")), Err(Refusal::Token));
        let ticket = bearer(&guard.issue_ticket());
        assert_eq!(guard.check_token(&ticket), Err(Refusal::Token));
        assert_eq!(guard.check_token(&HeaderMap::new()), Err(Refusal::Token));
        assert_eq!(guard.redeem_ticket(&bearer("wrong")), Err(Refusal::Token));
        assert_eq!(guard.check_token(&bearer(guard.redeem_ticket(&ticket).expect("the token"))), Ok(()));
        assert_eq!(guard.redeem_ticket(&ticket), Err(Refusal::Token));
    }
}
