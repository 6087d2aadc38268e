//! Format levels of commands, replies and snapshots. They let members of different releases form one cluster, because
//! each writes only what all others can read.
//!
//! The cluster *has* a level, which is part of the replicated state. Each program *supports* levels up to a maximum,
//! and reports it in every message to other members. The leader raises the cluster's level when every member has
//! reported support for a higher one. After that an older program cannot take part, because it could not read the log.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::app::Application;

/// First byte of a command or reply with an explicit level in the second byte. A value of the first level has no such
/// header: it begins with its variant's number, which is below this mark.
const MARK: u8 = 0xff;

/// Encodes a command or a reply in a level.
pub(crate) fn encode<A: Application, T: Serialize + DeserializeOwned>(value: &T, level: u8) -> Result<Bytes, String> {
    let head = if level == A::FIRST_LEVEL { Vec::new() } else { vec![MARK, level] };
    A::encode(value, level, head).map(Bytes::from)
}

/// Decodes a command or a reply of any level up to `newest`.
pub(crate) fn decode<A: Application, T: DeserializeOwned>(bytes: &[u8], newest: u8) -> Result<T, String> {
    let (level, bytes) = match bytes {
        [MARK, level, rest @ ..] if A::NEWEST_LEVEL > A::FIRST_LEVEL => (*level, rest),
        _ => (A::FIRST_LEVEL, bytes),
    };
    if level > newest {
        return Err(format!("its format has level {level}, and this release supports up to {newest}"));
    }
    A::decode(bytes, level)
}

/// The levels of this node's program, of the cluster, and of the other members.
pub(crate) struct Levels {
    first: u8,
    /// The newest level that this node's program supports.
    newest: u8,
    /// The cluster's level, as of the last log entry that this node has applied.
    active: AtomicU8,
    seen: Mutex<Seen>,
}

#[derive(Default)]
struct Seen {
    /// The newest level that each other member supports, by id. Only members that have reported it since the leader's
    /// last check.
    told: BTreeMap<u64, u8>,
    /// On the leader: the members that prevent a higher level.
    held_back_by: Vec<u64>,
}

impl Levels {
    pub(crate) fn of<A: Application>(limit: Option<u8>) -> Arc<Levels> {
        let newest = limit.map_or(A::NEWEST_LEVEL, |limit| limit.clamp(A::FIRST_LEVEL, A::NEWEST_LEVEL));
        Arc::new(Levels {
            first: A::FIRST_LEVEL,
            newest,
            active: AtomicU8::new(A::FIRST_LEVEL),
            seen: Mutex::default(),
        })
    }

    fn seen(&self) -> MutexGuard<'_, Seen> {
        self.seen.lock()
    }

    pub(crate) fn newest(&self) -> u8 {
        self.newest
    }

    pub(crate) fn active(&self) -> u8 {
        self.active.load(Ordering::Acquire)
    }

    /// Sets the level after a state was applied or restored.
    pub(crate) fn activate(&self, level: u8) {
        let before = self.active.swap(level, Ordering::AcqRel);
        if before < level && level > self.first {
            tracing::info!(level, "the cluster's format has been raised to a higher level");
        }
    }

    /// The newest level that a member supports, from its message. Releases without levels report 0.
    pub(crate) fn supported_level(&self, told: u32) -> u8 {
        u8::try_from(told).unwrap_or(u8::MAX).max(self.first)
    }

    /// Records the level that a member has reported.
    pub(crate) fn note(&self, member: u64, told: u32) {
        if self.active() < self.newest {
            self.seen().told.insert(member, self.supported_level(told));
        }
    }

    pub(crate) fn held_back_by(&self) -> Vec<u64> {
        self.seen().held_back_by.clone()
    }

    /// The cluster has the newest level, so no member prevents a higher one.
    pub(crate) fn clear_held_back(&self) {
        self.seen().held_back_by.clear();
    }

    /// The newest level that all of `others` support. A member without a recent report counts as the first level: it is
    /// down, and may restart with any release.
    pub(crate) fn common_level(&self, others: impl Iterator<Item = u64>) -> u8 {
        let mut seen = self.seen();
        let told = std::mem::take(&mut seen.told);
        let known: Vec<(u64, u8)> = others.map(|id| (id, told.get(&id).copied().unwrap_or(self.first))).collect();
        let common = known.iter().map(|(_, level)| *level).min().unwrap_or(self.newest).min(self.newest);
        let older: Vec<u64> = known.iter().filter(|(_, level)| *level < self.newest).map(|(id, _)| *id).collect();
        if !older.is_empty() && older != seen.held_back_by {
            tracing::info!(
                level = self.active(), nodes = ?older,
                "the cluster's format keeps its level until these nodes are up and run this release, or are removed"
            );
        }
        seen.held_back_by = older;
        common
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::app::RestoreError;

    /// An application with three levels and numbers as commands.
    struct Grows;

    impl Application for Grows {
        type Command = u8;
        type Reply = u8;
        const SNAPSHOT_VERSION: u16 = 1;
        const FIRST_LEVEL: u8 = 4;
        const NEWEST_LEVEL: u8 = 6;

        fn apply(&mut self, _index: u64, command: u8) -> u8 {
            command
        }

        fn snapshot(&self) -> Vec<u8> {
            Vec::new()
        }

        fn restore(_version: u16, _bytes: &[u8]) -> Result<Self, RestoreError> {
            Ok(Grows)
        }
    }

    #[test]
    fn the_first_level_is_encoded_without_a_header() {
        assert_eq!(encode::<Grows, _>(&9_u8, 4).unwrap()[..], [9]);
        assert_eq!(encode::<Grows, _>(&9_u8, 5).unwrap()[..], [MARK, 5, 9]);
        for level in 4..=6 {
            let bytes = encode::<Grows, _>(&9_u8, level).unwrap();
            assert_eq!(decode::<Grows, u8>(&bytes, 6), Ok(9));
            assert_eq!(decode::<Grows, u8>(&bytes, 4).is_ok(), level == 4, "an older program says what is wrong");
        }
    }

    #[test]
    fn the_level_rises_with_the_last_member_that_is_upgraded() {
        let levels = Levels::of::<Grows>(None);
        let tell = |told: &[(u64, u32)]| {
            told.iter().for_each(|&(id, level)| levels.note(id, level));
            (levels.common_level([2, 3].into_iter()), levels.held_back_by())
        };
        assert_eq!(tell(&[(2, 6), (3, 0)]), (4, vec![3]), "0: a release without levels");
        assert_eq!(tell(&[(2, 6)]), (4, vec![3]), "a member that is down may restart with an older release");
        assert_eq!(tell(&[(2, 6), (3, 5)]), (5, vec![3]));
        assert_eq!(tell(&[(2, 6), (3, 200), (9, 0)]), (6, vec![]), "9 is not a member");
        assert_eq!(Levels::of::<Grows>(Some(5)).common_level(std::iter::empty()), 5, "a cluster of one");
    }
}
