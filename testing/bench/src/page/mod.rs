//! Fills the tables of docs/benchmarks.md and of the README with the results of one run.
//!
//! A page marks a generated part by `<!-- NAME -->` and `<!-- end -->`. `tables.txt` has the rows of each name,
//! except for the grids of the sections leases and hardships.

mod drawing;

use std::path::Path;

use anyhow::{Context, Result};
use serde::{Deserialize, Serialize};

use crate::table::{Cell, NOT_MEASURED, Row, Section, escape, number};
use crate::{hardships, leases};

const TABLES: &str = include_str!("tables.txt");
const SUMMARY: &str = "summary";
const END: &str = "<!-- end -->";
const PAGE: &str = "docs/benchmarks.md";
/// The tables of [`Chapter::Failover`] in `tables.txt`.
const FAILOVER_TABLES: [&str; 3] = ["failover", "members", "routes"];

/// A part of the page that states its own conditions, because it can be measured again alone.
#[derive(Debug, Clone, Copy)]
pub enum Chapter {
    Leases,
    Failover,
}

/// The results of a run.
#[derive(Serialize, Deserialize)]
pub struct Run {
    /// Machine, commit and duration.
    pub conditions: Vec<String>,
    pub sections: Vec<Section>,
}

/// A row of a page.
struct Line {
    table: &'static str,
    section: &'static str,
    /// The start of its name in the section.
    what: &'static str,
    label: &'static str,
    /// Empty without a peer.
    peer: &'static str,
}

fn lines() -> Vec<Line> {
    let mut table = "";
    let mut section = "";
    let mut lines = Vec::new();
    for line in TABLES.lines().skip_while(|line| !line.starts_with('#')).filter(|line| !line.is_empty()) {
        if let Some(name) = line.strip_prefix("# ") {
            table = name;
        } else if let Some(row) = line.strip_prefix("  ") {
            let mut parts = row.split(" | ");
            let what = parts.next().unwrap_or_default();
            let label = parts.next().unwrap_or(what);
            lines.push(Line { table, section, what, label, peer: parts.next().unwrap_or_default() });
        } else {
            section = line;
        }
    }
    lines
}

/// "2 × better" or "2 × worse", so that a loss looks as large as a win.
fn verdict(ratio: f64) -> String {
    let factor = ratio.max(ratio.recip());
    let word = if ratio < 1.0 { "worse" } else { "better" };
    match factor {
        ..1.05 => "equal".to_owned(),
        ..10.0 => format!("{factor:.1} × {word}"),
        _ => format!("{} × {word}", number(factor.round())),
    }
}

impl Run {
    fn row(&self, line: &Line) -> Option<&Row> {
        let section = self.sections.iter().find(|section| section.title == line.section)?;
        section.rows.iter().find(|row| row.what.starts_with(line.what))
    }

    /// 1 if the ranges of both sides overlap, because the run then shows no difference.
    fn ratio(&self, line: &Line) -> Option<f64> {
        let row = self.row(line)?;
        match (&row.ours, &row.peer) {
            (Cell::Samples(ours), Cell::Samples(theirs))
                if ours.first() <= theirs.last() && theirs.first() <= ours.last() =>
            {
                Some(1.0)
            }
            _ => row.ratio().filter(|ratio| *ratio > 0.0),
        }
    }

    fn table(&self, lines: &[Line]) -> String {
        let has_peers = lines.iter().any(|line| !line.peer.is_empty());
        let mut text = match has_peers {
            true => "| measured | dmux | compared with | dmux is |\n| --- | ---: | ---: | ---: |\n".to_owned(),
            false => "| measured | dmux |\n| --- | ---: |\n".to_owned(),
        };
        for line in lines {
            let row = self.row(line);
            // The terminal has the reason for a missing figure.
            let figure = |cell: fn(&Row) -> &Cell| match row.map(cell) {
                Some(cell @ Cell::Samples(_)) => grouped_by_commas(&cell.text()),
                _ => NOT_MEASURED.to_owned(),
            };
            let unit = row.filter(|row| !row.unit.is_empty()).map(|row| format!(", {}", row.unit)).unwrap_or_default();
            text += &format!("| {}{} | {} |", line.label, escape(&unit), figure(|row| &row.ours));
            if has_peers {
                let verdict = self.ratio(line).map(verdict).unwrap_or_default();
                text += &format!(" {}: {} | {verdict} |", line.peer, figure(|row| &row.peer));
            }
            text += "\n";
        }
        text
    }

