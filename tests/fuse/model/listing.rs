//! A listing that is read in parts. POSIX leaves open only whether it shows the names that were added or removed meanwhile.

use rustix::fs::{RawDir, SeekFrom, seek};
use rustix::io::Errno;
use std::collections::BTreeSet;
use std::fs::{self, File};
use std::mem::MaybeUninit;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

pub struct Listing {
    pub mount: usize,
    path: String,
    dir: File,
    model: File,
    offset: u64,
    /// The model's names when the listing began.
    expected: BTreeSet<String>,
    changed: BTreeSet<String>,
    seen: BTreeSet<String>,
    /// The bricks have changed, or may change, during the listing.
    pub may_restart: bool,
}

/// The names in a directory.
pub fn names(dir: &Path) -> BTreeSet<String> {
    fs::read_dir(dir).expect("opendir").map(|entry| entry.expect("readdir").file_name().to_string_lossy().into_owned()).collect()
}

impl Listing {
    pub fn open(model: &Path, (mount, root): (usize, &Path), path: String) -> Self {
        let expected = names(&model.join(&path)).into_iter().chain([".", ".."].map(String::from)).collect();
        let [dir, model] = [root, model].map(|root| File::open(root.join(&path)).expect("open the directory"));
        Self { mount, path, dir, model, offset: 0, expected, changed: BTreeSet::new(), seen: BTreeSet::new(), may_restart: false }
    }

    /// Continues through a new descriptor, as an NFS gateway does, unless the directory has moved.
    pub fn reopen(&mut self, model: &Path, (mount, root): (usize, &Path)) {
        if self.is_of(&model.join(&self.path)) {
            (self.mount, self.dir) = (mount, File::open(root.join(&self.path)).expect("open the directory again"));
            seek(&self.dir, SeekFrom::Start(self.offset)).expect("lseek");
        }
    }

    fn is_of(&self, dir: &Path) -> bool {
        fs::metadata(dir).is_ok_and(|found| found.ino() == self.model.metadata().expect("fstat").ino())
    }

    /// The last part of a path in the model, if it is a name in this directory.
    pub fn name_of(&self, path: &Path) -> Option<String> {
        path.file_name().filter(|_| path.parent().is_some_and(|dir| self.is_of(dir))).map(|name| name.to_string_lossy().into_owned())
    }

    pub fn note_changes(&mut self, names: Vec<String>) {
        self.changed.extend(names);
    }

    /// Checks one getdents(2) with a buffer of this size. Returns false at the end.
    pub fn advance(&mut self, bytes: usize) -> bool {
        let mut buffer = vec![MaybeUninit::uninit(); bytes];
        let mut entries = RawDir::new(&self.dir, &mut buffer);
        while let Some(entry) = entries.next() {
            if matches!(entry, Err(Errno::NOENT)) && self.model.metadata().expect("fstat").nlink() == 0 {
                return false;
            }
            let entry = entry.expect("getdents");
            let name = entry.file_name().to_string_lossy().into_owned();
            self.offset = entry.next_entry_cookie();
            if !self.changed.contains(&name) {
                assert!(self.expected.contains(&name), "the listing of {} shows {name}, which does not exist", self.path);
                assert!(self.seen.insert(name.clone()) || self.may_restart, "the listing of {} repeats {name}", self.path);
            }
            if entries.is_buffer_empty() {
                return true;
            }
        }
        let missed: Vec<_> = self.expected.difference(&self.seen).filter(|name| !self.changed.contains(*name)).collect();
        assert!(missed.is_empty(), "the listing of {} misses {} names, such as {}", self.path, missed.len(), missed[0]);
        false
    }
}
