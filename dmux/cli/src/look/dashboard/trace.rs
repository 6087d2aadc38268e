//! The trace of a packet: `dmux explain` for the input of a form.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::net::IpAddr;
use std::num::{NonZeroU16, NonZeroU32};
use std::str::FromStr;

use anyhow::{Context, anyhow};
use dmux_api::v1::{ExplainRequest, FlowName};
use dmux_controller::model::GroupAddress;
use dmux_wire::{ProtocolId, ProviderId};
use serde::Deserialize;
use serde_json::{Value, json};

use crate::api_client::{ApiArgs, status_error};
use crate::look::explain_cmd::{draining_text, metalink_text};
use crate::names::{self, GatewayRef, GroupRef, Named};
use crate::output::revealed;

/// The fields of the form, named like the options of `dmux explain`. Empty: not given.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub struct TraceRequest {
    client: String,
    client_port: String,
    protocol: String,
    provider: String,
    gateway: String,
    group: String,
    metalink: String,
}

#[derive(Debug, PartialEq)]
enum Question {
    Router(ExplainRequest),
    Member(FlowName),
}

fn field<T: FromStr<Err: Display>>(name: &str, text: &str) -> anyhow::Result<Option<T>> {
    let text = Some(text.trim()).filter(|text| !text.is_empty());
    text.map(|text| text.parse().map_err(|error| anyhow!("{name} {text:?}: {error}"))).transpose()
}

impl TraceRequest {
    fn question(&self) -> anyhow::Result<Question> {
        let number =
            |name, text| Ok::<_, anyhow::Error>(field::<NonZeroU16>(name, text)?.map_or(0, |n| n.get().into()));
        let gateway = number("gateway", &self.gateway)?;
        if let Some(mli) = field::<NonZeroU32>("metalink", &self.metalink)? {
            return Ok(Question::Router(ExplainRequest { gateway, mli: mli.get(), ..ExplainRequest::default() }));
        }
        let client = field::<IpAddr>("client", &self.client)?.context("give the client's IP address")?.to_string();
        let client_port = number("client port", &self.client_port)?;
        if let Some(group) = field::<GroupAddress>("group", &self.group)? {
            return Ok(Question::Member(FlowName { client, client_port, group: revealed(group) }));
        }
        let protocol = names::with_protocol_number(self.protocol.trim());
        let protocol = field::<ProtocolId>("protocol", &protocol)?.context("give a protocol or a group")?.0.into();
        let provider = field::<ProviderId>("provider", &self.provider)?.map_or(0, |provider| provider.0);
        Ok(Question::Router(ExplainRequest {
            client,
            client_port,
            protocol,
            provider,
            gateway,
            ..ExplainRequest::default()
        }))
    }
}

/// The answer of `dmux explain -o json`, and the sentences of its text that the page does not draw.
pub(crate) async fn answer(api: &ApiArgs, mut request: TraceRequest) -> anyhow::Result<Value> {
    if let Some(gateway @ Named::Name(_)) = field::<GatewayRef>("gateway", &request.gateway)? {
        request.gateway = gateway.id(api).await?.to_string();
    }
    if let Some(group) = field::<GroupRef>("group", &request.group)? {
        request.group = group.address(api).await?.to_string();
    }
    let question = request.question()?;
    let names = names::gateways(api).await?;
    let gateways: BTreeMap<_, _> = names.ids().map(|id| (id, names.name(id))).collect();
    match question {
        Question::Member(name) => {
            let flow = api.groups().await?.explain_flow(name.clone()).await.map_err(status_error)?.into_inner();
            Ok(json!({ "name": name, "flow": flow, "gateways": gateways }))
        }
        Question::Router(request) => {
            let explanation = api.connect().await?.explain(request).await.map_err(status_error)?.into_inner();
            let metalink = explanation.metalink.iter().map(|metalink| metalink_text(metalink, &names));
            let notes = metalink.chain(explanation.draining.iter().map(draining_text));
            Ok(json!({ "notes": notes.collect::<Vec<_>>(), "explanation": explanation, "gateways": gateways }))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn question(form: Value) -> Result<Question, String> {
        serde_json::from_value::<TraceRequest>(form).expect("a form").question().map_err(|error| error.to_string())
    }

    #[test]
    fn spaces_around_pasted_values_are_ignored() {
        let request = ExplainRequest { client: "203.0.113.9".into(), protocol: 41, ..ExplainRequest::default() };
        let form = json!({ "client": " 203.0.113.9\t", "protocol": "ipv6 ", "provider": " " });
        assert_eq!(question(form), Ok(Question::Router(request)));
    }

    #[test]
    fn an_invalid_field_is_named() {
        for (form, words) in [
            (json!({}), "give the client's IP address"),
            (json!({ "client": "2001:db8::x" }), "client \"2001:db8::x\""),
            (json!({ "client": "203.0.113.9" }), "give a protocol or a group"),
            (json!({ "client": "203.0.113.9", "protocol": "ipv7" }), "protocol \"ipv7\""),
            (json!({ "client": "203.0.113.9", "group": "198.51.100.20" }), "group \"198.51.100.20\""),
            (json!({ "client": "203.0.113.9", "client_port": "65536" }), "client port"),
            (json!({ "metalink": "0" }), "metalink \"0\""),
        ] {
            let error = question(form).unwrap_err();
            assert!(error.contains(words), "{error}");
        }
    }
}
