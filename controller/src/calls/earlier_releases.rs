//! Calls from and to controllers of earlier releases, which serve no gRPC services to each other. They have only the
//! cluster's `Ask`: one request, and one answer.
//!
//! A call with a deadline is packed whole into one such request. A streaming call takes several, its *turns*, and
//! fetches its response by long polling:
//!
//! ```text
//!   calling controller                         called controller
//!     request ── Begin, More …, End ──▶ Streams ──▶ its service
//!    response ◀── Listen, repeated ── respond ◀──── the service's response
//! ```
//!
//! The first half of this file is the called side, and the methods of [`PeerChannel`] are the calling side. The file
//! can be removed with the support for these releases. Other modules only use [`PeerServices`].

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::future::Future;
use std::pin::pin;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures_util::stream::{self, TryStreamExt};
use http_body::Frame;
use http_body_util::{BodyExt, Full, StreamBody};
use parking_lot::Mutex;
use prost::Message;
use prost::bytes::Bytes;
use tokio::sync::{mpsc, oneshot};
use tokio::time::timeout;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::Service;
use tonic::codegen::http::{HeaderMap, HeaderName, HeaderValue, Request, Response};
use tonic::service::Routes;

use super::PeerChannel;
use crate::internal::messages::peers::{self, Turn, question, turn::What};
use crate::random::random_u64;

/// Maximum time for which a long poll waits for data.
const LONG_POLL_TIMEOUT: Duration = Duration::from_secs(2);
/// Time for its transfer in addition to [`LONG_POLL_TIMEOUT`].
const TRANSFER_GRACE: Duration = Duration::from_secs(3);
/// Time without a long poll after which a call is cancelled.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);
/// Size at which an answer is sent, in bytes. A single longer message is not split.
const ANSWER_BYTES: usize = 64 << 10;
/// Maximum number of concurrent streaming calls from other controllers.
const MAX_STREAMS: usize = 256;
/// Capacity of a call's queue for parts of the request.
const QUEUE_CAPACITY: usize = 16;

/// gRPC services of this controller that controllers of earlier releases may call. Empty until the operator API has
/// started.
#[derive(Debug, Clone, Default)]
pub(crate) struct PeerServices {
    services: Arc<OnceLock<Routes>>,
    streams: Streams,
}

impl PeerServices {
    /// Called by the operator API when it starts.
    pub(crate) fn offer(&self, services: Routes) {
        // Set only once, because there is one operator API.
        let _ = self.services.set(services);
    }

    /// Handles a request of another controller; `None` if it is not a gRPC call.
    pub(crate) fn answer(
        &self,
        question: &Bytes,
    ) -> Option<impl Future<Output = Result<Bytes, String>> + Send + 'static> {
        let what = peers::Question::decode(question.clone()).ok()?.what?;
        if !matches!(what, question::What::Call(_) | question::What::Turn(_)) {
            return None;
        }
        let services = self.services.get().cloned();
        let streams = self.streams.clone();
        Some(async move {
            let services = services.ok_or("this controller has no operator API yet")?;
            let answer = match what {
                question::What::Call(peers::Call { path, body }) => handle_call(services, path, body).await?,
                question::What::Turn(turn) => streams.handle(services, turn).await?,
                _ => return Err("this is not a call".to_owned()),
            };
            Ok(answer.encode_to_vec().into())
        })
    }
}

/// Calls a service with a whole request, and collects its whole response.
async fn handle_call(mut services: Routes, path: String, body: Vec<u8>) -> Result<peers::Called, String> {
    let Ok::<_, Infallible>(response) = services.call(request(path, Full::new(Bytes::from(body)))?).await;
    let (parts, body) = response.into_parts();
    let body = body.collect().await.map_err(|e| e.to_string())?;
    let trailers = body.trailers().map(to_fields).unwrap_or_default();
    Ok(peers::Called { headers: to_fields(&parts.headers), body: body.to_bytes().into(), trailers, ended: true })
}

