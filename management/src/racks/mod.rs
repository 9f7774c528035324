//! Decisions about racks and spares (docs/racks.md). Nothing here does I/O or reads a clock.

pub mod plan;
pub mod report;
pub mod spread;
#[cfg(test)]
mod tests;
pub mod timers;
