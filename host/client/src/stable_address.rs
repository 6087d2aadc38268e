//! Stable addresses of a device (RFC 7217).
//!
//! They equal those that Linux derives from the same secret, so an address is the same whether the kernel or the client
//! configures it. The router identifies a client by its link-local address.
//!
//! `ipv6.rs` gets the [`device_secret`] once, and `autoconf.rs` derives a [`stable_address`] for each advertised
//! prefix.

use std::fs;
use std::net::Ipv6Addr;
use std::os::unix::fs::MetadataExt;

/// Number of users in the initial user namespace, as in /proc/self/uid_map.
const ALL_USERS: &str = " 4294967295";
/// Offset of the prefix in the hashed block, after the secret. The rest is the device's hardware address, which a TUN
/// device lacks, and a number of collisions.
const PREFIX_AT: usize = 16;
/// Length of a /64 prefix, and of the interface identifier after it, in bytes.
const HALF_LEN: usize = 8;
/// Initial state of SHA-1 (RFC 3174 §6.1).
const SHA1_INITIAL_STATE: [u32; 5] = [0x6745_2301, 0xefcd_ab89, 0x98ba_dcfe, 0x1032_5476, 0xc3d2_e1f0];

/// Secret of a device: the machine id, combined with the device's name and the namespace, because two devices of one
/// machine are two clients. Addresses do not reveal it, because it is hashed; the machine id is confidential, too.
/// Without a machine id, the secret is random, and addresses change at every start.
///
/// A machine that has enrolled in a network has an `identity`, which replaces the machine id and the namespace, because
/// copies of its disk image do not share it.
pub(super) fn device_secret(device: &str, identity: Option<&str>) -> Ipv6Addr {
    let secret = match identity {
        Some(identity) => secret(device, identity, 0),
        None => secret(device, &fs::read_to_string("/etc/machine-id").unwrap_or_default(), own_network_namespace()),
    };
    secret.unwrap_or_else(|| Ipv6Addr::from_bits(rand::random()))
}

/// Inode of this process's network namespace, or 0 in the machine's initial one.
fn own_network_namespace() -> u64 {
    let own = network_namespace_of("self");
    let is_initial = match network_namespace_of("1") {
        Some(initial) => own == Some(initial),
        // PID 1's namespace may be unreadable. Only the initial user namespace has all users.
        None => fs::read_to_string("/proc/self/uid_map").is_ok_and(|map| map.trim().ends_with(ALL_USERS)),
    };
    if is_initial { 0 } else { own.unwrap_or_default() }
}

/// Inode of the network namespace of a process, given by its name in /proc.
fn network_namespace_of(process: &str) -> Option<u64> {
    let namespace = fs::metadata(format!("/proc/{process}/ns/net")).ok()?;
    Some(namespace.ino())
}

/// Combines the three parts of a secret; `None` unless the machine id is a hexadecimal number other than 0.
fn secret(device: &str, machine_id: &str, network: u64) -> Option<Ipv6Addr> {
    let machine = u128::from_str_radix(machine_id.trim(), 16).ok()?;
    if machine == 0 {
        return None;
    }

    // The name is read as a big-endian number. It has at most 15 bytes, so it fits.
    let name = device.bytes().fold(0, |name: u128, byte| (name << 8) | u128::from(byte));
    Some(Ipv6Addr::from_bits(machine ^ name ^ (u128::from(network) << 64)))
}

/// The device's address in the /64 of `prefix`. Reserved identifiers (RFC 5453) are not excluded, because the
/// probability is 2⁻³².
pub(super) fn stable_address(secret: Ipv6Addr, prefix: Ipv6Addr) -> Ipv6Addr {
    let mut block = [0; 64];
    block[..PREFIX_AT].copy_from_slice(&secret.octets());
    block[PREFIX_AT..PREFIX_AT + HALF_LEN].copy_from_slice(&prefix.octets()[..HALF_LEN]);

    // Linux uses the state after this block, without SHA-1's padding, and in native byte order.
    let [first, second, ..] = sha1_block(&block);
    let identifier = [first.to_ne_bytes(), second.to_ne_bytes()];

    let mut address = prefix.octets();
    address[HALF_LEN..].copy_from_slice(identifier.as_flattened());
    address.into()
}

