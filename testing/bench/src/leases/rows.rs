//! The section's rows: each compares a figure of a metalink with that of a queueing discipline in the same case.

use anyhow::Result;

use super::plan::{Case, Limiter, Load, Qdisc, Trial};
use super::tcp::Transfer;
use crate::table::{Better, Cell, Row};

/// The result of a trial.
#[derive(Debug)]
pub enum Outcome {
    Tcp(Transfer),
    Video { lost_percent: f64 },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Figure {
    Goodput,
    AddedDelay,
    /// Of the pings beside a stream, or of a video's datagrams.
    Loss,
}

impl Figure {
    fn of(load: Load) -> &'static [Self] {
        match load {
            Load::Tcp(_) => &[Self::Goodput, Self::AddedDelay, Self::Loss],
            Load::Video => &[Self::Loss],
        }
    }

    /// The name of this figure's row in the section.
    pub fn row_name(self, case: Case, peer: Qdisc) -> String {
        let name = match (self, case.load) {
            (Self::Goodput, _) => "goodput",
            (Self::AddedDelay, _) => "added delay of pings, p95",
            (Self::Loss, Load::Tcp(_)) => "lost pings",
            (Self::Loss, Load::Video) => "lost datagrams",
        };
        format!("{case}, beside {peer}: {name}")
    }

    fn cell(self, outcome: &Result<Outcome>) -> Cell {
        let value = match (outcome, self) {
            (Err(error), _) => return Cell::Absent(format!("{error:#}")),
            (Ok(Outcome::Tcp(transfer)), Self::Goodput) => transfer.goodput,
            (Ok(Outcome::Tcp(transfer)), Self::AddedDelay) => transfer.added_delay,
            (Ok(Outcome::Tcp(transfer)), Self::Loss) => transfer.lost_pings,
            (Ok(Outcome::Video { lost_percent }), _) => *lost_percent,
        };
        Cell::samples(vec![value])
    }

    fn row(self, what: String, ours: &Result<Outcome>, theirs: &Result<Outcome>) -> Row {
        let (unit, better) = match self {
            Self::Goodput => ("Mbit/s", Better::Higher),
            Self::AddedDelay => ("ms", Better::Lower),
            Self::Loss => ("%", Better::Lower),
        };
        Row { peer: self.cell(theirs), ..Row::alone(what, unit, better, self.cell(ours)) }
    }
}

/// The rows of all trials.
pub fn rows(outcomes: &[(Trial, Result<Outcome>)]) -> Vec<Row> {
    let mut rows = Vec::new();
    for (trial, theirs) in outcomes {
        let Limiter::Qdisc(peer) = trial.limiter else { continue };
        let metalink = Trial { limiter: Limiter::Metalink, ..*trial };
        let Some((_, ours)) = outcomes.iter().find(|(other, _)| *other == metalink) else { continue };

        for figure in Figure::of(trial.case.load) {
            rows.push(figure.row(figure.row_name(trial.case, peer), ours, theirs));
        }
    }
    rows
}