/// Builds a gRPC request.
fn request<B>(path: String, body: B) -> Result<Request<B>, String> {
    let request = Request::post(path).header("content-type", "application/grpc").header("te", "trailers");
    request.body(body).map_err(|e| e.to_string())
}

fn to_fields(map: &HeaderMap) -> Vec<peers::Field> {
    map.iter().map(|(name, value)| peers::Field { name: name.to_string(), value: value.as_bytes().to_vec() }).collect()
}

fn to_headers(fields: Vec<peers::Field>) -> HeaderMap {
    let mut headers = HeaderMap::new();
    for field in fields {
        if let Ok(name) = HeaderName::try_from(field.name)
            && let Ok(value) = HeaderValue::from_bytes(&field.value)
        {
            headers.append(name, value);
        }
    }
    headers
}

/// Streaming calls from other controllers, by the callers' random call ids.
#[derive(Debug, Clone, Default)]
struct Streams(Arc<Mutex<BTreeMap<u64, Stream>>>);

/// A streaming call that is in progress.
#[derive(Debug, Clone)]
struct Stream {
    /// The body of the request; `None` after its end.
    request: Option<mpsc::Sender<Result<Frame<Bytes>, Status>>>,
    /// Passes long polls to [`respond`].
    polls: mpsc::Sender<oneshot::Sender<peers::Called>>,
}

impl Streams {
    /// Handles one turn of a call. Only `Listen` has an answer with content.
    async fn handle(&self, services: Routes, Turn { call, what }: Turn) -> Result<peers::Called, String> {
        let over = || "the call is over".to_owned();
        let stream = || self.0.lock().get(&call).cloned().ok_or_else(over);
        match what.ok_or("this release of dmux does not support this message")? {
            What::Begin(path) => self.begin(services, call, path)?,
            What::More(bytes) => {
                let request = stream()?.request.ok_or_else(over)?;
                request.send(Ok(Frame::data(bytes.into()))).await.map_err(|_| over())?;
            }
            What::End(_) => {
                if let Some(stream) = self.0.lock().get_mut(&call) {
                    stream.request = None;
                }
            }
            What::Listen(_) => {
                let (reply, answer) = oneshot::channel();
                stream()?.polls.send(reply).await.map_err(|_| over())?;
                return answer.await.map_err(|_| over());
            }
        }
        Ok(peers::Called::default())
    }

    /// Calls the service in a task, with a request whose body the later turns fill.
    fn begin(&self, mut services: Routes, call: u64, path: String) -> Result<(), String> {
        let (parts, body) = mpsc::channel(QUEUE_CAPACITY);
        let request = request(path, Body::new(StreamBody::new(ReceiverStream::new(body))))?;
        let (polls, polled) = mpsc::channel(1);

        let mut streams = self.0.lock();
        if streams.len() >= MAX_STREAMS {
            return Err(format!(
                "{MAX_STREAMS} streaming calls of other controllers are open already; try again later"
            ));
        }
        streams.insert(call, Stream { request: Some(parts), polls });
        let all = self.clone();
        tokio::spawn(async move {
            respond(services.call(request), polled).await;
            all.0.lock().remove(&call);
        });
        Ok(())
    }
}

/// Answers long polls with the service's response, first with its headers, until it ends or the polls stop.
async fn respond(
    response: impl Future<Output = Result<Response<Body>, Infallible>>,
    mut polls: mpsc::Receiver<oneshot::Sender<peers::Called>>,
) {
    let mut response = pin!(response);
    let mut body: Option<Body> = None;
    while let Ok(Some(poll)) = timeout(IDLE_TIMEOUT, polls.recv()).await {
        let answer = if let Some(body) = &mut body {
            next_parts(body).await
        } else if let Ok(Ok(response)) = timeout(LONG_POLL_TIMEOUT, &mut response).await {
            let headers = to_fields(response.headers());
            body = Some(response.into_body());
            peers::Called { headers, ..Default::default() }
        } else {
            peers::Called::default()
        };
        let ended = answer.ended;
        // End the call if an answer is lost, because the stream would have a gap.
        if poll.send(answer).is_err() || ended {
            return;
        }
    }
}

