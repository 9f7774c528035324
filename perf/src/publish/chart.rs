//! The README's chart, as SVG.

use super::pages::{Comparison, number};
use crate::rack::name;

const LINE: usize = 22;
/// The x coordinate of a ratio of 1.
const AXIS: f64 = 620.0;
const BAR_MAX: f64 = 230.0;

/// One bar for each comparison, on a logarithmic scale: to the right where brickraft is faster, and to the left where it is slower.
pub(super) fn bars(speeds: &[Comparison]) -> String {
    let scale = BAR_MAX / speeds.iter().map(|speed| speed.ratio.ln().abs()).fold(1.0, f64::max);
    let height = LINE * (speeds.len() + 3);
    let mut svg = format!(
        "<svg xmlns='http://www.w3.org/2000/svg' viewBox='0 0 870 {height}' font-family='sans-serif' font-size='13'>\n\
         <rect width='100%' height='100%' fill='white'/>\n\
         <text x='10' y='26' font-size='16'>Speed of brickraft as a multiple of the fastest peer measured (logarithmic scale)</text>\n\
         <path d='M{AXIS} 46V{}' stroke='#888'/>\n",
        height - 12
    );
    for (line, Comparison { part, label, peer, ratio }) in (3..).zip(speeds) {
        let (y, length) = (LINE * line, scale * ratio.ln());
        let (colour, x, anchor) = if *ratio < 1.0 { ("#d55e00", AXIS + 6.0, "start") } else { ("#0072b2", AXIS - 6.0, "end") };
        let (part, ratio, middle) = (name(part), number(*ratio, 2), y - 4);
        svg += &format!(
            "<text x='10' y='{y}' fill='#666'>{part}</text><text x='80' y='{y}'>{label}</text>\
             <path d='M{AXIS} {middle}h{length:.0}' stroke='{colour}' stroke-width='14'/>\
             <text x='{x}' y='{y}' text-anchor='{anchor}'>{ratio} × {peer}</text>\n"
        );
    }
    svg + "</svg>\n"
}
