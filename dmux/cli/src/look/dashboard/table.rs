//! Sorting, filtering and paging of a list. Pure. The browser gets one page, however long the list is.

use std::sync::OnceLock;

use dmux_wire::Rate;
use dmux_wire::units::parse_time;
use serde::Deserialize;
use thiserror::Error;

use crate::listing::{Columns, Row};

/// Maximum number of rows of a page.
const MAX_ROWS: usize = 200;
/// Maximum number of matching rows that are sorted for each request. More use the stored order of all rows.
const MAX_SORTED_AGAIN: usize = 2_000;
/// Maximum number of words of a filter.
const MAX_WORDS: usize = 16;

/// Selects a page.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub struct Selection {
    /// Words that a row must contain. `COLUMN=VALUE` compares a whole cell.
    filter: String,
    /// Column that orders the rows. Empty: the controller's order.
    sort: String,
    descending: bool,
    /// As `dmux get -o wide`.
    wide: bool,
    offset: usize,
    limit: usize,
}

/// Reason why a selection is invalid.
#[derive(Debug, PartialEq, Eq, Error)]
pub enum SelectionError {
    #[error("there is no column {name:?}; there are {}", known.join(", "))]
    Column { name: String, known: Vec<String> },
    #[error("a filter has at most {MAX_WORDS} words")]
    Words,
}

/// The selected rows.
#[derive(Debug)]
pub struct Page<'a> {
    pub header: &'a [&'static str],
    pub rows: Vec<&'a Row>,
    /// Position of the first row among the matching ones. Less than requested if the list is shorter.
    pub offset: usize,
    /// Number of rows that match the filter.
    pub matched: usize,
}

/// A list with its search texts and orders.
pub struct Table {
    columns: Columns,
    /// For each row: its cells in lower case, and the length of those of the narrow format.
    texts: Vec<(String, usize)>,
    /// For each column: the rows in ascending order, computed at the first use.
    orders: Vec<OnceLock<Vec<usize>>>,
}

/// A word of a filter.
enum Term {
    Contains(String),
    Equals(usize, String),
}

impl Table {
    pub fn new(columns: Columns) -> Self {
        let text = |row: &Row| {
            let (narrow, more) = row.cells.split_at(columns.narrow.min(row.cells.len()));
            let narrow = narrow.join("\n").to_lowercase();
            let length = narrow.len();
            (narrow + "\n" + &more.join("\n").to_lowercase(), length)
        };
        let texts = columns.rows.iter().map(text).collect();
        Self { texts, orders: columns.header.iter().map(|_| OnceLock::new()).collect(), columns }
    }

    /// Number of rows.
    pub fn len(&self) -> usize {
        self.columns.rows.len()
    }

