//! What must hold, one property to a file. The workload reports to these while it runs; the rest is checked after quiet time.

pub mod acknowledged_or_error;
pub mod appends_happen_once;
pub mod changes_are_visible;
pub mod copies_are_equal;
pub mod every_task_ends;
pub mod failover_is_quick;
pub mod files_in_use_follow;
pub mod keys_are_linearizable;
pub mod members_are_equal;
pub mod namespace_is_a_tree;
pub mod no_stale_read;
pub mod no_wrong_byte;
pub mod nothing_is_left_over;
pub mod operations_are_atomic;
pub mod quotas_hold;
pub mod snapshots_are_consistent;
pub mod snapshots_never_change;
pub mod synced_data_survives;
pub mod tenants_are_confined;
pub mod the_system_recovers;
pub mod writes_keep_their_order;

use std::cell::RefCell;

/// A property that did not hold.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violation {
    /// The name of the check's file, or `panic`.
    pub check: &'static str,
    pub what: String,
}

thread_local! {
    static FIRST: RefCell<Option<Violation>> = const { RefCell::new(None) };
}

/// Ends the run with a [`Violation`] unless the condition holds.
macro_rules! require {
    ($condition:expr, $($what:tt)*) => {
        if !$condition {
            $crate::checks::violate(module_path!(), format!($($what)*));
        }
    };
}
pub(crate) use require;

/// What a killed process sees is of no consequence, and is ignored.
pub fn violate(module: &'static str, what: String) {
    if crate::os::current_process().is_alive() {
        crate::os::trace::event!("violation: {what}");
        let check = module.rsplit("::").next().unwrap_or(module);
        FIRST.with_borrow_mut(|first| first.get_or_insert(Violation { check, what }).check);
    }
}

/// The first violation of this run.
pub fn first_violation() -> Option<Violation> {
    FIRST.with_borrow(Clone::clone)
}
