//! Compares the names of a directory on two bricks, a part at a time.

use super::content::names_sum;
use super::scrubber::FINDINGS_MAX;
use crate::heal::calls::STRANGER;
use crate::heal::cx::Cx;
use crate::heal::tree::{NAMES_MAX, Names, look_up, some_entries};
use crate::heal::wire::Side;
use brickraft_vocabulary::fop::{Errno, Gfid};
use xxhash_rust::xxh3::xxh3_128;

/// The sum for a directory's signature. From [`NAMES_MAX`] names on, it is one that does not need them sorted.
pub(super) async fn directory_sum(cx: &Cx, side: Side, dir: Gfid) -> Result<u128, Errno> {
    let (mut sum, mut cookie) = (0, 0);
    loop {
        let (names, next) = some_entries(cx, side, dir, cookie).await?;
        if cookie == 0 && names.len() < NAMES_MAX {
            return Ok(names_sum(&names));
        }
        sum = names.values().map(|entry| xxh3_128(&[&entry.name[..], &entry.gfid.0].concat())).fold(sum, u128::wrapping_add);
        if next == 0 {
            return Ok(sum);
        }
        cookie = next;
    }
}

/// The local and the remote entries of the names that differ or are foreign. Each brick is listed until it has yielded more of them than
/// a report holds.
pub(super) async fn differing_names(cx: &Cx, dir: Gfid) -> Result<[Names; 2], Errno> {
    let (sides, mut differing) = ([Side::Local, Side::Remote], [Names::new(), Names::new()]);
    for (this, other) in [(0, 1), (1, 0)] {
        let mut cookie = Some(0);
        while let Some(at) = cookie {
            let (mut names, next) = some_entries(cx, sides[this], dir, at).await?;
            let mut there = look_up(cx, sides[other], dir, names.keys().collect()).await?;
            names.retain(|name, entry| entry.gfid == STRANGER || there.get(name) != Some(entry));
            there.retain(|name, _| names.contains_key(name));
            differing[this].extend(names);
            differing[other].extend(there);
            cookie = (next != 0 && differing[this].len() <= FINDINGS_MAX).then_some(next);
        }
    }
    Ok(differing)
}
