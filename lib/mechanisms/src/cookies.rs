//! Stateless cookies: proof that a source address is real, at the cost of one HMAC (the idea of RFC 6013).

use std::time::Duration;

use ring::hmac;
use subtle::ConstantTimeEq;

/// Duration of a window. A cookie is valid in the window in which it was made and in the next.
pub const COOKIE_WINDOW: Duration = Duration::from_secs(30);

/// Makes and checks cookies of `LEN` bytes, at most 32.
#[derive(Debug)]
pub struct Cookies<const LEN: usize>(hmac::Key);

impl<const LEN: usize> Cookies<LEN> {
    pub fn new(secret: &[u8; 32]) -> Self {
        Self(hmac::Key::new(hmac::HMAC_SHA256, secret))
    }

    /// The cookie for a source. The encodings of different kinds of sources must differ.
    pub fn make(&self, now: Duration, source: &[u8]) -> [u8; LEN] {
        self.in_window(window(now), source)
    }

    /// Whether the cookie was made for this source in the current or the previous window.
    pub fn check(&self, now: Duration, source: &[u8], cookie: &[u8]) -> bool {
        let current = self.in_window(window(now), source);
        let previous = self.in_window(window(now).wrapping_sub(1), source);
        (cookie.ct_eq(&current) | cookie.ct_eq(&previous)).into()
    }

    fn in_window(&self, window: u64, source: &[u8]) -> [u8; LEN] {
        let tag = hmac::sign(&self.0, &[&window.to_be_bytes(), source].concat());
        std::array::from_fn(|n| tag.as_ref()[n])
    }
}

fn window(now: Duration) -> u64 {
    now.as_secs() / COOKIE_WINDOW.as_secs()
}

#[cfg(test)]
mod tests {
    use super::*;

    const SOURCE: &[u8] = &[203, 0, 113, 100, 15, 160];

    #[test]
    fn a_cookie_holds_for_its_window_and_the_next() {
        let cookies = Cookies::<16>::new(&[1; 32]);
        let at = Duration::from_secs(59);
        let cookie = cookies.make(at, SOURCE);
        assert!(cookies.check(at, SOURCE, &cookie));
        assert!(cookies.check(Duration::from_secs(89), SOURCE, &cookie));
        assert!(!cookies.check(Duration::from_secs(90), SOURCE, &cookie));
        assert!(!cookies.check(Duration::from_secs(29), SOURCE, &cookie), "not made yet");
    }

    #[test]
    fn a_cookie_is_bound_to_source_and_secret() {
        let cookies = Cookies::<16>::new(&[1; 32]);
        let now = Duration::from_secs(5);
        let cookie = cookies.make(now, SOURCE);
        assert!(!cookies.check(now, &[203, 0, 113, 100, 15, 161], &cookie));
        assert!(!cookies.check(now, &[203, 0, 113, 101, 15, 160], &cookie));
        assert!(!Cookies::<16>::new(&[2; 32]).check(now, SOURCE, &cookie));
        for bit in 0..cookie.len() * 8 {
            let mut bad = cookie;
            bad[bit / 8] ^= 1 << (bit % 8);
            assert!(!cookies.check(now, SOURCE, &bad));
        }
        assert!(!cookies.check(now, SOURCE, &[]));
        assert!(!cookies.check(now, SOURCE, &cookie[..15]));
    }
}
