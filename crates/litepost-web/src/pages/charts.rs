//! Charts of the last hour, drawn as SVG on the server.
//!
//! Invariant: every vertical axis starts at zero, and a chart's figures are also present as text.

use std::fmt::Write as _;

use maud::{Markup, html};

use super::age;
use super::parts::number;
use crate::history::{ChartPoint, INTERVAL_S};

/// A chart spans at least this many intervals, and widens as samples arrive.
const INTERVALS_MIN: usize = 6;

/// Throughput, backlog and latency side by side.
pub(super) fn charts(points: &[ChartPoint]) -> Markup {
    let series = |value: fn(&ChartPoint) -> Option<f32>| points.iter().map(value).collect::<Vec<_>>();
    html! {
        div class="charts" {
            (chart("Throughput", &series(|point| Some(point.delivered_per_second)), rate))
            (chart("Backlog", &series(|point| Some(point.pending)), |events| number(whole(events))))
            (chart("Mean latency", &series(|point| point.latency_ms), |ms| age(whole(ms))))
        }
    }
}

pub(super) fn rate(per_second: f32) -> String {
    if per_second > 0.0 && per_second < 10.0 { format!("{per_second:.1}/s") } else { number(whole(per_second)) + "/s" }
}

#[allow(clippy::cast_possible_truncation, reason = "the value is rounded, and the cast saturates")]
fn whole(value: f32) -> i64 {
    value.round() as i64
}

fn chart(title: &str, values: &[Option<f32>], show: fn(f32) -> String) -> Markup {
    let peak = values.iter().flatten().copied().reduce(f32::max);
    let intervals = values.len().saturating_sub(1).max(INTERVALS_MIN);
    let span = age(i64::try_from(intervals).unwrap_or(0) * i64::from(INTERVAL_S) * 1_000);
    let (line, area) = paths(values, intervals, peak.unwrap_or(0.0));
    html! {
        figure class="chart" {
            figcaption {
                span { (title) } " "
                strong { (values.last().copied().flatten().map_or_else(|| "-".to_owned(), show)) } " "
                small { @if let Some(peak) = peak { "peak " (show(peak)) } @else { "no data yet" } }
            }
            svg viewBox="0 0 1000 100" preserveAspectRatio="none" aria-hidden="true" {
                path class="grid" d="M0 5H1000M0 52H1000M0 99H1000" {}
                path class="area" d=(area) {}
                path class="line" d=(line) {}
            }
            div class="axis" { span { (span) " ago" } span { "now" } }
        }
    }
}

/// The path of the line, with gaps where values are missing, and of the area below it.
#[allow(clippy::cast_precision_loss, reason = "there are at most 360 samples")]
fn paths(values: &[Option<f32>], intervals: usize, peak: f32) -> (String, String) {
    let place = |(at, value): (usize, &Option<f32>)| {
        let x = 1_000.0 - (values.len() - 1 - at) as f32 * 1_000.0 / intervals as f32;
        value.map(|value| (x, 99.0 - 94.0 * (value / peak.max(f32::MIN_POSITIVE))))
    };
    let places: Vec<Option<(f32, f32)>> = values.iter().enumerate().map(place).collect();
    let (mut line, mut area) = (String::new(), String::new());
    for run in places.split(Option::is_none) {
        let Some(&Some((left, top))) = run.first() else { continue };
        let mut steps = String::new();
        for (x, y) in run.iter().flatten() {
            let _ = write!(steps, "L{x:.1} {y:.1}");
        }
        let _ = write!(line, "M{left:.1} {top:.1}{steps}");
        let _ = write!(area, "M{left:.1} 99{steps}V99Z");
    }
    (line, area)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_line_ends_at_the_right_edge_and_breaks_where_values_are_missing() {
        let (line, _) = paths(&[Some(0.0), Some(4.0), None, Some(2.0)], 10, 4.0);
        assert_eq!(line, "M700.0 99.0L700.0 99.0L800.0 5.0M1000.0 52.0L1000.0 52.0");
        assert_eq!(paths(&[Some(0.0)], 10, 0.0).0, "M1000.0 99.0L1000.0 99.0");
    }
}
