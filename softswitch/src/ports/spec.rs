//! Port descriptions: the argument of `--port`.

use std::fmt;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::str::FromStr;
use std::time::Duration;

use dmux_wire::Rate;
use dmux_wire::units::parse_time;

use crate::pipeline::queue::{DEFAULT_QUEUE_DEPTH, MAX_QUEUE_DEPTH, MAX_QUEUE_RATE, QueueConfig};

use super::link::{DEFAULT_QUEUE_FRAMES, LinkConfig, MAX_DELAY, MAX_QUEUE_FRAMES};
use super::{PortError, PortId};

/// The grammar in one sentence, included in every error message.
pub const GRAMMAR: &str = "A port is NUMBER@DEVICE[,OPTION]..., where DEVICE is an interface name, xdp:NAME, packet:NAME, \
await:NAME, tap:NAME, udp:LOCAL>REMOTE or pcap:IN>OUT, \
and OPTION is delay=5ms, loss=0.1%, rate=10mbit, queue=1000, egress-rate=1000, egress-link=100mbit, egress-depth=64, seed=7 or pcap=FILE; \
for example 1@veth0,delay=5ms or 2@udp:127.0.0.1:5001>127.0.0.1:5002,loss=1%";

/// Maximum length of an interface name (`IFNAMSIZ` without the terminating zero).
const MAX_INTERFACE_NAME: usize = 15;

/// The device of a port.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Device {
    /// A network interface: its name, which may follow `xdp:` or `xdp-zerocopy:` for AF_XDP, or
    /// `packet:` for AF_PACKET, the default. It must exist, except after `await:`.
    Interface(String),
    /// A TAP interface, created if it does not exist.
    Tap(String),
    /// Capture files: frames are received from `input` and sent to `output`, which is replaced.
    Files { input: PathBuf, output: PathBuf },
    /// One frame per UDP datagram. If `local` has port 0, the port's handle has the chosen one.
    Udp {
        /// The address on which frames are received.
        local: SocketAddr,
        /// The address to which frames are sent. Datagrams from other addresses are dropped.
        remote: SocketAddr,
    },
}

impl Device {
    /// The name of the network interface, if the device is one.
    #[must_use]
    pub fn interface(&self) -> Option<&str> {
        match self {
            Self::Interface(text) => Some(SocketKind::split(text).1),
            Self::Tap(name) => Some(name),
            Self::Files { .. } | Self::Udp { .. } => None,
        }
    }

    /// Whether the port may begin without its interface.
    pub(crate) fn is_awaited(&self) -> bool {
        matches!(self, Self::Interface(text) if text.starts_with("await:"))
    }
}

/// The kind of socket with which an interface is opened.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SocketKind {
    Packet,
    Xdp,
    /// Only on request, because it has run with no driver yet.
    XdpZeroCopy,
}

impl SocketKind {
    /// The kind and the name in a [`Device::Interface`]. Linux has no interface names with a colon.
    pub(super) fn split(text: &str) -> (Self, &str) {
        match text.split_once(':') {
            Some(("packet" | "await", name)) => (Self::Packet, name),
            Some(("xdp", name)) => (Self::Xdp, name),
            Some(("xdp-zerocopy", name)) => (Self::XdpZeroCopy, name),
            _ => (Self::Packet, text),
        }
    }
}

