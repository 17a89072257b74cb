//! Draws the gain and the price of a knob as bars, with one line for each value.

use crate::harness::{
    format_number,
    svg::{BLUE, ORANGE, Svg},
};

const LINE_HEIGHT: f64 = 22.0;
const BAR_WIDTH_MAX: f64 = 190.0;
/// Where the bars of the gain and of the price begin, and their colours.
const SIDES: [(f64, &str); 2] = [(100.0, BLUE), (360.0, ORANGE)];

pub fn svg(titles: [&str; 2], results: &[(&str, [f64; 2])]) -> String {
    let mut svg = Svg::new(620.0, LINE_HEIGHT * (results.len() + 1) as f64 + 12.0);
    for (side, (x, color)) in SIDES.into_iter().enumerate() {
        svg.title((x, 18.0), "start", titles[side]);
        let max = results.iter().map(|(_, result)| result[side]).fold(f64::MIN_POSITIVE, f64::max);
        for (line, (value, result)) in results.iter().enumerate() {
            let y = LINE_HEIGHT * (line + 1) as f64 + 18.0;
            let width = BAR_WIDTH_MAX * result[side] / max;
            svg.rect((x, y - 12.0), width, 15.0, color);
            svg.text((x + width + 6.0, y), "start", &format_number(result[side]));
            if side == 0 {
                svg.text((x - 10.0, y), "end", value);
            }
        }
    }
    svg.finish()
}
