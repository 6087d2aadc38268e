//! Finds a token in the text that a user has pasted, for `dmux join` and `dmux peer accept`.
//!
//! Chats put quotes around a token, mails break it into lines that begin with "> ", and a copy from a terminal includes
//! the lines around it. Ordinary words look like further lines of the token, so the token's checksum decides where it ends.

use dmux_controller::peering::Token;

/// The start of the tokens of `dmux peer invite`.
pub(crate) const PEER_PREFIX: &str = "dmux-peer-";
/// Maximum number of lines into which a token is broken. It bounds the work, because each line costs a checksum.
const MAX_PIECES: usize = 512;

/// The text has more than one token. None is chosen, because they may be for different networks or grants.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("the text contains several tokens; give only one")]
pub struct SeveralTokens;

/// Whether a character occurs in tokens: the alphabet of base64url, and the dot after the version.
fn is_token_character(character: char) -> bool {
    character.is_ascii_alphanumeric() || "-_.".contains(character)
}

/// Returns the token that begins with `prefix`, without the text around and within it.
///
/// A damaged or missing token is no error here, because the caller's parser names its fault.
pub fn extract(prefix: &str, text: &str) -> Result<String, SeveralTokens> {
    let mut joined = String::new();
    let mut piece_ends = Vec::new();
    for piece in text.split(|character| !is_token_character(character)).filter(|piece| !piece.is_empty()) {
        joined.push_str(piece);
        piece_ends.push(joined.len());
    }

    if joined.matches(prefix).count() > 1 {
        return Err(SeveralTokens);
    }
    let Some(start) = joined.find(prefix) else { return Ok(joined) };

    for end in piece_ends.into_iter().filter(|end| *end > start).take(MAX_PIECES) {
        // The token may end a sentence.
        let candidate = joined[start..end].trim_end_matches('.');
        if Token::parse_after(prefix, "", candidate).is_ok() {
            return Ok(candidate.to_owned());
        }
    }
    Ok(joined.split_off(start))
}

#[cfg(test)]
mod tests {
    use dmux_controller::model::peering::ClusterId;

    use super::*;

    fn token() -> String {
        let token = Token {
            cluster: ClusterId(1),
            name: "north".into(),
            addresses: vec!["203.0.113.1".into()],
            authorities: [].into(),
            secret: [0xfb; 32],
            expires_at: 1,
        };
        token.text()
    }

    #[test]
    fn quotes_and_words_around_a_token_are_dropped() {
        let token = token();
        for form in ["@", "\"@\"", "“@”", "`@`", "Here it is: @. Bye", "$ dmux peer invite\n@\ngive this token to"]
        {
            assert_eq!(extract(PEER_PREFIX, &form.replace('@', &token)).unwrap(), token, "{form}");
        }
    }

    #[test]
    fn a_mail_may_break_a_token_anywhere() {
        let token = token();
        for position in 0..token.len() {
            let (head, tail) = token.split_at(position);
            let mail = format!("> > {head}\r\n> > {tail}\r\n> Thanks");
            assert_eq!(extract(PEER_PREFIX, &mail).unwrap(), token, "{mail}");
        }
    }

    #[test]
    fn a_quoted_token_that_is_cut_off_is_refused_for_that_reason() {
        let mut token = token();
        token.pop();
        let extracted = extract(PEER_PREFIX, &format!("use \"{token}\" today")).unwrap();
        assert!(Token::parse(&extracted).unwrap_err().text.contains("cut off"));
    }

    #[test]
    fn two_tokens_are_refused() {
        assert_eq!(extract(PEER_PREFIX, &format!("{0}\n{0}", token())), Err(SeveralTokens));
    }
}
