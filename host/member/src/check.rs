//! The health checks that an operator can choose, and their syntax. `dmux member` parses its options `--check`,
//! `--send` and `--expect` into a [`Check`], which the `probe` module runs. No IO.
//!
//! ```text
//!  tcp[:PORT]   udp[:PORT]   dns:NAME   script:FILE
//!  http[:/PATH]   http://[HOST][:PORT][/PATH]   and the same with https
//! ```
//!
//! A check always goes to the server's address. A missing port is the server's.

use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::str::{Bytes, FromStr};

use thiserror::Error;

use super::dns;

/// Expected statuses unless others are given: success and redirection, as in HAProxy.
const HTTP_SUCCESS: RangeInclusive<u16> = 200..=399;
/// HTTP statuses (RFC 9110, section 15).
const HTTP_STATUSES: RangeInclusive<u16> = 100..=599;
/// Maximum length of a question or an answer, which fit one datagram on any link.
const MAX_TEXT: usize = 1200;
/// Maximum length of a URL.
const MAX_URL: usize = 2000;

/// A health check. It succeeds if its condition holds.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum Check {
    /// The server accepts a TCP connection, and answers if an exchange is given.
    Tcp { port: Option<u16>, exchange: Exchange },
    /// The server answers a UDP question. Without a question, the check fails only if nothing listens on the port.
    Udp { port: Option<u16>, exchange: Exchange },
    /// The server resolves this name, by UDP.
    Dns { name: String },
    /// The server answers a GET request with an expected status.
    Http(HttpRequest),
    /// This program exits with status 0. Its arguments are the server's address and port.
    Script(PathBuf),
}

/// A question, and a part of its answer. Either may be empty.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Exchange {
    pub send: Vec<u8>,
    pub expect: Vec<u8>,
}

/// A GET request to the server, and the statuses that pass.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HttpRequest {
    /// Whether the request uses HTTPS.
    pub tls: bool,
    /// Name in the `Host` header and, by TLS, in the SNI. `None`: the server's address.
    pub host: Option<String>,
    /// `None`: the server's port.
    pub port: Option<u16>,
    /// Path and query.
    pub path: String,
    pub expect: Vec<RangeInclusive<u16>>,
}

