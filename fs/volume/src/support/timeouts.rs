//! The time limits that several layers share.

use std::time::Duration;

/// Between two questions of a call whose patience is over.
pub(crate) const ASK_AGAIN: Duration = Duration::from_millis(200);
/// How long a system call waits for a group that it can do without.
pub(crate) const OPTIONAL: Duration = Duration::from_secs(2);
/// A mount learns of a new bucket table, or of new groups, within this time.
pub(crate) const TABLE_DELAY_MAX: Duration = Duration::from_secs(if cfg!(test) { 0 } else { 15 });
