//! Sources of the form `snaps/NAME/VOLUME[/DIRECTORY]`.

use super::reader::Reader;
use crate::shared::network::Unanswered;
use crate::shared::view::OpenError;
use brickraft_vocabulary::fop::{Errno, FileKind, Gfid};
use brickraft_vocabulary::project::components;
use brickraft_vocabulary::snapshot::Cut;

/// The snapshot's name and `VOLUME[/DIRECTORY]`, if a source has the form `snaps/NAME/VOLUME[/DIRECTORY]`.
#[must_use]
pub fn split_snapshot_source(source: &str) -> Option<(&str, &str)> {
    source.strip_prefix("snaps/")?.split_once('/')
}

/// Calls `open` with `VOLUME[/DIRECTORY]` and the name of the snapshot, if any. A directory of a volume named `snaps` takes precedence.
pub(crate) fn open_source<T>(source: &str, open: impl Fn(&str, Option<&str>) -> Result<T, OpenError>) -> Result<T, OpenError> {
    let literal = open(source, None);
    let (Err(first), Some((name, rest))) = (&literal, split_snapshot_source(source)) else { return literal };
    match (open(rest, Some(name)), first) {
        (Err(OpenError::Unanswered(Unanswered::Refused(why))), OpenError::Unanswered(Unanswered::Refused(first))) => {
            Err(Unanswered::Refused(format!("{why} (read as VOLUME/DIRECTORY: {first})")).into())
        }
        (Err(OpenError::Unanswered(Unanswered::Refused(_))), _) => literal,
        (snapshot, _) => snapshot,
    }
}

/// Follows `path` from `dir`. It changes to the snapshot `name` at the first directory that this has. `ENOENT` if there is none.
pub(super) fn walk(mut reader: Reader, mut name: Option<&str>, mut dir: Gfid, path: &str) -> Result<(Cut, Gfid), Errno> {
    let mut rest = components(path);
    loop {
        if let Some(cut) = name.map_or(Ok(None), |name| reader.find_snapshot(dir, name.as_bytes()))? {
            (reader.cut, name) = (cut, None);
        }
        let Some(component) = rest.next() else { return name.map_or(Ok((reader.cut, dir)), |_| Err(Errno::ENOENT)) };
        dir = Some(reader.lookup(dir, component.as_bytes())?).filter(|attr| attr.kind == FileKind::Dir).ok_or(Errno::ENOTDIR)?.gfid;
    }
}
