//! Builds the query of a health check by DNS, and reads the code of its response (RFC 1035, section 4). `probe` sends
//! it.
//!
//! ```text
//!  header: id │ flags │ four counts of records        question: labels, each after its length │ 0 │ type │ class
//! ```

/// Length of a message's header.
const HEADER: usize = 12;
const MAX_LABEL: usize = 63;
/// Maximum length of an encoded name.
const MAX_NAME: usize = 255;
/// Flag of a question: recursion desired.
const RECURSION: [u8; 2] = [0x01, 0x00];
/// The counts of a query's records: one question, and no others.
const ONE_QUESTION: [u8; 8] = [0, 1, 0, 0, 0, 0, 0, 0];
/// First bit of an answer's flags.
const IS_ANSWER: u8 = 0x80;
/// The response code is in these bits of the second byte of the flags.
const RCODE: u8 = 0x0f;
/// The response code of a success.
pub(super) const NO_ERROR: u8 = 0;
/// Type A, class IN.
const ADDRESS_RECORD: [u8; 4] = [0, 1, 0, 1];

/// Question for the IPv4 addresses of a name. `None` if it is no name.
pub(super) fn question(id: u16, name: &str) -> Option<Vec<u8>> {
    let mut message = [&id.to_be_bytes()[..], &RECURSION, &ONE_QUESTION].concat();

    // The root has no labels. Other names may end with its dot.
    if name != "." {
        for label in name.strip_suffix('.').unwrap_or(name).split('.') {
            if !is_label(label) {
                return None;
            }
            message.push(label.len() as u8);
            message.extend(label.as_bytes());
        }
    }
    message.push(0);
    if message.len() - HEADER > MAX_NAME {
        return None;
    }

    message.extend(ADDRESS_RECORD);
    Some(message)
}

fn is_label(label: &str) -> bool {
    (1..=MAX_LABEL).contains(&label.len()) && label.bytes().all(|byte| byte.is_ascii_graphic())
}

/// Response code of the answer to the question with this id: 0 is success. `None` if it is another message.
pub(super) fn response_code(id: u16, message: &[u8]) -> Option<u8> {
    let &[id_high, id_low, first_flags, second_flags, ..] = message.first_chunk::<HEADER>()?;
    let has_id = u16::from_be_bytes([id_high, id_low]) == id;
    let is_answer = first_flags & IS_ANSWER != 0;
    if has_id && is_answer { Some(second_flags & RCODE) } else { None }
}

/// Text of a response code (RFC 1035 and RFC 2136).
pub(super) fn code_name(code: u8) -> String {
    let names = ["NOERROR", "FORMERR", "SERVFAIL", "NXDOMAIN", "NOTIMP", "REFUSED"];
    names.get(usize::from(code)).map_or_else(|| format!("response code {code}"), |&name| name.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_question_has_the_format_of_rfc_1035() {
        let expected = b"\x12\x34\x01\x00\x00\x01\x00\x00\x00\x00\x00\x00\x07example\x03org\x00\x00\x01\x00\x01";
        assert_eq!(question(0x1234, "example.org").unwrap(), expected);
        assert_eq!(question(0x1234, "example.org.").unwrap(), expected);
        assert_eq!(question(0, ".").unwrap().len(), HEADER + 5);
        let long = vec!["a".repeat(63); 4].join(".");
        for name in ["", "a..b", ".a", &"a".repeat(64), &long, "a b", "é.org"] {
            assert_eq!(question(0, name), None, "{name}");
        }
    }

    #[test]
    fn only_the_answer_to_the_question_counts() {
        let mut answer = question(7, "example.org").unwrap();
        assert_eq!(response_code(7, &answer), None, "it is a question");
        answer[2..4].copy_from_slice(&[0x81, 0x82]);
        assert_eq!(response_code(7, &answer), Some(2));
        assert_eq!(response_code(8, &answer), None);
        assert_eq!(response_code(7, &answer[..11]), None);
        assert_eq!([2, 9].map(code_name), ["SERVFAIL", "response code 9"]);
    }
}
