//! A DNS load generator: many clients at once, each of which checks that an answer belongs to its own question.
//! `dnsperf` compares only ids, of 16 bits, and uses more CPU time than the server.

use std::io;
use std::mem;
use std::net::{Ipv4Addr, SocketAddrV4, UdpSocket};
use std::os::fd::AsRawFd;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use rustix::event::{PollFd, PollFlags};

/// Unanswered questions of a client: for an IPv4 and an IPv6 address, as `getaddrinfo` sends them.
pub const WINDOW: usize = 2;
/// Questions from one port. After them the client uses another port, so that flows begin all the time.
pub const PER_PORT: u64 = 20;
/// Time after which a question is lost, as in `dnsperf`.
const TIMEOUT: Duration = Duration::from_secs(5);
/// Longest time between two searches for lost questions.
const TICK: Duration = Duration::from_millis(100);
/// Zone of the questions. The server answers each name in it.
pub const ZONE: &[u8; 5] = b"bench";
const HEADER: usize = 12;
/// Digits of a name: the client's number, and the question's number.
const DIGITS: usize = 16;
const CLIENT_DIGITS: usize = 2;
const QUESTION: usize = HEADER + 1 + DIGITS + 1 + ZONE.len() + 1 + 4;
const MAX_ANSWER: usize = 512;

type Question = [u8; QUESTION];

/// Result of a run.
#[derive(Debug, Clone, Copy, Default)]
pub struct Outcome {
    pub answered: u64,
    /// Questions without an answer.
    pub lost: u64,
    /// Answers to questions of other clients, and malformed ones.
    pub strayed: u64,
    /// Time from the first question to the last answer.
    pub took: Duration,
}

/// Sends this number of questions from clients with these addresses, and waits for the answers. Clients may share an
/// address.
pub fn ask(server: SocketAddrV4, clients: &[Ipv4Addr], questions: u64) -> Result<Outcome> {
    let open = |(number, &address)| Client::open(u8::try_from(number)?, address, server);
    let mut clients = clients.iter().enumerate().map(open).collect::<Result<Vec<_>>>()?;
    let (mut outcome, mut remaining) = (Outcome::default(), questions);
    let began = Instant::now();
    let mut next_tick = began + TICK;
    for client in &mut clients {
        client.send(&mut remaining, began)?;
    }
    while remaining > 0 || clients.iter().any(Client::is_waiting) {
        let ready = poll(&clients)?;
        let now = Instant::now();
        for (client, _) in clients.iter_mut().zip(ready).filter(|(_, ready)| *ready) {
            if client.receive(&mut outcome)? {
                outcome.took = now - began;
            }
            client.send(&mut remaining, now)?;
        }
        if now >= next_tick {
            next_tick = now + TICK;
            for client in &mut clients {
                outcome.lost += client.expire(now);
                client.send(&mut remaining, now)?;
            }
        }
    }
    Ok(outcome)
}

struct Client {
    number: u8,
    address: Ipv4Addr,
    server: SocketAddrV4,
    socket: UdpSocket,
    /// Number of questions so far.
    asked: u64,
    /// Questions that the current port may still send.
    port_quota: u64,
    waiting: [Option<(Question, Instant)>; WINDOW],
}

impl Client {
    fn open(number: u8, address: Ipv4Addr, server: SocketAddrV4) -> Result<Self> {
        let socket = connect(address, server)?;
        Ok(Self { number, address, server, socket, asked: 0, port_quota: PER_PORT, waiting: [None; WINDOW] })
    }

    fn is_waiting(&self) -> bool {
        self.waiting.iter().any(Option::is_some)
    }

    /// Fills the window.
    fn send(&mut self, remaining: &mut u64, now: Instant) -> Result<()> {
        if self.port_quota == 0 {
            // The old port stays open for its last answers.
            if self.is_waiting() {
                return Ok(());
            }
            self.socket = connect(self.address, self.server)?;
            self.port_quota = PER_PORT;
        }
        let mut burst = [[0; QUESTION]; WINDOW];
        let mut count = 0;
        for slot in self.waiting.iter_mut().filter(|slot| slot.is_none()) {
            if *remaining == 0 || self.port_quota == 0 {
                break;
            }
            let question = question(self.number, self.asked);
            *slot = Some((question, now));
            burst[count] = question;
            count += 1;
            self.asked += 1;
            self.port_quota -= 1;
            *remaining -= 1;
        }
        send_burst(&self.socket, &mut burst[..count])
    }

