//! `dmux metanet admit`: answers endpoints' requests for metalinks on behalf of a metanet's owner.
//!
//! Only the controller of an endpoint's gateway has the endpoint's requests, so there is a stream for each gateway.
//! Any controller forwards it.
//!
//! ```text
//!   gateway 1 ◀─verdicts── stream ──requests─┐
//!   gateway 2 ◀─────────── stream ───────────┼─▶ decide: by --admit-up-to, or interactively
//!   …                                        ┘
//! ```

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context, ensure};
use clap::Args;
use dmux_api::GatewayNames;
use dmux_api::v1::from_operator::What as From;
use dmux_api::v1::to_operator::What as To;
use dmux_api::v1::verdict::Decision;
use dmux_api::v1::{
    Closed, ConnectRequest, FromOperator, Gateway, GetRequest, Grant, Hello, MetanetName, Refusal, Verdict,
};
use dmux_controller::model::LeaseKind;
use dmux_wire::{MacAddr, Rate};
use tokio::io::{AsyncBufReadExt, BufReader, Lines, Stdin};
use tokio::sync::{mpsc, watch};
use tokio_stream::wrappers::ReceiverStream;

use crate::api_client::{ApiArgs, status_error};
use crate::metanet::{MetanetId, shown};
use crate::output::{error_text, print_line, print_warning};
use crate::signals;

/// Interval at which the list of gateways is updated, and at which a failed stream is opened again.
const REFRESH_INTERVAL: Duration = Duration::from_secs(2);
/// Maximum verdicts queued for a controller.
const MAX_QUEUED_VERDICTS: usize = 64;
/// Maximum requests queued here. Controllers keep further ones.
const MAX_QUEUED_REQUESTS: usize = 256;
/// Maximum length of a refusal's reason, bytes.
const MAX_REASON: usize = 200;

/// Decide on endpoints' requests for metalinks to a metanet, on behalf of the metanet's owner, until Ctrl-C.
///
/// Requests come from endpoints that the metanet does not admit automatically. With --admit-up-to they are granted at
/// once; otherwise you are asked about each.
#[derive(Debug, Args)]
pub struct AdmitArgs {
    #[command(flatten)]
    metanet: MetanetId,
    /// Grant every request, but at most at this rate.
    #[arg(long, alias = "approve-up-to", value_name = "RATE")]
    admit_up_to: Option<Rate>,
    /// Grant leases of this kind instead of the requested one: short or long.
    #[arg(long, value_name = "KIND")]
    lease: Option<LeaseKind>,
    /// Refuse all endpoints but this one. Repeat for more.
    #[arg(long, alias = "only", value_name = "MAC")]
    allow: Vec<MacAddr>,
    #[command(flatten)]
    api: ApiArgs,
}

/// A message from a controller, and the sender for the answer.
struct ControllerMessage {
    what: To,
    gateway: String,
    verdicts: mpsc::Sender<FromOperator>,
}

/// Runs `dmux metanet admit` until SIGTERM or SIGINT.
pub(crate) async fn run(args: AdmitArgs) -> anyhow::Result<()> {
    ensure!(!args.api.is_dry_run(), "--dry-run: decisions about metalinks have no dry run; omit it");
    let metanet = args.metanet.name(&args.api).await?;
    // Fail at once if no controller answers at the given address. The streams below are retried forever.
    drop(args.api.connect().await?);
    let stop = signals::terminated().context("signals cannot be waited for")?;
    tokio::pin!(stop);
    let (heard, mut requests) = mpsc::channel(MAX_QUEUED_REQUESTS);
    let follow = tokio::spawn(follow(args.api.clone(), metanet, heard));
    let mut lines = BufReader::new(tokio::io::stdin()).lines();
    let outcome = loop {
        let ControllerMessage { what, gateway, verdicts } = tokio::select! {
            next = requests.recv() => match next {
                Some(next) => next,
                None => break Ok(()),
            },
            () = &mut stop => break Ok(()),
        };
        match what {
            To::Closed(closed) => print_line(outcome_text(&closed))?,
            To::Request(request) => {
                print_line(format_args!("request {}", described(&request, &gateway)))?;
                let decision = tokio::select! {
                    decision = decide(&args, &request, &mut lines) => decision?,
                    () = &mut stop => break Ok(()),
                };
                let verdict = Verdict { request: request.id, decision: Some(decision) };
                // If the controller has failed, the endpoint repeats its request.
                let _ = verdicts.send(FromOperator { what: Some(From::Verdict(verdict)) }).await;
            }
        }
    };
    follow.abort();
    outcome
}

