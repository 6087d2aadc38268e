//! Round trips between gateways, and network coordinates.

use dmux_api::collect_stream;
use dmux_api::v1::{Coordinate, GetRequest, Latencies, Latency};

use super::{Columns, Listing, age};
use crate::api_client::{ApiArgs, micros, status_error};

/// Reads the round trips, measured ones first. With `max_pairs`, reading ends after the part that reaches this number.
pub(super) async fn read(api: &ApiArgs, request: GetRequest, max_pairs: Option<usize>) -> anyhow::Result<Listing> {
    let mut client = api.connect().await?;
    let mut older = client.clone();
    let (all, is_cut) = match (client.stream_latencies(request).await, max_pairs) {
        (Ok(parts), Some(max_pairs)) => first_parts(parts.into_inner(), max_pairs).await.map_err(status_error)?,
        (parts, _) => (
            collect_stream(std::future::ready(parts), older.get_latencies(request)).await.map_err(status_error)?,
            false,
        ),
    };
    let warning = match all.left_out {
        _ if is_cut => Some(format!("only the first {} pairs are listed; select a gateway", all.latencies.len())),
        0 => None,
        // Controllers without streamed answers leave pairs out.
        left_out => Some(format!("and {left_out} more; show those of one gateway with --gateway")),
    };
    Ok(listing(all).warn(warning))
}

/// The first pairs of a stream, and whether it has more.
async fn first_parts(mut parts: tonic::Streaming<Latencies>, max_pairs: usize) -> tonic::Result<(Latencies, bool)> {
    let mut all = Latencies::default();
    while let Some(part) = parts.message().await? {
        if all.latencies.len() >= max_pairs {
            return Ok((all, true));
        }
        all.latencies.extend(part.latencies);
        all.coordinates.extend(part.coordinates);
    }
    Ok((all, false))
}

fn listing(all: Latencies) -> Listing {
    Listing { coordinates: all.coordinates, ..Listing::new(all.latencies, latencies) }
}

fn latencies(list: &[Latency]) -> Columns {
    let or = |text: Option<String>| text.unwrap_or_else(|| "-".into());
    let mut t = Columns::new(&["FROM", "TO", "RTT", "SOURCE", "LOSS", "AGE"], &["RECKONED", "ERROR", "MEASURED"]);
    for l in list {
        let measured = (l.measured_at_ms > 0).then_some(l.measured_at_ms);
        t.row([
            l.from.to_string(),
            l.to.to_string(),
            micros(l.rtt_us),
            l.source.clone(),
            or(measured.map(|_| percent(l.loss_permille))),
            or(measured.map(age)),
            or(l.reckoned_us.map(micros)),
            or(l.error_permille.map(percent)),
            or(measured.map(dmux_wire::units::date)),
        ]);
    }
    t
}

fn percent(permille: u32) -> String {
    format!("{:.1} %", f64::from(permille) / 10.0)
}

pub(super) fn coordinates(list: &[Coordinate]) -> Columns {
    let mut t = Columns::new(&["GATEWAY", "POSITION/µs", "HEIGHT", "ERROR"], &["TRUSTED"]);
    for c in list {
        let position: Vec<_> = c.position_us.iter().map(i32::to_string).collect();
        t.row([
            c.gateway.to_string(),
            position.join(", "),
            micros(c.height_us),
            percent(c.error_permille),
            if c.trusted { "yes" } else { "no" }.into(),
        ]);
    }
    t
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn distances_have_a_source_and_wide_tables_its_inputs() {
        let measured = Latency { from: 1, to: 2, rtt_us: 11_500, source: "measured".into(), ..Latency::default() };
        let reckoned = Latency {
            from: 2,
            to: 3,
            rtt_us: 12_000,
            source: "reckoned".into(),
            reckoned_us: Some(12_000),
            error_permille: Some(123),
            ..Latency::default()
        };
        let coordinate = Coordinate {
            gateway: 3,
            position_us: vec![-20_000, 5],
            height_us: 1_000,
            error_permille: 9,
            trusted: true,
        };
        let all = Latencies { latencies: vec![measured, reckoned], coordinates: vec![coordinate], left_out: 0 };
        let line = |text: &str, word: &str| text.lines().find(|l| l.contains(word)).unwrap_or_default().to_owned();
        let [narrow, wide] = [false, true].map(|wide| listing(all.clone()).text(wide));
        assert!(line(&narrow, "reckoned").contains("12.0 ms"), "{narrow}");
        assert!(!narrow.contains("12.3 %") && !narrow.contains("-20000"), "{narrow}");
        assert!(line(&wide, "reckoned").contains("12.3 %"), "{wide}");
        assert!(line(&wide, "-20000").contains("-20000, 5") && line(&wide, "-20000").contains("0.9 %"), "{wide}");
    }
}