/// A port description: number, device, emulated link, egress queues and an optional capture.
///
/// The text form is
///
/// ```text
/// PORT   := NUMBER "@" DEVICE { "," OPTION }
/// NUMBER := 0 to 65535, but not the drop port (v1model's is 511)
/// DEVICE := NAME | "packet:" NAME            an interface, by AF_PACKET
///         | "await:" NAME                    the same, and down until it exists
///         | "xdp:" NAME                      an interface, by AF_XDP
///         | "xdp-zerocopy:" NAME             the same in the driver's zero-copy mode
///         | "tap:" NAME                      a TAP interface, created if missing and set up
///         | "udp:" LOCAL ">" REMOTE          addresses with ports: 127.0.0.1:5001, [::1]:5001
///         | "pcap:" IN ">" OUT               capture files for received and sent frames
/// OPTION := "delay=" TIME                    us, ms or s, decimals allowed: 250us, 1.5ms, 1s
///         | "loss=" PERCENT                  0% to 100%, decimals allowed: 0.1%
///         | "rate=" RATE                     bit, kbit, mbit or gbit per second: 10mbit
///         | "queue=" FRAMES                  maximum frames queued for the rate (default 1000)
///         | "egress-rate=" NUMBER            packets per second from ingress to egress, for each priority
///         | "egress-link=" RATE              rate of a link after the egress queues, shared by all priorities
///         | "egress-depth=" PACKETS          maximum packets in the egress queue of each priority (default 64)
///         | "seed=" NUMBER                   seed of the random losses (default: the port number)
///         | "pcap=" FILE                     a capture of both directions, without a comma in its name
/// ```
///
/// Delay, loss and rate apply to transmitted frames. Each option may be given once.
///
/// ```
/// use dmux_softswitch::ports::PortSpec;
/// let port: PortSpec = "1@veth0,delay=5ms,loss=0.1%,rate=10mbit".parse()?;
/// assert_eq!((port.number, port.link.rate_bits_per_second), (1, Some(10_000_000)));
/// assert_eq!(port.to_string(), "1@veth0,delay=5ms,loss=0.1%,rate=10mbit");
/// # Ok::<(), dmux_softswitch::ports::PortError>(())
/// ```
#[derive(Clone, Debug, PartialEq)]
pub struct PortSpec {
    /// The port number in the P4 program.
    pub number: PortId,
    /// The device that the port is connected to.
    pub device: Device,
    /// Emulated delay, loss and rate.
    pub link: LinkConfig,
    /// File for a capture of both directions.
    pub pcap: Option<PathBuf>,
    /// Egress queues of the port; `None` for none.
    pub egress: Option<QueueConfig>,
}

impl FromStr for PortSpec {
    type Err = PortError;

    fn from_str(text: &str) -> Result<Self, PortError> {
        parse(text).map_err(|reason| PortError::Grammar { text: text.to_owned(), reason })
    }
}

fn parse(text: &str) -> Result<PortSpec, String> {
    let (number, rest) = text.split_once('@').ok_or("there is no \"@\" between the number and the device")?;
    let number: PortId = number.parse().map_err(|_| format!("\"{number}\" is not a port number from 0 to 65535"))?;
    let mut parts = rest.split(',');
    let device = parse_device(parts.next().unwrap_or_default())?;
    let mut link = LinkConfig { seed: u64::from(number), ..LinkConfig::default() };
    let mut pcap = None;
    let mut egress: Option<QueueConfig> = None;
    let mut seen: Vec<&str> = Vec::new();
    for option in parts {
        let (name, value) = option.split_once('=').ok_or_else(|| format!("the option \"{option}\" has no \"=\""))?;
        if seen.contains(&name) {
            return Err(format!("the option \"{name}\" is given twice"));
        }
        seen.push(name);
        match name {
            "delay" => link.delay = parse_delay(value)?,
            "loss" => link.loss = parse_loss(value)?,
            "rate" => link.rate_bits_per_second = Some(parse_rate(value)?),
            "queue" => link.queue_frames = parse_queue(value)?,
            "egress-rate" => {
                let rate = parse_number(name, value, MAX_QUEUE_RATE)?;
                egress.get_or_insert_default().packets_per_second = Some(rate);
            }
            "egress-link" => egress.get_or_insert_default().link_bits_per_second = Some(parse_rate(value)?),
            "egress-depth" => {
                // No overflow: at most `MAX_QUEUE_DEPTH`.
                egress.get_or_insert_default().depth = parse_number(name, value, MAX_QUEUE_DEPTH as u64)? as usize;
            }
            "seed" => link.seed = value.parse().map_err(|_| format!("the seed \"{value}\" is not a whole number"))?,
            "pcap" if value.is_empty() => return Err("pcap= names no file".to_owned()),
            "pcap" => pcap = Some(PathBuf::from(value)),
            _ => return Err(format!("there is no option \"{name}\"")),
        }
    }
    if egress.is_some_and(|e| e.packets_per_second.is_none() && e.link_bits_per_second.is_none()) {
        return Err(
            "egress-depth without egress-rate or egress-link has no effect: without a rate, no packet waits".to_owned()
        );
    }
    Ok(PortSpec { number, device, link, pcap, egress })
}

