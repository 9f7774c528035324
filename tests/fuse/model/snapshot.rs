//! What a snapshot must show: the results of reading calls on the model, recorded when it was taken.

use super::calls::{Call, Files, Io, Metadata, Target, Value, XATTRS};
use super::listing::names;
use super::round::difference;
use crate::users::as_user;
use rustix::io::Result;
use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

/// The calls that read all of an object, except the names in a directory.
pub fn reading_calls(path: &str, object: &fs::Metadata) -> Vec<Call> {
    if object.is_symlink() {
        return vec![Call::Readlink(path.to_owned())];
    }
    let target = || Target::Path(path.to_owned());
    let metadata = XATTRS.map(Metadata::GetXattr).into_iter().chain([Metadata::Stat]).map(|call| Call::Metadata(target(), call));
    metadata.chain(object.is_file().then(|| Call::Io(target(), Io::Read(0, object.len() as usize + 1)))).collect()
}

struct Observation {
    user: u32,
    call: Call,
    expected: Result<Value>,
    /// Otherwise the first check accepts any mtime, and later ones require the same.
    knows_mtime: bool,
}

pub struct Snapshot {
    pub name: String,
    observations: Vec<Observation>,
    listings: Vec<(String, BTreeSet<String>)>,
}

impl Snapshot {
    /// Records all that root can read in `model`, and which files `user` can read.
    pub fn record(name: String, model: &Path, user: u32, unknown_mtimes: &BTreeSet<u64>) -> Self {
        let (mut snapshot, mut paths) = (Self { name, observations: Vec::new(), listings: Vec::new() }, vec![".".to_owned()]);
        while let Some(path) = paths.pop() {
            let object = fs::symlink_metadata(model.join(&path)).expect("lstat");
            let by_user = object.is_file().then(|| (user, Call::Io(Target::Path(path.clone()), Io::Read(0, 1))));
            for (user, call) in reading_calls(&path, &object).into_iter().map(|call| (0, call)).chain(by_user) {
                let mut expected = as_user(user, || Files::default().execute(model, &call));
                // `.snaps` hides the set-id bits of files.
                if let (true, Ok(Value::Stat { mode, .. })) = (object.is_file(), &mut expected) {
                    *mode = format!("{:o}", object.mode() & !0o6000);
                }
                snapshot.observations.push(Observation { user, call, expected, knows_mtime: !unknown_mtimes.contains(&object.ino()) });
            }
            if object.is_dir() {
                let names = names(&model.join(&path));
                paths.extend(names.iter().filter(|name| !name.starts_with('0')).map(|name| format!("{path}/{name}")));
                snapshot.listings.push((path, names));
            }
        }
        snapshot
    }

    pub fn check(&mut self, mount: &Path, model: &Path) {
        let (name, root) = (&self.name, mount.join(".snaps").join(&self.name));
        for (path, expected) in &self.listings {
            let odd = expected ^ &names(&root.join(path));
            assert!(odd.is_empty(), "snapshot {name}: only one side has these names in {path}: {odd:?}");
        }
        for Observation { user, call, expected, knows_mtime } in &mut self.observations {
            // The path to `.snaps` leads through the live root.
            if as_user(*user, || model.join(".").metadata()).is_err() {
                continue;
            }
            let found = as_user(*user, || Files::default().execute(&root, call));
            if let (false, Ok(Value::Stat { mtime, .. }), Ok(Value::Stat { mtime: first, .. })) = (*knows_mtime, &mut *expected, &found) {
                (*mtime, *knows_mtime) = (*first, true);
            }
            assert!(found == *expected, "snapshot {name}, user {user}, {call:?}: {}", difference(expected, &found));
        }
    }
}
