//! Draws latency over offered load as an SVG image. Both axes are logarithmic.

use serde_json::{Value, json};

use crate::harness::svg::{BLUE, GREEN, GRID_COLOR, LogAxis, ORANGE, Svg};

const WIDTH: f64 = 800.0;
const HEIGHT: f64 = 460.0;
const LEFT: f64 = 80.0;
const RIGHT: f64 = 620.0;
const TOP: f64 = 50.0;
const BOTTOM: f64 = 390.0;
const SERVERS: [(&str, &str); 3] = [("actd", BLUE), ("etcd", ORANGE), ("actd (cargo)", GREEN)];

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

/// Draws the latencies of each server. At least one point must exist.
pub fn svg(latencies: &[Vec<Point>]) -> String {
    let points = || latencies.iter().flatten();
    let rates = || points().map(|point| point.rate as f64);
    let (min_rate, max_rate) = (rates().fold(f64::MAX, f64::min), rates().fold(0.0, f64::max));
    // Add a margin at both ends. Without it, the axis would have no length if there is only one rate.
    let x = LogAxis { min: min_rate / 1.2, max: max_rate * 1.2, start: LEFT, end: RIGHT };
    let y = LogAxis::around(points().flat_map(|point| [point.p50, point.p99]), BOTTOM, TOP);

    let mut svg = Svg::new(WIDTH, HEIGHT);
    let center_x = (LEFT + RIGHT) / 2.0;
    svg.title((center_x, 28.0), "middle", "Latency of puts over offered load");
    svg.text((center_x, BOTTOM + 45.0), "middle", "offered load, put/s");
    svg.text((center_x, BOTTOM + 63.0), "middle", "A line ends where the server is overloaded.");
    svg.vertical_text((22.0, (TOP + BOTTOM) / 2.0), "latency, ms");

    let mut ticks: Vec<usize> = points().map(|point| point.rate).collect();
    ticks.sort_unstable();
    ticks.dedup();
    for rate in ticks {
        let tick_x = x.position(rate as f64);
        svg.line([(tick_x, TOP), (tick_x, BOTTOM)], GRID_COLOR);
        svg.text((tick_x, BOTTOM + 20.0), "middle", &rate.to_string());
    }
    y.draw_grid(&mut svg, LEFT, RIGHT);

    let mut legend_y = TOP + 10.0;
    for ((server, color), points) in SERVERS.iter().zip(latencies) {
        for (name, dashes, latency) in
            [("p50", "none", (|point| point.p50) as fn(&Point) -> f64), ("p99", "6 4", |point| point.p99)]
        {
            let position = |point: &Point| (x.position(point.rate as f64), y.position(latency(point)));
            let positions = || points.iter().take_while(|point| latency(point).is_finite()).map(position);
            svg.dashed_line(positions(), color, dashes);
            positions().for_each(|position| svg.dot(position, color));
            svg.dashed_line([(RIGHT + 15.0, legend_y), (RIGHT + 50.0, legend_y)], color, dashes);
            svg.text((RIGHT + 58.0, legend_y + 4.0), "start", &format!("{server} {name}"));
            legend_y += 22.0;
        }
    }
    svg.finish()
}
