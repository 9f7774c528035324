//! A plot of multiples, as SVG.

use super::system::System;
use std::fmt::Write as _;

const WIDTH: f64 = 900.0;
/// Left and right of what the axis spans.
const FRAME: (f64, f64) = (380.0, 870.0);
const TOP: f64 = 80.0;
const LINE: f64 = 20.0;
/// Told apart by people who see few colours, too; in the systems' order.
const COLOURS: [&str; 4] = ["#0072b2", "#d55e00", "#009e73", "#999999"];

/// A line for each work, with a dot for each system; the scale is logarithmic.
pub(crate) fn dots(title: &str, systems: [System; 4], works: &[(&str, [Option<f64>; 4])]) -> String {
    let values = || works.iter().flat_map(|(_, values)| values.iter().flatten().copied()).filter(|v| *v > 0.0);
    let (low, high) = (values().fold(0.5, f64::min).log10().floor(), values().fold(1.0, f64::max).log10());
    let x = |value: f64| FRAME.0 + (FRAME.1 - FRAME.0) * (value.log10() - low) / (high - low);
    let bottom = TOP + LINE * works.len() as f64;
    let mut svg = format!(
        "<svg xmlns=\"http://www.w3.org/2000/svg\" viewBox=\"0 0 {WIDTH} {}\" font-family=\"sans-serif\" font-size=\"13\">\n\
         <rect width=\"100%\" height=\"100%\" fill=\"white\"/>\n<text x=\"10\" y=\"26\" font-size=\"16\">{title}</text>\n",
        bottom + 30.0
    );
    for (n, (system, colour)) in systems.iter().zip(COLOURS).enumerate() {
        let at = FRAME.0 + 120.0 * n as f64;
        let _ = writeln!(
            svg,
            "<circle cx=\"{at}\" cy=\"50\" r=\"5\" fill=\"{colour}\"/><text x=\"{}\" y=\"54\">{}</text>",
            at + 10.0,
            system.name()
        );
    }
    for power in low as i32..=high as i32 {
        let (value, width) = (10_f64.powi(power), if power == 0 { 2 } else { 1 });
        let _ = writeln!(
            svg,
            "<path d=\"M{0:.1} {TOP}V{bottom}\" stroke=\"#ccc\" stroke-width=\"{width}\"/><text x=\"{0:.1}\" y=\"{1}\" text-anchor=\"middle\">{value}</text>",
            x(value),
            bottom + 18.0
        );
    }
    for (n, (name, values)) in works.iter().enumerate() {
        let y = TOP + LINE * (n as f64 + 0.5);
        let _ = writeln!(svg, "<text x=\"{}\" y=\"{}\" text-anchor=\"end\">{name}</text>", FRAME.0 - 10.0, y + 4.0);
        for (value, colour) in values.iter().zip(COLOURS).filter_map(|(value, colour)| Some(((*value)?, colour))) {
            let _ = writeln!(svg, "<circle cx=\"{:.1}\" cy=\"{y}\" r=\"5\" fill=\"{colour}\"/>", x(value));
        }
    }
    svg + "</svg>\n"
}
