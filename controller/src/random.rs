//! Random numbers from the operating system.

use rand::TryRng;
use rand::rngs::SysRng;

/// Unpredictable bytes; `None` if the operating system provides none.
pub(crate) fn random_bytes() -> Option<[u8; 32]> {
    let mut bytes = [0; 32];
    SysRng.try_fill_bytes(&mut bytes).ok()?;
    Some(bytes)
}

/// A number that differs between processes. It must not be a secret, because it is 0 if the operating system provides
/// none.
pub(crate) fn random_u64() -> u64 {
    let bytes = random_bytes().unwrap_or_default();
    u64::from_be_bytes([bytes[0], bytes[1], bytes[2], bytes[3], bytes[4], bytes[5], bytes[6], bytes[7]])
}
