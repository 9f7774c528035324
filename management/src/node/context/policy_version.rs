//! The version of a volume's policies: a record in the store, and the first line of the copy on a brick.

use super::Disks;
use serde::{Deserialize, Serialize};
use std::path::Path;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Version {
    pub generation: u64,
    /// Of the volume's id, the generation and the rest of the copy.
    checksum: u32,
}

impl Version {
    pub fn of(volume_id: &str, generation: u64, content: &str) -> Self {
        let parts = [volume_id.as_bytes(), &generation.to_be_bytes(), content.as_bytes()];
        Self { generation, checksum: parts.into_iter().fold(0, crc32c::crc32c_append) }
    }

    /// `None` for a damaged copy, or one that another volume has left.
    pub fn split<'a>(volume_id: &str, copy: &'a str) -> Option<(Self, &'a str)> {
        let (first, content) = copy.split_once('\n')?;
        serde_json::from_str(first).ok().filter(|it: &Self| *it == Self::of(volume_id, it.generation, content)).map(|it| (it, content))
    }
}

/// The generation of a brick's copy, or 0 if it has no good one.
pub fn generation_on(disks: &dyn Disks, brick: &Path, volume_id: &str) -> u64 {
    disks.read_policies(brick).and_then(|copy| Some(Version::split(volume_id, &copy)?.0.generation)).unwrap_or(0)
}

#[test]
fn a_copy_with_any_wrong_byte_or_of_another_volume_is_ignored() {
    let content = r#"{"projects":[]}"#;
    let copy = format!("{}\n{content}", serde_json::to_string(&Version::of("a", 3, content)).unwrap());
    assert_eq!(Version::split("a", &copy).map(|(version, rest)| (version.generation, rest)), Some((3, content)));
    assert_eq!(Version::split("b", &copy), None);
    for at in 0..copy.len() {
        let mut bytes = copy.clone().into_bytes();
        bytes[at] ^= 1;
        assert_eq!(Version::split("a", &String::from_utf8(bytes).unwrap()), None, "byte {at}");
    }
}