/// A check that cannot work.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[non_exhaustive]
pub enum CheckError {
    #[error("{0:?} is no health check: give tcp, http:/PATH, https:/PATH, udp, dns:NAME or script:FILE")]
    Kind(String),
    #[error("the path {0:?} does not begin with \"/\": write for example {1}:/{0}")]
    Path(String, &'static str),
    #[error("{0:?} is no URL of at most {MAX_URL} visible ASCII characters; encode others as %20")]
    Url(String),
    #[error("{0:?} is no port between 1 and 65535")]
    Port(String),
    #[error("{0:?} is no name in the DNS")]
    Name(String),
    #[error("a script needs its file, such as script:/etc/dmux/healthy.sh")]
    NoScript,
    #[error("--expect {0:?}: give HTTP statuses between 100 and 599, such as 200 or 200-299,401")]
    Status(String),
    #[error("{0}: after a backslash, n, r, t, 0, another backslash or x and two hexadecimal digits are possible")]
    Escape(&'static str),
    #[error("{0}: at most {MAX_TEXT} bytes are possible")]
    TooLong(&'static str),
    #[error("--send needs --check tcp or --check udp")]
    NoQuestion,
    #[error("--expect needs --check tcp, udp, http or https")]
    NoAnswer,
    #[error("--expect needs --send with --check udp, because the server only responds to requests")]
    UnaskedAnswer,
    #[error("--expect-body needs --check http or https")]
    NoBody,
}

impl Check {
    /// Parses a check and its options: `send` is a question, `expect` a part of its answer or, for HTTP, statuses.
    pub fn parse(check: &str, send: Option<&str>, expect: Option<&str>) -> Result<Self, CheckError> {
        let (kind, argument) = match check.split_once(':') {
            Some((kind, argument)) => (kind, Some(argument)),
            None => (check, None),
        };

        if send.is_some() && !matches!(kind, "tcp" | "udp") {
            return Err(CheckError::NoQuestion);
        }
        if expect.is_some() && matches!(kind, "dns" | "script") {
            return Err(CheckError::NoAnswer);
        }
        if kind == "udp" && expect.is_some() && send.is_none() {
            return Err(CheckError::UnaskedAnswer);
        }

        match (kind, argument) {
            ("tcp", port) => Ok(Self::Tcp { port: parse_port(port)?, exchange: Exchange::parse(send, expect)? }),
            ("udp", port) => Ok(Self::Udp { port: parse_port(port)?, exchange: Exchange::parse(send, expect)? }),
            ("http", url) => HttpRequest::parse(false, url.unwrap_or("/"), expect).map(Self::Http),
            ("https", url) => HttpRequest::parse(true, url.unwrap_or("/"), expect).map(Self::Http),
            ("dns", Some(name)) if dns::question(0, name).is_none() => Err(CheckError::Name(name.to_owned())),
            ("dns", Some(name)) => Ok(Self::Dns { name: name.to_owned() }),
            ("script", None | Some("")) => Err(CheckError::NoScript),
            ("script", Some(file)) => Ok(Self::Script(file.into())),
            _ => Err(CheckError::Kind(check.to_owned())),
        }
    }

    /// The question by UDP that the server answers at its own port, if the check has one. The gateway repeats it in its
    /// own checks of the server.
    pub fn udp_question(&self) -> Option<Vec<u8>> {
        match self {
            Self::Udp { port: None, exchange } if !exchange.send.is_empty() => Some(exchange.send.clone()),
            Self::Dns { name } => dns::question(0, name),
            _ => None,
        }
    }
}

impl Exchange {
    fn parse(send: Option<&str>, expect: Option<&str>) -> Result<Self, CheckError> {
        let send = unescape("--send", send.unwrap_or_default())?;
        let expect = unescape("--expect", expect.unwrap_or_default())?;
        Ok(Self { send, expect })
    }
}

impl HttpRequest {
    /// Parses a path, or an URL without its scheme.
    fn parse(tls: bool, url: &str, expect: Option<&str>) -> Result<Self, CheckError> {
        // No other character can end the request line or a header.
        if url.len() > MAX_URL || !url.bytes().all(|byte| byte.is_ascii_graphic()) {
            return Err(CheckError::Url(url.chars().take(MAX_URL).collect()));
        }

        let UrlParts { host, port, path } = UrlParts::split(url)?;
        if !path.starts_with('/') {
            let scheme = if tls { "https" } else { "http" };
            return Err(CheckError::Path(path.to_owned(), scheme));
        }

        let expect = match expect {
            Some(text) => parse_statuses(text)?,
            None => vec![HTTP_SUCCESS],
        };
        Ok(Self { tls, host: host.map(str::to_owned), port, path: path.to_owned(), expect })
    }
}

struct UrlParts<'a> {
    host: Option<&'a str>,
    port: Option<u16>,
    path: &'a str,
}

impl<'a> UrlParts<'a> {
    /// Splits `//[HOST][:PORT][/PATH]`. Any other text is taken for a path.
    fn split(url: &'a str) -> Result<Self, CheckError> {
        let Some(rest) = url.strip_prefix("//") else { return Ok(Self { host: None, port: None, path: url }) };
        let (authority, path) = match rest.find('/') {
            Some(slash) => rest.split_at(slash),
            None => (rest, "/"),
        };
        let (host, port) = match authority.rsplit_once(':') {
            Some((host, port)) => (host, Some(port)),
            None => (authority, None),
        };

        let port = parse_port(port)?;
        let is_name = host.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-._".contains(&byte));
        if !is_name {
            return Err(CheckError::Url(url.to_owned()));
        }
        let host = if host.is_empty() { None } else { Some(host) };
        Ok(Self { host, port, path })
    }
}

/// Parses a port, if one is given.
fn parse_port(text: Option<&str>) -> Result<Option<u16>, CheckError> {
    let Some(text) = text else { return Ok(None) };
    match u16::from_str(text) {
        Ok(0) | Err(_) => Err(CheckError::Port(text.to_owned())),
        Ok(port) => Ok(Some(port)),
    }
}

/// Parses statuses and ranges of them, separated by commas.
fn parse_statuses(text: &str) -> Result<Vec<RangeInclusive<u16>>, CheckError> {
    let mut ranges = Vec::new();
    for part in text.split(',') {
        let range = parse_status_range(part).ok_or_else(|| CheckError::Status(text.to_owned()))?;
        ranges.push(range);
    }
    Ok(ranges)
}

/// Parses `200` or `200-299`.
fn parse_status_range(text: &str) -> Option<RangeInclusive<u16>> {
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    let first = first.trim().parse().ok()?;
    let last = last.trim().parse().ok()?;

    let are_statuses = HTTP_STATUSES.contains(&first) && HTTP_STATUSES.contains(&last);
    if are_statuses && first <= last { Some(first..=last) } else { None }
}

/// Decodes the escape sequences of a question or an answer, which may be binary. Errors name the `option`.
pub(super) fn unescape(option: &'static str, text: &str) -> Result<Vec<u8>, CheckError> {
    let mut decoded = Vec::with_capacity(text.len());
    let mut bytes = text.bytes();
    while let Some(byte) = bytes.next() {
        if byte == b'\\' {
            decoded.push(read_escape(&mut bytes).ok_or(CheckError::Escape(option))?);
        } else {
            decoded.push(byte);
        }
    }

    if decoded.len() > MAX_TEXT {
        return Err(CheckError::TooLong(option));
    }
    Ok(decoded)
}

/// Reads the rest of an escape sequence after its backslash, and returns the byte that it stands for.
fn read_escape(bytes: &mut Bytes<'_>) -> Option<u8> {
    match bytes.next()? {
        b'n' => Some(b'\n'),
        b'r' => Some(b'\r'),
        b't' => Some(b'\t'),
        b'0' => Some(0),
        b'\\' => Some(b'\\'),
        b'x' => {
            let high = char::from(bytes.next()?).to_digit(16)?;
            let low = char::from(bytes.next()?).to_digit(16)?;
            u8::try_from(high << 4 | low).ok()
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn http(url: &str, expect: Option<&str>) -> HttpRequest {
        match Check::parse(url, None, expect) {
            Ok(Check::Http(request)) => request,
            other => panic!("{url}: {other:?}"),
        }
    }

    fn refused(check: &str, send: Option<&str>, expect: Option<&str>) -> CheckError {
        Check::parse(check, send, expect).unwrap_err()
    }

    #[test]
    fn a_path_or_an_url_is_a_check_by_http() {
        let success = 200..=399;
        let plain = HttpRequest { tls: false, host: None, port: None, path: "/".into(), expect: vec![success] };
        assert_eq!(http("http", None), plain);
        assert_eq!(http("http:/up?all=1", None), HttpRequest { path: "/up?all=1".into(), ..plain.clone() });
        let named = HttpRequest { tls: true, host: Some("example.org".into()), port: Some(8443), ..plain };
        assert_eq!(http("https://example.org:8443", None), named);
        let expect = vec![200..=299, 401..=401];
        let other = HttpRequest { host: None, path: "/up".into(), expect, ..named };
        assert_eq!(http("https://:8443/up", Some("200-299,401")), other);
    }

    #[test]
    fn questions_and_answers_may_be_binary() {
        let exchange = Exchange { send: b"a\\\r\n\0\xffb".to_vec(), expect: b"+PONG".to_vec() };
        let parsed = Check::parse("udp", Some(r"a\\\r\n\0\xFFb"), Some("+PONG"));
        assert_eq!(parsed, Ok(Check::Udp { port: None, exchange }));
        let tcp = Check::Tcp { port: Some(6379), exchange: Exchange::default() };
        assert_eq!(Check::parse("tcp:6379", None, None), Ok(tcp));
        assert_eq!(Check::parse("script:/a:b", None, None), Ok(Check::Script("/a:b".into())));
        let dns = Check::Dns { name: "example.org".into() };
        assert_eq!(Check::parse("dns:example.org", None, None), Ok(dns));
    }

    #[test]
    fn a_check_that_cannot_work_is_refused_with_the_reason() {
        assert_eq!(refused("ping", None, None), CheckError::Kind("ping".into()));
        assert_eq!(refused("dns", None, None), CheckError::Kind("dns".into()));
        assert_eq!(refused("http:up", None, None), CheckError::Path("up".into(), "http"));
        assert_eq!(refused("http:/a b", None, None), CheckError::Url("/a b".into()));
        assert_eq!(refused("http:/a\r\nb", None, None), CheckError::Url("/a\r\nb".into()));
        assert_eq!(refused("https://a@b/", None, None), CheckError::Url("//a@b/".into()));
        assert_eq!(refused("tcp:0", None, None), CheckError::Port("0".into()));
        assert_eq!(refused("http://a:65536/", None, None), CheckError::Port("65536".into()));
        assert_eq!(refused("dns:a..b", None, None), CheckError::Name("a..b".into()));
        assert_eq!(refused("script:", None, None), CheckError::NoScript);
        for status in ["", "OK", "99", "600", "299-200", "200-", "200,"] {
            assert_eq!(refused("http:/", None, Some(status)), CheckError::Status(status.into()));
        }
        for text in ["\\", "\\y", "\\x4", "\\xg0", "\\x+1"] {
            assert_eq!(refused("udp", Some(text), None), CheckError::Escape("--send"));
        }
        assert_eq!(refused("tcp", None, Some(&"x".repeat(1201))), CheckError::TooLong("--expect"));
        assert_eq!(refused("http:/", Some("x"), None), CheckError::NoQuestion);
        assert_eq!(refused("script:/a", None, Some("x")), CheckError::NoAnswer);
        assert_eq!(refused("udp", None, Some("x")), CheckError::UnaskedAnswer);
    }
}