    pub fn page(&self, selection: &Selection) -> Result<Page<'_>, SelectionError> {
        let terms = self.terms(&selection.filter)?;
        // In the order of the rows in memory, which is several times faster than in the selected order.
        let matches: Vec<_> = (0..self.len()).map(|row| self.matches(row, &terms, selection.wide)).collect();
        let mut rows: Vec<_> = (0..self.len()).filter(|row| matches[*row]).collect();
        if !selection.sort.is_empty() {
            let column = self.column(&selection.sort)?;
            rows = if rows.len() <= MAX_SORTED_AGAIN {
                self.sorted(rows, column)
            } else {
                let order = self.orders[column].get_or_init(|| self.sorted((0..self.len()).collect(), column));
                order.iter().copied().filter(|row| matches[*row]).collect()
            };
        }
        if selection.descending {
            rows.reverse();
        }
        let limit = selection.limit.clamp(1, MAX_ROWS);
        let offset = selection.offset.min(rows.len().saturating_sub(1) / limit * limit);
        Ok(Page {
            header: &self.columns.header[..self.columns.width(selection.wide)],
            rows: rows.iter().skip(offset).take(limit).map(|row| &self.columns.rows[*row]).collect(),
            offset,
            matched: rows.len(),
        })
    }

    /// A column by its name in any case, with hyphens for spaces.
    fn column(&self, name: &str) -> Result<usize, SelectionError> {
        let normal = |name: &str| name.to_lowercase().replace(' ', "-");
        let known: Vec<_> = self.columns.header.iter().map(|name| normal(name)).collect();
        let position = known.iter().position(|known| *known == normal(name));
        position.ok_or_else(|| SelectionError::Column { name: name.to_owned(), known })
    }

    fn terms(&self, filter: &str) -> Result<Vec<Term>, SelectionError> {
        if filter.split_whitespace().count() > MAX_WORDS {
            return Err(SelectionError::Words);
        }
        // A word that does not begin with a column's name is text, because names may contain "=".
        let term =
            |word: &str| match word.split_once('=').and_then(|(name, value)| Some((self.column(name).ok()?, value))) {
                Some((_, "")) => None,
                Some((column, value)) => Some(Term::Equals(column, self.columns.as_shown(column, value))),
                None => Some(Term::Contains(word.to_lowercase())),
            };
        Ok(filter.split_whitespace().filter_map(term).collect())
    }

    fn matches(&self, row: usize, terms: &[Term], wide: bool) -> bool {
        let (text, narrow) = &self.texts[row];
        let shown = if wide { text } else { &text[..*narrow] };
        terms.iter().all(|term| match term {
            Term::Contains(word) => shown.contains(word),
            Term::Equals(column, value) => self.columns.rows[row].cells[*column].eq_ignore_ascii_case(value),
        })
    }

    fn sorted(&self, rows: Vec<usize>, column: usize) -> Vec<usize> {
        // One buffer for all keys, because an allocation for each row would take longer than the sorting.
        let mut keys = Vec::new();
        let mut ends = vec![0];
        for row in &rows {
            push_sort_key(&self.columns.rows[*row].cells[column], &mut keys);
            ends.push(keys.len());
        }
        let mut keyed: Vec<_> = ends.windows(2).map(|span| &keys[span[0]..span[1]]).zip(rows).collect();
        keyed.sort_by_key(|(key, _)| *key);
        keyed.into_iter().map(|(_, row)| row).collect()
    }
}