    /// Returns whether there was an answer to a question of this client.
    fn receive(&mut self, outcome: &mut Outcome) -> Result<bool> {
        let mut buffers = [[0; MAX_ANSWER]; WINDOW];
        let lengths = receive_burst(&self.socket, &mut buffers)?;
        let before = outcome.answered;
        for (buffer, length) in buffers.iter().zip(lengths) {
            let Some(answer) = buffer.get(..length).filter(|answer| !answer.is_empty()) else { continue };
            let answers = |slot: &&mut Option<(Question, Instant)>| slot.is_some_and(|(q, _)| is_answer(answer, &q));
            if let Some(slot) = self.waiting.iter_mut().find(answers) {
                *slot = None;
                outcome.answered += 1;
            } else if !is_for(answer, self.number) {
                outcome.strayed += 1;
            }
        }
        Ok(outcome.answered > before)
    }

    /// Gives up questions that have waited too long. Returns their number.
    fn expire(&mut self, now: Instant) -> u64 {
        let expired = |slot: &&mut Option<(Question, Instant)>| slot.is_some_and(|(_, sent)| now - sent >= TIMEOUT);
        self.waiting.iter_mut().filter(expired).map(|slot| *slot = None).count() as u64
    }
}

fn connect(address: Ipv4Addr, server: SocketAddrV4) -> Result<UdpSocket> {
    let socket = UdpSocket::bind((address, 0)).with_context(|| format!("no socket at {address}"))?;
    socket.connect(server)?;
    socket.set_nonblocking(true)?;
    Ok(socket)
}

/// A question for the address of a name that no other question has (RFC 1035, section 4.1).
fn question(client: u8, number: u64) -> Question {
    let mut question = [0; QUESTION];
    let [.., high, low] = number.to_be_bytes();
    question[..6].copy_from_slice(&[high, low, 0, 0, 0, 1]);
    let mut rest = u64::from(client) << (4 * (DIGITS - CLIENT_DIGITS)) | number;
    question[HEADER] = DIGITS as u8;
    for digit in question[HEADER + 1..][..DIGITS].iter_mut().rev() {
        *digit = b"0123456789abcdef"[(rest & 0xf) as usize];
        rest >>= 4;
    }
    let zone = HEADER + 1 + DIGITS;
    question[zone] = ZONE.len() as u8;
    question[zone + 1..][..ZONE.len()].copy_from_slice(ZONE);
    // The root, type A, class IN.
    question[zone + 1 + ZONE.len()..].copy_from_slice(&[0, 0, 1, 0, 1]);
    question
}

/// Whether this is a successful answer to the question, with at least one record.
fn is_answer(answer: &[u8], question: &Question) -> bool {
    let same = |range: std::ops::Range<usize>| answer.get(range.clone()) == question.get(range);
    same(0..2) && same(HEADER..QUESTION) && answer[2] & 0x80 != 0 && answer[3] & 0xf == 0 && answer[6..8] != [0, 0]
}

/// Whether the name in this message is one of the client's. Such an answer is late: its question counts as lost.
fn is_for(answer: &[u8], client: u8) -> bool {
    let digits = HEADER + 1..HEADER + 1 + CLIENT_DIGITS;
    answer.get(digits.clone()) == question(client, 0).get(digits)
}

/// Waits until a client has received something, at most for [`TICK`]. Returns which ones have.
fn poll(clients: &[Client]) -> Result<Vec<bool>> {
    let mut watched: Vec<_> = clients.iter().map(|client| PollFd::new(&client.socket, PollFlags::IN)).collect();
    let timeout = TICK.try_into()?;
    rustix::io::retry_on_intr(|| rustix::event::poll(&mut watched, Some(&timeout)))?;
    Ok(watched.iter().map(|one| !one.revents().is_empty()).collect())
}

fn send_burst(socket: &UdpSocket, questions: &mut [Question]) -> Result<()> {
    let mut vectors: Vec<_> = questions.iter_mut().map(|question| vector(question)).collect();
    let mut messages: Vec<_> = vectors.iter_mut().map(message).collect();
    let mut rest = &mut messages[..];
    while !rest.is_empty() {
        let count = libc::c_uint::try_from(rest.len())?;
        // SAFETY: the messages and what they point to are live; the kernel writes only their lengths.
        let sent = unsafe { libc::sendmmsg(socket.as_raw_fd(), rest.as_mut_ptr(), count, 0) };
        match usize::try_from(sent) {
            Ok(sent) => rest = &mut rest[sent..],
            // An ICMP error about an earlier question, or a full queue. The question counts as lost if this was its
            // second attempt.
            Err(_) => rest = retry(socket, rest)?,
        }
    }
    Ok(())
}

/// Sends the first message again after an error, and returns the others.
fn retry<'m>(socket: &UdpSocket, messages: &'m mut [libc::mmsghdr]) -> Result<&'m mut [libc::mmsghdr]> {
    let (first, others) = messages.split_first_mut().context("an error without a message")?;
    // SAFETY: the message and what it points to are live.
    unsafe { libc::sendmmsg(socket.as_raw_fd(), first, 1, 0) };
    Ok(others)
}