    fn fill(&self, page: &str) -> Result<String> {
        let mut peers: Vec<_> = self.sections.iter().map(|section| section.peer.as_str()).collect();
        peers.retain(|peer| peer.contains('.'));
        peers.sort_unstable();
        peers.dedup();
        let run = format!("This run: {}.\nVersions: {}.\n", self.conditions.join(",\n"), peers.join(";\n"));
        let mut page = replace_part(page, "run", &run)?;
        for table in lines().chunk_by(|a, b| a.table == b.table) {
            page = replace_part(&page, table[0].table, &self.table(table))?;
        }
        self.fill_failover(&self.fill_leases(&page)?)
    }

    /// Empty if the run lacks the section.
    fn rows_of(&self, title: &str) -> &[Row] {
        let section = self.sections.iter().find(|section| section.title == title);
        section.map(|section| section.rows.as_slice()).unwrap_or_default()
    }

    fn conditions_of_chapter(&self) -> String {
        format!("The run of these tables: {}.\n", self.conditions.join(",\n"))
    }

    fn fill_leases(&self, page: &str) -> Result<String> {
        let mut page = replace_part(page, "leases-run", &self.conditions_of_chapter())?;
        for (name, table) in leases::tables(self.rows_of(leases::TITLE)) {
            page = replace_part(&page, name, &table)?;
        }
        Ok(page)
    }

    fn fill_failover(&self, page: &str) -> Result<String> {
        let mut page = replace_part(page, "failover-run", &self.conditions_of_chapter())?;
        for name in FAILOVER_TABLES {
            let lines: Vec<_> = lines().into_iter().filter(|line| line.table == name).collect();
            page = replace_part(&page, name, &self.table(&lines))?;
        }
        replace_part(&page, "hardships", &hardships::table(self.rows_of(hardships::TITLE)))
    }

    /// Writes only the tables of one chapter.
    pub fn publish_chapter(&self, root: &Path, chapter: Chapter) -> Result<()> {
        let file = root.join(PAGE);
        let page = std::fs::read_to_string(&file).with_context(|| format!("{PAGE} cannot be read"))?;
        let page = match chapter {
            Chapter::Leases => self.fill_leases(&page)?,
            Chapter::Failover => self.fill_failover(&page)?,
        };
        std::fs::write(&file, page).with_context(|| format!("{PAGE} cannot be written"))
    }

    /// Writes the page, its drawing, and the README's rows.
    pub fn publish(&self, root: &Path) -> Result<()> {
        let read = |file| std::fs::read_to_string(root.join(file)).with_context(|| format!("{file} cannot be read"));
        let page = self.fill(&read(PAGE)?)?;
        let readme = repeat_rows(&read("README.md")?, &page)?;
        let summary = lines().into_iter().filter(|line| line.table == SUMMARY);
        let bars = summary.filter_map(|line| Some((format!("{} ({})", line.label, line.peer), self.ratio(&line)?)));
        let drawing = drawing::bars(&bars.collect::<Vec<_>>());
        for (file, text) in [(PAGE, page), ("docs/benchmarks.svg", drawing), ("README.md", readme)] {
            std::fs::write(root.join(file), text).with_context(|| format!("{file} cannot be written"))?;
        }
        Ok(())
    }
}

/// Thousands as the manual writes them.
fn grouped_by_commas(figures: &str) -> String {
    figures.replace(' ', ",").replace(",(", " (")
}

/// The place of a generated part.
fn part(page: &str, name: &str) -> Result<std::ops::Range<usize>> {
    let mark = format!("<!-- {name} -->\n");
    let start = page.find(&mark).with_context(|| format!("the page lacks the line {}", mark.trim()))? + mark.len();
    let length = page[start..].find(END).with_context(|| format!("the page lacks {END} after {}", mark.trim()))?;
    Ok(start..start + length)
}

