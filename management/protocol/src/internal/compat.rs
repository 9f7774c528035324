//! Translates findings for the commands and scripts of earlier releases, whose kinds are a closed set.

use super::status::Finding;
use crate::survey::{self, Kind};

/// The `kind` under which 0.4.0 has printed the findings with this `code`.
pub(super) fn released_kind(code: &str) -> &str {
    match code {
        "schedule-failing" | "restore-failing" | "geo-replication-failing" | "geo-replication-behind" => "move-stalled",
        "snapshot-limit" => "quota",
        code => code,
    }
}

/// The command of 0.4.0 cannot read an answer with a new kind. This is its kind for all background work that fails.
pub(super) fn failing_service(finding: &Finding) -> survey::Finding {
    let Finding { severity, what, volumes, remedies, .. } = finding.clone();
    survey::Finding { severity, kind: Kind::MoveStalled, what, volumes, remedies }
}
