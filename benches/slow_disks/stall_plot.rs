//! Measures the latency of puts over time while the leader's disk stalls, and draws it as an SVG image.

use std::{
    fs,
    ops::Range,
    path::{Path, PathBuf},
    time::Duration,
};

use crate::{
    USUAL,
    experiment::Experiment,
    harness::{
        Options, format_number,
        svg::{BLUE, GRID_COLOR, LogAxis, ORANGE, Svg},
    },
    load::{REQUEST_TIMEOUT, Timing},
};

/// The name with which `--rows` selects the plot.
pub const NAME: &str = "stall plot";

const DURATION: Duration = Duration::from_secs(25);
/// The part of the run in which the syncs of the leader hang.
const STALL: Range<Duration> = Duration::from_secs(5)..Duration::from_secs(15);
/// The plot has one point for the puts that were due in this time.
const INTERVAL: Duration = Duration::from_millis(500);

const WIDTH: f64 = 860.0;
const HEIGHT: f64 = 460.0;
const LEFT: f64 = 80.0;
const RIGHT: f64 = 640.0;
/// The crosses for failed puts are between this and [`AXIS_TOP`], in one row for each server.
const TOP: f64 = 66.0;
const AXIS_TOP: f64 = 106.0;
const BOTTOM: f64 = 390.0;

/// The result of one server.
struct Series {
    server: String,
    intervals: Vec<Interval>,
}

#[derive(Clone, Default)]
struct Interval {
    puts: usize,
    failed: usize,
    /// `None` if no put has succeeded.
    longest_ms: Option<f64>,
}

pub async fn run(options: &Options, servers: &[String]) -> Result<(), String> {
    let mut results = Vec::new();
    for server in servers {
        let mut experiment = Experiment::start(options, server, 3).await?;
        let series = Series::new(server, &experiment.stall_leader(USUAL, STALL, DURATION).await);
        let longest = format_number(series.latencies_ms().fold(0.0, f64::max));
        println!("{NAME}, {server}: {}; the longest successful put took {longest} ms", series.failures());
        results.push(series);
    }
    let default = Path::new(env!("CARGO_TARGET_TMPDIR")).with_file_name("stall.svg");
    let out: PathBuf = options.value("--out").unwrap_or(default);
    fs::write(&out, draw(&results)).unwrap_or_else(|error| panic!("cannot write {}: {error}", out.display()));
    println!("saved {}", out.display());
    Ok(())
}

impl Series {
    fn new(server: &str, puts: &[Timing]) -> Self {
        let interval_of = |time: Duration| (time.as_nanos() / INTERVAL.as_nanos()) as usize;
        let mut intervals = vec![Interval::default(); interval_of(DURATION)];
        for put in puts {
            let interval = &mut intervals[interval_of(put.due)];
            interval.puts += 1;
            match put.latency.map(|latency| latency.as_secs_f64() * 1e3) {
                Some(ms) => interval.longest_ms = Some(ms.max(interval.longest_ms.unwrap_or(0.0))),
                None => interval.failed += 1,
            }
        }
        Self { server: server.to_owned(), intervals }
    }

    fn latencies_ms(&self) -> impl Iterator<Item = f64> {
        self.intervals.iter().filter_map(|interval| interval.longest_ms)
    }

    fn failures(&self) -> String {
        let puts: usize = self.intervals.iter().map(|interval| interval.puts).sum();
        let failed: usize = self.intervals.iter().map(|interval| interval.failed).sum();
        format!("{failed} of {puts} puts failed")
    }
}

fn draw(results: &[Series]) -> String {
    let y = LogAxis::around(results.iter().flat_map(Series::latencies_ms), BOTTOM, AXIS_TOP);
    let mut svg = Svg::new(WIDTH, HEIGHT);
    draw_background(&mut svg, &y);
    for (row, series) in results.iter().enumerate() {
        let color = if series.server == "actd" { BLUE } else { ORANGE };
        let cross_y = TOP + 12.0 + 14.0 * row as f64;
        let mut points = Vec::new();
        for (number, interval) in series.intervals.iter().enumerate() {
            let x = x_of(INTERVAL.mul_f64(number as f64 + 0.5));
            if interval.failed > 0 {
                svg.cross((x, cross_y), color);
            }
            points.push(interval.longest_ms.map(|ms| (x, y.position(ms))));
        }
        // The line has a gap where no put has succeeded.
        for part in points.split(Option::is_none).filter(|part| !part.is_empty()) {
            svg.line(part.iter().flatten().copied(), color);
        }
        points.iter().flatten().for_each(|point| svg.dot(*point, color));

        let legend_y = AXIS_TOP + 10.0 + 56.0 * row as f64;
        svg.line([(RIGHT + 15.0, legend_y), (RIGHT + 39.0, legend_y)], color);
        svg.dot((RIGHT + 27.0, legend_y), color);
        svg.title((RIGHT + 46.0, legend_y + 4.0), "start", &series.server);
        svg.cross((RIGHT + 27.0, legend_y + 20.0), color);
        svg.text((RIGHT + 46.0, legend_y + 24.0), "start", &series.failures());
    }
    svg.finish()
}

/// Draws the stall, the axes and the labels.
fn draw_background(svg: &mut Svg, y: &LogAxis) {
    let center_x = (LEFT + RIGHT) / 2.0;
    svg.title((center_x, 26.0), "middle", "Latency of puts while one disk of three stalls");
    svg.rect((x_of(STALL.start), TOP - 22.0), x_of(STALL.end) - x_of(STALL.start), BOTTOM - TOP + 22.0, "#f0f0f0");
    svg.text((x_of((STALL.start + STALL.end) / 2), TOP - 6.0), "middle", "the leader's syncs hang");

    for second in (0..=DURATION.as_secs()).step_by(5) {
        let x = x_of(Duration::from_secs(second));
        svg.line([(x, TOP), (x, BOTTOM)], GRID_COLOR);
        svg.text((x, BOTTOM + 20.0), "middle", &second.to_string());
    }
    svg.text((center_x, BOTTOM + 40.0), "middle", "time at which the put was due, s");

    y.draw_grid(svg, LEFT, RIGHT);
    let interval = INTERVAL.as_secs_f64();
    svg.vertical_text((22.0, (AXIS_TOP + BOTTOM) / 2.0), &format!("longest successful put per {interval} s, ms"));
    svg.line([(LEFT, TOP), (RIGHT, TOP)], GRID_COLOR);
    svg.text((LEFT - 8.0, TOP + 23.0), "end", "failed");
    let timeout = REQUEST_TIMEOUT.as_secs();
    let note = format!("A cross: at least one put got an error, or no answer in {timeout} s. A gap: all puts failed.");
    svg.text((center_x, BOTTOM + 60.0), "middle", &note);
}

fn x_of(time: Duration) -> f64 {
    LEFT + time.div_duration_f64(DURATION) * (RIGHT - LEFT)
}
