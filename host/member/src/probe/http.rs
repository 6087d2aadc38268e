//! Runs a health check by HTTP or HTTPS: one GET request on a connection that `probe` has opened. The caller limits its
//! time.
//!
//! The check passes if the status is an expected one and the body has the expected text, if there is one. Health pages
//! often come from tiny servers that keep HTTP only roughly, so a status line alone is enough for a verdict.

mod tolerant;

use std::net::SocketAddrV4;
use std::sync::Arc;
use std::time::Duration;

use dmux_tls::internal::crypto_provider;
use dmux_tls::internal::{Trust, Verifier};
use http_body_util::BodyExt;
use hyper::Request;
use hyper::body::Incoming;
use hyper::client::conn::http1;
use hyper::header::{ACCEPT, CONNECTION, HOST, USER_AGENT};
use hyper_util::rt::TokioIo;
use rustls::{ClientConfig, DigitallySignedStruct};
use rustls_pki_types::{CertificateDer, ServerName, UnixTime};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;

use self::tolerant::{ResponseStart, TolerantStream};
use super::{Failure, contains};
use crate::check::HttpRequest;

/// Maximum bytes that are read of a body.
const MAX_BODY: usize = 64 * 1024;
/// Time for reading a body after the verdict, so that servers do not log that the client has gone.
const LINGER: Duration = Duration::from_secs(1);

/// Sends a GET request. The status must be among the expected ones, and the body must contain `body`.
pub(super) async fn get(
    stream: TcpStream,
    to: SocketAddrV4,
    request: &HttpRequest,
    body: &[u8],
    tls: &TlsClient,
) -> Result<(), Failure> {
    if !request.tls {
        return exchange(stream, to, request, body).await;
    }

    let name = match &request.host {
        Some(host) => ServerName::try_from(host.clone()).map_err(|error| Failure::unhealthy(error.to_string()))?,
        None => ServerName::from(std::net::IpAddr::from(*to.ip())),
    };
    let handshake = tls.0.connect(name, stream).await;
    let stream = handshake.map_err(|error| Failure::unhealthy(format!("its TLS handshake fails ({error})")))?;
    exchange(stream, to, request, body).await
}

/// Sends the request on an open connection, and judges the response.
async fn exchange(
    stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    to: SocketAddrV4,
    request: &HttpRequest,
    expected_text: &[u8],
) -> Result<(), Failure> {
    let path = &request.path;
    let failure = |error| connection_failure(path, &error);
    let message = request_message(to, request)?;

    // Small servers of health pages are often careless with headers.
    let mut options = http1::Builder::new();
    options.title_case_headers(true).ignore_invalid_headers_in_responses(true);
    let start = ResponseStart::default();
    let stream = TolerantStream::new(stream, start.clone());
    let (mut sender, connection) = options.handshake(TokioIo::new(stream)).await.map_err(failure)?;
    // The task ends when the response is dropped.
    tokio::spawn(connection);

    let response = match sender.send_request(message).await {
        Ok(response) => response,
        // The headers are broken or incomplete. The status line suffices, unless the body matters.
        Err(error) => {
            return match start.status() {
                Some(status) if expected_text.is_empty() => check_status(request, status),
                _ => Err(failure(error)),
            };
        }
    };

    let mut verdict = check_status(request, response.status().as_u16());
    let mut body = response.into_body();
    if verdict.is_ok() {
        let has_text = read_until(&mut body, |read| contains(read, expected_text)).await.map_err(failure)?;
        if !has_text {
            verdict = Err(Failure::unhealthy(format!("its answer to GET {path} lacks the expected text")));
        }
    }

    // The rest of the body is read in the background.
    tokio::spawn(timeout(LINGER, async move { read_until(&mut body, |_| false).await }));
    verdict
}

fn request_message(to: SocketAddrV4, request: &HttpRequest) -> Result<Request<String>, Failure> {
    let path = &request.path;
    Request::get(path)
        .header(HOST, authority(to, request))
        .header(USER_AGENT, "dmux-member")
        .header(ACCEPT, "*/*")
        .header(CONNECTION, "close")
        .body(String::new())
        .map_err(|error| Failure::unhealthy(format!("GET {path} cannot be sent ({error})")))
}

/// The value of the `Host` header. With a name, that is the URL's authority as it was written (RFC 9110 §7.2).
fn authority(to: SocketAddrV4, request: &HttpRequest) -> String {
    match (&request.host, request.port) {
        (Some(name), Some(port)) => format!("{name}:{port}"),
        (Some(name), None) => name.clone(),
        (None, _) => to.to_string(),
    }
}

