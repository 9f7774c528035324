//! Which host names lead to an address: looked up beside the thread's work, and remembered for a while.

use brickraft_driver::task::timeout;
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::{Duration, Instant};
use tokio::sync::Mutex;

/// What was looked up counts for so long.
const FRESH: Duration = Duration::from_secs(10);
/// How long a lookup may take. One that does not end in time leaves what was known before.
const ANSWER: Duration = Duration::from_secs(2);
/// A name that nobody has asked for so long is forgotten.
const KEPT: Duration = Duration::from_secs(3600);

/// The names that were asked for.
#[derive(Debug, Default)]
pub struct Names {
    known: RefCell<BTreeMap<String, Known>>,
    /// Many who ask for one name at a time wait for one lookup.
    one_at_a_time: Mutex<()>,
}

#[derive(Debug)]
struct Known {
    at: Instant,
    addresses: Vec<IpAddr>,
}

impl Names {
    /// Whether `name` leads to `address`, as far as is known.
    pub fn lead(&self, name: &str, address: IpAddr) -> bool {
        self.known.borrow().get(name).is_some_and(|known| known.addresses.contains(&address))
    }

    /// Looks up those of `names` that are not known, or were looked up long ago.
    pub async fn look_up(&self, names: &[&str]) {
        if names.iter().all(|name| self.is_fresh(name)) {
            return;
        }
        let _turn = self.one_at_a_time.lock().await;
        let resolve = async |name: &&str| {
            let found = timeout(ANSWER, tokio::net::lookup_host((*name, 0))).await.ok().and_then(Result::ok);
            self.note(name, found.map(|all| all.map(|a| a.ip().to_canonical()).collect()));
        };
        futures_util::future::join_all(names.iter().filter(|name| !self.is_fresh(name)).map(resolve)).await;
        self.known.borrow_mut().retain(|_, known| brickraft_driver::since(known.at) < KEPT);
    }

    fn is_fresh(&self, name: &str) -> bool {
        self.known.borrow().get(name).is_some_and(|known| brickraft_driver::since(known.at) < FRESH)
    }

    fn note(&self, name: &str, found: Option<Vec<IpAddr>>) {
        let mut known = self.known.borrow_mut();
        let before = known.remove(name);
        if found.is_none() && before.is_none() {
            tracing::warn!(name, "cannot resolve the host name; it matches no client in auth.allow or auth.reject");
        }
        let addresses = found.or(before.map(|known| known.addresses)).unwrap_or_default();
        known.insert(name.to_owned(), Known { at: brickraft_driver::now(), addresses });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_lead_to_addresses_once_they_are_looked_up() {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build_local(Default::default()).expect("a runtime");
        runtime.block_on(async {
            let names = Names::default();
            let home: IpAddr = [127, 0, 0, 1].into();
            assert!(!names.lead("127.0.0.1", home));
            names.look_up(&["127.0.0.1", "no such name"]).await;
            assert!(names.lead("127.0.0.1", home) && !names.lead("no such name", home));
            names.note("127.0.0.1", None);
            assert!(names.lead("127.0.0.1", home), "a lookup that fails takes nothing away");
        });
    }
}
