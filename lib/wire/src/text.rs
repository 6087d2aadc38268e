//! Decodes text files as editors of any system save them: UTF-8 with or without a byte-order mark, or UTF-16, with any
//! line endings. Use it for every file that users write.

use std::borrow::Cow;
use std::io::{self, Read};

use thiserror::Error;

/// The reason why a file is not readable as text.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
pub enum TextError {
    /// A legacy code page, or a binary file.
    #[error("line {line} is not in UTF-8; save the file as UTF-8")]
    NotUtf8 {
        /// The first invalid line, counted from 1.
        line: usize,
    },
    /// An invalid or incomplete UTF-16 character.
    #[error("it is in UTF-16, and damaged; save it again as UTF-8")]
    DamagedUtf16,
    /// Control characters that text files do not have.
    #[error("it is not text; is it the right file?")]
    NoText,
}

impl From<TextError> for io::Error {
    fn from(error: TextError) -> Self {
        Self::new(io::ErrorKind::InvalidData, error)
    }
}

/// Decodes a text file. Removes the byte-order mark and converts line endings to `\n`.
///
/// # Errors
/// The file is neither UTF-8 nor UTF-16. Code pages are never guessed, because the same bytes are different letters in
/// each.
pub fn decode(bytes: Vec<u8>) -> Result<String, TextError> {
    let text = match bytes.as_slice() {
        [0xff, 0xfe, units @ ..] => utf16(units, u16::from_le_bytes)?,
        [0xfe, 0xff, units @ ..] => utf16(units, u16::from_be_bytes)?,
        // Text has no NUL characters, so the zero is the upper byte of a Latin letter in UTF-16.
        [first, 0, ..] if *first != 0 => utf16(&bytes, u16::from_le_bytes)?,
        [0, second, ..] if *second != 0 => utf16(&bytes, u16::from_be_bytes)?,
        [0xef, 0xbb, 0xbf, text @ ..] => utf8(text.to_vec())?,
        _ => utf8(bytes)?,
    };
    if text.contains('\0') {
        return Err(TextError::NoText);
    }
    Ok(if text.contains('\r') { text.replace("\r\n", "\n").replace('\r', "\n") } else { text })
}

/// Reads at most `limit` bytes, and fails if there are more. Devices and pipes have no size that could be checked before.
#[doc(hidden)]
pub fn read_bytes(file: impl Read, limit: u64) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    file.take(limit.saturating_add(1)).read_to_end(&mut bytes)?;
    if bytes.len() as u64 > limit {
        return Err(io::Error::new(
            io::ErrorKind::FileTooLarge,
            format!("it has more than {limit} bytes; is it the right file?"),
        ));
    }
    Ok(bytes)
}

/// Reads and decodes a text file of at most `limit` bytes.
#[doc(hidden)]
pub fn read(file: impl Read, limit: u64) -> io::Result<String> {
    /// The first byte of certificates and keys in DER.
    const SEQUENCE: u8 = 0x30;
    let bytes = read_bytes(file, limit)?;
    let is_der = bytes.first() == Some(&SEQUENCE);
    decode(bytes).map_err(|error| match is_der {
        true => io::Error::new(
            io::ErrorKind::InvalidData,
            "it is in DER; convert it to PEM with `openssl x509 -inform der` or `openssl pkey -inform der`",
        ),
        false => error.into(),
    })
}

/// The message about a key in PEM that has a passphrase; `None` for other texts.
#[doc(hidden)]
pub fn passphrase_fault(pem: &str) -> Option<&'static str> {
    let has_passphrase = pem.contains("BEGIN ENCRYPTED PRIVATE KEY") || pem.contains("Proc-Type: 4,ENCRYPTED");
    has_passphrase.then_some("the key has a passphrase, for which dmux does not ask; remove it with `openssl pkey`")
}

/// Whether a terminal shows the character, in place of obeying it.
#[doc(hidden)]
pub fn is_printable(c: char) -> bool {
    let changes_direction = matches!(c, '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}');
    !c.is_control() && !changes_direction
}

