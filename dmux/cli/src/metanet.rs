//! Metanets in arguments and output: 41, or 41:7.

use clap::Args;
use dmux_api::v1::MetanetName;
use dmux_wire::{ProtocolId, ProviderId, metalink};

use crate::api_client::ApiArgs;
use crate::names::{self, Named};

/// A metanet as an argument, or by the flags of earlier releases.
#[derive(Debug, Clone, Args)]
pub struct MetanetId {
    /// Metanet: its protocol, such as 41 or ipv6, or its protocol and provider, such as 41:7. An existing metanet can
    /// also be given by its name.
    #[arg(required = true, value_name = "METANET", value_parser = argument)]
    metanet: Option<Named<metalink::MetanetId>>,
    #[arg(long, hide = true, conflicts_with = "metanet")]
    protocol: Option<ProtocolId>,
    #[arg(long, hide = true, requires = "protocol")]
    provider: Option<u32>,
}

impl MetanetId {
    /// The metanet in messages of the API.
    pub async fn name(&self, api: &ApiArgs) -> anyhow::Result<MetanetName> {
        Ok(match (&self.metanet, self.protocol) {
            (Some(Named::Id(metanet)), _) => {
                MetanetName { protocol: metanet.protocol.0.into(), provider: metanet.provider.0 }
            }
            (Some(Named::Name(name)), _) => names::metanet(api, name).await?,
            (None, protocol) => MetanetName {
                protocol: protocol.map_or(0, |protocol| protocol.0.into()),
                provider: self.provider.unwrap_or(ProviderId::ANY.0),
            },
        })
    }
}

fn argument(text: &str) -> Result<Named<metalink::MetanetId>, &'static str> {
    // A protocol's name is resolved later, because a metanet that has the same name takes precedence.
    if text.starts_with(char::is_alphabetic) {
        return Ok(Named::Name(text.to_owned()));
    }
    names::parse_metanet(text).map(Named::Id).ok_or("write PROTOCOL or PROTOCOL:PROVIDER, as in 41 or 41:7, or a name")
}

/// Formats a metanet as [`names::parse_metanet`] reads it.
pub fn shown(name: &MetanetName) -> String {
    let provider = if name.provider == 0 { ProviderId::ANY } else { ProviderId(name.provider) };
    match u16::try_from(name.protocol) {
        Ok(protocol) => dmux_host_access::shown(metalink::MetanetId { protocol: ProtocolId(protocol), provider }),
        Err(_) => name.protocol.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_metanet_has_its_provider_only_if_it_is_one_providers() {
        let shown = |protocol, provider| shown(&MetanetName { protocol, provider });
        assert_eq!([shown(41, 0), shown(41, 1), shown(41, 7)], ["41", "41", "41:7"]);
    }
}