/// SHA-1's state after the first block, with the names and constants of RFC 3174 §5 and §6.1. Libraries only return the
/// digest of a padded message.
fn sha1_block(block: &[u8; 64]) -> [u32; 5] {
    let mut words = [0; 80];
    for (word, bytes) in words.iter_mut().zip(block.as_chunks::<4>().0) {
        *word = u32::from_be_bytes(*bytes);
    }
    for n in 16..words.len() {
        words[n] = u32::rotate_left(words[n - 3] ^ words[n - 8] ^ words[n - 14] ^ words[n - 16], 1);
    }

    let mut state = SHA1_INITIAL_STATE;
    for (n, word) in words.into_iter().enumerate() {
        let [a, b, c, d, e] = state;
        let (mixed, constant) = match n / 20 {
            0 => ((b & c) | (!b & d), 0x5a82_7999),
            1 => (b ^ c ^ d, 0x6ed9_eba1),
            2 => ((b & c) | (b & d) | (c & d), 0x8f1b_bcdc),
            _ => (b ^ c ^ d, 0xca62_c1d6),
        };
        let next = [mixed, e, word, constant].into_iter().fold(a.rotate_left(5), u32::wrapping_add);
        state = [next, a, b.rotate_left(30), c, d];
    }
    std::array::from_fn(|n| state[n].wrapping_add(SHA1_INITIAL_STATE[n]))
}

#[cfg(test)]
mod tests {
    use dmux_netdev::tun::{Device, DeviceConfig};

    use super::*;

    #[test]
    fn each_device_of_each_machine_has_its_secret() {
        let machine = "0123456789abcdef0123456789abcdef\n";
        let first = secret("dmux0", machine, 0).unwrap();
        assert_eq!(Some(first), secret("dmux0", machine, 0));
        assert_ne!(Some(first), secret("dmux1", machine, 0));
        assert_ne!(Some(first), secret("dmux0", machine, 4_026_532_000));
        assert_ne!(Some(first), secret("dmux0", "0123456789abcdef0123456789abcdee", 0));
        assert_eq!((secret("dmux0", "", 0), secret("dmux0", "uninitialized", 0)), (None, None));
    }

    /// The digests of no bytes and of "abc" (RFC 3174 §7.3), whose padded messages are one block.
    #[test]
    fn sha1_of_one_block() {
        let mut block = [0; 64];
        block[0] = 0x80;
        assert_eq!(sha1_block(&block), [0xda39_a3ee, 0x5e6b_4b0d, 0x3255_bfef, 0x9560_1890, 0xafd8_0709]);
        block[..4].copy_from_slice(b"abc\x80");
        block[63] = 24;
        assert_eq!(sha1_block(&block), [0xa999_3e36, 0x4706_816a, 0xba3e_2571, 0x7850_c26c, 0x9cd0_d89d]);
    }

    #[test]
    fn the_kernel_derives_the_same_address() {
        dmux_lab::testing::inside(|| {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
            runtime.block_on(async {
                let config = DeviceConfig { name: "stable0".into(), mtu: 1400, offload: false };
                let mut device = Device::create(&config).unwrap();
                let secret = secret("stable0", "0123456789abcdef0123456789abcdef", 0).unwrap();
                fs::write("/proc/sys/net/ipv6/conf/stable0/stable_secret", secret.to_string()).unwrap();
                device.up(Default::default()).unwrap();
                let own = stable_address(secret, Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0, 0));
                let addresses = fs::read_to_string("/proc/net/if_inet6").unwrap();
                assert!(addresses.contains(&format!("{:032x} ", own.to_bits())), "{own} is not in:\n{addresses}");
            });
        });
    }
}
