//! Random changes to the files of one directory.

use super::model::{Model, file_data};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use rustix::fs::{FallocateFlags, fallocate};
use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::FileExt;
use std::path::Path;

/// A directory's name, its usual number of files, and their largest initial size. With several groups, files are striped beyond 4 MiB.
pub const DIRECTORIES: [(&str, usize, usize); 4] =
    [("tiny", 12, 6000), ("small", 12, 100_000), ("large", 3, 3 << 20), ("striped", 2, 10 << 20)];

#[derive(Debug)]
enum Op {
    Create { len: usize },
    Write { offset: usize, len: usize },
    Append { len: usize },
    Punch { offset: usize, len: usize },
    Truncate { size: usize },
    Read,
    Fsync,
    Fdatasync,
    Rename { to: String },
    Remove,
}

/// The only user of a directory.
#[derive(Clone)]
pub struct Worker {
    pub dir: &'static str,
    pub files: Vec<Model>,
    /// So many of the first files are left alone.
    pub idle_files: usize,
    /// Noted in the files' histories.
    pub round: usize,
    files_max: usize,
    bytes_max: usize,
    rng: SmallRng,
}

impl Worker {
    pub fn new((dir, files_max, bytes_max): (&'static str, usize, usize), seed: u64) -> Self {
        Self { dir, files: Vec::new(), idle_files: 0, round: 0, files_max, bytes_max, rng: SmallRng::seed_from_u64(seed) }
    }

    /// Runs one operation, and perhaps a sync.
    pub fn step(&mut self, mount: &Path) {
        // While every call fails, further steps would put all files in doubt, and leave little to check.
        if self.files.iter().filter(|file| file.is_in_doubt).count() > self.files_max / 6 {
            return;
        }
        let usable: Vec<_> = (self.idle_files..self.files.len()).filter(|&n| !self.files[n].is_in_doubt).collect();
        let name = format!("{}/{:012x}", self.dir, self.rng.random::<u64>() >> 16);
        let (number, op) = if usable.is_empty() || (self.files.len() < self.files_max && self.rng.random()) {
            self.files.push(Model::new(name));
            (self.files.len() - 1, Op::Create { len: self.rng.random_range(self.bytes_max / 2..self.bytes_max) })
        } else {
            let number = usable[self.rng.random_range(0..usable.len())];
            (number, self.choose(self.files[number].content().len(), name))
        };
        match self.run(mount, number, &op).then(|| self.rng.random_range(0..5)) {
            Some(_) if matches!(op, Op::Remove) => _ = self.files.remove(number),
            Some(0 | 1) => _ = self.run(mount, number, &Op::Fsync),
            Some(2) => _ = self.run(mount, number, &Op::Fdatasync),
            _ => {}
        }
    }

    fn choose(&mut self, size: usize, new_name: String) -> Op {
        let alignment = [1, 4096][self.rng.random_range(0..2)];
        let offset = self.rng.random_range(0..=size.max(self.bytes_max)) / alignment * alignment;
        let len_max = [5000, self.bytes_max / 4][self.rng.random_range(0..2)];
        let len = self.rng.random_range(1..len_max).next_multiple_of(alignment);
        match self.rng.random_range(0..18) {
            0 | 1 => Op::Remove,
            2 => Op::Rename { to: new_name },
            3 | 4 => Op::Truncate { size: offset },
            5 if offset < size => Op::Punch { offset, len: len.min(size - offset) },
            6 | 7 => Op::Append { len },
            8 | 9 => Op::Read,
            _ => Op::Write { offset, len },
        }
    }

    /// Syncs every file that has unsynced changes and is not in doubt.
    pub fn sync(&mut self, mount: &Path) {
        for number in 0..self.files.len() {
            if !self.files[number].is_synced() && !self.files[number].is_in_doubt {
                self.run(mount, number, &Op::Fsync);
            }
        }
    }

    /// Removes the files that are in doubt, so that the next round starts from a known state.
    pub fn remove_doubtful(&mut self, mount: &Path) {
        for file in self.files.extract_if(.., |file| file.is_in_doubt) {
            for error in file.names().filter_map(|name| fs::remove_file(mount.join(name)).err()) {
                assert_eq!(error.kind(), io::ErrorKind::NotFound, "remove {}: {error}", file.name);
            }
        }
        sync_path(&mount.join(self.dir)).expect("sync the directory");
    }

    /// From now on, the files that are in doubt must stay as they are below `root`.
    pub fn settle_doubtful(&mut self, root: &Path) {
        for file in Vec::from_iter(self.files.extract_if(.., |file| file.is_in_doubt)) {
            for (name, content) in file.names().filter_map(|name| Some((name, fs::read(root.join(name)).ok()?))) {
                let mut settled = Model::new(name.clone());
                settled.write(0, &content);
                settled.synced();
                self.files.push(settled);
            }
        }
    }

    /// What is wrong with this directory below `root`.
    pub fn check(&self, root: &Path) -> Vec<String> {
        let mut faults: Vec<_> = self.files.iter().filter_map(|file| file.check(root).err()).collect();
        for entry in fs::read_dir(root.join(self.dir)).into_iter().flatten() {
            let name = format!("{}/{}", self.dir, entry.expect("list").file_name().display());
            if !self.files.iter().flat_map(Model::names).any(|known| *known == name) {
                faults.push(format!("{name}: it exists, although its removal was synced"));
            }
        }
        faults
    }

    /// False: the operation failed, and the file is in doubt.
    fn run(&mut self, mount: &Path, number: usize, op: &Op) -> bool {
        let result = self.execute(mount, number, op);
        let file = &mut self.files[number];
        file.history.push(format!("round {}: {op:?}: {result:?}", self.round));
        file.is_in_doubt |= result.is_err();
        result.is_ok()
    }

    fn execute(&mut self, mount: &Path, number: usize, op: &Op) -> io::Result<()> {
        let model = &mut self.files[number];
        let path = mount.join(&model.name);
        let open =
            || File::options().write(true).create_new(matches!(op, Op::Create { .. })).append(matches!(op, Op::Append { .. })).open(&path);
        match *op {
            Op::Create { len } | Op::Append { len } => {
                let data = file_data(&mut self.rng, len);
                match op {
                    Op::Append { .. } => model.append(&data),
                    _ => model.write(0, &data),
                }
                open()?.write_all(&data)
            }
            Op::Write { offset, len } => {
                let data = file_data(&mut self.rng, len);
                model.write(offset, &data);
                open()?.write_all_at(&data, offset as u64)
            }
            Op::Punch { offset, len } => {
                model.write(offset, &vec![0; len]);
                Ok(fallocate(open()?, FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE, offset as u64, len as u64)?)
            }
            Op::Truncate { size } => {
                model.truncate(size);
                open()?.set_len(size as u64)
            }
            Op::Read if fs::read(&path)? == model.content() => Ok(()),
            Op::Read => {
                // Unsynced changes may be lost, but then fsync has to say so.
                sync_path(&path)?;
                panic!(
                    "{}: wrong data was read, and fsync reports no loss. A second read: {:?}\n{:#?}",
                    model.name,
                    model.check(mount),
                    model.history
                );
            }
            Op::Fsync => open()?.sync_all().map(|()| model.synced()),
            Op::Fdatasync => open()?.sync_data().map(|()| model.synced()),
            Op::Rename { ref to } => {
                model.old_name = Some(std::mem::replace(&mut model.name, to.clone()));
                fs::rename(&path, mount.join(to))?;
                sync_path(&mount.join(self.dir)).map(|()| model.old_name = None)
            }
            Op::Remove => {
                model.may_be_missing = true;
                fs::remove_file(&path)?;
                sync_path(&mount.join(self.dir))
            }
        }
    }
}

pub fn sync_path(path: &Path) -> io::Result<()> {
    File::open(path)?.sync_all()
}
