//! The file of the change log. FORMAT.md, "Change log", is its specification.
//!
//! It is never synced, so it is complete only while the kernel keeps the file system mounted and loses no write. Its name identifies
//! that mount. It lies in `tmp`, which every release empties when it opens a brick, so nobody changes a brick behind a log.

use crate::store::dir::sys::{self, Res};
use brickraft_vocabulary::fop::if_any;
use bytes::{Buf, Bytes};
use std::fs::File;
use std::io::{Read, Write};
use std::os::unix::fs::MetadataExt;
use std::path::Path;

const PREFIX: &str = "log.";
/// A longer file is damaged.
const FILE_BYTES_MAX: u64 = 64 << 20;

pub struct LogFile {
    /// In `tmp`. `None`: the mount cannot be identified, so there is no log.
    name: Option<String>,
    /// With the CRC of all that was written.
    open: Option<(File, u32)>,
}

impl LogFile {
    pub fn new(private: &File) -> Self {
        Self { name: mount_id(private).map(|mount| format!("{PREFIX}{mount}")), open: None }
    }

    fn path(&self) -> Option<Vec<u8>> {
        self.name.as_ref().map(|name| format!("tmp/{name}").into())
    }

    /// Whether the file system is known to have been mounted again since the brick was last open.
    pub fn was_remounted(&self, private: &File) -> bool {
        let mut logs = sys::open_dir(private, b"tmp").and_then(|tmp| sys::list_all(&tmp)).unwrap_or_default();
        logs.retain(|name| name.starts_with(PREFIX.as_bytes()));
        matches!((&logs[..], &self.name), ([found], Some(own)) if found != own.as_bytes())
    }

    /// The records of the last process, if all of them are intact.
    pub fn read(&self, private: &File) -> Option<Vec<Bytes>> {
        let (file, mut bytes) = (sys::open_file(private, &self.path()?).ok()?, Vec::new());
        (&file).take(FILE_BYTES_MAX).read_to_end(&mut bytes).ok().filter(|len| (*len as u64) < FILE_BYTES_MAX)?;
        let (mut rest, mut crc, mut records) = (Bytes::from(bytes), first_crc(&file).ok()?, Vec::new());
        while !rest.is_empty() {
            let (len, expected) = (rest.try_get_u32_le().ok()? as usize, rest.try_get_u32_le().ok()?);
            crc = next_crc(crc, rest.get(..len)?);
            records.push((crc == expected).then(|| rest.split_to(len))?);
        }
        Some(records)
    }

    /// This and the next two fail only if an incomplete log cannot be removed. The brick must not change any more then.
    pub fn start(&mut self, private: &File, record: &[u8]) -> Res<()> {
        self.remove(private)?;
        let file = self.path().and_then(|path| sys::create_file(private, &path, 0o600).ok());
        self.open = file.and_then(|file| first_crc(&file).ok().map(|crc| (file, crc)));
        self.append(private, record)
    }

    pub fn append(&mut self, private: &File, record: &[u8]) -> Res<()> {
        let Some((file, crc)) = &mut self.open else { return Ok(()) };
        *crc = next_crc(*crc, record);
        let framed = [&(record.len() as u32).to_le_bytes()[..], &crc.to_le_bytes(), record].concat();
        file.write_all(&framed).or_else(|_| self.remove(private))
    }

    pub fn remove(&mut self, private: &File) -> Res<()> {
        self.open.take().and_then(|_| self.path()).map_or(Ok(()), |path| if_any(sys::unlink(private, &path)).map(drop))
    }
}

/// Differs for each time that the kernel has mounted the file system, and is the same in all mount namespaces: ext4 and XFS create a
/// directory in sysfs then, whose inode number is not reused.
fn mount_id(dir: &File) -> Option<String> {
    let dev = dir.metadata().ok()?.dev();
    let device = std::fs::read_link(format!("/sys/dev/block/{}:{}", rustix::fs::major(dev), rustix::fs::minor(dev))).ok()?;
    let entry = ["/sys/fs/ext4", "/sys/fs/xfs"].iter().find_map(|kind| Path::new(kind).join(device.file_name()?).metadata().ok())?;
    Some(format!("{}.{}", std::fs::read_to_string("/proc/sys/kernel/random/boot_id").ok()?.trim(), entry.ino()))
}

/// Depends on the inode, so that the log in a backup is void: the brick may have changed after it was copied.
fn first_crc(file: &File) -> Res<u32> {
    let meta = file.metadata()?;
    let birth = meta.created().ok().and_then(|time| time.duration_since(std::time::UNIX_EPOCH).ok()).unwrap_or_default();
    Ok(crc32fast::hash([meta.ino(), birth.as_nanos() as u64].map(u64::to_le_bytes).as_flattened()))
}

fn next_crc(crc: u32, record: &[u8]) -> u32 {
    let mut hasher = crc32fast::Hasher::new_with_initial(crc);
    hasher.update(record);
    hasher.finalize()
}
