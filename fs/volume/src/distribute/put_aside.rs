//! Saves deferred changes that must not be applied, in a new directory of `lost+found`.
//!
//! The directory has a file for each file that was written, with the data at its offsets, and `manifest.jsonl` with a line for each change.

use super::BACKGROUND;
use super::replay::Replay;
use crate::cache::writeback::undelivered::Undelivered;
use brickraft_driver as driver;
use brickraft_vocabulary::fop::{Errno, Fop, Gfid, PAYLOAD_BYTES_MAX, Reply};
use brickraft_vocabulary::stripe::is_chunk;
use brickraft_vocabulary::translator::Translator;
use bytes::Bytes;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::time::UNIX_EPOCH;

/// One line for each change. `paths` has the objects that existed before them.
pub(crate) fn manifest(changes: &[&Undelivered<'_>], mut paths: BTreeMap<Gfid, String>) -> Vec<Value> {
    let line = |change: &&Undelivered<'_>| {
        let path_of = |gfid| paths.get(&gfid).cloned().unwrap_or_default();
        let join = |(dir, name): (Gfid, &Bytes)| format!("{}/{}", path_of(dir).trim_end_matches('/'), String::from_utf8_lossy(name));
        let names: Vec<String> = change.fop.names().map(join).collect();
        let mut line = match (change.fop, change.written()) {
            (_, Some((gfid, offset))) => {
                let kind = if is_chunk(gfid) { "write-chunk" } else { "write" };
                json!({ "change": kind, "offset": offset, "length": change.data.len(), "data": gfid.to_string() })
            }
            (Fop::Create { mode, .. }, _) => json!({ "change": "create", "mode": format!("{mode:o}") }),
            (Fop::MkDir { mode, .. }, _) => json!({ "change": "mkdir", "mode": format!("{mode:o}") }),
            (Fop::Symlink { target, .. }, _) => json!({ "change": "symlink", "target": String::from_utf8_lossy(target) }),
            (Fop::Rename { .. }, _) => json!({ "change": "rename", "to": names.last() }),
            (Fop::Leave { .. }, _) => json!({ "change": "remove" }),
            (Fop::SetAttr { set, .. }, _) => json!({ "change": "attributes", "set": set }),
            _ => json!({ "change": "layout" }),
        };
        (line["path"], line["time"]) = (names.first().cloned().or(change.object().map(path_of)).into(), change.time.sec.into());
        paths.extend(change.object().zip(names.last().cloned()));
        line
    };
    changes.iter().map(line).collect()
}

impl<V: Translator> Replay<'_, V> {
    /// Saves `changes` below the directory `top`, for the caller's user. Returns the name of their directory.
    pub(crate) fn put_aside(&self, top: Gfid, changes: &[&Undelivered<'_>], manifest: &[Value]) -> Result<String, Errno> {
        let text: String = manifest.iter().map(|line| format!("{line}\n")).collect();
        let mut files = BTreeMap::<String, Vec<(u64, &[u8])>>::new();
        files.insert("manifest.jsonl".into(), (0..).step_by(PAYLOAD_BYTES_MAX).zip(text.as_bytes().chunks(PAYLOAD_BYTES_MAX)).collect());
        for ((gfid, offset), data) in changes.iter().filter_map(|change| Some((change.written()?, change.data))) {
            files.entry(gfid.to_string()).or_default().push((offset, data));
        }
        self.persist(|_| {
            let seconds = driver::wall().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
            let name = format!("conflict-{seconds}-{:08x}", driver::random::<u32>());
            let lost_found = self.groups.namespace.lost_and_found(self.caller, top)?;
            let dir = self.create_private(lost_found, &name, true)?;
            let mut saved = vec![dir, lost_found, top];
            for (name, pieces) in &files {
                let gfid = self.create_private(dir, name, false)?;
                for &(offset, data) in pieces {
                    let (reply, _) = self.groups.call_as(self.caller, &Fop::Write { gfid, offset }, data)?;
                    matches!(reply, Reply::Written { len, .. } if len as usize == data.len()).then_some(()).ok_or(Errno::ENOSPC)?;
                }
                saved.push(gfid);
            }
            // An intent of this mount can delay an fsync, and may itself wait for this replay. The bricks' periodic sync remains.
            self.groups.transactions.settle_all(BACKGROUND);
            let _ = self.caller.within(BACKGROUND, || saved.into_iter().rev().try_for_each(|gfid| self.sync(gfid)));
            Ok(name)
        })
    }

    /// The object that has a name at the servers.
    pub(crate) fn look_up(&self, parent: Gfid, name: &Bytes) -> Option<Gfid> {
        self.persist(|_| self.groups.call_as(self.caller, &Fop::Lookup { parent, name: name.clone() }, &[])).ok()?.0.object()
    }

    fn create_private(&self, parent: Gfid, name: &str, is_dir: bool) -> Result<Gfid, Errno> {
        let (name, gfid, user) = (Bytes::from(name.to_owned()), Gfid::in_bucket(parent.bucket(), driver::random()), self.caller.user());
        let fop = match is_dir {
            true => Fop::MkDir { parent, name, gfid, mode: 0o700, uid: user.uid, gid: user.gid },
            false => Fop::Create { parent, name, gfid, mode: 0o600, uid: user.uid, gid: user.gid, open: false },
        };
        self.groups.call_as(self.caller, &fop, &[])?.0.object().ok_or(Errno::EIO)
    }
}
