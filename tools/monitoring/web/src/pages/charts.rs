//! The charts of IOPS, throughput and latency. The plot is an SVG that stretches to any width; its labels are HTML, so they do not.

use super::figures::{self, or_none};
use crate::history::{Chart, Load, Point, Rate};
use luna_client::duration::approximate;
use maud::{Html, html};

struct Measure {
    title: &'static str,
    /// `None` leaves a gap.
    value: fn(Rate) -> Option<f32>,
    format: fn(f32) -> String,
    /// The top of the axis for a peak.
    ceiling: fn(f32) -> f32,
}

const MEASURES: [Measure; 3] = [
    Measure { title: "IOPS", value: |rate| Some(rate.iops), format: figures::iops, ceiling: decimal_ceiling },
    Measure {
        title: "Throughput",
        value: |rate| Some(rate.bytes_per_s),
        format: figures::throughput,
        ceiling: |peak| peak.max(65_536.0).log2().ceil().exp2(),
    },
    Measure {
        title: "Latency",
        value: |rate| (rate.iops > 0.0).then_some(rate.latency_us),
        format: figures::latency,
        ceiling: |peak| decimal_ceiling(peak.max(100.0)),
    },
];

fn decimal_ceiling(peak: f32) -> f32 {
    let magnitude = 10_f32.powf(peak.max(10.0).log10().floor());
    [1.0, 2.0, 3.0, 4.0, 6.0, 8.0].into_iter().map(|factor| factor * magnitude).find(|top| *top >= peak).unwrap_or(10.0 * magnitude)
}

pub(super) fn all(chart: &Chart, now: Option<Load>) -> Html {
    html! { #charts .thirds { @for measure in &MEASURES { (measure.card(chart, now)) } } }
}

impl Measure {
    fn text(&self, rate: Option<Rate>) -> String {
        or_none(rate.and_then(self.value).map(self.format))
    }

    fn card(&self, chart: &Chart, now: Option<Load>) -> Html {
        let peak = chart.points.iter().flat_map(|point| [point.load.read, point.load.write]).filter_map(self.value).fold(0.0, f32::max);
        let top = (self.ceiling)(peak);
        let span = approximate(chart.span_seconds.into());
        let step = chart.step_seconds;
        html! {
            section.card.chart {
                header {
                    div { h2 { (self.title) } p.figure { (self.text(now.map(Load::total))) } }
                    ul.legend {
                        li.primary { "Read " b { (self.text(now.map(|load| load.read))) } }
                        li.secondary { "Write " b { (self.text(now.map(|load| load.write))) } }
                    }
                }
                p.axis { ((self.format)(top)) }
                svg viewBox={ "-" (chart.span_seconds) " 0 " (chart.span_seconds) " 100" } preserveAspectRatio="none" role="img"
                    aria-label={ (self.title) " of the last " (span) ", with a peak of " ((self.format)(peak)) } {
                    path.grid d={ @for y in [0, 50, 100] { "M0 " (y) "h-" (chart.span_seconds) } } {}
                    g.primary { (self.curve(chart, top, |load| load.read)) }
                    g.secondary { (self.curve(chart, top, |load| load.write)) }
                    @for Point { age_seconds, load } in &chart.points {
                        rect x={ "-" (age_seconds + step / 2) } width=(step) height="100" {
                            title { (approximate((*age_seconds).into())) " ago: read " (self.text(Some(load.read))) ", write " (self.text(Some(load.write))) }
                        }
                    }
                }
                p.axis { span { (span) " ago" } span { "now" } }
            }
        }
    }

    fn curve(&self, chart: &Chart, top: f32, direction: fn(Load) -> Rate) -> Html {
        let plot = |point: &Point| Some((point.age_seconds, 100.0 - 100.0 * (self.value)(direction(point.load))? / top));
        let points: Vec<(u32, f32)> = chart.points.iter().filter_map(plot).collect();
        let mut line = String::new();
        let mut area = String::new();
        for run in points.chunk_by(|(older, _), (newer, _)| older - newer <= chart.step_seconds) {
            let coordinates: Vec<String> = run.iter().map(|(age, y)| format!("-{age} {y:.1}")).collect();
            let (oldest, _) = run[0];
            // The segment without length makes a single point visible.
            line += &format!("M{}h0", coordinates.join("L"));
            area += &format!("M-{oldest} 100L{}V100z", coordinates.join("L"));
        }
        html! { path.area d=(area) {} path.line d=(line) {} }
    }
}
