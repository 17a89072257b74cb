//! Draws latency over offered load as an SVG image. Both axes are logarithmic.

use std::fmt::Write;

use serde_json::{Value, json};

const WIDTH: f64 = 800.0;
const HEIGHT: f64 = 460.0;
const LEFT: f64 = 80.0;
const RIGHT: f64 = 620.0;
const TOP: f64 = 50.0;
const BOTTOM: f64 = 390.0;
const SERVERS: [(&str, &str); 3] = [("actd", "#0969da"), ("etcd", "#d1600a"), ("actd (cargo)", "#1a7f37")];

/// Latency of puts at one offered load, in milliseconds. A percentile is infinite if too many puts have failed.
pub struct Point {
    /// Puts per second.
    pub rate: usize,
    pub p50: f64,
    pub p99: f64,
}

impl Point {
    pub fn to_json(&self) -> Value {
        json!({"puts_per_second": self.rate, "p50_ms": self.p50, "p99_ms": self.p99})
    }
}

/// Maps values between `min` and `max` to positions between `start` and `end`, on a logarithmic scale.
struct Axis {
    min: f64,
    max: f64,
    start: f64,
    end: f64,
}

impl Axis {
    fn position(&self, value: f64) -> f64 {
        self.start + (value / self.min).ln() / (self.max / self.min).ln() * (self.end - self.start)
    }
}

/// Draws the latencies of each server. At least one point must exist.
pub fn svg(latencies: &[Vec<Point>]) -> String {
    let points = || latencies.iter().flatten();
    let rates = || points().map(|point| point.rate as f64);
    let (min_rate, max_rate) = (rates().fold(f64::MAX, f64::min), rates().fold(0.0, f64::max));
    // Add a margin at both ends. Without it, the axis would have no length if there is only one rate.
    let x = Axis { min: min_rate / 1.2, max: max_rate * 1.2, start: LEFT, end: RIGHT };
    let finite = || points().flat_map(|point| [point.p50, point.p99]).filter(|latency| latency.is_finite());
    let min_power = finite().fold(f64::MAX, f64::min).log10().floor() as i32;
    let max_power = finite().fold(0.0, f64::max).log10().ceil() as i32;
    let y = Axis { min: 10f64.powi(min_power), max: 10f64.powi(max_power.max(min_power + 1)), start: BOTTOM, end: TOP };

    let mut svg = format!(
        "<svg xmlns=\"http://www.w3.org/2000/svg\" viewBox=\"0 0 {WIDTH} {HEIGHT}\" font-family=\"sans-serif\" \
         font-size=\"13\">\n<rect width=\"{WIDTH}\" height=\"{HEIGHT}\" fill=\"white\"/>\n"
    );
    let center_x = (LEFT + RIGHT) / 2.0;
    text(&mut svg, center_x, 28.0, "middle", "Latency of puts over offered load");
    text(&mut svg, center_x, BOTTOM + 45.0, "middle", "offered load, put/s");
    text(&mut svg, center_x, BOTTOM + 63.0, "middle", "A line ends where the server is overloaded.");
    let center_y = (TOP + BOTTOM) / 2.0;
    let rotation = format!("<g transform=\"rotate(-90 22 {center_y})\">");
    svg.push_str(&rotation);
    text(&mut svg, 22.0, center_y, "middle", "latency, ms");
    svg.push_str("</g>\n");

    let mut ticks: Vec<usize> = points().map(|point| point.rate).collect();
    ticks.sort_unstable();
    ticks.dedup();
    for rate in ticks {
        let tick_x = x.position(rate as f64);
        line(&mut svg, [(tick_x, TOP), (tick_x, BOTTOM)], "#ddd", "");
        text(&mut svg, tick_x, BOTTOM + 20.0, "middle", &rate.to_string());
    }
    for power in min_power..=max_power.max(min_power + 1) {
        let latency = 10f64.powi(power);
        let tick_y = y.position(latency);
        line(&mut svg, [(LEFT, tick_y), (RIGHT, tick_y)], "#ddd", "");
        text(&mut svg, LEFT - 8.0, tick_y + 4.0, "end", &latency.to_string());
    }

    let mut legend_y = TOP + 10.0;
    for ((server, color), points) in SERVERS.iter().zip(latencies) {
        for (name, dashes, latency) in
            [("p50", "", (|point| point.p50) as fn(&Point) -> f64), ("p99", "6 4", |point| point.p99)]
        {
            let position = |point: &Point| (x.position(point.rate as f64), y.position(latency(point)));
            let positions = || points.iter().take_while(|point| latency(point).is_finite()).map(position);
            line(&mut svg, positions(), color, dashes);
            for (x, y) in positions() {
                _ = writeln!(svg, "<circle cx=\"{x:.1}\" cy=\"{y:.1}\" r=\"3\" fill=\"{color}\"/>");
            }
            line(&mut svg, [(RIGHT + 15.0, legend_y), (RIGHT + 50.0, legend_y)], color, dashes);
            text(&mut svg, RIGHT + 58.0, legend_y + 4.0, "start", &format!("{server} {name}"));
            legend_y += 22.0;
        }
    }
    svg.push_str("</svg>\n");
    svg
}

fn line(svg: &mut String, points: impl IntoIterator<Item = (f64, f64)>, color: &str, dashes: &str) {
    let points: Vec<String> = points.into_iter().map(|(x, y)| format!("{x:.1},{y:.1}")).collect();
    let points = points.join(" ");
    _ = writeln!(
        svg,
        "<polyline points=\"{points}\" fill=\"none\" stroke=\"{color}\" stroke-width=\"1.5\" \
         stroke-dasharray=\"{dashes}\"/>"
    );
}

fn text(svg: &mut String, x: f64, y: f64, anchor: &str, text: &str) {
    _ = writeln!(svg, "<text x=\"{x:.1}\" y=\"{y:.1}\" text-anchor=\"{anchor}\">{text}</text>");
}
