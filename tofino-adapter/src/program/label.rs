//! Keeps a program's P4Info and cookie in the driver, which knows neither.
//!
//! The driver saves the files of a program, returns them unchanged, and ignores unknown keys in `bfrt.json`. So the
//! adapter adds one key, the *label*. It holds the P4Runtime configuration without the compiler's files, in base64.
//! A new adapter thus learns from the driver alone what runs on the chip, and no copy can be out of date.

use std::hash::{DefaultHasher, Hasher};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use dmux_p4rt::p4::v1;
use dmux_softswitch::server::error::Refused;
use prost::Message;

use super::tofino_files;
use crate::bfrt::proto::{self, forwarding_pipeline_config::Profile};

/// The name of every program in the driver. A load under another name would end the session that is bound to it.
const P4_NAME: &str = "dmux";
const LABEL_START: &[u8] = br#"{"dmux_p4runtime":""#;
const LABEL_END: &[u8] = br#"","#;

/// The directory for a program's files, in the driver's working directory. The driver writes the files before it loads
/// them. In a single directory, a refused program would overwrite the label of the one that still runs.
pub(crate) fn directory(config: &v1::ForwardingPipelineConfig) -> String {
    let mut hasher = DefaultHasher::new();
    hasher.write(&config.encode_to_vec());
    format!("dmux-programs/{:016x}", hasher.finish())
}

/// The labelled program for the driver.
pub(crate) fn to_driver(config: &v1::ForwardingPipelineConfig) -> Result<proto::ForwardingPipelineConfig, Refused> {
    let mut files = tofino_files(config)?;
    let schema = std::mem::take(&mut files.bfruntime_info);
    let Some(members) = schema.trim_ascii_start().strip_prefix(b"{") else {
        return Err(Refused::invalid("the program's bfrt.json is no JSON object"));
    };

    let mut profiles = Vec::new();
    for profile in &mut files.profiles {
        profiles.push(Profile {
            profile_name: profile.profile_name.clone(),
            context: std::mem::take(&mut profile.context),
            binary: std::mem::take(&mut profile.binary),
            pipe_scope: profile.pipe_scope.clone(),
        });
    }

    let rest = v1::ForwardingPipelineConfig {
        p4info: config.p4info.clone(),
        p4_device_config: files.encode_to_vec(),
        cookie: config.cookie,
    };
    let label = STANDARD.encode(rest.encode_to_vec());
    let bfruntime_info = [LABEL_START, label.as_bytes(), LABEL_END, members].concat();
    Ok(proto::ForwardingPipelineConfig { p4_name: P4_NAME.to_owned(), bfruntime_info, profiles })
}

/// The inverse of [`to_driver`]. `None` for a program that no adapter has loaded.
pub(crate) fn from_driver(program: proto::ForwardingPipelineConfig) -> Option<v1::ForwardingPipelineConfig> {
    if program.p4_name != P4_NAME {
        return None;
    }
    let labelled = program.bfruntime_info.strip_prefix(LABEL_START)?;
    let (label, after) = labelled.split_at(labelled.iter().position(|&byte| byte == b'"')?);
    let members = after.strip_prefix(LABEL_END)?;

    let mut config = v1::ForwardingPipelineConfig::decode(STANDARD.decode(label).ok()?.as_slice()).ok()?;
    let mut files = tofino_files(&config).ok()?;
    files.bfruntime_info = [b"{", members].concat();
    for (profile, saved) in files.profiles.iter_mut().zip(program.profiles) {
        profile.context = saved.context;
        profile.binary = saved.binary;
    }
    config.p4_device_config = files.encode_to_vec();
    Some(config)
}
