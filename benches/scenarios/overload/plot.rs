//! Draws two panels above each other, with linear axes and a common x axis.

use crate::harness::svg::{BLUE, GRID_COLOR, ORANGE, Svg};

const WIDTH: f64 = 800.0;
const HEIGHT: f64 = 520.0;
const LEFT: f64 = 80.0;
const RIGHT: f64 = 670.0;
/// The top and the bottom of each panel, and about how many steps its grid has.
const FRAMES: [(f64, f64, f64); 2] = [(50.0, 330.0, 6.0), (360.0, 460.0, 2.0)];

pub struct Line {
    /// That of a server, or `offered`.
    pub name: &'static str,
    pub points: Vec<(f64, f64)>,
}

pub struct Panel {
    pub label: String,
    pub lines: Vec<Line>,
}

/// Maps values from 0 to `max` to positions between `start` and `end`.
struct Axis {
    max: f64,
    step: f64,
    start: f64,
    end: f64,
}

pub fn svg(title: &str, x_label: &str, panels: [Panel; 2]) -> String {
    let mut svg = Svg::new(WIDTH, HEIGHT);
    let x = Axis::around(panels[0].points().map(|(x, _)| x), 8.0, LEFT, RIGHT);
    svg.title(((LEFT + RIGHT) / 2.0, 28.0), "middle", title);
    svg.text(((LEFT + RIGHT) / 2.0, HEIGHT - 15.0), "middle", x_label);
    for value in x.ticks() {
        svg.text((x.position(value), HEIGHT - 40.0), "middle", &value.to_string());
    }
    for (panel, (top, bottom, steps)) in panels.iter().zip(FRAMES) {
        let y = Axis::around(panel.points().map(|(_, y)| y), steps, bottom, top);
        svg.vertical_text((22.0, (top + bottom) / 2.0), &panel.label);
        for value in x.ticks() {
            svg.line([(x.position(value), top), (x.position(value), bottom)], GRID_COLOR);
        }
        for value in y.ticks() {
            svg.line([(LEFT, y.position(value)), (RIGHT, y.position(value))], GRID_COLOR);
            svg.text((LEFT - 8.0, y.position(value) + 4.0), "end", &value.to_string());
        }
        for (row, line) in panel.lines.iter().enumerate() {
            let positions: Vec<_> =
                line.points.iter().map(|point| (x.position(point.0), y.position(point.1))).collect();
            line.draw(&mut svg, &positions);
            let legend_y = top + 10.0 + 22.0 * row as f64;
            line.draw(&mut svg, &[(RIGHT + 20.0, legend_y), (RIGHT + 50.0, legend_y)]);
            svg.text((RIGHT + 60.0, legend_y + 4.0), "start", line.name);
        }
    }
    svg.finish()
}

impl Line {
    pub fn new(name: &'static str) -> Self {
        Self { name, points: Vec::new() }
    }

    fn draw(&self, svg: &mut Svg, positions: &[(f64, f64)]) {
        let color = match self.name {
            "actd" => BLUE,
            "etcd" => ORANGE,
            _ => return svg.dashed_line(positions.iter().copied(), "#666", "6 4"),
        };
        svg.line(positions.iter().copied(), color);
        positions.iter().for_each(|position| svg.dot(*position, color));
    }
}

impl Panel {
    fn points(&self) -> impl Iterator<Item = (f64, f64)> {
        self.lines.iter().flat_map(|line| line.points.iter().copied())
    }
}

impl Axis {
    /// Returns an axis that has room for all `values`, with at most `steps` round steps.
    fn around(values: impl Iterator<Item = f64>, steps: f64, start: f64, end: f64) -> Self {
        let highest = values.fold(steps, f64::max);
        let power = 10f64.powf((highest / steps).log10().floor());
        let candidates = [power, 2.0 * power, 5.0 * power];
        let step = candidates.into_iter().find(|step| step * steps >= highest).unwrap_or(10.0 * power);
        Self { max: (highest / step).ceil() * step, step, start, end }
    }

    fn position(&self, value: f64) -> f64 {
        self.start + value / self.max * (self.end - self.start)
    }

    fn ticks(&self) -> impl Iterator<Item = f64> {
        (0..=(self.max / self.step).round() as u32).map(|n| f64::from(n) * self.step)
    }
}