async fn decide(
    args: &AdmitArgs,
    request: &ConnectRequest,
    lines: &mut Lines<BufReader<Stdin>>,
) -> anyhow::Result<Decision> {
    let listed = args.allow.is_empty() || args.allow.iter().any(|mac| mac.to_string() == request.mac);
    if !listed {
        return Ok(refusal("this endpoint is not admitted"));
    }
    if let Some(limit) = args.admit_up_to {
        return Ok(grant(args, request, request.rate.min(limit.0)));
    }
    loop {
        print_line("grant it? y, another rate, or n with a reason:")?;
        let Some(line) = lines.next_line().await.context("the response cannot be read")? else {
            anyhow::bail!("standard input is closed, so no request can be decided; give --admit-up-to");
        };
        match answer(&line) {
            Some(Answer::Yes) => return Ok(grant(args, request, request.rate)),
            Some(Answer::Rate(rate)) => return Ok(grant(args, request, rate.0)),
            Some(Answer::No(why)) => return Ok(refusal(&why)),
            None => {}
        }
    }
}

#[derive(Debug, PartialEq)]
enum Answer {
    Yes,
    Rate(Rate),
    No(String),
}

fn answer(line: &str) -> Option<Answer> {
    let line = line.trim();
    let (word, rest) = line.split_once(char::is_whitespace).unwrap_or((line, ""));
    match word {
        "y" | "yes" => Some(Answer::Yes),
        "n" | "no" => {
            // A character has four bytes at most.
            let why: String = rest.trim().chars().take(MAX_REASON / 4).collect();
            Some(Answer::No(if why.is_empty() { "the metanet's owner refuses".into() } else { why }))
        }
        _ => line.parse().ok().filter(|rate: &Rate| rate.0 > 0).map(Answer::Rate),
    }
}

fn grant(args: &AdmitArgs, request: &ConnectRequest, rate: u64) -> Decision {
    let lease = args.lease.map_or_else(|| request.lease.clone(), |lease| lease.to_string());
    Decision::Grant(Grant { rate, lease })
}

fn refusal(text: &str) -> Decision {
    Decision::Refusal(Refusal { text: text.into(), retry_after_ms: 0 })
}

fn described(request: &ConnectRequest, gateway: &str) -> String {
    let link = request.link.clone().unwrap_or_default();
    let name = if request.name.is_empty() { String::new() } else { format!(" ({})", request.name) };
    format!(
        "{} of gateway {gateway}: {}{name} at port {} ({}) requests {}, {}-term, to metanet {}",
        request.id,
        request.mac,
        request.port,
        link.name,
        Rate(request.rate),
        request.lease,
        request.metanet.as_ref().map_or_else(String::new, shown)
    )
}

fn outcome_text(closed: &Closed) -> String {
    let why = if closed.text.is_empty() { String::new() } else { format!(": {}", closed.text) };
    format!("request {} {}{why}", closed.id, closed.state)
}

/// Keeps a stream open for each gateway.
async fn follow(any: ApiArgs, metanet: MetanetName, heard: mpsc::Sender<ControllerMessage>) {
    let mut known = BTreeSet::new();
    let (controllers, _) = watch::channel(vec![any]);
    while !heard.is_closed() {
        let ask = controllers.borrow().clone();
        for api in ask {
            let Ok(gateways) = gateways(&api).await else { continue };
            let names = GatewayNames::new(gateways.iter().map(|gateway| (gateway.id, gateway.name.clone())));
            for gateway in &gateways {
                if known.insert(gateway.id) {
                    tokio::spawn(stream(
                        controllers.subscribe(),
                        gateway.id,
                        names.name(gateway.id),
                        metanet,
                        heard.clone(),
                    ));
                }
            }
            controllers.send_modify(|all| add_controllers(all, &gateways));
            break;
        }
        tokio::time::sleep(REFRESH_INTERVAL).await;
    }
}