fn replace_part(page: &str, name: &str, text: &str) -> Result<String> {
    let part = part(page, name)?;
    Ok([&page[..part.start], text, &page[part.end..]].concat())
}

/// Replaces each row of the README's table by the summary's row with the same label.
fn repeat_rows(readme: &str, page: &str) -> Result<String> {
    let summary = &page[part(page, SUMMARY)?];
    let old = &readme[part(readme, SUMMARY)?];
    let lines = lines();
    let is_repeated = |row: &&str| lines.iter().any(|line| row.contains(line.label) && old.contains(line.label));
    let rows = summary.split_inclusive('\n');
    replace_part(readme, SUMMARY, &rows.clone().take(2).chain(rows.filter(is_repeated)).collect::<String>())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::table::Better;

    fn read(file: &str) -> String {
        std::fs::read_to_string(crate::root().join(file)).unwrap()
    }

    #[test]
    fn the_readme_has_the_figures_of_the_page() {
        let readme = read("README.md");
        assert_eq!(repeat_rows(&readme, &read("docs/benchmarks.md")).unwrap(), readme);
        assert!(readme[part(&readme, SUMMARY).unwrap()].lines().count() > 5);
    }

    #[test]
    fn the_page_has_each_row_once_and_measured() {
        let page = read("docs/benchmarks.md");
        assert!(!page.contains("not measured"), "install all peers, and run `make bench` as root");
        for line in lines() {
            assert!(page[part(&page, line.table).unwrap()].contains(line.label), "{}", line.label);
            assert_eq!(
                lines().iter().filter(|other| (other.section, other.what) == (line.section, line.what)).count(),
                1
            );
        }
    }

    #[test]
    fn overlapping_ranges_are_equal() {
        let line = lines().remove(0);
        for (theirs, expected) in [([3.0, 9.0], "equal"), ([0.1, 1.0], "equal"), ([3.5, 4.5], "2.0 × worse")] {
            let mut section = Section::new(line.section, "");
            let ours = Row::alone(line.what, "1/s", Better::Higher, Cell::samples(vec![1.0, 3.0]));
            section.rows.push(Row { peer: Cell::samples(theirs.into()), ..ours });
            assert_eq!(
                verdict(Run { conditions: Vec::new(), sections: vec![section] }.ratio(&line).unwrap()),
                expected
            );
        }
    }

    #[test]
    fn a_run_leaves_no_figure_of_an_earlier_one() {
        let line = lines().remove(0);
        let mut section = Section::new(line.section, "");
        let ours = Row::alone(line.what, "1/s", Better::Higher, Cell::samples(vec![3000.0, 1000.0, 2000.0]));
        section.rows.push(Row { peer: Cell::samples(vec![5000.0]), ..ours });
        let page = Run { conditions: Vec::new(), sections: vec![section] }.fill(&read("docs/benchmarks.md")).unwrap();
        assert!(page.contains(", 1/s | 2,000 (1,000–3,000) | BMv2: 5,000 | 2.5 × worse |"), "{page}");
        let missing = |text: &str| text.lines().filter(|line| line.contains(NOT_MEASURED)).count();
        let of_leases: usize = leases::tables(&[]).iter().map(|(_, table)| missing(table)).sum();
        assert_eq!(missing(&page), lines().len() - 1 + of_leases + missing(&hardships::table(&[])));
    }

    #[test]
    fn a_run_of_leases_alone_keeps_the_other_tables() {
        let before = read(PAGE);
        let run = Run { conditions: vec!["date today".to_owned()], sections: Vec::new() };
        let after = run.fill_leases(&before).unwrap();

        assert!(after[part(&after, "leases-run").unwrap()].contains("date today"));
        for name in lines().iter().map(|line| line.table).chain(["run"]) {
            assert_eq!(after[part(&after, name).unwrap()], before[part(&before, name).unwrap()]);
        }
    }
}
