//! What mounts report to the operator: changes that were put aside, and locks that were lost.

use serde::{Deserialize, Serialize};

/// The newest incidents that are kept and shown.
pub const INCIDENTS_MAX: usize = 50;
/// For how many seconds.
pub const INCIDENT_AGE_S_MAX: u64 = 24 * 3600;

/// One report.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Incident {
    /// In seconds since 1970.
    pub time: u64,
    /// The volume's name.
    pub volume: String,
    /// The address of the mount's host.
    pub host: String,
    /// The mount's text, without control characters.
    pub what: String,
}
