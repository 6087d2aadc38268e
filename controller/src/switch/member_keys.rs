//! Encodes and decodes table entries so that they also fit the programs of earlier releases. `io` calls it in place of
//! the generated `encode` and `decode`.
//!
//! Only the table `member` differs, which has the backend servers of anycast groups. Its key now ends with the field
//! `group`. Earlier programs lack that field, so a server has one entry there for all groups that it serves. For such a
//! program the controller uses the number 0, which no group has
//! ([`Cell::group_number`](crate::groups::Cell::group_number)). This module leaves a group of 0 out when it writes, and
//! adds it when it reads.

use std::borrow::Cow;

use dmux_p4rt::p4::v1::TableEntry;
use dmux_tables::internal::{DecodeError, MemberTable, Table, codec};

use crate::internal::plan::{Entry, Key};

/// The id of the field `group`: the last of the key.
const GROUP: u32 = MemberTable::FIELDS[MemberTable::FIELDS.len() - 1];

/// Encodes a key as the switch's program defines it.
pub(super) fn encode_key(key: &Key) -> TableEntry {
    for_program(key, key.encode())
}

/// Encodes an entry as the switch's program defines it.
pub(super) fn encode(entry: &Entry) -> TableEntry {
    for_program(&entry.key(), entry.encode())
}

fn for_program(key: &Key, mut encoded: TableEntry) -> TableEntry {
    if let Key::Member(member) = key
        && member.group == 0
    {
        encoded.r#match.retain(|field| field.field_id != GROUP);
    }
    encoded
}

/// Decodes an entry of any release's program.
pub(super) fn decode(entry: &TableEntry) -> Result<Entry, DecodeError> {
    Entry::decode(&with_group(entry))
}

/// Whether the key of a member has a group.
pub(super) fn has_group(member: &TableEntry) -> bool {
    member.r#match.iter().any(|field| field.field_id == GROUP)
}

/// The entry with all fields of our program's key.
pub(super) fn with_group(entry: &TableEntry) -> Cow<'_, TableEntry> {
    if entry.table_id != MemberTable::TABLE_ID || has_group(entry) {
        return Cow::Borrowed(entry);
    }
    let mut complete = entry.clone();
    complete.r#match.extend(codec::exact(GROUP, 0_u16));
    Cow::Owned(complete)
}

#[cfg(test)]
mod tests {
    use dmux_tables::internal::{AnycastAddressAction, AnycastAddressKey, MemberAction, MemberKey};

    use super::*;

    #[test]
    fn the_key_of_a_member_has_a_group_only_if_the_program_has_groups_there() {
        let member = |group| -> Entry {
            (MemberKey { dst: [203, 0, 113, 7].into(), dst_port: 8080, group }, MemberAction::KnownMember).into()
        };
        let address: Entry =
            (AnycastAddressKey { dst: [198, 51, 100, 20].into() }, AnycastAddressAction::GroupAddress).into();
        for (entry, fields) in [(member(0), 2), (member(7), 3), (address, 1)] {
            let encoded = encode(&entry);
            assert_eq!(encoded.r#match.len(), fields);
            assert_eq!(encode_key(&entry.key()).r#match, encoded.r#match);
            assert_eq!(decode(&encoded), Ok(entry));
        }
    }
}
