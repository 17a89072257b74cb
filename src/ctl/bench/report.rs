//! Reports of `bench`: summary, histogram and percentiles in the format of etcd's benchmark tool, and a plot.

use std::{
    collections::BTreeMap,
    fmt::Write as _,
    time::{Duration, Instant, SystemTime, UNIX_EPOCH},
};

/// The histogram divides the range from the lowest to the highest latency into this many equal steps.
const HISTOGRAM_STEPS: usize = 10;
/// Length of the longest bar in the histogram, in characters.
const BAR_WIDTH: usize = 40;
const PERCENTILES: [f64; 8] = [10.0, 25.0, 50.0, 75.0, 90.0, 95.0, 99.0, 99.9];

/// Formatting options of a report.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Style {
    /// Print numbers with full precision instead of four decimals.
    pub precise: bool,
    /// Also print the latencies of each second.
    pub samples: bool,
}

impl Style {
    fn format_number(self, value: f64) -> String {
        if self.precise { value.to_string() } else { format!("{value:.4}") }
    }
}

/// Results of one benchmark.
#[derive(Clone, Debug)]
pub(crate) struct Report {
    /// Latencies of the successful requests, in seconds. [`Self::finish`] sorts them.
    latencies: Vec<f64>,
    errors: BTreeMap<String, u64>,
    /// For each Unix second: number, sum, minimum and maximum of the latencies.
    by_second: BTreeMap<u64, (u32, f64, f64, f64)>,
    start: Instant,
    total_seconds: f64,
}

impl Report {
    pub(crate) fn new() -> Self {
        let (latencies, errors, by_second) = Default::default();
        Self { latencies, errors, by_second, start: Instant::now(), total_seconds: 0.0 }
    }

    pub(crate) fn add(&mut self, result: Result<Duration, String>) {
        match result {
            Ok(latency) => {
                let latency = latency.as_secs_f64();
                self.latencies.push(latency);
                let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
                let second = self.by_second.entry(now).or_insert((0, 0.0, f64::MAX, 0.0));
                *second = (second.0 + 1, second.1 + latency, second.2.min(latency), second.3.max(latency));
            }
            Err(text) => *self.errors.entry(text).or_default() += 1,
        }
    }

    pub(crate) fn add_errors_of(&mut self, other: &Self) {
        other.errors.iter().for_each(|(error, count)| *self.errors.entry(error.clone()).or_default() += count);
    }

    pub(crate) fn finish(mut self) -> Self {
        self.total_seconds = self.start.elapsed().as_secs_f64();
        self.latencies.sort_unstable_by(f64::total_cmp);
        self
    }

    /// Returns the latency at this percentile, in seconds. Returns `None` if there are too few latencies. Call
    /// [`Self::finish`] first, because it sorts the latencies.
    fn percentile(&self, percent: f64) -> Option<f64> {
        let count = self.latencies.len() as f64;
        let index = (0..self.latencies.len()).find(|i| 100.0 * *i as f64 / count >= percent);
        index.map(|index| self.latencies[index])
    }

    pub(crate) fn text(&self, style: Style) -> String {
        let (format_number, mut text) = (|value| style.format_number(value), String::new());
        if let (Some(fastest), Some(slowest)) = (self.latencies.first(), self.latencies.last()) {
            let count = self.latencies.len() as f64;
            let mean = self.latencies.iter().sum::<f64>() / count;
            let deviation = (self.latencies.iter().map(|x| (x - mean).powi(2)).sum::<f64>() / count).sqrt();
            text += "\nSummary:\n";
            for (name, value) in [
                ("Total", self.total_seconds),
                ("Slowest", *slowest),
                ("Fastest", *fastest),
                ("Average", mean),
                ("Stddev", deviation),
            ] {
                _ = writeln!(text, "  {name}:\t{} secs.", format_number(value));
            }
            _ = writeln!(text, "  Requests/sec:\t{}", format_number(count / self.total_seconds));
            text += "\nResponse time histogram:\n";
            text += &self.histogram(*fastest, *slowest, style);
            text += "\nLatency distribution:\n";
            for percent in PERCENTILES {
                if let Some(latency) = self.percentile(percent).filter(|latency| *latency > 0.0) {
                    _ = writeln!(text, "  {percent}% in {} secs.", format_number(latency));
                }
            }
            if style.samples {
                text += &self.samples();
            }
        }
        if !self.errors.is_empty() {
            text += "\nError distribution:\n";
            self.errors.iter().for_each(|(error, count)| _ = writeln!(text, "  [{count}]\t{error}"));
        }
        if text.is_empty() { "\nNo request has finished.\n".to_owned() } else { text }
    }

    fn histogram(&self, fastest: f64, slowest: f64, style: Style) -> String {
        let width = (slowest - fastest) / HISTOGRAM_STEPS as f64;
        let bounds: Vec<f64> = (0..HISTOGRAM_STEPS).map(|i| fastest + width * i as f64).chain([slowest]).collect();
        let mut counts = vec![0_usize; bounds.len()];
        for latency in &self.latencies {
            counts[bounds.iter().position(|bound| latency <= bound).unwrap_or(HISTOGRAM_STEPS)] += 1;
        }
        let largest = counts.iter().copied().max().unwrap_or(0).max(1);
        let line = |(bound, count): (&f64, &usize)| {
            format!("  {} [{count}]\t|{}\n", style.format_number(*bound), "∎".repeat(BAR_WIDTH * count / largest))
        };
        bounds.iter().zip(&counts).map(line).collect()
    }

