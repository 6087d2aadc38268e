//! Range queries to a Prometheus server.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, anyhow, bail};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use dmux_tls::internal::crypto_provider;
use http_body_util::{BodyExt, Limited};
use hyper::body::Bytes;
use hyper::header::{AUTHORIZATION, HOST};
use hyper::{Request, StatusCode, Uri};
use hyper_util::rt::TokioIo;
use percent_encoding::{NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};
use serde::Deserialize;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::{ClientConfig, RootCertStore};

use super::history::Points;

/// Timeout of a query.
const TIMEOUT: Duration = Duration::from_secs(15);
/// Maximum size of an answer, in bytes: some thousand series.
const MAX_ANSWER: usize = 64 << 20;
const URL_FORMAT: &str = "give http://HOST:PORT or https://HOST, with USER:PASSWORD@ and a path if they are needed";

/// A Prometheus server.
pub struct Prometheus {
    /// Host and port as in the URL.
    authority: String,
    host: String,
    port: u16,
    /// Path before `/api/v1`.
    prefix: String,
    authorization: Option<String>,
    tls: Option<TlsConnector>,
}

#[derive(Deserialize)]
#[serde(tag = "status", rename_all = "snake_case")]
enum Answer {
    Success { data: Matrix },
    Error { error: String },
}

#[derive(Deserialize)]
struct Matrix {
    result: Vec<Series>,
}

#[derive(Deserialize)]
struct Series {
    metric: BTreeMap<String, String>,
    values: Vec<(f64, String)>,
}

impl Prometheus {
    /// Parses a URL. HTTPS trusts the system's CAs, or those in `SSL_CERT_FILE`.
    pub fn new(url: &str) -> anyhow::Result<Self> {
        let url: Uri = url.parse().ok().filter(|url: &Uri| url.query().is_none()).context(URL_FORMAT)?;
        let (default_port, tls) = match url.scheme_str() {
            Some("http") => (80, None),
            Some("https") => (443, Some(connector()?)),
            _ => bail!(URL_FORMAT),
        };
        let full = url.authority().context(URL_FORMAT)?;
        let (user, authority) = full.as_str().rsplit_once('@').unwrap_or(("", full.as_str()));
        let port = if authority == full.host() { Some(default_port) } else { full.port_u16() };
        let credentials: Vec<_> = percent_decode_str(user).collect();
        Ok(Self {
            authority: authority.to_owned(),
            host: full.host().trim_matches(['[', ']']).to_owned(),
            port: port.context(URL_FORMAT)?,
            prefix: url.path().trim_end_matches('/').to_owned(),
            authorization: (!user.is_empty()).then(|| format!("Basic {}", STANDARD.encode(credentials))),
            tls,
        })
    }

    /// Evaluates a query at each step of a span of Unix time. The values of its labels name each series.
    pub(crate) async fn range(&self, query: &str, span_s: RangeInclusive<u64>, step_s: u64) -> anyhow::Result<Points> {
        let (query, (start, end)) = (utf8_percent_encode(query, NON_ALPHANUMERIC), span_s.into_inner());
        let path = format!("{}/api/v1/query_range?query={query}&start={start}&end={end}&step={step_s}", self.prefix);
        let answer = tokio::time::timeout(TIMEOUT, self.get(path)).await;
        let answer = answer.unwrap_or_else(|_| Err(anyhow!("no answer within {} s", TIMEOUT.as_secs())));
        answer
            .and_then(|(status, body)| points(status, &body))
            .with_context(|| format!("Prometheus at {}", self.authority))
    }

    async fn get(&self, path: String) -> anyhow::Result<(StatusCode, Bytes)> {
        let mut request = Request::get(path).header(HOST, &self.authority);
        if let Some(authorization) = &self.authorization {
            request = request.header(AUTHORIZATION, authorization);
        }
        let request = request.body(String::new())?;
        let stream = TcpStream::connect((self.host.as_str(), self.port)).await?;
        match &self.tls {
            Some(tls) => exchange(tls.connect(self.host.clone().try_into()?, stream).await?, request).await,
            None => exchange(stream, request).await,
        }
    }
}

fn connector() -> anyhow::Result<TlsConnector> {
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
    let config =
        ClientConfig::builder_with_provider(Arc::new(crypto_provider())).with_safe_default_protocol_versions()?;
    Ok(Arc::new(config.with_root_certificates(roots).with_no_client_auth()).into())
}

async fn exchange(
    stream: impl AsyncRead + AsyncWrite + Unpin,
    request: Request<String>,
) -> anyhow::Result<(StatusCode, Bytes)> {
    let (mut sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(stream)).await?;
    // The connection ends when the sender is dropped. Its errors also fail the request.
    let answer = async move {
        let (head, body) = sender.send_request(request).await?.into_parts();
        let body = Limited::new(body, MAX_ANSWER).collect().await.map_err(|error| anyhow!(error))?;
        Ok((head.status, body.to_bytes()))
    };
    tokio::join!(answer, connection).0
}

fn points(status: StatusCode, body: &[u8]) -> anyhow::Result<Points> {
    let matrix = match serde_json::from_slice(body) {
        Ok(Answer::Success { data }) => data,
        Ok(Answer::Error { error }) => bail!(error),
        Err(_) => bail!("the response ({status}) is not the result of a query; check the URL of --prometheus"),
    };
    let series = |Series { metric, values }| {
        let value =
            |(at, text): (f64, String)| Some((at as u64, text.parse().ok().filter(|value: &f64| value.is_finite())?));
        (metric.into_values().collect::<Vec<_>>().join(" "), values.into_iter().filter_map(value).collect())
    };
    Ok(matrix.result.into_iter().map(series).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_url_may_have_credentials_and_a_path() {
        let full = Prometheus::new("https://alice:p%40ss@metrics.example/prometheus/").expect("a URL");
        assert_eq!((full.authority.as_str(), full.port, full.prefix.as_str()), ("metrics.example", 443, "/prometheus"));
        assert_eq!(full.authorization, Some(format!("Basic {}", STANDARD.encode("alice:p@ss"))));
        let plain = Prometheus::new("http://[::1]:9090").expect("a URL");
        assert_eq!(
            (plain.host.as_str(), plain.port, plain.prefix.as_str(), plain.authorization),
            ("::1", 9090, "", None)
        );
        for url in
            ["", "localhost:9090", "ftp://host", "http://host:99999", "http://host/graph?g0.expr=up", "http://a b"]
        {
            assert_eq!(Prometheus::new(url).err().map(|error| error.to_string()).as_deref(), Some(URL_FORMAT), "{url}");
        }
    }

    #[test]
    fn values_that_are_no_numbers_are_gaps_and_errors_have_a_reason() {
        let body = br#"{"status":"success","data":{"resultType":"matrix","result":[
            {"metric":{"member":"b","group":"a"},"values":[[10,"1.5"],[20.5,"NaN"],[30,"+Inf"]]}]}}"#;
        assert_eq!(points(StatusCode::OK, body).unwrap(), [("a b".to_owned(), [(10, 1.5)].into())].into());
        let error = |status, body: &[u8]| points(status, body).unwrap_err().to_string();
        assert_eq!(
            error(StatusCode::BAD_REQUEST, br#"{"status":"error","error":"too many samples"}"#),
            "too many samples"
        );
        assert!(error(StatusCode::UNAUTHORIZED, b"<html>").contains("401 Unauthorized"));
    }
}
