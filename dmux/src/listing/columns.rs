//! A table of texts, independent of its presentation.

use crate::api_client::table;

/// A table whose last columns are shown only in wide format.
#[derive(Debug)]
pub struct Columns {
    pub header: Vec<&'static str>,
    /// Number of columns in the narrow format.
    pub narrow: usize,
    pub rows: Vec<Row>,
}

/// A row of a table.
#[derive(Debug)]
pub struct Row {
    /// Position of the row's object in the list.
    pub object: usize,
    pub cells: Vec<String>,
}

impl Columns {
    /// An empty table. `more` are the further columns of the wide format.
    pub fn new(header: &[&'static str], more: &[&'static str]) -> Self {
        Self { header: [header, more].concat(), narrow: header.len(), rows: Vec::new() }
    }

    /// Adds a row for the next object.
    pub fn row(&mut self, cells: impl IntoIterator<Item = String>) {
        let object = self.rows.last().map_or(0, |last| last.object + 1);
        self.rows.push(Row { object, cells: cells.into_iter().collect() });
    }

    /// Adds another row for the last object.
    pub fn further_row(&mut self, cells: impl IntoIterator<Item = String>) {
        let object = self.rows.last().map_or(0, |last| last.object);
        self.rows.push(Row { object, cells: cells.into_iter().collect() });
    }

    /// Number of columns in a format.
    pub fn width(&self, wide: bool) -> usize {
        if wide { self.header.len() } else { self.narrow }
    }

    /// The table for a terminal.
    pub fn text(self, wide: bool) -> String {
        let width = self.width(wide);
        let mut table = table(&self.header[..width]);
        for row in self.rows {
            table.add_row(row.cells.into_iter().take(width));
        }
        table.to_string()
    }
}