/// Waits for data, and takes all that is available.
async fn next_parts(body: &mut Body) -> peers::Called {
    let mut parts = peers::Called::default();
    let mut wait = LONG_POLL_TIMEOUT;
    while parts.body.len() < ANSWER_BYTES
        && !parts.ended
        && let Ok(part) = timeout(wait, body.frame()).await
    {
        match part {
            Some(Ok(frame)) => match frame.into_data() {
                Ok(data) => parts.body.extend_from_slice(&data),
                Err(frame) => parts.trailers = frame.trailers_ref().map(to_fields).unwrap_or_default(),
            },
            Some(Err(_)) | None => parts.ended = true,
        }
        wait = Duration::ZERO;
    }
    parts
}

impl PeerChannel {
    /// Makes a gRPC call by `Ask`.
    pub(super) async fn call_earlier_release(self, request: Request<Body>) -> Result<Response<Body>, Status> {
        if self.within.is_none() {
            return self.call_by_long_polls(request).await;
        }

        let (parts, body) = request.into_parts();
        let body = body.collect().await?.to_bytes().into();
        let call = peers::Call { path: parts.uri.path().to_owned(), body };
        let peers::Called { headers, body, trailers, .. } = self.ask(question::What::Call(call)).await?;
        let trailers = to_headers(trailers);
        let body = Full::new(Bytes::from(body)).with_trailers(async { Some(Ok(trailers)) });
        Ok(response(headers, Body::new(body)))
    }

    async fn ask(&self, what: question::What) -> Result<peers::Called, Status> {
        let question = peers::Question { what: Some(what), ..Default::default() }.encode_to_vec().into();
        let within = self.within.unwrap_or(LONG_POLL_TIMEOUT + TRANSFER_GRACE);
        let answer = self.store.ask(self.node, question, within).await;
        let answer = answer.map_err(|why| Status::unavailable(why.to_string()))?;
        peers::Called::decode(answer).map_err(|e| Status::internal(e.to_string()))
    }

    /// Makes one turn of a streaming call.
    async fn take_turn(&self, call: u64, what: What) -> Result<peers::Called, Status> {
        self.ask(question::What::Turn(Turn { call, what: Some(what) })).await
    }

    async fn call_by_long_polls(self, request: Request<Body>) -> Result<Response<Body>, Status> {
        let call = random_u64();
        let (head, request) = request.into_parts();
        self.take_turn(call, What::Begin(head.uri.path().to_owned())).await?;
        tokio::spawn(self.clone().send_request(call, request));

        // Long polls end empty until the service has responded.
        let headers = loop {
            let answer = self.take_turn(call, What::Listen(true)).await?;
            if !answer.headers.is_empty() {
                break answer.headers;
            }
        };

        // Each further long poll yields the next frames of the body.
        let answers = stream::try_unfold(false, move |has_ended| {
            let channel = self.clone();
            async move {
                if has_ended {
                    return Ok::<_, Status>(None);
                }
                let answer = channel.take_turn(call, What::Listen(true)).await?;
                let has_ended = answer.ended;
                Ok(Some((stream::iter(body_frames(answer).map(Ok::<_, Status>)), has_ended)))
            }
        });
        Ok(response(headers, Body::new(StreamBody::new(answers.try_flatten()))))
    }

    /// Sends the body of a request, part by part.
    async fn send_request(self, call: u64, mut request: Body) {
        while let Some(Ok(part)) = request.frame().await {
            if let Ok(data) = part.into_data()
                && self.take_turn(call, What::More(data.into())).await.is_err()
            {
                return;
            }
        }
        // If this message is lost, the call ends for lack of long polls.
        let _ = self.take_turn(call, What::End(true)).await;
    }
}

