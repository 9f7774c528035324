//! After quiet time all members of the coordination store hold the same keys and records.

use super::require;
use brickraft_engine::kv::types::Keyspace;
use brickraft_engine::member::MemberHandle;
use brickraft_engine::types::Revision;

/// Each of `members` has applied all that is committed.
pub fn check(members: &[MemberHandle]) {
    for keyspace in [Keyspace::User, Keyspace::System] {
        let hashes: Vec<_> = members.iter().map(|member| member.store().hash_kv(keyspace, Revision(0)).expect("hash the store")).collect();
        require!(hashes.iter().all(|hash| *hash == hashes[0]), "the members differ in {keyspace:?}: {hashes:?}");
    }
}