/// Adds the other controllers as alternatives to the first, which may fail. Any controller reaches all gateways.
fn add_controllers(all: &mut Vec<ApiArgs>, gateways: &[Gateway]) {
    // Remote controllers are reachable only through the context.
    if all[0].is_remote() {
        return;
    }
    all.truncate(1);
    let announced = gateways.iter().map(|gateway| gateway.api.clone()).filter(|api| !api.is_empty());
    all.extend(announced.collect::<BTreeSet<_>>().into_iter().map(ApiArgs::at));
}

async fn gateways(api: &ApiArgs) -> anyhow::Result<Vec<Gateway>> {
    let gateways = api.connect().await?.get_gateways(GetRequest::default()).await.map_err(status_error)?.into_inner();
    Ok(gateways.gateways)
}

/// Receives a gateway's requests, and reconnects after failures.
async fn stream(
    controllers: watch::Receiver<Vec<ApiArgs>>,
    id: u32,
    gateway: String,
    metanet: MetanetName,
    heard: mpsc::Sender<ControllerMessage>,
) {
    let mut complained = false;
    while !heard.is_closed() {
        let mut failed = None;
        let ask = controllers.borrow().clone();
        for api in ask {
            match listen(&api, id, &gateway, metanet, &heard).await {
                Ok(()) => {
                    (complained, failed) = (false, None);
                    break;
                }
                // Report the error of the controller that the user has named.
                Err(error) => failed = failed.or(Some(error)),
            }
        }
        if let Some(error) = failed.filter(|_| !complained) {
            complained = true;
            print_warning(format_args!("no requests from gateway {gateway}: {}; retrying", error_text(&error)));
        }
        tokio::time::sleep(REFRESH_INTERVAL).await;
    }
}

async fn listen(
    api: &ApiArgs,
    id: u32,
    gateway: &str,
    metanet: MetanetName,
    heard: &mpsc::Sender<ControllerMessage>,
) -> anyhow::Result<()> {
    let (verdicts, said) = mpsc::channel(MAX_QUEUED_VERDICTS);
    let hello = FromOperator { what: Some(From::Hello(Hello { metanets: vec![metanet], gateway: id })) };
    verdicts.send(hello).await?;
    let mut client = api.metanets().await?;
    let mut messages = client.serve(ReceiverStream::new(said)).await.map_err(status_error)?.into_inner();
    print_warning(format_args!("receiving requests from gateway {gateway} through {}", api.address()));
    while let Some(message) = messages.message().await.map_err(status_error)? {
        let Some(what) = message.what else { continue };
        if heard
            .send(ControllerMessage { what, gateway: gateway.to_owned(), verdicts: verdicts.clone() })
            .await
            .is_err()
        {
            break;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn answers_are_yes_a_rate_or_no_and_why() {
        assert_eq!(answer("y"), Some(Answer::Yes));
        assert_eq!(answer(" yes please"), Some(Answer::Yes));
        assert_eq!(answer("10M"), Some(Answer::Rate(Rate(10_000_000))));
        assert_eq!(answer("10 Mbit/s"), Some(Answer::Rate(Rate(10_000_000))));
        assert_eq!(answer("n too late"), Some(Answer::No("too late".into())));
        assert_eq!(answer("no"), Some(Answer::No("the metanet's owner refuses".into())));
        for nothing in ["", "maybe", "0"] {
            assert_eq!(answer(nothing), None, "{nothing}");
        }
        let Some(Answer::No(long)) = answer(&format!("n {}", "\u{20ac}".repeat(500))) else { panic!("a refusal") };
        assert!(long.len() <= MAX_REASON);
    }
}