fn connection_failure(path: &str, error: &hyper::Error) -> Failure {
    if error.is_parse() {
        Failure::unhealthy(format!("it does not answer GET {path} by HTTP"))
    } else {
        Failure::unhealthy(format!("it ends the connection of GET {path} ({error})"))
    }
}

fn check_status(request: &HttpRequest, status: u16) -> Result<(), Failure> {
    if request.expect.iter().any(|range| range.contains(&status)) {
        return Ok(());
    }
    Err(Failure::unhealthy(format!("it responds to GET {} with status {status}", request.path)))
}

/// Reads a body until `is_done` holds for the bytes so far. Returns false if the body ends, or exceeds [`MAX_BODY`],
/// first.
async fn read_until(body: &mut Incoming, is_done: impl Fn(&[u8]) -> bool) -> hyper::Result<bool> {
    let mut read = Vec::new();
    while !is_done(&read) {
        if read.len() >= MAX_BODY {
            return Ok(false);
        }
        let Some(frame) = body.frame().await else { return Ok(false) };
        // A frame without data has trailers.
        read.extend(frame?.into_data().unwrap_or_default());
    }
    Ok(true)
}

/// TLS without authentication: the check goes to the server's address, and the certificate is for the names that
/// clients use.
#[derive(Clone)]
pub(super) struct TlsClient(TlsConnector);

impl std::fmt::Debug for TlsClient {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("TlsClient")
    }
}

impl TlsClient {
    pub(super) fn new() -> Result<Self, rustls::Error> {
        let provider = Arc::new(crypto_provider());
        let config = ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(Verifier(AnyCertificate)))
            .with_no_client_auth();
        Ok(Self(TlsConnector::from(Arc::new(config))))
    }
}

/// Accepts every certificate and signature.
struct AnyCertificate;

impl Trust for AnyCertificate {
    fn verify_chain(&self, _: &[u8], _: &[CertificateDer<'_>], _: UnixTime) -> Result<(), rustls::Error> {
        Ok(())
    }

    fn verify_signature(_: &[u8], _: &[u8], _: &DigitallySignedStruct) -> Result<(), rustls::Error> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write;
    use std::net::{SocketAddr, TcpListener};

    use super::*;

    /// Checks a server that has answered and closed the connection before the request.
    async fn check(response: &str, body: &str) -> Result<(), String> {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let SocketAddr::V4(server) = listener.local_addr().unwrap() else { panic!("no IPv4") };
        let stream = TcpStream::connect(server).await.unwrap();
        listener.accept().unwrap().0.write_all(response.as_bytes()).unwrap();
        stream.readable().await.unwrap();

        let Ok(crate::check::Check::Http(request)) = crate::check::Check::parse("http:/", None, None) else {
            panic!("no HTTP check");
        };
        exchange(stream, server, &request, body.as_bytes()).await.map_err(|failure| failure.why)
    }

    /// The `Host` header of a check with this URL.
    fn host_of(url: &str) -> String {
        let Ok(crate::check::Check::Http(request)) = crate::check::Check::parse(url, None, None) else {
            panic!("no HTTP check");
        };
        let message = request_message("192.0.2.1:8080".parse().unwrap(), &request).ok().unwrap();
        message.headers()[HOST].to_str().unwrap().to_owned()
    }

    #[test]
    fn the_host_header_has_the_port_of_the_url() {
        assert_eq!(host_of("http://example.org:8080/"), "example.org:8080");
        assert_eq!(host_of("http://example.org/"), "example.org");
        assert_eq!(host_of("http:/"), "192.0.2.1:8080");
    }

    #[tokio::test]
    async fn a_server_may_answer_before_it_reads() {
        assert_eq!(check("HTTP/1.1 200 OK\r\nContent-Length: 3\r\n\r\nok\n", "ok").await, Ok(()));
    }

    #[tokio::test]
    async fn the_status_line_decides_without_valid_headers() {
        for healthy in
            ["HTTP/1.1 200 OK\r\n", "HTTP/1.0 200\n", "HTTP/1.1 200", "HTTP/1.1 200 OK\nContent-Length: x\n\n"]
        {
            assert_eq!(check(healthy, "").await, Ok(()), "{healthy:?}");
            assert!(check(healthy, "OK").await.is_err(), "{healthy:?} has no body");
        }
        assert_eq!(check("HTTP/1.1 503 Busy\r\n", "").await.unwrap_err(), "it responds to GET / with status 503");
        for other in ["", "HTTP/1.1 20", "HTTP/1.1 2000", "RTSP/1.0 200 OK\r\n"] {
            assert!(check(other, "").await.is_err(), "{other:?}");
        }
    }
}
