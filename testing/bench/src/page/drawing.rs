//! The summary as bars on a logarithmic scale: wins to the right, losses to the left.

use super::verdict;

const LABEL_WIDTH: f64 = 400.0;
const VERDICT_WIDTH: f64 = 95.0;
/// Length of a bar for each factor of two.
const DOUBLING: f64 = 50.0;
const ROW_HEIGHT: usize = 24;

/// SVG with a bar for each label and ratio.
pub(super) fn bars(rows: &[(String, f64)]) -> String {
    let lengths = rows.iter().map(|(_, ratio)| ratio.log2() * DOUBLING);
    let axis = LABEL_WIDTH - lengths.clone().fold(0.0, f64::min);
    let width = axis + lengths.clone().fold(0.0, f64::max) + VERDICT_WIDTH;
    let height = ROW_HEIGHT * (rows.len() + 1) + 10;
    let mut svg = format!(
        "<svg xmlns='http://www.w3.org/2000/svg' width='{width:.0}' height='{height}' font-family='sans-serif' \
         font-size='12'>\n<rect width='100%' height='100%' fill='white'/>\n\
         <text x='8' y='17' font-weight='bold'>dmux compared with other software; logarithmic scale</text>\n"
    );
    for (n, ((label, ratio), length)) in (1..).zip(rows.iter().zip(lengths)) {
        let top = n * ROW_HEIGHT + 6;
        let baseline = top + 12;
        let colour = if length < 0.0 { "#d9622b" } else { "#1f6fb2" };
        svg += &format!(
            "<text x='8' y='{baseline}'>{label}</text>\
             <rect x='{:.1}' y='{top}' width='{:.1}' height='16' fill='{colour}'/>\
             <text x='{:.1}' y='{baseline}'>{}</text>\n",
            axis + length.min(0.0),
            length.abs(),
            axis + length.max(0.0) + 6.0,
            verdict(*ratio),
        );
    }
    svg + &format!("<path d='M{axis:.1} {ROW_HEIGHT}V{height}' stroke='black'/>\n</svg>\n")
}
