//! What passed between this server and the mounts of each host. Sessions have accounts that end with them; these sums go on.

use brickraft_server::Account;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

/// Hosts that are remembered though they have no mount any more.
const HOSTS_MAX: usize = 10_000;

/// A volume, and a host that mounts it.
pub(super) type Host = (String, IpAddr);

/// In bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Passed {
    pub(super) received: u64,
    pub(super) sent: u64,
}

/// See the module's text.
#[derive(Default)]
pub(super) struct Hosts {
    sums: BTreeMap<Host, Passed>,
    /// What the accounts said last.
    sessions: BTreeMap<u64, Passed>,
}

impl Hosts {
    /// Adds what has passed since the last time. What a session did in its last moment is lost.
    pub(super) fn look(&mut self, mounts: &BTreeSet<(String, IpAddr, u64)>, account: impl Fn(u64) -> Account) -> BTreeMap<Host, Passed> {
        let before = std::mem::take(&mut self.sessions);
        for (volume, host, session) in mounts {
            let account = account(*session);
            let now = Passed { received: account.read, sent: account.written };
            // An account that is smaller was begun anew.
            let same = before.get(session).filter(|b| b.received <= now.received && b.sent <= now.sent).copied().unwrap_or_default();
            let sum = self.sums.entry((volume.clone(), *host)).or_default();
            sum.received += now.received - same.received;
            sum.sent += now.sent - same.sent;
            self.sessions.insert(*session, now);
        }
        if self.sums.len() > HOSTS_MAX {
            let here: BTreeSet<_> = mounts.iter().map(|(volume, host, _)| (volume, host)).collect();
            self.sums.retain(|(volume, host), _| here.contains(&(volume, host)));
        }
        self.sums.clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::Ipv4Addr;

    #[test]
    fn sums_outlive_sessions() {
        let (mut hosts, host) = (Hosts::default(), IpAddr::from(Ipv4Addr::LOCALHOST));
        let mounts = |sessions: &[u64]| sessions.iter().map(|session| ("v".to_owned(), host, *session)).collect();
        let account = |read| move |session| Account { read: read * session, written: 1, held: 0 };
        let received = |sums: BTreeMap<Host, Passed>| sums[&("v".to_owned(), host)].received;
        assert_eq!(received(hosts.look(&mounts(&[1, 2]), account(10))), 30);
        assert_eq!(received(hosts.look(&mounts(&[1, 2]), account(11))), 33);
        assert_eq!(received(hosts.look(&mounts(&[2]), account(12))), 35);
        assert_eq!(received(hosts.look(&mounts(&[]), account(0))), 35);
        assert_eq!(received(hosts.look(&mounts(&[2]), account(1))), 37);
        assert_eq!(received(hosts.look(&mounts(&[2]), account(0))), 37, "an account that began anew");
    }
}