fn parse_device(text: &str) -> Result<Device, String> {
    if let Some(addresses) = text.strip_prefix("udp:") {
        let (local, remote) =
            addresses.split_once('>').ok_or("a UDP port needs LOCAL>REMOTE, two addresses with ports")?;
        let address = |text: &str| -> Result<SocketAddr, String> {
            text.parse().map_err(|_| format!("\"{text}\" is not an address with a port such as 127.0.0.1:5001"))
        };
        let (local, remote) = (address(local)?, address(remote)?);
        if local.is_ipv4() != remote.is_ipv4() {
            return Err(format!("{local} and {remote} are of different address families"));
        }
        if remote.port() == 0 {
            return Err("the remote address has port 0, to which nothing can be sent".to_owned());
        }
        return Ok(Device::Udp { local, remote });
    }
    if let Some(files) = text.strip_prefix("pcap:") {
        return match files.split_once('>') {
            Some((input, output)) if !input.is_empty() && !output.is_empty() => {
                Ok(Device::Files { input: input.into(), output: output.into() })
            }
            _ => Err("a port of capture files needs IN>OUT, two files".to_owned()),
        };
    }
    if let Some(name) = text.strip_prefix("tap:") {
        return Ok(Device::Tap(interface_name(name)?));
    }
    interface_name(SocketKind::split(text).1)?;
    Ok(Device::Interface(text.to_owned()))
}

fn interface_name(text: &str) -> Result<String, String> {
    let bad = |c: char| c.is_whitespace() || c == '/' || c == '\0' || c == '>';
    if text.is_empty() {
        return Err("there is no device's name after the \"@\"".to_owned());
    }
    if text.len() > MAX_INTERFACE_NAME || text.contains(bad) {
        return Err(format!(
            "\"{text}\" cannot be an interface name (at most {MAX_INTERFACE_NAME} characters, no spaces or slashes)"
        ));
    }
    Ok(text.to_owned())
}

/// Splits "1.5ms" into 1.5 and "ms"; the number must be finite and not negative.
fn number_and_unit(text: &str) -> Option<(f64, &str)> {
    let end = text.find(|c: char| !c.is_ascii_digit() && c != '.')?;
    let (number, unit) = text.split_at(end);
    Some((number.parse().ok().filter(|n: &f64| n.is_finite())?, unit))
}

fn parse_delay(text: &str) -> Result<Duration, String> {
    let delay =
        parse_time(text).map_err(|_| format!("the delay \"{text}\" is not a time such as 250us, 1.5ms or 1s"))?;
    if delay > MAX_DELAY {
        return Err(format!("the delay \"{text}\" is longer than {} seconds", MAX_DELAY.as_secs()));
    }
    Ok(delay)
}

fn parse_loss(text: &str) -> Result<f64, String> {
    match number_and_unit(text) {
        Some((percent, "%")) if percent <= 100.0 => Ok(percent / 100.0),
        _ => Err(format!("the loss \"{text}\" is not a percentage from 0% to 100%, such as 0.1%")),
    }
}

