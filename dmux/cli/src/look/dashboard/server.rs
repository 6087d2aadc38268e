//! The HTTP server: embedded pages by GET, and JSON requests by POST to `/api/NAME`.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use http_body_util::{BodyExt, Limited};
use hyper::body::Incoming;
use hyper::header::{self, HeaderName, HeaderValue};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Method, Request, Response, StatusCode};
use hyper_util::rt::{TokioIo, TokioTimer};
use serde_json::{Value, json};
use thiserror::Error;
use tokio::net::TcpListener;
use tokio::sync::Semaphore;

use super::guard::{Guard, Refusal, check_site};
use super::pages;
use super::requests::{Dashboard, RequestError};

/// Maximum number of open connections. A browser opens six.
const MAX_CONNECTIONS: usize = 256;
/// Maximum size of a request's body, in bytes. The longest has a metanet's two lists of 1,024 MAC addresses.
const MAX_BODY: usize = 64 << 10;
/// Time in which a request's header, and then its body, must arrive.
const READ_TIMEOUT: Duration = Duration::from_secs(30);
/// Pause after a failed accept, which would otherwise fail again at once.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);
/// Headers of every response. The pages load nothing from elsewhere, cannot be framed, and cannot turn text into markup
/// (Trusted Types).
const SECURITY_HEADERS: [(HeaderName, &str); 4] = [
    (
        header::CONTENT_SECURITY_POLICY,
        "default-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'; \
         require-trusted-types-for 'script'",
    ),
    (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
    (header::REFERRER_POLICY, "same-origin"),
    (header::CACHE_CONTROL, "no-store"),
];

#[derive(Debug, Error)]
enum HttpError {
    #[error(transparent)]
    Refused(#[from] Refusal),
    #[error("there is no such page; the dashboard is at /")]
    NotFound,
    #[error("the request is incomplete, or longer than {MAX_BODY} bytes")]
    Body,
    #[error(transparent)]
    Request(#[from] RequestError),
}

impl HttpError {
    fn status(&self) -> StatusCode {
        match self {
            Self::Refused(Refusal::Token) => StatusCode::UNAUTHORIZED,
            Self::Refused(_) => StatusCode::FORBIDDEN,
            Self::NotFound | Self::Request(RequestError::Unknown(_)) => StatusCode::NOT_FOUND,
            Self::Body | Self::Request(RequestError::Malformed(_)) => StatusCode::BAD_REQUEST,
            Self::Request(RequestError::Failed(_)) => StatusCode::UNPROCESSABLE_ENTITY,
        }
    }
}

/// Serves until the future is dropped.
pub(crate) async fn serve(listener: TcpListener, guard: Guard, dashboard: Arc<Dashboard>) {
    let (permits, guard) = (Arc::new(Semaphore::new(MAX_CONNECTIONS)), Arc::new(guard));
    loop {
        let permit = permits.clone().acquire_owned().await;
        let Ok((connection, _)) = listener.accept().await else {
            tokio::time::sleep(ACCEPT_PAUSE).await;
            continue;
        };
        // Without it, the end of an answer waits for the acknowledgement of its beginning.
        let _ = connection.set_nodelay(true);
        let (guard, dashboard) = (guard.clone(), dashboard.clone());
        let service = service_fn(move |request| {
            let (guard, dashboard) = (guard.clone(), dashboard.clone());
            async move { Ok::<_, Infallible>(respond(request, &guard, &dashboard).await) }
        });
        tokio::spawn(async move {
            let _permit = permit;
            let mut http = http1::Builder::new();
            http.timer(TokioTimer::new()).header_read_timeout(READ_TIMEOUT);
            // Browsers close connections at any time.
            let _ = http.serve_connection(TokioIo::new(connection), service).await;
        });
    }
}

async fn respond(request: Request<Incoming>, guard: &Guard, dashboard: &Dashboard) -> Response<String> {
    let (status, (media_type, body)) = match answer(request, guard, dashboard).await {
        Ok(content) => (StatusCode::OK, content),
        Err(error) => (error.status(), json_content(&json!({ "error": error.to_string() }))),
    };
    let mut response = Response::new(body);
    *response.status_mut() = status;
    let headers = SECURITY_HEADERS.into_iter().chain([(header::CONTENT_TYPE, media_type)]);
    response.headers_mut().extend(headers.map(|(name, value)| (name, HeaderValue::from_static(value))));
    response
}

/// A media type, and a body of that type.
type Content = (&'static str, String);

fn json_content(value: &Value) -> Content {
    ("application/json", value.to_string())
}

async fn answer(request: Request<Incoming>, guard: &Guard, dashboard: &Dashboard) -> Result<Content, HttpError> {
    let (head, body) = request.into_parts();
    check_site(&head.headers)?;
    if head.method == Method::GET {
        let (media_type, content) = pages::file(head.uri.path()).ok_or(HttpError::NotFound)?;
        return Ok((media_type, content.to_owned()));
    }
    let name = head.uri.path().strip_prefix("/api/").filter(|_| head.method == Method::POST);
    let name = name.ok_or(HttpError::NotFound)?;
    if name == "sign-in" {
        return Ok(json_content(&json!({ "token": guard.redeem_ticket(&head.headers)? })));
    }
    guard.check_token(&head.headers)?;
    let Ok(Ok(body)) = tokio::time::timeout(READ_TIMEOUT, Limited::new(body, MAX_BODY).collect()).await else {
        return Err(HttpError::Body);
    };
    Ok(json_content(&dashboard.answer(name, &body.to_bytes()).await?))
}
