//! Merges a file of trusted CAs that another gateway has sent into the one that this gateway holds. The *agent* (the
//! daemon that keeps a joined machine's files and tunnels) calls it. It does no IO.
//!
//! Such a file has two kinds of CAs: those that gateways have made for themselves, which have a common prefix in their
//! names, and *hand-made* ones, which an operator has added. Only the first kind is taken from another gateway.

use x509_parser::pem::parse_x509_pem;

use crate::internal::is_of_site;

const PEM_BEGIN: &str = "-----BEGIN CERTIFICATE";
const PEM_END: &str = "-----END CERTIFICATE-----";

/// The certificates of a PEM file, each with its first and last line.
pub(crate) fn pem_blocks(text: &str) -> impl Iterator<Item = &str> {
    text.split_inclusive(PEM_END).filter_map(|part| part.get(part.rfind(PEM_BEGIN)?..))
}

/// The gateways' CAs of the `offered` file, and the hand-made CAs of the `held` one.
///
/// The replicated state does not know hand-made CAs, so one that a stolen gateway has offered would outlast its
/// removal.
pub fn merge_authorities(held: &str, offered: &str) -> String {
    let of_gateways = pem_blocks(offered).filter(|block| is_of_gateway(block));
    let hand_made = pem_blocks(held).filter(|block| !is_of_gateway(block));
    of_gateways.chain(hand_made).flat_map(|block| [block, "\n"]).collect()
}

fn is_of_gateway(block: &str) -> bool {
    let Ok((_, pem)) = parse_x509_pem(block.as_bytes()) else { return false };
    pem.parse_x509().is_ok_and(|certificate| is_of_site(&certificate))
}

#[cfg(test)]
mod tests {
    use crate::internal::SITE_AUTHORITY;
    use rcgen::{CertificateParams, DnType, KeyPair};

    use super::*;

    fn authority(name: &str) -> String {
        let mut params = CertificateParams::default();
        params.distinguished_name.push(DnType::CommonName, name);
        params.self_signed(&KeyPair::generate().unwrap()).unwrap().pem()
    }

    #[test]
    fn another_gateway_replaces_only_the_authorities_of_gateways() {
        let [removed, new] = ["1", "2"].map(|id| authority(&format!("{SITE_AUTHORITY}{id} controllers")));
        let [own, planted] = ["own", "planted"].map(authority);
        assert_eq!(merge_authorities(&(removed + &own), &(planted + &new)), new + &own);
    }
}
