//! Keeps a mount that nobody uses in touch: all servers that it knew may have been replaced by the time it is used again, and what it
//! has open may have moved to another group.
//!
//! It has a thread of its own, since servers that are gone hold it up for longer than the primary waits for answers to its notices.

use crate::cache::WriteBehind;
use crate::distribute::Distribute;
use crate::group::GroupClient;
use crate::shared::view::View;
use crate::stack::read_ahead::ReadAhead;
use brickraft_driver::thread;
use brickraft_vocabulary::wire::NOTICE;
use std::sync::{Arc, Weak};
use std::time::Duration;

/// Between two looks. Somebody who replaces all servers in less time loses the mounts that stood still.
const LOOK: Duration = Duration::from_secs(5);
/// The same while the mount sends no requests, has nothing open, and hears of no change.
const IDLE_LOOK: Duration = Duration::from_secs(300);

/// Follows the volume's servers for as long as there is a view of it.
pub(super) fn follow(view: &Arc<View>, groups: &Arc<Distribute<WriteBehind<GroupClient>>>, read_ahead: &Arc<ReadAhead>) {
    // The clients exist from here on, so an early unmount closes them.
    groups.router.greeted().into_iter().for_each(|group| _ = groups.router.group(group));
    groups.transactions.settle_in_background();
    let (view, groups) = (Arc::downgrade(view), Arc::downgrade(groups));
    let (tended, read_ahead) = (groups.clone(), Arc::clone(read_ahead));
    if let Err(e) = thread::spawn("unsynced", move || tend_unsynced(&tended)) {
        tracing::warn!(%e, "cannot start the thread that syncs old changes");
    }
    if let Err(e) = thread::spawn("news", move || look(&view, &groups, &read_ahead)) {
        tracing::warn!(%e, "cannot start the thread that follows the volume's servers");
    }
}

/// A thread of its own, because a sync can take long. It runs at the rate of the notices that report restarts.
fn tend_unsynced(groups: &Weak<Distribute<WriteBehind<GroupClient>>>) {
    loop {
        thread::sleep(NOTICE);
        let Some(groups) = groups.upgrade() else { return };
        groups.router.clients().for_each(WriteBehind::tend);
        brickraft_driver::buffer::release_if_idle();
    }
}

fn look(view: &Weak<View>, groups: &Weak<Distribute<WriteBehind<GroupClient>>>, read_ahead: &ReadAhead) {
    let Some(activity) = view.upgrade().map(|view| view.activity()) else { return };
    groups.upgrade().iter().for_each(|groups| groups.router.greet());
    loop {
        thread::sleep(LOOK);
        read_ahead.expire();
        // Without a session nobody would tell it of changes.
        if groups.upgrade().is_some_and(|groups| groups.router.clients().any(|group| group.client().is_listening())) {
            activity.park_timeout(IDLE_LOOK);
        }
        let Some(view) = view.upgrade() else { return };
        view.look_around();
        let Some(groups) = groups.upgrade() else { return };
        groups.follow();
        groups.placement.tend();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::record::{BucketTable, VolumeRecord, VolumeStatus, VolumeView};
    use crate::shared::network::{Connection, Network, Notices, Unanswered};
    use brickraft_vocabulary::wire::{ClientHello, NoticeHello};
    use std::collections::BTreeMap;
    use std::io;
    use std::sync::Mutex;

    /// The servers of the cluster, all of which answer.
    #[derive(Clone, Debug)]
    struct Pool(Arc<Mutex<Vec<String>>>);

    impl Network for Pool {
        fn view(&self, server: &str, volume: &str, _: Duration) -> Result<VolumeView, Unanswered> {
            let servers = self.0.lock().unwrap().clone();
            if !servers.iter().any(|s| s == server) {
                return Err(Unanswered::Unreachable("gone".into()));
            }
            let volume = VolumeRecord {
                id: "1".into(),
                name: volume.into(),
                replica: 1,
                status: VolumeStatus::Started,
                groups: Vec::new(),
                buckets: BucketTable::single(),
                options: BTreeMap::new(),
                apart: false,
                rebalance: None,
                check: None,
                workers: BTreeMap::new(),
            };
            Ok(VolumeView { volume, groups: Vec::new(), bricks: BTreeMap::new(), servers })
        }

        fn connect(&self, _: &str, _: &ClientHello, _: Duration) -> io::Result<Box<dyn Connection>> {
            Err(io::ErrorKind::ConnectionRefused.into())
        }

        fn notices(&self, _: &str, _: &NoticeHello, _: Duration) -> io::Result<Box<dyn Notices>> {
            Err(io::ErrorKind::ConnectionRefused.into())
        }
    }

    #[test]
    fn servers_are_followed_while_one_known_is_left() {
        let names = |text: &str| text.split(' ').map(str::to_owned).collect::<Vec<_>>();
        let pool = Pool(Arc::new(Mutex::new(names("a b c"))));
        let view = View::open(Arc::new(pool.clone()), &names("a"), "v").unwrap();
        for now in ["d b c", "d e c", "d e f"] {
            *pool.0.lock().unwrap() = names(now);
            view.look_around();
        }
        assert_eq!(view.current().servers, names("d e f"));
    }

    #[test]
    fn a_group_that_is_newer_than_the_view_has_no_primary() {
        let pool = Pool(Arc::new(Mutex::new(vec!["a".to_owned()])));
        let view = View::open(Arc::new(pool), &["a".to_owned()], "v").unwrap().of_group(2);
        assert!(view.route().address.is_empty() && view.has_gone());
    }

    #[test]
    fn no_server_is_asked_while_heartbeats_confirm_the_view() {
        let pool = Pool(Arc::new(Mutex::new(vec!["a".to_owned()])));
        let view = View::open(Arc::new(pool.clone()), &["a".to_owned()], "v").unwrap();
        let digest = pool.view("a", "v", LOOK).unwrap().digest();
        let asks = |digest, age| {
            let new = pool.0.lock().unwrap().len().to_string();
            pool.0.lock().unwrap().push(new.clone());
            view.confirm(digest, brickraft_driver::now() - age);
            view.look_around();
            view.current().servers.contains(&new)
        };
        // A confirmation from the future stays recent however slow this test is.
        view.confirm(digest, brickraft_driver::now() + IDLE_LOOK);
        pool.0.lock().unwrap().push("b".into());
        view.look_around();
        assert_eq!(view.current().servers, ["a"]);
        assert!(asks(digest + 1, Duration::ZERO), "the server has another view");
        assert!(asks(digest, LOOK), "heartbeats have stopped");
    }
}
