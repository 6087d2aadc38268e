//! Health checks of an operator's choice, and their syntax on the command line.

use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::str::FromStr;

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
    #[error("--expect needs --send with --check udp, because the server answers questions only")]
    UnaskedAnswer,
    #[error("--expect-body needs --check http or https")]
    NoBody,
}

impl Check {
    /// Parses a check and its options: `send` is a question, `expect` a part of its answer or, for HTTP, statuses.
    pub fn parse(check: &str, send: Option<&str>, expect: Option<&str>) -> Result<Self, CheckError> {
        let (kind, rest) = check.split_once(':').map_or((check, None), |(kind, rest)| (kind, Some(rest)));
        let exchange = || -> Result<Exchange, CheckError> {
            let text = |option, text: Option<&str>| text.map_or(Ok(Vec::new()), |text| unescape(option, text));
            Ok(Exchange { send: text("--send", send)?, expect: text("--expect", expect)? })
        };
        let port = || rest.map(port).transpose();
        if send.is_some() && !matches!(kind, "tcp" | "udp") {
            return Err(CheckError::NoQuestion);
        }
        if expect.is_some() && matches!(kind, "dns" | "script") {
            return Err(CheckError::NoAnswer);
        }
        match (kind, rest) {
            ("tcp", _) => Ok(Self::Tcp { port: port()?, exchange: exchange()? }),
            ("udp", _) if expect.is_some() && send.is_none() => Err(CheckError::UnaskedAnswer),
            ("udp", _) => Ok(Self::Udp { port: port()?, exchange: exchange()? }),
            ("http", _) => HttpRequest::parse(false, rest.unwrap_or("/"), expect).map(Self::Http),
            ("https", _) => HttpRequest::parse(true, rest.unwrap_or("/"), expect).map(Self::Http),
            ("dns", Some(name)) => {
                let name = name.to_owned();
                dns::question(0, &name).ok_or_else(|| CheckError::Name(name.clone()))?;
                Ok(Self::Dns { name })
            }
            ("script", None | Some("")) => Err(CheckError::NoScript),
            ("script", Some(file)) => Ok(Self::Script(file.into())),
            _ => Err(CheckError::Kind(check.to_owned())),
        }
    }

    /// The question by UDP that the server answers at its own port, if the check has one.
    pub fn udp_question(&self) -> Option<Vec<u8>> {
        match self {
            Self::Udp { port: None, exchange } => Some(exchange.send.clone()).filter(|question| !question.is_empty()),
            Self::Dns { name } => dns::question(0, name),
            _ => None,
        }
    }
}

impl HttpRequest {
    /// Parses a path, or an URL without its scheme.
    fn parse(tls: bool, url: &str, expect: Option<&str>) -> Result<Self, CheckError> {
        // No other character can end the request line or a header.
        if url.len() > MAX_URL || !url.bytes().all(|byte| byte.is_ascii_graphic()) {
            return Err(CheckError::Url(url.chars().take(MAX_URL).collect()));
        }
        let (host, port, path) = match url.strip_prefix("//") {
            None => (None, None, url),
            Some(rest) => {
                let (authority, path) = rest.split_at(rest.find('/').unwrap_or(rest.len()));
                let (host, port) = match authority.rsplit_once(':') {
                    Some((host, number)) => (host, Some(port(number)?)),
                    None => (authority, None),
                };
                let is_name = host.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-._".contains(&byte));
                if !is_name {
                    return Err(CheckError::Url(url.to_owned()));
                }
                (Some(host).filter(|host| !host.is_empty()), port, if path.is_empty() { "/" } else { path })
            }
        };
        if !path.starts_with('/') {
            return Err(CheckError::Path(path.to_owned(), if tls { "https" } else { "http" }));
        }
        let expect = expect.map_or(Ok(vec![HTTP_SUCCESS]), statuses)?;
        Ok(Self { tls, host: host.map(str::to_owned), port, path: path.to_owned(), expect })
    }
}

fn port(text: &str) -> Result<u16, CheckError> {
    u16::from_str(text).ok().filter(|&port| port > 0).ok_or_else(|| CheckError::Port(text.to_owned()))
}

/// Parses statuses and ranges of them, separated by commas.
fn statuses(text: &str) -> Result<Vec<RangeInclusive<u16>>, CheckError> {
    let range = |part: &str| {
        let (first, last) = part.split_once('-').unwrap_or((part, part));
        let (first, last) = (first.trim().parse().ok()?, last.trim().parse().ok()?);
        let is_valid = first <= last && HTTP_STATUSES.contains(&first) && HTTP_STATUSES.contains(&last);
        is_valid.then_some(first..=last)
    };
    text.split(',').map(range).collect::<Option<_>>().ok_or_else(|| CheckError::Status(text.to_owned()))
}

/// Decodes the escape sequences of a question or an answer, which may be binary.
pub(super) fn unescape(option: &'static str, text: &str) -> Result<Vec<u8>, CheckError> {
    let mut decoded = Vec::with_capacity(text.len());
    let mut rest = text.as_bytes();
    while let [first, after @ ..] = rest {
        rest = after;
        if *first != b'\\' {
            decoded.push(*first);
            continue;
        }
        let (byte, length) = match rest {
            [b'n', ..] => (b'\n', 1),
            [b'r', ..] => (b'\r', 1),
            [b't', ..] => (b'\t', 1),
            [b'0', ..] => (0, 1),
            [b'\\', ..] => (b'\\', 1),
            [b'x', high, low, ..] => match [high, low].map(|digit| char::from(*digit).to_digit(16)) {
                // Two digits are at most 255.
                [Some(high), Some(low)] => ((high << 4 | low) as u8, 3),
                _ => return Err(CheckError::Escape(option)),
            },
            _ => return Err(CheckError::Escape(option)),
        };
        decoded.push(byte);
        rest = &rest[length..];
    }
    if decoded.len() > MAX_TEXT { Err(CheckError::TooLong(option)) } else { Ok(decoded) }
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
        let plain = HttpRequest { tls: false, host: None, port: None, path: "/".into(), expect: vec![200..=399] };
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
