//! Draws the ratios of all CPU times as sorted bars, with a line at 1.

use crate::harness::svg::{BLUE, ORANGE, Svg};

const WIDTH: f64 = 800.0;
const LEFT: f64 = 290.0;
const RIGHT: f64 = 740.0;
const TOP: f64 = 70.0;
const ROW_HEIGHT: f64 = 18.0;

/// The CPU time of actd divided by that of etcd, for each row that measures it. The lowest comes first.
#[derive(Default)]
pub struct CpuRatios(Vec<(&'static str, f64)>);

impl CpuRatios {
    pub fn add(&mut self, row: &'static str, ratio: f64) {
        self.0.insert(self.0.partition_point(|(_, other)| *other <= ratio), (row, ratio));
    }

    /// Returns `None` if there are no rows.
    pub fn summary(&self) -> Option<String> {
        let ((worst_row, worst), count) = (self.0.last()?, self.0.len());
        let (_, median) = self.0[count / 2];
        Some(format!(
            "Of the {count} ratios of CPU time, the median is {median:.2}, and the worst {worst:.2} (`{worst_row}`)."
        ))
    }

    pub fn svg(&self) -> String {
        let highest = self.0.last().map_or(1.0, |(_, ratio)| ratio.max(1.0));
        let length = |ratio: f64| ratio / highest * (RIGHT - LEFT);
        let bottom = TOP + self.0.len() as f64 * ROW_HEIGHT;
        let mut svg = Svg::new(WIDTH, bottom + 20.0);
        svg.title((WIDTH / 2.0, 28.0), "middle", "CPU time of actd ÷ CPU time of etcd (shorter is better)");
        for (position, (row, ratio)) in self.0.iter().enumerate() {
            let y = TOP + position as f64 * ROW_HEIGHT;
            svg.text((LEFT - 8.0, y + 12.0), "end", row);
            svg.rect((LEFT, y + 1.0), length(*ratio), ROW_HEIGHT - 4.0, if *ratio > 1.0 { ORANGE } else { BLUE });
            svg.text((WIDTH - 15.0, y + 12.0), "end", &format!("{ratio:.2}"));
        }
        let etcd = LEFT + length(1.0);
        svg.line([(etcd, TOP - 8.0), (etcd, bottom + 4.0)], "black");
        svg.text((etcd, TOP - 14.0), "middle", "etcd = 1");
        svg.finish()
    }
}
