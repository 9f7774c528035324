//! The directories that the kernel has asked for last. Every path walk notes some, so only a new one takes the lock exclusively.

use brickraft_vocabulary::caller::User;
use fuser::INodeNo;
use std::cmp::Reverse;
use std::sync::RwLock;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};

const DIRS_MAX: usize = 16;

struct Dir {
    ino: INodeNo,
    /// Who has used it last.
    user: AtomicU64,
    /// When, in nanoseconds since [`RecentDirs::began`].
    used: AtomicU64,
}

/// See the module's text.
pub(super) struct RecentDirs {
    began: Instant,
    dirs: RwLock<Vec<Dir>>,
}

fn pack(User { uid, gid }: User) -> u64 {
    u64::from(uid) << 32 | u64::from(gid)
}

const fn unpack(user: u64) -> User {
    User { uid: (user >> 32) as u32, gid: user as u32 }
}

impl RecentDirs {
    pub(super) fn new() -> Self {
        Self { began: Instant::now(), dirs: RwLock::default() }
    }

    /// Without a `user` a directory keeps its last one, or gets this process's.
    pub(super) fn note(&self, ino: INodeNo, user: Option<User>) {
        let now = self.began.elapsed().as_nanos() as u64;
        if let Some(dir) = self.dirs.read().expect("no panic holds it").iter().find(|dir| dir.ino == ino) {
            user.inspect(|user| dir.user.store(pack(*user), Relaxed));
            return dir.used.store(now, Relaxed);
        }
        let mut dirs = self.dirs.write().expect("no panic holds it");
        dirs.retain(|dir| dir.ino != ino);
        dirs.insert(0, Dir { ino, user: pack(user.unwrap_or_else(User::of_process)).into(), used: now.into() });
        dirs.sort_by_key(|dir| Reverse(dir.used.load(Relaxed)));
        dirs.truncate(DIRS_MAX);
    }

    pub(super) fn remove(&self, ino: INodeNo) {
        self.dirs.write().expect("no panic holds it").retain(|dir| dir.ino != ino);
    }

    /// Each with its user and the time of its use.
    pub(super) fn latest_first(&self) -> Vec<(INodeNo, User, Instant)> {
        let read = |dir: &Dir| (dir.ino, unpack(dir.user.load(Relaxed)), self.began + Duration::from_nanos(dir.used.load(Relaxed)));
        let mut dirs = Vec::from_iter(self.dirs.read().expect("no panic holds it").iter().map(read));
        dirs.sort_by_key(|(.., used)| Reverse(*used));
        dirs
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_least_recently_used_directory_gives_way_and_a_recall_keeps_the_user() {
        let (recent, last) = (RecentDirs::new(), DIRS_MAX as u32 + 1);
        let note = |ino: u32, user| {
            // The clock may be coarse.
            std::thread::sleep(Duration::from_millis(5));
            recent.note(INodeNo(ino.into()), user);
        };
        (1..last).for_each(|ino| note(ino, Some(User { uid: ino, gid: 100 })));
        note(1, None);
        note(3, Some(User { uid: 33, gid: u32::MAX }));
        note(last, Some(User::default()));
        let dirs = Vec::from_iter(recent.latest_first().into_iter().map(|(ino, user, _)| (ino.0, user.uid, user.gid)));
        assert_eq!(dirs[..3], [(last.into(), 0, 0), (3, 33, u32::MAX), (1, 1, 100)]);
        assert_eq!(dirs[DIRS_MAX - 1..], [(4, 4, 100)]);
    }
}
