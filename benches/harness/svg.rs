//! Draws SVG images. They have a white background, so that they are also readable on a dark page.

use std::fmt::Write;

pub const BLUE: &str = "#0969da";
pub const ORANGE: &str = "#d1600a";
pub const GREEN: &str = "#1a7f37";
pub const GRID_COLOR: &str = "#ddd";

/// An image. Positions are `(x, y)` in pixels, from the top left corner.
pub struct Svg(String);

impl Svg {
    pub fn new(width: f64, height: f64) -> Self {
        let mut svg = Self(format!(
            "<svg xmlns=\"http://www.w3.org/2000/svg\" width=\"{width}\" height=\"{height}\" \
             viewBox=\"0 0 {width} {height}\" font-family=\"sans-serif\" font-size=\"13\">\n"
        ));
        svg.rect((0.0, 0.0), width, height, "white");
        svg
    }

    pub fn rect(&mut self, (x, y): (f64, f64), width: f64, height: f64, color: &str) {
        _ = writeln!(
            self.0,
            "<rect x=\"{x:.1}\" y=\"{y:.1}\" width=\"{width:.1}\" height=\"{height:.1}\" fill=\"{color}\"/>"
        );
    }

    pub fn line(&mut self, points: impl IntoIterator<Item = (f64, f64)>, color: &str) {
        self.dashed_line(points, color, "none");
    }

    /// `dashes` has the lengths of a dash and of a gap, such as `6 4`, or is `none`.
    pub fn dashed_line(&mut self, points: impl IntoIterator<Item = (f64, f64)>, color: &str, dashes: &str) {
        let points = Vec::from_iter(points.into_iter().map(|(x, y)| format!("{x:.1},{y:.1}"))).join(" ");
        _ = writeln!(
            self.0,
            "<polyline points=\"{points}\" fill=\"none\" stroke=\"{color}\" stroke-width=\"1.5\" \
             stroke-dasharray=\"{dashes}\"/>"
        );
    }

    pub fn dot(&mut self, (x, y): (f64, f64), color: &str) {
        _ = writeln!(self.0, "<circle cx=\"{x:.1}\" cy=\"{y:.1}\" r=\"3\" fill=\"{color}\"/>");
    }

    pub fn cross(&mut self, (x, y): (f64, f64), color: &str) {
        self.line([(x - 4.0, y - 4.0), (x + 4.0, y + 4.0)], color);
        self.line([(x - 4.0, y + 4.0), (x + 4.0, y - 4.0)], color);
    }

    /// `anchor` is the part of the text that is at the position: `start`, `middle` or `end`.
    pub fn text(&mut self, position: (f64, f64), anchor: &str, text: &str) {
        self.text_with(position, anchor, "", text);
    }

    pub fn title(&mut self, position: (f64, f64), anchor: &str, text: &str) {
        self.text_with(position, anchor, " font-weight=\"bold\"", text);
    }

    pub fn vertical_text(&mut self, (x, y): (f64, f64), text: &str) {
        self.text_with((x, y), "middle", &format!(" transform=\"rotate(-90 {x:.1} {y:.1})\""), text);
    }

    fn text_with(&mut self, (x, y): (f64, f64), anchor: &str, attributes: &str, text: &str) {
        _ = writeln!(self.0, "<text x=\"{x:.1}\" y=\"{y:.1}\" text-anchor=\"{anchor}\"{attributes}>{text}</text>");
    }

    pub fn finish(self) -> String {
        self.0 + "</svg>\n"
    }
}

/// Maps values between `min` and `max` to positions between `start` and `end`, on a logarithmic scale.
pub struct LogAxis {
    pub min: f64,
    pub max: f64,
    pub start: f64,
    pub end: f64,
}

impl LogAxis {
    /// Returns an axis between two powers of ten that has room for all positive, finite `values`.
    pub fn around(values: impl Iterator<Item = f64>, start: f64, end: f64) -> Self {
        let powers = Vec::from_iter(values.map(f64::log10).filter(|power| power.is_finite()));
        let lowest = powers.iter().copied().reduce(f64::min).unwrap_or(0.0).floor();
        let highest = powers.iter().copied().fold(lowest + 1.0, f64::max).ceil();
        Self { min: 10f64.powi(lowest as i32), max: 10f64.powi(highest as i32), start, end }
    }

    pub fn position(&self, value: f64) -> f64 {
        self.start + (value / self.min).ln() / (self.max / self.min).ln() * (self.end - self.start)
    }

    /// Draws a horizontal line with a label for each power of ten.
    pub fn draw_grid(&self, svg: &mut Svg, left: f64, right: f64) {
        for power in self.min.log10().round() as i32..=self.max.log10().round() as i32 {
            let value = 10f64.powi(power);
            let y = self.position(value);
            svg.line([(left, y), (right, y)], GRID_COLOR);
            svg.text((left - 8.0, y + 4.0), "end", &value.to_string());
        }
    }
}
