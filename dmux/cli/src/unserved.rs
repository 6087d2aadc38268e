//! Tells at once when a switch cannot do what a change asks for. The cluster stores such a change, because the other gateways
//! may carry it out.

use anyhow::bail;
use dmux_api::states::FindingKind;
use dmux_api::v1::{Finding, GetRequest};
use dmux_wire::text::escaped;

use crate::api_client::ApiArgs;
use crate::output::print_warning;

#[derive(Debug, Default)]
struct Unserved {
    findings: Vec<Finding>,
    /// A controller has not answered, or has more findings than it lists.
    is_incomplete: bool,
}

/// The services whose settings a switch's program cannot carry out.
async fn ask(api: &ApiArgs) -> Unserved {
    if api.is_dry_run() {
        return Unserved::default();
    }
    // The change is made, so a failure of this query must not look like one of the change.
    let request = GetRequest { up_to_date: true, ..GetRequest::default() };
    let report = async { api.connect().await.ok()?.get_status(request).await.ok() }.await;
    let Some(report) = report.map(tonic::Response::into_inner) else {
        return Unserved { findings: Vec::new(), is_incomplete: true };
    };

    let mut findings = report.findings;
    findings.retain(|finding| finding.kind() == FindingKind::GroupUnserved && !finding.service.is_empty());
    let is_incomplete = report.answering < report.nodes || findings.iter().any(|finding| finding.more > 0);
    Unserved { findings, is_incomplete }
}

fn sentence(finding: &Finding) -> String {
    escaped(&format!("{}; {}", finding.cause, finding.remedy), &[]).into_owned()
}

/// Fails if a switch cannot carry out the settings of a group or protocol.
pub(crate) async fn ensure_served(api: &ApiArgs, service: &str) -> anyhow::Result<()> {
    let Unserved { findings, is_incomplete } = ask(api).await;
    if let Some(finding) = findings.iter().find(|finding| finding.service == service) {
        bail!("the change is stored, but it does not hold at every gateway: {}", sentence(finding));
    }
    if is_incomplete {
        print_warning("it is not confirmed that every gateway's switch can do this; see `dmux status`");
    }
    Ok(())
}

/// For a change of many settings, of which most hold.
pub(crate) async fn warn_of_unserved(api: &ApiArgs) {
    for finding in ask(api).await.findings {
        print_warning(sentence(&finding));
    }
}
