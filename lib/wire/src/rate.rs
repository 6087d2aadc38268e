//! Parsing and formatting of rates.

use std::fmt;
use std::str::FromStr;

/// Decimal prefixes in descending order.
const PREFIXES: [(char, u64); 4] = [('T', 1_000_000_000_000), ('G', 1_000_000_000), ('M', 1_000_000), ('k', 1_000)];
/// Units after the prefix: bits in any case, and bytes, which are refused.
const BITS: [&str; 8] = ["", "b", "bit", "bits", "bps", "b/s", "bit/s", "bits/s"];
const BYTES: [&str; 3] = ["B", "Bps", "B/s"];

/// A rate in bit/s. Parsing and formatting never round.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Rate(pub u64);

impl fmt::Display for Rate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let fits = |(_, unit): &&(char, u64)| self.0 > 0 && self.0.is_multiple_of(*unit);
        match PREFIXES.iter().find(fits) {
            Some((prefix, unit)) => f.pad(&format!("{} {prefix}bit/s", self.0 / unit)),
            None => f.pad(&format!("{} bit/s", self.0)),
        }
    }
}

impl FromStr for Rate {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let bad = || format!("{text:?} is not a rate: give a whole number of bit/s, such as 15M, 100Mbit or 1.5G");
        let text = text.trim();
        let (number, unit) = text.split_at(text.find(|c: char| !c.is_ascii_digit() && c != '.').unwrap_or(text.len()));
        let unit = unit.trim_start();
        let prefix =
            PREFIXES.iter().find(|(prefix, _)| unit.starts_with(|first: char| first.eq_ignore_ascii_case(prefix)));
        let (factor, unit) = prefix.map_or((1, unit), |(_, factor)| (*factor, &unit[1..]));
        if BYTES.contains(&unit) {
            return Err(format!("{text:?} is in bytes; give bit/s, such as 100Mbit"));
        }
        let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
        let digits = format!("{whole}{fraction}").parse::<u128>().ok();
        let scaled = digits.filter(|_| BITS.iter().any(|bits| bits.eq_ignore_ascii_case(unit)));
        let scaled = scaled.and_then(|digits| digits.checked_mul(factor.into()));
        let divisor = u32::try_from(fraction.len()).ok().and_then(|places| 10_u128.checked_pow(places));
        // Without a prefix, the point of 10.000 may separate thousands.
        let is_exact =
            |&(scaled, divisor): &(u128, u128)| scaled.is_multiple_of(divisor) && (factor > 1 || divisor == 1);
        let bits =
            scaled.zip(divisor).filter(is_exact).and_then(|(scaled, divisor)| u64::try_from(scaled / divisor).ok());
        bits.map(Self).ok_or_else(bad)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rates_read_as_they_print_to_the_last_bit() {
        for (text, rate) in [
            ("15 Mbit/s", 15_000_000),
            ("15000001 bit/s", 15_000_001),
            ("1500 kbit/s", 1_500_000),
            ("0 bit/s", 0),
            ("2 Tbit/s", 2_000_000_000_000),
        ] {
            assert_eq!(Rate(rate).to_string(), text);
            assert_eq!(text.parse(), Ok(Rate(rate)));
        }
        for text in ["1500M", "1500Mbit", "1500mbit", "1500Mbps", "1500 Mb/s", "1.5G", "1.50 gbit/s", "1500000K"] {
            assert_eq!(text.parse(), Ok(Rate(1_500_000_000)), "{text}");
        }
        for bad in [
            "",
            "M",
            ".",
            "1,5M",
            "1.2.3M",
            "1.0001k",
            "10.000",
            "-1",
            "+1",
            "15 MB/s",
            "15MBps",
            "15Mibit",
            "99999999999T",
        ] {
            assert!(bad.parse::<Rate>().is_err(), "{bad}");
        }
    }
}
