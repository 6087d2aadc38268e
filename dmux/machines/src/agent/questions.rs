//! Asks the sites for changes of the network and for certificates.

use std::time::Duration;

use dmux_cli::machine_folder::authorities;
use dmux_cli::site_answers::{ask_all, ask_site, confirms};
use dmux_controller::machines::internal::{Additions, ask_with};
use dmux_controller::machines::{Answer, Caller, JOIN_PORT, Refused, Report, Request};
use dmux_host_router::status::denied_client_packets;
use tokio::time::timeout;

use super::core::{Outcome, Question, Whom};
use crate::files::Files;
use crate::site_addresses::SiteAddresses;

/// Time for the site that is asked first, and then for all sites: four round trips of a full line.
const FIRST_WITHIN: Duration = Duration::from_secs(2);
const ALL_WITHIN: Duration = Duration::from_secs(12);
/// Time for the router's counts, which must not delay a revocation.
const COUNTS_WITHIN: Duration = Duration::from_millis(500);

pub(super) async fn ask(caller: Caller, files: Files, question: Question) -> Outcome {
    let Question { known, whom, router_device } = question;
    let router_drops = match router_device {
        Some(device) => timeout(COUNTS_WITHIN, denied_client_packets(&device)).await.unwrap_or_default(),
        None => Vec::new(),
    };

    let folder = files.machine();
    let request = folder.request();
    let addresses = SiteAddresses::read(&files);
    let located = addresses.applied_to(&known);
    let mut has_controller = false;
    let answer = match whom {
        Whom::OwnController { report, additions } => {
            let own = ask_own_controller(&caller, &known, &request, report, &additions).await;
            has_controller = own.is_ok();
            match own {
                Ok(answer) if answer.has_quorum => Ok(answer),
                own => {
                    let answer = ask_all(&caller, &located, &request, Some(own), ALL_WITHIN).await;
                    answer.map(|answer| folder.with_own_authorities(answer))
                }
            }
        }
        Whom::Nearest(mut site) => {
            if let Some(address) = addresses.of(&site) {
                site.host = address.to_string();
            }
            match ask_site(&caller, &known, &site, &request, FIRST_WITHIN).await {
                Ok(answer) if confirms(&known, &answer) => Ok(answer),
                // One site's word is not enough to change the list of sites, or the network's addresses.
                _ => ask_all(&caller, &located, &request, None, ALL_WITHIN).await,
            }
        }
        Whom::All => ask_all(&caller, &located, &request, None, ALL_WITHIN).await,
    };
    Outcome { answer, has_controller, router_drops }
}

/// Uses the loopback address, because a cloud may not pass packets from a machine to its own public address.
async fn ask_own_controller(
    caller: &Caller,
    known: &Answer,
    request: &Request,
    report: Report,
    additions: &Additions,
) -> Result<Answer, Refused> {
    let request = Request { held: request.held.clone(), report: Some(report), ..Request::default() };
    match timeout(FIRST_WITHIN, ask_with(caller, "127.0.0.1", &authorities(known), &request, additions)).await {
        Ok(answer) => answer,
        Err(_) => Err(Refused::Unreachable(format!("127.0.0.1:{JOIN_PORT}: no answer"))),
    }
}
