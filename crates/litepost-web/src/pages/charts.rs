//! Charts of the last hour, drawn as SVG on the server.
//!
//! Invariant: every vertical axis starts at zero, and a chart's figures are also present as text.

use std::fmt::Write as _;

use maud::{Markup, html};

use super::age;
use super::parts::format_number;
use crate::history::{ChartPoint, INTERVAL_S};

/// A chart spans at least this many intervals, and widens as samples arrive.
const INTERVALS_MIN: usize = 6;

// In the SVG's coordinates, where y grows downwards.
const PLOT_WIDTH: f32 = 1_000.0;
const PLOT_HEIGHT: f32 = 94.0;
const BASELINE_Y: f32 = 99.0;

/// Throughput, backlog and latency side by side.
pub(super) fn render_charts(points: &[ChartPoint]) -> Markup {
    let series = |value_of: fn(&ChartPoint) -> Option<f32>| points.iter().map(value_of).collect::<Vec<_>>();
    html! {
        div class="charts" {
            (render_chart("Throughput", &series(|point| Some(point.delivered_per_second)), format_rate))
            (render_chart("Backlog", &series(|point| Some(point.pending)), |events| format_number(round_to_integer(events))))
            (render_chart("Mean latency", &series(|point| point.latency_ms), |latency_ms| age(round_to_integer(latency_ms))))
        }
    }
}

pub(super) fn format_rate(per_second: f32) -> String {
    if per_second > 0.0 && per_second < 10.0 {
        format!("{per_second:.1}/s")
    } else {
        format_number(round_to_integer(per_second)) + "/s"
    }
}

#[allow(clippy::cast_possible_truncation, reason = "the value is rounded, and the cast saturates")]
fn round_to_integer(value: f32) -> i64 {
    value.round() as i64
}

/// Draws one series, oldest value first, under a caption with its latest value and its peak.
fn render_chart(title: &str, values: &[Option<f32>], format_value: fn(f32) -> String) -> Markup {
    let peak = values.iter().flatten().copied().reduce(f32::max);
    let interval_count = values.len().saturating_sub(1).max(INTERVALS_MIN);
    let time_span_ms = i64::try_from(interval_count).unwrap_or(0) * i64::from(INTERVAL_S) * 1_000;
    let time_span_text = age(time_span_ms);
    let (line_path, area_path) = build_svg_paths(values, interval_count, peak.unwrap_or(0.0));

    html! {
        figure class="chart" {
            figcaption {
                span { (title) } " "
                strong { (values.last().copied().flatten().map_or_else(|| "-".to_owned(), format_value)) } " "
                small { @if let Some(peak) = peak { "peak " (format_value(peak)) } @else { "no data yet" } }
            }
            svg viewBox="0 0 1000 100" preserveAspectRatio="none" aria-hidden="true" {
                path class="grid" d="M0 5H1000M0 52H1000M0 99H1000" {}
                path class="area" d=(area_path) {}
                path class="line" d=(line_path) {}
            }
            div class="axis" { span { (time_span_text) " ago" } span { "now" } }
        }
    }
}

/// The path of the line, with gaps where values are missing, and of the area below it.
#[allow(clippy::cast_precision_loss, reason = "there are at most 360 samples")]
fn build_svg_paths(values: &[Option<f32>], interval_count: usize, peak: f32) -> (String, String) {
    let to_point = |(index, value): (usize, &Option<f32>)| {
        // The newest value is at the right edge.
        let intervals_ago = values.len() - 1 - index;
        let x = PLOT_WIDTH - intervals_ago as f32 * PLOT_WIDTH / interval_count as f32;
        let fraction_of_peak = (*value)? / peak.max(f32::MIN_POSITIVE);
        Some((x, BASELINE_Y - PLOT_HEIGHT * fraction_of_peak))
    };
    let points: Vec<Option<(f32, f32)>> = values.iter().enumerate().map(to_point).collect();

    let mut line_path = String::new();
    let mut area_path = String::new();
    for unbroken_run in points.split(Option::is_none) {
        let Some(&Some((start_x, start_y))) = unbroken_run.first() else { continue };
        let mut segments = String::new();
        for (x, y) in unbroken_run.iter().flatten() {
            let _ = write!(segments, "L{x:.1} {y:.1}");
        }
        let _ = write!(line_path, "M{start_x:.1} {start_y:.1}{segments}");
        // The area starts and ends on the baseline: 99 is `BASELINE_Y`.
        let _ = write!(area_path, "M{start_x:.1} 99{segments}V99Z");
    }
    (line_path, area_path)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_line_ends_at_the_right_edge_and_breaks_where_values_are_missing() {
        let (line, _) = build_svg_paths(&[Some(0.0), Some(4.0), None, Some(2.0)], 10, 4.0);
        assert_eq!(line, "M700.0 99.0L700.0 99.0L800.0 5.0M1000.0 52.0L1000.0 52.0");
        assert_eq!(build_svg_paths(&[Some(0.0)], 10, 0.0).0, "M1000.0 99.0L1000.0 99.0");
    }
}
