//! A Prometheus endpoint: `GET /metrics` in the text exposition format 0.0.4. The caller provides the metrics.
//!
//! There is no authentication: use a loopback address, a list of clients, or a proxy in front.

pub mod build_info;
mod text;

use std::convert::Infallible;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use hyper::header::{ALLOW, CONTENT_TYPE, HeaderValue};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Method, Request, Response, StatusCode};
use hyper_util::rt::TokioIo;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Semaphore;

pub use text::{Family, Text};

/// Maximum number of concurrent requests. Further connections wait.
const MAX_CONNECTIONS: usize = 8;
/// Maximum length of a request's head. hyper accepts no smaller limit.
const MAX_REQUEST_BYTES: usize = 8 << 10;
/// Timeout of a connection, from its request to the end of the response.
const TIMEOUT: Duration = Duration::from_secs(5);
/// Pause after a failed accept, for example when the process has no file descriptors left.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// Answers each scrape with the current result of `render`, one request per connection. Runs until it is dropped.
pub async fn serve(listener: TcpListener, render: impl Fn() -> String + Send + Sync + 'static) {
    serve_async(listener, move || std::future::ready(render())).await
}

/// As [`serve`], and closes the connections of clients that are not allowed.
#[doc(hidden)]
pub async fn serve_to(
    listener: TcpListener,
    is_allowed: impl Fn(IpAddr) -> bool,
    render: impl Fn() -> String + Send + Sync + 'static,
) {
    accept_all(listener, is_allowed, move || std::future::ready(render())).await
}

/// As [`serve`], for metrics that must be fetched.
pub async fn serve_async<F: Future<Output = String> + Send>(
    listener: TcpListener,
    render: impl Fn() -> F + Send + Sync + 'static,
) {
    accept_all(listener, |_| true, render).await
}

async fn accept_all<F: Future<Output = String> + Send>(
    listener: TcpListener,
    is_allowed: impl Fn(IpAddr) -> bool,
    render: impl Fn() -> F + Send + Sync + 'static,
) {
    let permits = Arc::new(Semaphore::new(MAX_CONNECTIONS));
    let render = Arc::new(render);
    loop {
        let permit = Arc::clone(&permits).acquire_owned().await;
        match listener.accept().await {
            Ok((_, client)) if !is_allowed(client.ip().to_canonical()) => {
                tracing::debug!(%client, "a client may not read the metrics");
            }
            Ok((connection, _)) => {
                let render = Arc::clone(&render);
                tokio::spawn(async move {
                    let _permit = permit;
                    answer(connection, &*render).await;
                });
            }
            Err(error) => {
                tracing::debug!(%error, "a connection to the metrics endpoint could not be accepted");
                tokio::time::sleep(ACCEPT_PAUSE).await;
            }
        }
    }
}

async fn answer<F: Future<Output = String>>(connection: TcpStream, render: &(impl Fn() -> F + Sync)) {
    let service = service_fn(|request| async move { Ok::<_, Infallible>(respond(&request, render).await) });
    let connection = http1::Builder::new()
        .keep_alive(false)
        .max_buf_size(MAX_REQUEST_BYTES)
        .serve_connection(TokioIo::new(connection), service);
    // Errors of slow or disconnected clients are ignored.
    let _ = tokio::time::timeout(TIMEOUT, connection).await;
}

async fn respond<B, F: Future<Output = String>>(request: &Request<B>, render: &impl Fn() -> F) -> Response<String> {
    let (status, body) = match (request.method(), request.uri().path()) {
        (&Method::GET, "/metrics") => (StatusCode::OK, render().await),
        (_, "/metrics") => (StatusCode::METHOD_NOT_ALLOWED, "only GET is allowed\n".into()),
        _ => (StatusCode::NOT_FOUND, "the metrics are at /metrics\n".into()),
    };
    let mut response = Response::new(body);
    *response.status_mut() = status;
    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static("text/plain; version=0.0.4; charset=utf-8"));
    headers.insert(ALLOW, HeaderValue::from_static("GET"));
    response
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;

    #[tokio::test]
    async fn only_an_allowed_client_gets_the_metrics() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let allowed = IpAddr::from([127, 0, 0, 2]);
        let server = tokio::spawn(serve_to(listener, move |client| client == allowed, || "dmux_up 1\n".to_owned()));

        for client in [allowed, IpAddr::from([127, 0, 0, 3])] {
            let socket = tokio::net::TcpSocket::new_v4().unwrap();
            socket.bind((client, 0).into()).unwrap();
            let mut connection = socket.connect(address).await.unwrap();
            let mut answer = String::new();
            // A refused client may get a TCP reset.
            let _ = connection.write_all(b"GET /metrics HTTP/1.0\r\n\r\n").await;
            let _ = connection.read_to_string(&mut answer).await;
            assert_eq!(answer.contains("dmux_up"), client == allowed, "{client}");
        }
        server.abort();
    }

    #[tokio::test]
    async fn only_get_metrics_is_answered() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let server = tokio::spawn(serve(listener, || "dmux_up 1\n".to_owned()));
        let long = format!("GET /metrics HTTP/1.1\r\nX: {}", "x".repeat(9_000));
        for (request, status, body) in [
            ("GET /metrics HTTP/1.1\r\nHost: x\r\n\r\n", "200 OK", "\r\n\r\ndmux_up 1\n"),
            ("GET /metrics?name=up HTTP/1.0\r\n\r\n", "200 OK", "\r\n\r\ndmux_up 1\n"),
            ("GET / HTTP/1.1\r\n\r\n", "404 Not Found", "/metrics"),
            ("POST /metrics HTTP/1.1\r\nContent-Length: 0\r\n\r\n", "405 Method Not Allowed", "allow: GET\r\n"),
            ("no HTTP at all\r\n\r\n", "400 Bad Request", ""),
            (&long, "431 Request Header Fields Too Large", ""),
        ] {
            let mut connection = TcpStream::connect(address).await.unwrap();
            connection.write_all(request.as_bytes()).await.unwrap();
            let mut answer = Vec::new();
            // A refused client may get a TCP reset after the response.
            let _ = connection.read_to_end(&mut answer).await;
            let answer = String::from_utf8(answer).unwrap();
            assert_eq!(answer.split_once(' ').map(|(_, rest)| rest.starts_with(status)), Some(true), "{answer}");
            assert!(answer.contains(body), "{answer}");
        }
        server.abort();
    }
}
