//! Draws the gain and the price of a knob as bars, with one line for each value.

use std::fmt::Write;

use crate::harness::format_number;

const LINE_HEIGHT: usize = 22;
const BAR_WIDTH_MAX: f64 = 190.0;
/// Where the bars of the gain and of the price begin, and their colours.
const SIDES: [(f64, &str); 2] = [(100.0, "#0969da"), (360.0, "#d1600a")];

pub fn svg(titles: [&str; 2], results: &[(&str, [f64; 2])]) -> String {
    let height = LINE_HEIGHT * (results.len() + 1) + 12;
    let mut svg = format!(
        "<svg xmlns=\"http://www.w3.org/2000/svg\" width=\"620\" height=\"{height}\" font-family=\"sans-serif\" \
         font-size=\"13\">\n<rect width=\"620\" height=\"{height}\" fill=\"white\"/>\n"
    );
    for (side, (x, color)) in SIDES.into_iter().enumerate() {
        _ = writeln!(svg, "<text x=\"{x}\" y=\"18\" font-weight=\"bold\">{}</text>", titles[side]);
        let max = results.iter().map(|(_, result)| result[side]).fold(f64::MIN_POSITIVE, f64::max);
        for (line, (value, result)) in results.iter().enumerate() {
            let (y, width) = (LINE_HEIGHT * (line + 1) + 18, BAR_WIDTH_MAX * result[side] / max);
            _ = writeln!(svg, "<rect x=\"{x}\" y=\"{}\" width=\"{width:.1}\" height=\"15\" fill=\"{color}\"/>", y - 12);
            _ = writeln!(svg, "<text x=\"{:.1}\" y=\"{y}\">{}</text>", x + width + 6.0, format_number(result[side]));
            if side == 0 {
                _ = writeln!(svg, "<text x=\"{}\" y=\"{y}\" text-anchor=\"end\">{value}</text>", x - 10.0);
            }
        }
    }
    svg + "</svg>\n"
}