fn parse_rate(text: &str) -> Result<u64, String> {
    const MAX_RATE: u64 = 1_000_000_000_000;
    // A unit is required, because the rate of `egress-rate` is in packets.
    let rate = text.parse().ok().filter(|_| text.ends_with(char::is_alphabetic));
    let Some(Rate(bits)) = rate else {
        return Err(format!("the rate \"{text}\" is not a rate such as 800bit, 64kbit, 10mbit or 1gbit"));
    };
    if !(1..=MAX_RATE).contains(&bits) {
        return Err(format!("the rate \"{text}\" is not between 1bit and 1000gbit a second"));
    }
    Ok(bits)
}

/// Parses a number from 1 to `most`.
fn parse_number(name: &str, text: &str, most: u64) -> Result<u64, String> {
    match text.parse() {
        Ok(n) if (1..=most).contains(&n) => Ok(n),
        _ => Err(format!("{name}={text} is not a number from 1 to {most}")),
    }
}

fn parse_queue(text: &str) -> Result<usize, String> {
    match text.parse() {
        Ok(frames) if (1..=MAX_QUEUE_FRAMES).contains(&frames) => Ok(frames),
        _ => Err(format!("the queue \"{text}\" is not a number of frames from 1 to {MAX_QUEUE_FRAMES}")),
    }
}

impl fmt::Display for PortSpec {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}@", self.number)?;
        match &self.device {
            Device::Interface(name) => f.write_str(name)?,
            Device::Tap(name) => write!(f, "tap:{name}")?,
            Device::Files { input, output } => write!(f, "pcap:{}>{}", input.display(), output.display())?,
            Device::Udp { local, remote } => write!(f, "udp:{local}>{remote}")?,
        }
        if !self.link.delay.is_zero() {
            write!(f, ",delay={:?}", Ascii(self.link.delay))?;
        }
        if self.link.loss > 0.0 {
            // The percentage was divided by 100. Rounding to a billionth removes the rounding error of the division.
            write!(f, ",loss={}%", (self.link.loss * 1e11).round() / 1e9)?;
        }
        if let Some(rate) = self.link.rate_bits_per_second {
            write!(f, ",rate={}", Bits(rate))?;
        }
        if self.link.queue_frames != DEFAULT_QUEUE_FRAMES {
            write!(f, ",queue={}", self.link.queue_frames)?;
        }
        if let Some(egress) = self.egress {
            if let Some(rate) = egress.packets_per_second {
                write!(f, ",egress-rate={rate}")?;
            }
            if let Some(rate) = egress.link_bits_per_second {
                write!(f, ",egress-link={}", Bits(rate))?;
            }
            if egress.depth != DEFAULT_QUEUE_DEPTH {
                write!(f, ",egress-depth={}", egress.depth)?;
            }
        }
        if self.link.seed != u64::from(self.number) {
            write!(f, ",seed={}", self.link.seed)?;
        }
        if let Some(path) = &self.pcap {
            write!(f, ",pcap={}", path.display())?;
        }
        Ok(())
    }
}

/// Formats a rate in the largest unit of [`parse_rate`] in which it is a whole number.
struct Bits(u64);

impl fmt::Display for Bits {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (value, unit) = match self.0 {
            r if r % 1_000_000_000 == 0 => (r / 1_000_000_000, "gbit"),
            r if r % 1_000_000 == 0 => (r / 1_000_000, "mbit"),
            r if r % 1_000 == 0 => (r / 1_000, "kbit"),
            r => (r, "bit"),
        };
        write!(f, "{value}{unit}")
    }
}

/// Formats a duration in the units of [`parse_delay`], because `Duration`'s own format uses µ and ns.
struct Ascii(Duration);

impl fmt::Debug for Ascii {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let nanoseconds = self.0.as_nanos();
        if nanoseconds.is_multiple_of(1_000_000_000) {
            write!(f, "{}s", nanoseconds / 1_000_000_000)
        } else if nanoseconds.is_multiple_of(1_000_000) {
            write!(f, "{}ms", nanoseconds / 1_000_000)
        } else {
            write!(f, "{}us", nanoseconds as f64 / 1e3)
        }
    }
}
