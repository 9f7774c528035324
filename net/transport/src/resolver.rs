//! Host name resolution for a program that was copied out of its container, as the CSI driver's mounts are.
#![allow(unsafe_code, reason = "unshare(2) and glibc's name service configuration have no safe wrappers")]

use rustix::thread::{UnshareFlags, unshare_unsafe};
use std::collections::BTreeMap;
use std::io;
use std::net::{SocketAddr, ToSocketAddrs};
use std::path::{Path, PathBuf};
use std::sync::{Mutex, mpsc};
use std::time::Duration;
use std::vec::IntoIter;

/// The variable that names a directory whose `etc/resolv.conf` and `etc/hosts` are tried before the machine's.
const ROOT: &str = "BRICKRAFT_RESOLVER_ROOT";
/// How long a connection waits for a new answer if there is an old one.
const LOOKUP_WAIT: Duration = Duration::from_millis(200);

/// The addresses of `HOST:PORT`. If `BRICKRAFT_RESOLVER_ROOT` has an `etc/resolv.conf`, the configuration there is tried first.
///
/// # Errors
/// The name does not resolve.
pub fn resolve(address: &str) -> io::Result<IntoIter<SocketAddr>> {
    let applies = |root: &PathBuf| address.parse::<SocketAddr>().is_err() && root.join("etc/resolv.conf").exists();
    match std::env::var_os(ROOT).map(PathBuf::from).filter(applies) {
        Some(root) => resolve_or_remember(root, address),
        None => address.to_socket_addrs(),
    }
}

/// A cluster's name server can fail together with a storage server. So a lookup that is slow or fails gets the name's last answer.
fn resolve_or_remember(root: PathBuf, address: &str) -> io::Result<IntoIter<SocketAddr>> {
    static LAST: Mutex<BTreeMap<String, IntoIter<SocketAddr>>> = Mutex::new(BTreeMap::new());
    let answers = || LAST.lock().expect("no panic holds it");
    let (name, (sender, result)) = (address.to_owned(), mpsc::channel());
    let last = answers().get(address).cloned();
    let lookup = move || {
        let found = resolve_in(&root, &name).or_else(|first| name.to_socket_addrs().map_err(|_| first));
        found.inspect(|found| drop(answers().insert(name, found.clone())))
    };
    let Some(last) = last else { return lookup() };
    std::thread::Builder::new().name("resolver".into()).spawn(move || sender.send(lookup()))?;
    Ok(result.recv_timeout(LOOKUP_WAIT).ok().and_then(Result::ok).unwrap_or(last))
}

/// The C library reads its configuration from fixed paths, so the lookup runs in a thread with another root directory.
fn resolve_in(root: &Path, address: &str) -> io::Result<IntoIter<SocketAddr>> {
    let lookup = || {
        // SAFETY: `FS` separates only the root directory, the working directory and the umask. File descriptors stay shared.
        let entered = unsafe { unshare_unsafe(UnshareFlags::FS) }.and_then(|()| rustix::process::chroot(root));
        entered.map_err(|e| io::Error::other(format!("{ROOT}: enter {}: {e}", root.display())))?;
        address.to_socket_addrs()
    };
    std::thread::scope(|scope| {
        let thread = std::thread::Builder::new().name("resolver".into()).spawn_scoped(scope, lookup)?;
        thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    })
}

/// Makes glibc ignore /etc/nsswitch.conf, and use only its built-in sources for hosts, users and groups.
///
/// A static program must call this first: any other source is a shared library, which loads the machine's C library and may crash.
pub fn use_builtin_sources() {
    #[cfg(target_env = "gnu")]
    for (database, sources) in [(c"hosts", c"files dns"), (c"passwd", c"files"), (c"group", c"files"), (c"initgroups", c"files")] {
        use std::ffi::{c_char, c_int};
        unsafe extern "C" {
            fn __nss_configure_lookup(database: *const c_char, sources: *const c_char) -> c_int;
        }
        // SAFETY: the declaration matches <nss.h>, and both strings are static and end with NUL.
        unsafe { __nss_configure_lookup(database.as_ptr(), sources.as_ptr()) };
    }
}