    fn samples(&self) -> String {
        let mut text = "\nSample in one second (unix latency throughput):\n\
                        UNIX-SECOND,MIN-LATENCY-MS,AVG-LATENCY-MS,MAX-LATENCY-MS,AVG-THROUGHPUT\n"
            .to_owned();
        let (first, last) = (self.by_second.keys().next().copied(), self.by_second.keys().next_back().copied());
        for second in first.unwrap_or(0)..=last.unwrap_or(0) {
            let (count, total, min, max) = self.by_second.get(&second).copied().unwrap_or((0, 0.0, 0.0, 0.0));
            let duration = |seconds: f64| actd_kit::go::GoDuration::from_nanos((seconds * 1e9) as i64);
            let mean = total / f64::from(count.max(1));
            _ = writeln!(text, "{second},{},{},{},{count}", duration(min), duration(mean), duration(max));
        }
        text
    }

    /// Returns an SVG plot of the latencies at the percentiles 50 to 99.99.
    pub(crate) fn plot(&self, title: &str) -> String {
        const WIDTH: f64 = 640.0;
        const HEIGHT: f64 = 320.0;
        const LEFT: f64 = 70.0;
        const TOP: f64 = 40.0;
        let points = [50.0, 75.0, 90.0, 95.0, 99.0, 99.5, 99.9, 99.99];
        let slowest = self.latencies.last().copied().unwrap_or(0.0);
        let highest = slowest.max(1e-6);
        let x = |i: usize| LEFT + WIDTH * i as f64 / (points.len() - 1) as f64;
        let y = |latency: f64| TOP + HEIGHT * (1.0 - latency / highest);
        let mut line = String::new();
        let mut marks = String::new();
        for (i, percent) in points.into_iter().enumerate() {
            let latency = self.percentile(percent).unwrap_or(slowest);
            _ = write!(line, "{:.1},{:.1} ", x(i), y(latency));
            _ = write!(marks, "<text x=\"{:.1}\" y=\"{}\">{percent} %</text>", x(i) - 14.0, TOP + HEIGHT + 20.0);
        }
        for part in [0.0, 0.25, 0.5, 0.75, 1.0] {
            let (line_y, value) = (y(highest * part), highest * part * 1e3);
            _ = write!(
                marks,
                "<line x1=\"{LEFT}\" x2=\"{}\" y1=\"{line_y:.1}\" y2=\"{line_y:.1}\" stroke=\"#ccc\"/>",
                LEFT + WIDTH
            );
            _ = write!(marks, "<text x=\"4\" y=\"{:.1}\">{value:.2} ms</text>", line_y + 4.0);
        }
        let (width, height) = (WIDTH + LEFT + 30.0, HEIGHT + TOP + 40.0);
        format!(
            "<svg xmlns=\"http://www.w3.org/2000/svg\" viewBox=\"0 0 {width} {height}\" font-family=\"sans-serif\" \
             font-size=\"12\"><rect width=\"100%\" height=\"100%\" fill=\"white\"/><text x=\"{LEFT}\" y=\"20\" \
             font-size=\"15\">{title}</text>{marks}<polyline points=\"{line}\" fill=\"none\" stroke=\"#2563eb\" \
             stroke-width=\"2\"/></svg>\n"
        )
    }

    /// Returns the report in the JSON format of `perfdash`, which etcd uses for its performance dashboard.
    pub(crate) fn perfdash(&self, operation: &str) -> String {
        let millis = |percent| (self.percentile(percent).unwrap_or(0.0) * 1e7).round() / 1e4;
        let report = serde_json::json!({
            "version": "v1",
            "dataItems": [{
                "data": { "Perc50": millis(50.0), "Perc90": millis(90.0), "Perc99": millis(99.0) },
                "labels": { "Operation": operation },
                "unit": "ms",
            }],
        });
        format!("{report:#}\n")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reports_have_the_format_of_etcds_benchmark() {
        let mut report = Report::new();
        (1..=1000).for_each(|i| report.add(Ok(Duration::from_micros(i * 10))));
        report.add(Err("etcdserver: too many requests".to_owned()));
        let mut report = report.finish();
        report.total_seconds = 2.0;
        let text = report.text(Style::default());
        assert!(text.starts_with("\nSummary:\n  Total:\t2.0000 secs.\n  Slowest:\t0.0100 secs.\n"), "{text}");
        assert!(text.contains("\n  Requests/sec:\t500.0000\n\nResponse time histogram:\n  0.0000 [1]\t|\n"), "{text}");
        assert!(text.contains("\n  50% in 0.0050 secs.\n"), "{text}");
        assert!(text.ends_with("\nError distribution:\n  [1]\tetcdserver: too many requests\n"), "{text}");
        let plot = report.plot("put");
        assert!(plot.contains("<polyline points=\"70.0,"), "{plot}");
        assert!(plot.contains(" 710.0,40.0 \""), "the plot must end with the slowest request: {plot}");
    }

    #[test]
    fn a_report_without_successful_requests_has_only_errors() {
        let mut report = Report::new();
        assert_eq!(report.clone().finish().text(Style::default()), "\nNo request has finished.\n");
        report.add(Err("x".to_owned()));
        assert_eq!(report.finish().text(Style::default()), "\nError distribution:\n  [1]\tx\n");
    }
}
