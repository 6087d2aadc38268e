//! `GetConfig` and `PutConfig`: the cluster's replicated configuration, with its addresses, timers and the selection of
//! routers for each protocol.
//!
//! A client reads the configuration, changes it, and writes it back with the version that it has read. The cluster
//! refuses the write if another one has come first.
//!
//! | field | meaning |
//! | --- | --- |
//! | `dmux_prefix` | the anycast prefix that all gateways announce |
//! | `services` | the addresses in it to which clients send their tunnelled packets, by index |
//! | `registration` | the address in it at which routers, the daemons that serve those packets, register |
//! | `policy`, `margin_ms` | how a gateway chooses among the routers of a protocol |
//! | `buckets` | the number of hash buckets over which a protocol's clients are spread |
//! | `drain_…` | the times that decide which clients stay with a router that leaves service |

use std::net::Ipv4Addr;
use std::time::Duration;

use dmux_api::v1;
use dmux_raft_store::Store;
use dmux_wire::{ProtocolId, ServiceIndex};
use thiserror::Error;
use tonic::Status;

use crate::actor::clock::WallClock;
use crate::api::backend::catch_up_with_cluster;
use crate::api::proposal::propose;
use crate::api::refusals::invalid_argument;
use crate::internal::model::{Command, Config, Policy, PrefixError, Timers};
use crate::replicated::Replicated;

/// The reason why a message is no configuration.
#[derive(Debug, Error)]
enum ConfigError {
    #[error("the version has reached its maximum")]
    LastVersion,
    #[error("dmux_prefix {text:?}: {why}")]
    Prefix { text: String, why: PrefixError },
    #[error("{0:?} is not an IPv4 address")]
    Address(String),
    #[error("service index {0} is above 65535")]
    ServiceIndex(u32),
    #[error("protocol {0} is above 65535")]
    Protocol(u32),
    /// The message is that of the policy's parser.
    #[error("{0}")]
    Policy(String),
    #[error("{0} buckets are too many")]
    Buckets(u32),
}

/// The current configuration.
pub(crate) fn get(store: &Store<Replicated>) -> v1::Config {
    store.read(|r| to_api(r.config()))
}

/// Replaces the configuration. Fields that this version of the API does not have keep their values.
pub(crate) async fn put(
    store: &Store<Replicated>,
    wall: &WallClock,
    wanted: v1::Config,
    within: Duration,
) -> Result<v1::Config, Status> {
    // Fields that the client does not have keep the values of the latest configuration, which this replica may not have
    // yet.
    catch_up_with_cluster(store, within).await?;
    let config = store.read(|r| merged(r.config(), &wanted)).map_err(invalid_argument)?;

    let command = Command::PutConfig { at: wall.unix_ms(), config: config.clone() };
    propose(store, command, within).await?;
    Ok(to_api(&config))
}

fn to_api(config: &Config) -> v1::Config {
    v1::Config {
        version: config.version,
        dmux_prefix: config.dmux_prefix.to_string(),
        services: config.services.iter().map(|(index, address)| (index.0.into(), address.to_string())).collect(),
        registration: config.registration.to_string(),
        keepalive_ms: config.timers.keepalive_ms,
        expire_after_ms: config.timers.expire_after_ms,
        protocols: config
            .protocols
            .iter()
            .map(|(protocol, config)| v1::ProtocolConfig {
                protocol: protocol.0.into(),
                policy: config.policy.to_string(),
                buckets: config.buckets.into(),
                margin_ms: config.margin_ms,
            })
            .collect(),
        drain_learn_ms: Some(config.draining.learn_ms),
        drain_idle_ms: Some(config.draining.idle_ms),
    }
}

/// The current configuration with the fields that the client sets. The model validates the result.
fn merged(current: &Config, wanted: &v1::Config) -> Result<Config, ConfigError> {
    let mut config = current.clone();
    config.version = wanted.version.checked_add(1).ok_or(ConfigError::LastVersion)?;

    let text = &wanted.dmux_prefix;
    config.dmux_prefix = text.parse().map_err(|why| ConfigError::Prefix { text: text.clone(), why })?;
    config.registration = parse_address(&wanted.registration)?;
    config.services.clear();
    for (&index, text) in &wanted.services {
        let index = u16::try_from(index).map_err(|_| ConfigError::ServiceIndex(index))?;
        config.services.insert(ServiceIndex(index), parse_address(text)?);
    }

    config.timers = Timers { keepalive_ms: wanted.keepalive_ms, expire_after_ms: wanted.expire_after_ms };
    config.draining.learn_ms = wanted.drain_learn_ms.unwrap_or(config.draining.learn_ms);
    config.draining.idle_ms = wanted.drain_idle_ms.unwrap_or(config.draining.idle_ms);

    // Protocols that the message omits are removed.
    config.protocols.clear();
    for wanted in &wanted.protocols {
        let id = u16::try_from(wanted.protocol).map_err(|_| ConfigError::Protocol(wanted.protocol))?;
        let mut protocol = current.protocols.get(&ProtocolId(id)).cloned().unwrap_or_default();
        protocol.policy = wanted.policy.parse::<Policy>().map_err(ConfigError::Policy)?;
        protocol.margin_ms = wanted.margin_ms;
        protocol.buckets = u16::try_from(wanted.buckets).map_err(|_| ConfigError::Buckets(wanted.buckets))?;
        config.protocols.insert(ProtocolId(id), protocol);
    }
    Ok(config)
}

fn parse_address(text: &str) -> Result<Ipv4Addr, ConfigError> {
    text.parse().map_err(|_| ConfigError::Address(text.to_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::internal::model::ProtocolConfig;

    #[test]
    fn a_read_configuration_can_be_written_back() {
        let mut config = Config { version: 3, ..Config::default() };
        let weighted = ProtocolConfig { policy: Policy::Weighted, buckets: 1024, margin_ms: 7 };
        config.protocols.insert(ProtocolId(41), weighted);
        let again = merged(&config, &to_api(&config)).unwrap();
        assert_eq!(again, Config { version: 4, ..config.clone() });
        let without = v1::Config { protocols: Vec::new(), ..to_api(&config) };
        assert!(merged(&config, &without).unwrap().protocols.is_empty());
    }

    #[test]
    fn parse_errors_name_the_invalid_value() {
        let config = Config::default();
        let good = to_api(&config);
        let refused = |change: fn(&mut v1::Config)| {
            let mut bad = good.clone();
            change(&mut bad);
            merged(&config, &bad).unwrap_err().to_string()
        };
        assert!(refused(|c| c.dmux_prefix = "nowhere".into()).contains("nowhere"));
        assert!(refused(|c| c.registration = "1.2.3".into()).contains("1.2.3"));
        assert!(refused(|c| c.services.extend([(70_000, "198.51.100.9".into())])).contains("70000"));
        let protocol = |policy: &str, protocol, buckets| v1::ProtocolConfig {
            protocol,
            policy: policy.into(),
            buckets,
            margin_ms: 1,
        };
        let with = |wanted| {
            let bad = v1::Config { protocols: vec![wanted], ..good.clone() };
            merged(&config, &bad).unwrap_err().to_string()
        };
        assert!(with(protocol("farthest", 41, 256)).contains("closest-router"), "it says what there is");
        assert!(with(protocol("closest", 70_000, 256)).contains("70000"));
        assert!(with(protocol("closest", 41, 100_000)).contains("100000"));
    }
}
