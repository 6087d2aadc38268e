//! The second experiment: a video and a TCP download, each on a metalink, while a flood fills the access link.

use std::time::Duration;

use dmux_wire::Rate;
use serde_json::json;

use super::download::Download;
use super::flows::{self, Flow};
use super::site::{NETS, Site};
use super::video::{Delivery, Video};
use crate::report::Report;

/// The least goodput of the download, in percent of its lease. Headers take 8 %.
const MIN_GOODPUT_PERCENT: f64 = 80.0;
const NO_NAMESPACE: &str = "a TCP download: not tried, because it needs a network namespace, which the lab makes with `ip` \
                            and `unshare`";

/// Runs the experiment, which blocks. Returns the longest time for which the flood's sender was late.
pub fn run(report: &mut Report, site: &Site, length: Duration) -> anyhow::Result<Duration> {
    let [video_lease, download_lease] = NETS.map(|net| net.rate(site.link));
    let [video_channel, download_channel] = &site.channels;
    let video_path = video_channel.open()?;
    let video = Video::new(video_lease, length);
    let mut download = None;
    if site.setup.has_namespace {
        download = Some(Download::connect(download_channel, download_channel.open()?)?);
    }

    let flood = Flow::flood(site.link, length);
    report.say(&format!("{} s of a video and a download, beside a flood of {}…", length.as_secs(), Rate(site.link)));
    let (delivery, goodput, flooded) = std::thread::scope(|scope| {
        let delivery = scope.spawn(|| video.play(video_channel, video_path));
        let goodput = scope.spawn(|| download.as_ref().map(|download| download.run(length)).transpose());
        let flooded = flows::run(site, std::slice::from_ref(&flood), length);
        (result_of(delivery), result_of(goodput), flooded)
    });
    let flooded = flooded?;

    report_video(report, &video, video_lease, delivery?);
    match goodput? {
        Some(goodput) => report_download(report, download_lease, goodput),
        None => report.skip("download", vec![NO_NAMESPACE.to_owned()], json!({})),
    }
    let flood_mbps = flooded.bits.iter().flatten().sum::<u64>() as f64 / length.as_secs_f64() / 1e6;
    let line = format!("beside them, the flood gets {flood_mbps:.2} Mbit/s");
    report.step("flood", flood_mbps > 0.0, vec![line], json!({ "mbps": flood_mbps }));
    Ok(flooded.stall)
}

fn result_of<T>(thread: std::thread::ScopedJoinHandle<'_, T>) -> T {
    thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}

fn report_video(report: &mut Report, video: &Video, lease: u64, Delivery { sent, received }: Delivery) {
    let lost = sent - received;
    let line = format!(
        "a video of {} with key frames, on the metalink of {}: {lost} of {sent} packets lost",
        Rate(video.rate),
        Rate(lease)
    );
    let measured = json!({ "provisioned_mbps": lease as f64 / 1e6, "sent_packets": sent, "lost_packets": lost });
    report.step("video", lost == 0, vec![line], measured);
}

fn report_download(report: &mut Report, lease: u64, goodput: f64) {
    let percent = goodput / lease as f64 * 100.0;
    let mbps = goodput / 1e6;
    let line = format!("a TCP download on the metalink of {}: {mbps:.2} Mbit/s, or {percent:.0} %", Rate(lease));
    let measured = json!({ "provisioned_mbps": lease as f64 / 1e6, "mbps": mbps });
    report.step("download", percent >= MIN_GOODPUT_PERCENT, vec![line], measured);
}
