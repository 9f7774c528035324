//! What a file must contain, and what it may contain after its writer got an error.

use crate::support::repeated;
use rand::RngExt;
use std::io;
use std::path::Path;

/// Marks file data, so that a device can tell it from metadata.
const MAGIC: &[u8] = b"FILEDATA";
/// File data repeats after so many bytes. It is a prime, so misplaced blocks differ.
const PERIOD_BYTES: usize = 61;

/// The data of one write.
pub fn file_data(rng: &mut impl RngExt, len: usize) -> Vec<u8> {
    let period: Vec<u8> = MAGIC.iter().copied().chain(std::iter::repeat_with(|| rng.random_range(1..=255))).take(PERIOD_BYTES).collect();
    repeated(&period, len)
}

/// Whether one of these blocks begins with file data.
pub fn has_file_data(blocks: &[u8]) -> bool {
    blocks.chunks(4096).any(|block| block.windows(MAGIC.len()).take(PERIOD_BYTES).any(|bytes| bytes == MAGIC))
}

/// What an unsynced change has replaced.
#[derive(Clone)]
struct Undo {
    size: usize,
    offset: usize,
    bytes: Vec<u8>,
}

/// One file. A change is recorded here before it is tried.
#[derive(Clone, Default)]
pub struct Model {
    /// Relative to the volume's root.
    pub name: String,
    /// Its name before a rename that is not synced.
    pub old_name: Option<String>,
    /// Its creation or removal is not synced.
    pub may_be_missing: bool,
    /// A call has failed, so any part of the unsynced changes may be lost.
    pub is_in_doubt: bool,
    /// The operations on it, for a failure's report.
    pub history: Vec<String>,
    content: Vec<u8>,
    unsynced: Vec<Undo>,
    /// The data of unsynced appends. After the loss of an earlier change they land wherever the file then ends.
    appends: Vec<Vec<u8>>,
}

impl Model {
    pub fn new(name: String) -> Self {
        Self { name, may_be_missing: true, ..Self::default() }
    }

    pub fn content(&self) -> &[u8] {
        &self.content
    }

    pub fn names(&self) -> impl Iterator<Item = &String> {
        std::iter::once(&self.name).chain(&self.old_name)
    }

    pub fn write(&mut self, offset: usize, data: &[u8]) {
        let (size, end) = (self.content.len(), offset + data.len());
        self.content.append(&mut vec![0; end.saturating_sub(size)]);
        self.unsynced.push(Undo { size, offset, bytes: self.content[offset..end].to_vec() });
        self.content[offset..end].copy_from_slice(data);
    }

    pub fn append(&mut self, data: &[u8]) {
        self.write(self.content.len(), data);
        self.appends.push(data.to_vec());
    }

    pub fn truncate(&mut self, offset: usize) {
        let size = self.content.len();
        self.content.append(&mut vec![0; offset.saturating_sub(size)]);
        self.unsynced.push(Undo { size, offset, bytes: self.content.split_off(offset) });
    }

    pub fn is_synced(&self) -> bool {
        self.unsynced.is_empty()
    }

    pub fn synced(&mut self) {
        self.unsynced.clear();
        self.appends.clear();
        self.may_be_missing = false;
    }

    /// Reads the file below `root`, and says what is wrong with it.
    pub fn check(&self, root: &Path) -> Result<(), String> {
        let is_missing = |read: &io::Result<_>| read.as_ref().is_err_and(|e| e.kind() == io::ErrorKind::NotFound);
        let result = match self.names().map(|name| std::fs::read(root.join(name))).find(|read| !is_missing(read)) {
            Some(read) => read.map_err(|e| e.to_string()).and_then(|found| self.compare(&found)),
            None if self.is_in_doubt && self.may_be_missing => Ok(()),
            None => Err("it is missing".to_owned()),
        };
        result
            .map_err(|what| format!("{}: {what}\n    {}", self.name, self.history[self.history.len().saturating_sub(12)..].join("\n    ")))
    }

    /// In a file that is in doubt, each byte may have any value that it had since the last sync.
    fn compare(&self, found: &[u8]) -> Result<(), String> {
        let undos = if self.is_in_doubt { &self.unsynced[..] } else { &[] };
        let size = self.content.len();
        let (min, max) = undos.iter().fold((size, size), |(min, max), undo| (min.min(undo.size), max.max(undo.size)));
        let appends = if self.is_in_doubt { &self.appends[..] } else { &[] };
        let max = max + appends.iter().map(Vec::len).sum::<usize>();
        let is_appended = |at: usize| at >= min && appends.iter().any(|data| data[..data.len().min(PERIOD_BYTES)].contains(&found[at]));
        if !(min..=max).contains(&found.len()) {
            return Err(format!("its size is {}, not in {min}..={max}", found.len()));
        }
        let is_allowed = |at: usize, bytes: &[u8]| {
            let has = |offset, version: &[u8]| at.checked_sub(offset).and_then(|at| version.get(at..at + bytes.len())) == Some(bytes);
            has(0, &self.content) || undos.iter().any(|undo| has(undo.offset, &undo.bytes)) || (at >= size && bytes == [0])
        };
        let odd_blocks = (0..).step_by(4096).zip(found.chunks(4096)).filter(|(at, block)| !is_allowed(*at, block));
        let wrong: Vec<_> = odd_blocks
            .flat_map(|(at, block)| at..at + block.len())
            .filter(|&at| !is_allowed(at, &found[at..=at]) && !is_appended(at))
            .collect();
        let (Some(first), Some(last)) = (wrong.first(), wrong.last()) else { return Ok(()) };
        let zeros = wrong.iter().filter(|&&at| found[at] == 0).count();
        Err(format!("{} bytes in {first}..={last} of {} are wrong; {zeros} of them are zeros", wrong.len(), found.len()))
    }
}

#[test]
fn only_unsynced_changes_may_be_lost_and_only_after_an_error() {
    let mut model = Model::default();
    model.write(0, b"abc");
    model.synced();
    model.write(2, b"XY");
    assert!(model.compare(b"abXY").is_ok() && model.compare(b"abc").is_err());
    model.is_in_doubt = true;
    assert!(["abc", "abcY", "abX\0"].iter().all(|found| model.compare(found.as_bytes()).is_ok()));
    assert!(["ab", "ab\0Y", "aXXY", "abXY\0"].iter().all(|found| model.compare(found.as_bytes()).is_err()));
    model.append(b"Z");
    assert!(model.compare(b"abcZ").is_ok() && model.compare(b"abZ").is_err());
}
