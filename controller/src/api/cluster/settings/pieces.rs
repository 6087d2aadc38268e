//! Divides a file of settings into pieces with one object each, for `wanted.rs`. Pure.
//!
//! The TOML parser takes about forty times the size of its input, and reads all of it before it reports an error, so it
//! gets one object at a time. Each piece is a TOML document of its own. TOML has two notations for a list of objects:
//!
//! ```text
//!   the file                   its pieces
//!   groups = [ {a}, {b} ]      groups = [ {a},]     an element is closed by a bracket,
//!                              groups = [ {b} ]     and the start of its array is repeated
//!   [[metanets]] …             [[metanets]] …       a table lasts until the next header
//!   [[metanets]] …             [[metanets]] …
//! ```

use std::borrow::Cow;
use std::iter::Peekable;

use toml_parser::Source;
use toml_parser::lexer::{Lexer, TokenKind};

/// Maximum number of TOML tokens of one object. It is enough for the largest one: a network with full lists of allowed
/// and denied MAC addresses, and a comment on each line.
pub(super) const MAX_TOKENS: usize = 1 << 16;

/// A TOML document with a part of a file.
#[derive(Debug)]
pub(super) struct Piece<'a> {
    pub text: Cow<'a, str>,
    /// The difference between positions in the file and in `text`.
    pub offset: usize,
    /// The object exceeds [`MAX_TOKENS`], and `text` is its beginning.
    pub is_cut: bool,
}

/// A piece for each `[[table]]`. Before the first table, one for each line, and for each element of an array.
pub(super) fn pieces(file: &str) -> impl Iterator<Item = Piece<'_>> {
    Pieces { file, tokens: Source::new(file).lex().peekable(), is_in_table: false, open_array: None }
}

/// The lexer and its place in the file:
///
/// | `is_in_table` | `open_array` | place | the piece ends |
/// | --- | --- | --- | --- |
/// | false | `None` | before the first header | at the end of the line |
/// | false | `Some` | in a top-level array | at the comma after an element, or at the end of its last line |
/// | true | `None` | in a table | before the next object's header |
struct Pieces<'a> {
    file: &'a str,
    tokens: Peekable<Lexer<'a>>,
    /// A header has been read. All later keys belong to tables.
    is_in_table: bool,
    /// The start of the top-level array that is being read, as in `groups = [`.
    open_array: Option<&'a str>,
}

impl<'a> Iterator for Pieces<'a> {
    type Item = Piece<'a>;

    fn next(&mut self) -> Option<Piece<'a>> {
        let file = self.file;
        let start = self.tokens.peek()?.span().start();
        // A piece that begins inside an array repeats the array's start, so that it is valid TOML.
        let repeated = self.open_array.unwrap_or_default();
        let offset = start - repeated.len();

        let mut open_brackets: usize = if self.open_array.is_some() { 1 } else { 0 };
        let mut is_line_start = self.open_array.is_none();
        let mut count = 0;
        while count < MAX_TOKENS
            && let Some(&token) = self.tokens.peek()
        {
            let is_header = is_line_start && token.kind() == TokenKind::LeftSquareBracket;
            let begins_next_object = is_header && count > 0 && !continues_entry(&file[token.span().start()..]);
            if begins_next_object {
                break;
            }

            self.tokens.next();
            count += 1;
            if is_header {
                self.is_in_table = true;
            }
            if token.kind() != TokenKind::Whitespace {
                is_line_start = false;
            }

            let is_top_level = open_brackets == 0 && !self.is_in_table;
            let read_so_far = start..token.span().end();
            match token.kind() {
                TokenKind::LeftSquareBracket if is_top_level => {
                    self.open_array = Some(&file[read_so_far]);
                    open_brackets = 1;
                }
                TokenKind::LeftSquareBracket | TokenKind::LeftCurlyBracket => open_brackets += 1,
                TokenKind::RightSquareBracket | TokenKind::RightCurlyBracket => {
                    open_brackets = open_brackets.saturating_sub(1);
                    if open_brackets == 0 {
                        self.open_array = None;
                    }
                }
                // The end of an element of the top-level array.
                TokenKind::Comma if open_brackets == 1 && self.open_array.is_some() => {
                    let text = format!("{repeated}{}]", &file[read_so_far]).into();
                    return Some(Piece { text, offset, is_cut: false });
                }
                TokenKind::Newline if is_top_level => break,
                // A bracket at the start of a line is no header while a value goes on.
                TokenKind::Newline => is_line_start = open_brackets == 0,
                _ => {}
            }
        }

        let end = self.tokens.peek().map_or(file.len(), |next| next.span().start());
        let own = &file[start..end];
        let text = if repeated.is_empty() { own.into() } else { [repeated, own].concat().into() };
        Some(Piece { text, offset, is_cut: count == MAX_TOKENS })
    }
}

/// Whether a text begins with a header such as `[entries.match]`, which continues the entry before it.
fn continues_entry(text: &str) -> bool {
    text.starts_with("[entries.") || text.starts_with("[meters.")
}