/// The data and the trailers in the answer to a long poll, as far as it has them.
fn body_frames(answer: peers::Called) -> impl Iterator<Item = Frame<Bytes>> {
    let data = if answer.body.is_empty() { None } else { Some(Frame::data(answer.body.into())) };
    let trailers = if answer.trailers.is_empty() { None } else { Some(Frame::trailers(to_headers(answer.trailers))) };
    data.into_iter().chain(trailers)
}

fn response(headers: Vec<peers::Field>, body: Body) -> Response<Body> {
    let mut response = Response::new(body);
    *response.headers_mut() = to_headers(headers);
    response
}

#[cfg(test)]
mod tests {
    use tonic::Code;

    use super::super::tests::{cluster, collect, echo_services, verdict};
    use super::*;

    const SERVE: &str = "/dmux.api.v1.MetanetService/Serve";

    #[tokio::test(start_paused = true)]
    async fn controllers_of_earlier_releases_call_and_are_called_until_they_are_upgraded() {
        let (network, first, second) = cluster().await;
        network.be_earlier_release(true);
        for store in [&first, &second] {
            let node = 3 - store.id();
            for channel in [PeerChannel::at(store, node, TRANSFER_GRACE), PeerChannel::streaming(store, node)] {
                assert_eq!(collect(channel, vec![verdict(7), verdict(8)]).await, (vec![7, 8], None));
            }
            let failed = collect(PeerChannel::streaming(store, node), vec![verdict(1), Default::default()]).await;
            assert_eq!(failed, (vec![1], Some((Code::InvalidArgument, "no verdict".to_owned()))));
        }
        assert_eq!(network.calls_of(SERVE), 0);
        network.be_earlier_release(false);
        assert_eq!(collect(PeerChannel::streaming(&first, 2), vec![verdict(9)]).await, (vec![9], None));
        assert_eq!(network.calls_of(SERVE), 1);
    }

    async fn turn(services: &PeerServices, what: What) -> Result<peers::Called, String> {
        let question = peers::Question {
            what: Some(question::What::Turn(Turn { call: 7, what: Some(what) })),
            ..Default::default()
        };
        let answer = services.answer(&question.encode_to_vec().into()).unwrap().await?;
        Ok(peers::Called::decode(answer).unwrap())
    }

    fn services() -> PeerServices {
        let offered = PeerServices::default();
        offered.offer(echo_services());
        offered
    }

    /// Earlier releases ignore everything else in that answer.
    #[tokio::test(start_paused = true)]
    async fn the_first_answer_of_a_stream_has_headers_only() {
        let services = services();
        turn(&services, What::Begin(SERVE.into())).await.unwrap();
        turn(&services, What::More(vec![0; 5])).await.unwrap();
        turn(&services, What::End(true)).await.unwrap();
        let first = turn(&services, What::Listen(true)).await.unwrap();
        assert!(!first.headers.is_empty());
        assert_eq!(first, peers::Called { headers: first.headers.clone(), ..Default::default() });
        let second = turn(&services, What::Listen(true)).await.unwrap();
        assert!(second.ended && second.trailers.iter().any(|field| field.name == "grpc-status" && field.value == b"3"));
        assert_eq!(turn(&services, What::Listen(true)).await, Err("the call is over".to_owned()));
    }

    #[tokio::test(start_paused = true)]
    async fn a_stream_without_long_polls_is_cancelled() {
        let services = services();
        turn(&services, What::Begin(SERVE.into())).await.unwrap();
        tokio::time::sleep(Duration::from_secs(9)).await;
        turn(&services, What::More(Vec::new())).await.unwrap();
        tokio::time::sleep(Duration::from_secs(2)).await;
        assert_eq!(turn(&services, What::More(Vec::new())).await, Err("the call is over".to_owned()));
    }
}
