//! Permissions of remote operators. An operator's certificate names a [`Role`], and the remote API compares it at each
//! call with the role that the call requires.

use std::fmt;
use std::str::FromStr;

use crate::internal::model::Fingerprint;
use crate::registration::chain::{Certificate, certificate_fingerprint};

/// Prefix of the URI name that holds the role.
const ROLE_URN: &str = "urn:dmux:role:";

/// The first words of the gRPC methods that only read.
const READ_PREFIXES: [&str; 6] = ["Get", "Stream", "List", "Explain", "Watch", "Discover"];

/// The gRPC methods that need [`Role::Operate`].
const OPERATE_METHODS: [&str; 28] = [
    "AdjustMetalink",
    "AwaitMetalink",
    "ClaimMetalink",
    "ClearPenalty",
    "CloseFlows",
    "DeleteGroup",
    "DeleteScope",
    "Deregister",
    "Drain",
    "DrainGateway",
    "DrainMember",
    "Join",
    "Keepalive",
    "Leave",
    "Probe",
    "PutAccessLink",
    "PutEntry",
    "PutGroup",
    "PutScope",
    "Register",
    "RemoveAccessLink",
    "RemoveEntries",
    "RenewMetalink",
    "RevokeMetalink",
    "Serve",
    "SetFilter",
    "SetMemberWeight",
    "SyncSwitch",
];

/// The permissions of an operator. Each role includes the ones before it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Role {
    /// Read only.
    Read,
    /// Change what routers, endpoints, groups and their members are granted.
    Operate,
    /// Change the cluster, its gateways and its configuration, and revoke keys.
    Admin,
}

impl Role {
    /// All roles, with their names.
    pub const NAMES: [(Self, &str); 3] = [(Self::Read, "read"), (Self::Operate, "operate"), (Self::Admin, "admin")];

    /// The URI name for a certificate.
    pub fn urn(self) -> String {
        format!("{ROLE_URN}{self}")
    }

    /// The role that a call requires, by its gRPC path. Unknown calls require the highest.
    pub fn needed_for(path: &str) -> Self {
        let Some((service, method)) = path.trim_start_matches('/').split_once('/') else { return Self::Admin };
        let only_reads = READ_PREFIXES.iter().any(|prefix| method.starts_with(prefix));
        if only_reads || service.starts_with("grpc.reflection.") {
            Self::Read
        } else if OPERATE_METHODS.contains(&method) {
            Self::Operate
        } else {
            Self::Admin
        }
    }
}

impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(Self::NAMES.iter().find(|(role, _)| role == self).map_or("", |(_, name)| name))
    }
}

impl FromStr for Role {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let found = Self::NAMES.iter().find(|(_, name)| *name == text).map(|(role, _)| *role);
        found.ok_or_else(|| format!("{text:?} is not a role; there are read, operate and admin"))
    }
}

/// The holder of a verified client certificate.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Operator {
    pub name: String,
    /// The highest role in the certificate; `None` if it is not an operator's.
    pub role: Option<Role>,
    /// The fingerprint by which the key is revoked.
    pub fingerprint: Fingerprint,
}

impl Operator {
    /// Reads a certificate (DER) that the connection has verified; `None` if it cannot be parsed.
    pub fn read(der: &[u8]) -> Option<Self> {
        let (fingerprint, name) = certificate_fingerprint(der).ok()?;
        let uris = Certificate::read(der, 1).ok()?.uris;
        let role = uris.iter().filter_map(|uri| uri.strip_prefix(ROLE_URN)?.parse().ok()).max();
        Some(Self { name, role, fingerprint })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_role_permits_its_calls_only() {
        for (path, role) in [
            ("/dmux.api.v1.Dmux/GetRouters", Role::Read),
            ("/dmux.api.v1.Groups/ExplainFlow", Role::Read),
            ("/grpc.reflection.v1.ServerReflection/ServerReflectionInfo", Role::Read),
            ("/dmux.api.v1.Groups/PutGroup", Role::Operate),
            ("/dmux.api.v1.Tables/StreamEntries", Role::Read),
            ("/dmux.api.v1.Tables/PutEntry", Role::Operate),
            ("/dmux.api.v1.Tables/RemoveEntries", Role::Operate),
            ("/dmux.api.v1.Settings/Apply", Role::Admin),
            ("/dmux.api.v1.Dmux/PutConfig", Role::Admin),
            ("/dmux.api.v1.Nodes/RemoveNode", Role::Admin),
            ("/dmux.api.v9.Later/Unheard", Role::Admin),
            ("nonsense", Role::Admin),
        ] {
            assert_eq!(Role::needed_for(path), role, "{path}");
        }
        assert!(Role::Admin > Role::Operate && Role::Operate > Role::Read);
        assert!("root".parse::<Role>().unwrap_err().contains("read, operate and admin"));
    }

    /// A renamed call would silently require another role.
    #[test]
    fn the_permission_list_names_only_existing_calls() {
        let known = String::from_utf8_lossy(dmux_api::DESCRIPTORS);
        for method in
            ["ClaimMetalink", "ClearPenalty", "DrainMember", "PutScope", "RevokeMetalink", "Serve", "Keepalive"]
        {
            assert!(known.contains(method), "{method}");
            assert_eq!(Role::needed_for(&format!("/s/{method}")), Role::Operate);
        }
    }
}
