//! The layer over groups in memory: beside a volume of one group as the model, cut off at every step, and its requests counted.

mod check;
mod cut;
pub(crate) mod groups;
pub(crate) mod model;
mod races;
mod relabel;
mod requests;
mod timeouts;
pub(crate) mod tree;
mod wide;
