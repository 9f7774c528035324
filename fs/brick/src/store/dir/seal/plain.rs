//! Verifies the seals of a brick by path, while its server may be changing it.

use super::{digests, record::Record};
use crate::store::PRIVATE_DIR;
use crate::store::dir::sys::{At, Res};
use crate::store::seals::name_hash;
use brickraft_vocabulary::fop::{Gfid, if_any};
use std::fs::File;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::Path;

/// Whether `test` holds for the record at `path`, and that record has not changed meanwhile.
fn holds(path: &Path, test: impl FnOnce(At<'_>, &Record) -> Res<bool>) -> Res<bool> {
    let (dir, name) = match (path.parent(), path.file_name()) {
        (Some(parent), Some(name)) if !path.symlink_metadata()?.is_dir() => (File::open(parent)?, Some(name)),
        _ => (File::open(path)?, None),
    };
    let at = name.map_or(At::Fd(&dir), |name| At::Path(&dir, name.as_bytes()));
    let Some(before) = Record::read(at)?.filter(|record| record.seal.is_some()) else { return Ok(false) };
    Ok(test(at, &before)? && Record::read(at)?.is_some_and(|after| after.seal == before.seal))
}

pub fn has_wrong_attributes(path: &Path) -> Res<bool> {
    holds(path, |at, record| Ok(digests::contradict(record, at, &at.stat()?, true)))
}

pub fn has_wrong_names(path: &Path) -> Res<bool> {
    holds(path, |_, record| {
        let Some(mut sum) = record.seal.and_then(|seal| seal.names) else { return Ok(false) };
        let dir = File::open(path)?;
        for entry in path.read_dir()? {
            let name = entry?.file_name().into_vec();
            if record.gfid != Gfid::ROOT || name != PRIVATE_DIR {
                sum ^= if_any(Record::read(At::Path(&dir, &name)))?.flatten().map_or(0, |entry| name_hash(&name, entry.gfid));
            }
        }
        Ok(sum != 0)
    })
}