/// Returns the length of each received message, 0 for the other buffers.
fn receive_burst(socket: &UdpSocket, buffers: &mut [[u8; MAX_ANSWER]; WINDOW]) -> Result<[usize; WINDOW]> {
    let mut vectors = buffers.each_mut().map(|buffer| vector(buffer));
    let mut messages = vectors.each_mut().map(message);
    // SAFETY: the messages and what they point to are live and of the given lengths; no timeout is passed.
    let got = unsafe {
        libc::recvmmsg(socket.as_raw_fd(), messages.as_mut_ptr(), WINDOW as libc::c_uint, 0, std::ptr::null_mut())
    };
    let Ok(got) = usize::try_from(got) else {
        let error = io::Error::last_os_error();
        // Refused: an ICMP error about a question, which gets no answer.
        let expected = [io::ErrorKind::WouldBlock, io::ErrorKind::Interrupted, io::ErrorKind::ConnectionRefused];
        ensure!(expected.contains(&error.kind()), "no answers can be received: {error}");
        return Ok([0; WINDOW]);
    };
    let mut lengths = [0; WINDOW];
    for (length, message) in lengths.iter_mut().zip(&messages).take(got) {
        *length = message.msg_len as usize;
    }
    Ok(lengths)
}

fn vector(bytes: &mut [u8]) -> libc::iovec {
    libc::iovec { iov_base: bytes.as_mut_ptr().cast(), iov_len: bytes.len() }
}

fn message(vector: &mut libc::iovec) -> libc::mmsghdr {
    // SAFETY: a plain C structure for which all-zero bytes are valid.
    let mut message: libc::mmsghdr = unsafe { mem::zeroed() };
    message.msg_hdr.msg_iov = vector;
    message.msg_hdr.msg_iovlen = 1;
    message
}

#[cfg(test)]
mod tests {
    use std::thread;

    use super::*;

    fn answer(question: &[u8]) -> Vec<u8> {
        let mut answer = question.to_vec();
        answer[2] = 0x84;
        answer[7] = 1;
        // A pointer to the name, type A, class IN, TTL, and the address.
        answer.extend([0xc0, 12, 0, 1, 0, 1, 0, 0, 0, 60, 0, 4, 192, 0, 2, 80]);
        answer
    }

    /// A server that answers the n-th question with the given messages.
    fn serve(count: usize, replies: impl Fn(usize, &[u8]) -> Vec<Vec<u8>> + Send + 'static) -> SocketAddrV4 {
        let socket = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        let port = socket.local_addr().unwrap().port();
        thread::spawn(move || {
            let mut buffer = [0; 512];
            for n in 0..count {
                let (length, client) = socket.recv_from(&mut buffer).unwrap();
                for reply in replies(n, &buffer[..length]) {
                    socket.send_to(&reply, client).unwrap();
                }
            }
        });
        SocketAddrV4::new(Ipv4Addr::LOCALHOST, port)
    }

    #[test]
    fn each_question_has_a_name_of_its_own() {
        let question = question(0x1f, 0x1_2345);
        assert_eq!(question[..HEADER], [0x23, 0x45, 0, 0, 0, 1, 0, 0, 0, 0, 0, 0]);
        assert_eq!(&question[HEADER..], b"\x101f00000000012345\x05bench\0\0\x01\0\x01");
    }

    #[test]
    fn all_questions_are_answered_over_several_ports() {
        let questions = 3 * PER_PORT;
        let server = serve(questions as usize, |_, question| vec![answer(question)]);
        let outcome = ask(server, &[Ipv4Addr::LOCALHOST; 2], questions).unwrap();
        assert_eq!((outcome.answered, outcome.lost, outcome.strayed), (questions, 0, 0));
    }

    #[test]
    fn answers_for_other_clients_are_counted() {
        let server = serve(20, |n, asked| {
            let foreign = answer(&question(7, n as u64));
            if n % 4 == 0 { vec![foreign, answer(asked)] } else { vec![answer(asked)] }
        });
        let outcome = ask(server, &[Ipv4Addr::LOCALHOST], 20).unwrap();
        assert_eq!((outcome.answered, outcome.lost, outcome.strayed), (20, 0, 5));
    }

    #[test]
    fn errors_are_no_answers() {
        let asked = question(1, 2);
        assert!(is_answer(&answer(&asked), &asked) && !is_answer(&asked, &asked));
        assert!(!is_answer(&answer(&question(1, 3)), &asked) && !is_answer(&answer(&question(2, 2)), &asked));
        let mut refused = answer(&asked);
        refused[3] = 5;
        assert!(!is_answer(&refused, &asked) && is_for(&refused, 1) && !is_for(&refused, 2) && !is_for(&[], 1));
    }
}
