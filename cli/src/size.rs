//! Sizes as commands read and print them.

use brickraft_fs::volume::options;

/// Reads `2GB` or `1.5 MiB`. Units are powers of 1024, and a fraction of a byte is dropped.
pub(crate) fn parse(text: &str) -> Option<u64> {
    options::size(text).or_else(|| {
        let (number, unit) = text.split_at(text.find(|c: char| !c.is_ascii_digit() && c != '.')?);
        Some((number.parse::<f64>().ok()? * options::size(&format!("1{unit}"))? as f64) as u64)
    })
}

/// Prints one decimal place in the largest of the ascending `units` that fits, or else in the first. Each command's output has its own units.
pub(crate) fn print(bytes: u64, units: &[(u64, &str)]) -> String {
    let (unit, name) = units.iter().rfind(|(unit, _)| bytes >= *unit).unwrap_or(&units[0]);
    format!("{:.1}{name}", bytes as f64 / *unit as f64)
}