/// The text with escapes such as `\n` in place of the characters that are neither printable nor `kept`.
#[doc(hidden)]
pub fn escaped<'a>(text: &'a str, kept: &[char]) -> Cow<'a, str> {
    let stays = |c: char| is_printable(c) || kept.contains(&c);
    if text.chars().all(stays) {
        return text.into();
    }
    text.chars().map(|c| if stays(c) { c.to_string() } else { c.escape_default().to_string() }).collect()
}

fn utf8(bytes: Vec<u8>) -> Result<String, TextError> {
    String::from_utf8(bytes).map_err(|error| {
        let good = &error.as_bytes()[..error.utf8_error().valid_up_to()];
        TextError::NotUtf8 { line: 1 + good.iter().filter(|&&byte| byte == b'\n').count() }
    })
}

fn utf16(bytes: &[u8], unit: fn([u8; 2]) -> u16) -> Result<String, TextError> {
    let (pairs, rest) = bytes.as_chunks();
    let text: Result<String, _> = char::decode_utf16(pairs.iter().map(|&pair| unit(pair))).collect();
    text.ok().filter(|_| rest.is_empty()).ok_or(TextError::DamagedUtf16)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const TEXT: &str = "name = \"Zürich\"\nport = 1\n";

    #[test]
    fn an_endless_file_is_refused() {
        assert_eq!(read(io::repeat(b'a'), 1000).unwrap_err().kind(), io::ErrorKind::FileTooLarge);
        assert_eq!(read(TEXT.as_bytes(), TEXT.len() as u64).unwrap(), TEXT);
    }

    #[test]
    fn escaped_text_cannot_move_the_cursor() {
        assert_eq!(escaped("ü\x1b[2K\n\u{9b}\u{202e}\t", &['\t']), "ü\\u{1b}[2K\\n\\u{9b}\\u{202e}\t");
    }

    fn in_utf16(text: &str, bytes: fn(u16) -> [u8; 2]) -> Vec<u8> {
        text.encode_utf16().flat_map(bytes).collect()
    }

    #[test]
    fn all_encodings_decode_to_the_same_text() {
        let marked = format!("\u{feff}{TEXT}");
        for saved in [
            TEXT.into(),
            marked.clone().into_bytes(),
            TEXT.replace('\n', "\r\n").into_bytes(),
            TEXT.replace('\n', "\r").into_bytes(),
            in_utf16(&marked, u16::to_le_bytes),
            in_utf16(&marked, u16::to_be_bytes),
            in_utf16(TEXT, u16::to_le_bytes),
            in_utf16(&TEXT.replace('\n', "\r\n"), u16::to_be_bytes),
        ] {
            assert_eq!(decode(saved.clone()).as_deref(), Ok(TEXT), "{saved:02x?}");
        }
        assert_eq!(decode(Vec::new()).as_deref(), Ok(""));
    }

    #[test]
    fn undecodable_files_have_specific_errors() {
        // Windows-1252.
        assert_eq!(decode(b"a = 1\nname = \"Z\xfcrich\"\n".to_vec()), Err(TextError::NotUtf8 { line: 2 }));
        let cut = in_utf16(&format!("\u{feff}{TEXT}"), u16::to_le_bytes);
        assert_eq!(decode(cut[..cut.len() - 1].to_vec()), Err(TextError::DamagedUtf16));
        assert_eq!(decode(b"\x7fELF\x02\x01\x01\0\0\0".to_vec()), Err(TextError::NoText));
    }

    proptest! {
        #[test]
        fn utf8_is_read_as_it_is(text in "[^\0\r\u{feff}]*") {
            prop_assert_eq!(decode(text.clone().into_bytes()), Ok(text));
        }

        #[test]
        fn no_bytes_panic(bytes: Vec<u8>) {
            let _ = decode(bytes);
        }
    }
}