/// Appends bytes whose order is the natural one of the cells: numbers by value, also within addresses and names, and
/// rates, times and signed numbers by their amount.
fn push_sort_key(cell: &str, key: &mut Vec<u8>) {
    let amount = if cell.ends_with("bit/s") && !cell.starts_with(['+', '-']) {
        cell.parse::<Rate>().ok().map(|rate| rate.0 as f64)
    } else if cell.ends_with(['s', 'n', 'h', 'm'])
        && let Ok(time) = parse_time(cell.trim_start_matches("in "))
    {
        Some(time.as_secs_f64())
    } else {
        cell.split(' ').next().filter(|word| word.starts_with(['+', '-'])).and_then(|word| word.parse().ok())
    };
    if let Some(amount) = amount {
        // The bits of a float are ordered like its value, after the sign is flipped and negative numbers are inverted.
        let bits = f64::to_bits(amount);
        key.push(b'0');
        key.extend(if amount.is_sign_negative() { !bits } else { bits | 1 << 63 }.to_be_bytes());
        return;
    }
    // MAC addresses have a fixed width, and their hexadecimal digits are no numbers.
    if cell.len() == 17 && cell.bytes().skip(2).step_by(3).all(|byte| byte == b':') {
        key.extend(cell.bytes());
        return;
    }
    for run in cell.as_bytes().chunk_by(|a, b| a.is_ascii_digit() == b.is_ascii_digit()) {
        if run[0].is_ascii_digit() {
            let digits = &run[run.iter().take_while(|digit| **digit == b'0').count()..];
            key.extend([b'0', u8::try_from(digits.len()).unwrap_or(u8::MAX)]);
            key.extend(digits);
        } else {
            key.extend(run.iter().map(u8::to_ascii_lowercase));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn table(rows: &[[&str; 3]]) -> Table {
        let mut columns = Columns::new(&["NAME", "GATEWAY"], &["LAST ERROR"]);
        for row in rows {
            columns.row(row.map(String::from));
        }
        Table::new(columns)
    }

    fn names(table: &Table, selection: Selection) -> Vec<&str> {
        let page = table.page(&Selection { limit: MAX_ROWS, ..selection }).expect("a page");
        page.rows.iter().map(|row| row.cells[0].as_str()).collect()
    }

    #[test]
    fn cells_are_sorted_by_their_meaning() {
        for ordered in [
            &["-", "0", "9", "10", "100"][..],
            &["10.0.0.9:4000", "10.0.0.10:80", "10.0.0.10:4000", "192.0.2.1:1"],
            &["9.5 ms", "11.0 ms", "11.5 ms"],
            &["900 bit/s", "15 Mbit/s", "15000001 bit/s", "1 Gbit/s"],
            &["-10.0 s", "-1.5 s", "+0.0 s", "+2.0 s"],
            &["Berlin", "oslo", "r2", "R10"],
            &["02:00:00:00:00:09", "02:00:00:00:00:0a", "02:00:00:00:00:10"],
        ] {
            let reversed: Vec<_> = ordered.iter().rev().copied().collect();
            let table = table(&reversed.iter().map(|cell| [*cell, "", ""]).collect::<Vec<_>>());
            let sorted =
                |descending| names(&table, Selection { sort: "name".into(), descending, ..Selection::default() });
            assert_eq!((sorted(false), sorted(true)), (ordered.to_vec(), reversed));
        }
    }

    #[test]
    fn a_filter_has_words_and_whole_cells() {
        let table = table(&[["Köln", "1", "timeout"], ["a=b", "12", ""], ["İstanbul", "2", "wrong"]]);
        let found =
            |filter: &str, wide| names(&table, Selection { filter: filter.into(), wide, ..Selection::default() });
        assert_eq!(found("1", false), ["Köln", "a=b"]);
        assert_eq!(found("gateway=1", false), ["Köln"]);
        assert_eq!(found(" KÖLN  1", false), ["Köln"]);
        assert_eq!(found("a=b", false), ["a=b"]);
        assert_eq!(found("gateway=", false).len(), 3, "it is still being typed");
        assert_eq!(found("last-error=wrong", false), ["İstanbul"]);
        assert!(found("timeout", false).is_empty() && found("timeout", true) == ["Köln"]);
    }

    #[test]
    fn many_and_few_matching_rows_have_the_same_order() {
        let numbers: Vec<_> = (0..3 * MAX_SORTED_AGAIN).rev().map(|n| n.to_string()).collect();
        let gateway = |name: &str| if name.len() < 3 { "1" } else { "2" };
        let table = table(&numbers.iter().map(|name| [name, gateway(name), ""]).collect::<Vec<_>>());
        let first = |filter: &str| {
            names(&table, Selection { filter: filter.into(), sort: "name".into(), ..Selection::default() })[..2]
                .to_vec()
        };
        assert_eq!([first(""), first("gateway=1"), first("gateway=2")], [["0", "1"], ["0", "1"], ["100", "101"]]);
    }

    #[test]
    fn a_page_beyond_the_end_is_the_last_one() {
        let long = table(&[["r", "1", ""]; 1_001]);
        let page = long.page(&Selection { offset: usize::MAX, limit: usize::MAX, ..Selection::default() }).unwrap();
        assert_eq!((page.offset, page.rows.len(), page.matched), (1_000, 1, 1_001));
        assert_eq!(table(&[]).page(&Selection { offset: 50, ..Selection::default() }).unwrap().offset, 0);
    }

    #[test]
    fn invalid_selections_are_refused_with_a_reason() {
        let error = |selection| table(&[]).page(&selection).unwrap_err().to_string();
        assert!(error(Selection { sort: "age".into(), ..Selection::default() }).ends_with("name, gateway, last-error"));
        assert!(error(Selection { filter: "a ".repeat(17), ..Selection::default() }).contains("16 words"));
    }
}
