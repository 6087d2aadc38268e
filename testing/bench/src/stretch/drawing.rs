//! Percentiles as box plots, in SVG.

use std::fmt::Write;

const PANEL: f64 = 450.0;
const HEIGHT: f64 = 320.0;
const MARGIN: f64 = 50.0;
/// The colour of each group's first bar, and of the others.
const COLOURS: [&str; 2] = ["#7f8c8d", "#1b6ca8"];

pub struct Bar {
    pub label: String,
    /// The 10th, 25th, 50th, 75th and 90th.
    pub percentiles: [f64; 5],
}

pub struct Panel {
    pub title: String,
    pub groups: Vec<(String, Vec<Bar>)>,
}

/// Panels with one scale.
pub struct Figure {
    pub unit: &'static str,
    /// The scale's lowest value, and the distance of its ticks.
    pub from: f64,
    pub step: f64,
    pub panels: Vec<Panel>,
}

fn text(x: f64, y: f64, anchor: &str, content: &str) -> String {
    format!("<text x=\"{x:.1}\" y=\"{y:.1}\" text-anchor=\"{anchor}\">{content}</text>\n")
}

impl Figure {
    pub fn svg(&self) -> String {
        let bars = self.panels.iter().flat_map(|panel| &panel.groups).flat_map(|(_, bars)| bars);
        let highest = bars.map(|bar| bar.percentiles[4]).fold(self.from + self.step, f64::max);
        let ticks = ((highest - self.from) / self.step).ceil();
        let y = |value: f64| HEIGHT - MARGIN - (value - self.from) / (ticks * self.step) * (HEIGHT - 2.0 * MARGIN);
        let width = MARGIN + PANEL * self.panels.len() as f64;
        let mut out = format!(
            "<svg xmlns=\"http://www.w3.org/2000/svg\" viewBox=\"0 0 {width} {HEIGHT}\" font-family=\"sans-serif\" font-size=\"11\">\n\
             <rect width=\"{width}\" height=\"{HEIGHT}\" fill=\"white\"/>\n"
        );
        let legend = "percentiles 10, 25, 50, 75 and 90, by the number of gateways; own: the protocol's own anycast";
        out += &text(6.0, 14.0, "start", &format!("{}: {legend}", self.unit));
        for value in (0..=ticks as u32).map(|tick| self.from + f64::from(tick) * self.step) {
            let _ = writeln!(out, "<path d=\"M{MARGIN} {:.1}H{width}\" stroke=\"#ddd\"/>", y(value));
            out += &text(MARGIN - 6.0, y(value) + 4.0, "end", &value.to_string());
        }
        for (n, Panel { title, groups }) in self.panels.iter().enumerate() {
            let left = MARGIN + PANEL * n as f64;
            let group_width = (PANEL - 30.0) / groups.len() as f64;
            out += &text(left + (PANEL - 30.0) / 2.0, MARGIN - 12.0, "middle", title);
            for (n, (name, bars)) in groups.iter().enumerate() {
                let middle = left + group_width * (n as f64 + 0.5);
                out += &text(middle, HEIGHT - 14.0, "middle", name);
                for (n, Bar { label, percentiles }) in bars.iter().enumerate() {
                    let x =
                        middle + (n as f64 - (bars.len() - 1) as f64 / 2.0) * group_width / (bars.len() as f64 + 0.5);
                    let [lowest, low, median, high, top] = percentiles.map(y);
                    let _ = writeln!(
                        out,
                        "<g stroke=\"{}\" transform=\"translate({x:.1})\"><path d=\"M0 {lowest:.1}V{top:.1}m-3 0h6\"/>\
                         <path d=\"M-6 {low:.1}V{high:.1}h12V{low:.1}z\" fill=\"white\"/>\
                         <path d=\"M-6 {median:.1}h12\" stroke-width=\"3\"/></g>",
                        COLOURS[n.min(1)]
                    );
                    out += &text(x, HEIGHT - MARGIN + 16.0, "middle", label).replace("<text", "<text font-size=\"9\"");
                }
            }
        }
        out + "</svg>\n"
    }
}
