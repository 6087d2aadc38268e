//! The ways back from a disaster, for a controller that does not run: a backup of its directory, a new cluster from a
//! backup, and a new cluster from the directory of a survivor.
//!
//! | function | result |
//! | --- | --- |
//! | `backup_of_directory` | a backup, from the data directory |
//! | `restore` | a new data directory, from a backup |
//! | `force_new_cluster` | the existing directory, with this node as the only voter |
//!
//! A survivor is a node whose cluster has lost its majority for good. Forcing a new cluster while the old one still has
//! a majority would leave two clusters, so `force_new_cluster` first asks the other voters.

use std::fs::{self, Metadata};
use std::io;
use std::os::unix::fs::{MetadataExt, lchown};
use std::path::{Path, PathBuf};
use std::time::Duration;

use dmux_raft_store::{StoppedNode, Store, StoreError, who_listens};
use rustix::process::geteuid;
use thiserror::Error;

use super::ControllerError;
use super::credentials::cluster_tls;
use crate::config::ControllerConfig;
use crate::internal::model::NodeId;
use crate::replicated::Replicated;

/// The user id of root.
const ROOT: u32 = 0;
/// Timeout for another voter's answer.
const ANSWER_WITHIN: Duration = Duration::from_secs(2);

/// The reason why a survivor does not become a new cluster.
#[derive(Debug, Error)]
#[non_exhaustive]
pub enum RecoveryError {
    /// The cluster is not lost.
    #[error(
        "nodes {answering:?} answer, so the cluster has a majority of its voters: start this controller as it is, and \
         remove lost nodes with `dmux node remove`; if those that answer were rolled back, stop them first"
    )]
    NotLost { answering: Vec<NodeId> },
    /// Other voters run, but TLS with them fails. They may still have a majority among themselves.
    #[error(
        "node {node} is running, but a certificate is refused ({why}): check the clocks and the certificates; if the \
         other nodes are lost for good, stop them first"
    )]
    CertificateRefused { node: NodeId, why: String },
    /// The controller could not read files that this user writes.
    #[error("{} belongs to user {owner}: run this command as that user, as in `runuser -u dmux -- dmux …`", dir.display())]
    OtherUser { dir: PathBuf, owner: u32 },
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error(transparent)]
    Controller(#[from] ControllerError),
}

/// Creates the data directory of the first controller of a new cluster, with a backup's state. Returns the address for
/// members that join. Files that root writes get the owner of the directory, or else of the one that it is created in.
pub fn restore(config: &ControllerConfig, backup: &[u8]) -> Result<String, ControllerError> {
    let address = own_address(config).unwrap_or_else(|| config.cluster.listen.to_string());
    let dir = &config.data;
    let owner = dir.ancestors().find_map(|existing| fs::metadata(existing).ok());
    Store::<Replicated>::restore(dir, config.node, &address, backup)?;

    // Otherwise the controller, which runs as the directory's owner, could not write the files.
    if geteuid().as_raw() == ROOT
        && let Some(owner) = owner
        && owner.uid() != ROOT
    {
        give_to(&owner, &dir.join(".")).map_err(|source| ControllerError::File {
            key: "data",
            path: dir.clone(),
            source,
        })?;
    }
    Ok(address)
}

/// Changes the owner of root's files in a tree, without following links.
fn give_to(owner: &Metadata, path: &Path) -> io::Result<()> {
    let file = fs::symlink_metadata(path)?;
    if file.is_dir() {
        for entry in fs::read_dir(path)? {
            give_to(owner, &entry?.path())?;
        }
    }
    if file.uid() == ROOT {
        lchown(path, Some(owner.uid()), Some(owner.gid()))?;
    }
    Ok(())
}

/// A backup of the data directory of a controller that does not run. The directory is only read.
pub fn backup_of_directory(dir: &Path) -> Result<Vec<u8>, ControllerError> {
    Ok(StoppedNode::open(dir)?.backup(Replicated::default())?)
}

/// Makes a stopped controller the only node of a new cluster, with the state of its directory. Returns its address, and
/// the other voters of the old cluster.
pub async fn force_new_cluster(config: &ControllerConfig) -> Result<(String, Vec<NodeId>), RecoveryError> {
    let dir = &config.data;
    if let Ok(metadata) = fs::metadata(dir)
        && metadata.uid() != geteuid().as_raw()
    {
        return Err(RecoveryError::OtherUser { dir: dir.clone(), owner: metadata.uid() });
    }
    let node = StoppedNode::open(dir)?;
    if node.id() != config.node {
        return Err(StoreError::WrongNode { dir: dir.clone(), found: node.id(), wanted: config.node }.into());
    }
    // A log that this program cannot apply must not become a cluster.
    node.backup(Replicated::default())?;

    let mut others = node.voters();
    let voters = others.len();
    let own_record = others.remove(&config.node);
    let tls = cluster_tls(config)?;
    let mut answering = Vec::new();
    let mut refusing = Vec::new();
    for (id, voter) in &others {
        match who_listens(&voter.addr, tls.as_ref(), ANSWER_WITHIN).await {
            Ok(found) if found == *id => answering.push(*id),
            // TLS reports its reason only as text.
            Err(why) if why.to_lowercase().contains("certificate") => refusing.push((*id, why)),
            Ok(_) | Err(_) => {}
        }
    }

    // The cluster is not lost if the running voters are a majority together with this node.
    let running = answering.len() + refusing.len();
    let available = if own_record.is_some() { running + 1 } else { running };
    if running > 0 && 2 * available > voters {
        return Err(match refusing.pop() {
            Some((node, why)) => RecoveryError::CertificateRefused { node, why },
            None => RecoveryError::NotLost { answering },
        });
    }

    let address = own_address(config).or(own_record.map(|member| member.addr));
    let address = address.unwrap_or_else(|| config.cluster.listen.to_string());
    node.force_new_cluster(&address)?;
    // The survivor may lack revocations that other operators' clusters have seen. The mark lets those clusters notice
    // that the state has gone back.
    StoppedNode::open(dir)?.mark_restored(Replicated::default())?;
    Ok((address, others.into_keys().collect()))
}

/// The address of this node, if the file has one at which others can reach it.
fn own_address(config: &ControllerConfig) -> Option<String> {
    if let Some(address) = config.cluster.members.get(&config.node.to_string()) {
        return Some(address.clone());
    }
    let listen = config.cluster.listen;
    if listen.ip().is_unspecified() { None } else { Some(listen.to_string()) }
}
