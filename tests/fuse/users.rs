//! System calls by users other than root.

use rustix::process::{Gid, Uid};
use rustix::thread::{set_thread_groups, set_thread_res_gid, set_thread_res_uid};

/// The supplementary group of all users with an odd id.
pub const SHARED_GROUP: u32 = 2000;

struct BackToRoot;

impl Drop for BackToRoot {
    fn drop(&mut self) {
        set_thread_res_uid(Uid::ROOT, Uid::ROOT, Uid::ROOT).expect("setresuid");
        set_thread_res_gid(Gid::ROOT, Gid::ROOT, Gid::ROOT).expect("setresgid");
        set_thread_groups(&[]).expect("setgroups");
    }
}

/// Runs `work` with `id` as the effective user and group of this thread only.
pub fn as_user<T>(id: u32, work: impl FnOnce() -> T) -> T {
    let _back = BackToRoot;
    set_thread_groups((id % 2 == 1).then_some(Gid::from_raw(SHARED_GROUP)).as_slice()).expect("setgroups");
    set_thread_res_gid(Gid::ROOT, Gid::from_raw(id), Gid::ROOT).expect("setresgid");
    set_thread_res_uid(Uid::ROOT, Uid::from_raw(id), Uid::ROOT).expect("setresuid");
    work()
}
