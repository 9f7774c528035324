//! Users, roles and permissions: etcd's auth store, as replicated state.
//!
//! [`AuthState`] is all of it, in memory, immutable and shared: readers take the current one and keep it as long as they
//! like; applying an [`AuthCommand`] makes the next. It stands in the table `auth` as well, so that it is in snapshots and
//! survives crashes with the same applied index as everything else.
//!
//! Who may do what is decided where a command is applied, against the state of that moment, so every member decides
//! alike. Nothing here reads a clock, hashes a password or draws a random number: hashes and keys come in the commands.
//!
//! # Why it is so
//!
//! **The auth store is state like any other**: one small table, changed by commands of the log, judged with the state of
//! the moment of applying. What is not deterministic is done by whoever proposes: bcrypt (on the blocking pool, two at a
//! time, others wait in a bounded queue) and random keys. All of it is held in memory as one immutable `Arc<AuthState>`
//! that a change replaces. What a user's permissions add up to is worked out once for each state, so "cached per auth
//! revision" needs no invalidation.
//!
//! **A caller is the only way to keys.** The services take a request apart into a `Caller` (the client's token, whether it
//! asked for a leader, and its certificate's name) and the message; `propose` and `range` are the caller's.
//!
//! - While authentication is off, that is one atomic load, and the command goes into the log as it is.
//! - While it is on, the command is wrapped as `As { who: {user, auth revision}, command }`.
//! - A bare command is the cluster's own: leases that run out, members' names, automatic compaction. Commands that members
//!   have of their own as well are always wrapped when they are a client's.
//! - Put, delete and transaction on users' keys are the exception: clients send them bare while authentication is off. They
//!   are refused if it has been switched on meanwhile.
//!
//! **The auth revision** of the wrapped name makes a change of permissions and a write that was under way meet in order.
//! The older name is refused (`OldRevision`), and the caller establishes it anew and proposes again, so the client sees the
//! verdict of the new state. It also catches a user that was deleted and made again.
//!
//! **Simple tokens are signed, not stored.** etcd assigns tokens on every member by an entry of the log, keeps them in
//! memory, and loses them when a member restarts. Here switching authentication on puts a random key into the auth store. A
//! token is {user, revision that set its password, revision of the switching on, time} under HMAC-SHA-256 of that key. So
//! every member can check it, also after a restart, and logging in writes nothing. The cost: whoever reads a member's disk
//! can make tokens until authentication is switched off and on. (He has all the data anyway.) Snapshots do not hold the key: a restored
//! store accepts no simple token until the first login has proposed a new one.
//!
//! **Web tokens** are checked by the crate jsonwebtoken with ring's cryptography, since TLS uses ring already. Its own back
//! ends are aws-lc-rs (a second C library), or the `rsa` crate, whose timing leak (RUSTSEC-2023-0071) has no fix.

mod apply;
mod ranges;
mod state;
mod types;

pub(super) use apply::Row;
pub use state::{AuthState, Grants};
pub use types::{AuthCommand, AuthError, Identity, Permission, PermissionKind, ROOT, Role, User};
