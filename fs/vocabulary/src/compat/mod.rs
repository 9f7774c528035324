//! How requests that are newer than the released enums are encoded in them. Bricks of 0.3.0 and 0.4.0 expect these encodings, and no other
//! module knows them.

pub(crate) mod copy;
mod inspection;
mod size_op;
