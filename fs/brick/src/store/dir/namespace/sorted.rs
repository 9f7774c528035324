//! Sorted gfids, which can be read from any position. Many of them stay in a temporary file.

use crate::store::dir::sys::Res;
use brickraft_engine::internal::sort::{Block, Sorter};
use brickraft_vocabulary::fop::{Errno, Gfid};
use std::fs::File;
use std::io;

/// Gfids that are sorted in memory. (Few in tests, so that they use files too.)
const RUN_MAX: usize = if cfg!(test) { 300 } else { 1 << 14 };
/// Gfids that are written, checksummed and read together.
const BLOCK_MAX: usize = 256;

/// Gfids in ascending order. Duplicates are kept.
pub enum Sorted {
    InMemory(Vec<Gfid>),
    /// Each block with its last gfid.
    InFile(File, Vec<(Gfid, Block)>),
}

impl Sorted {
    /// `temp_file` is called only if there are many.
    pub fn collect(mut gfids: impl Iterator<Item = Res<Gfid>>, temp_file: impl Fn() -> io::Result<File>) -> Res<Self> {
        let mut first = gfids.by_ref().take(RUN_MAX).collect::<Res<Vec<_>>>()?;
        if first.len() < RUN_MAX {
            first.sort_unstable();
            return Ok(Self::InMemory(first));
        }
        let mut sorter = Sorter::new(2 * RUN_MAX * size_of::<Gfid>());
        for gfid in first.into_iter().map(Ok).chain(gfids) {
            sorter.push(&[&gfid?.0], &temp_file)?;
        }
        let (mut sorted, file, mut blocks, mut block) = (sorter.finish()?, temp_file()?, Vec::new(), Vec::new());
        while let Some(gfid) = sorted.pop()? {
            let last = Gfid(gfid.try_into().expect("only gfids were added"));
            block.push(last.0);
            if block.len() == BLOCK_MAX || sorted.peek().is_none() {
                blocks.push((last, Block::append(&file, std::mem::take(&mut block).as_flattened())?));
            }
        }
        Ok(Self::InFile(file, blocks))
    }

    /// Their number, rounded up.
    pub fn estimate(&self) -> usize {
        match self {
            Self::InMemory(gfids) => gfids.len(),
            Self::InFile(_, blocks) => blocks.len() * BLOCK_MAX,
        }
    }

    /// The first `max` after `after`. `EIO` if the file is damaged.
    pub fn page(&self, after: Option<Gfid>, max: usize) -> Res<Vec<Gfid>> {
        let is_passed = |gfid: &Gfid| Some(*gfid) <= after;
        match self {
            Self::InMemory(gfids) => Ok(gfids[gfids.partition_point(is_passed)..].iter().copied().take(max).collect()),
            Self::InFile(file, blocks) => {
                let rest = blocks[blocks.partition_point(|(last, _)| is_passed(last))..].iter().flat_map(|(_, block)| read(file, block));
                rest.skip_while(|gfid| gfid.as_ref().is_ok_and(is_passed)).take(max).collect()
            }
        }
    }
}

fn read(file: &File, block: &Block) -> Vec<Res<Gfid>> {
    block.read(file).map_or_else(|_| vec![Err(Errno::EIO)], |bytes| bytes.as_chunks().0.iter().map(|gfid| Ok(Gfid(*gfid))).collect())
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::FileExt;

    fn gfid(n: usize) -> Gfid {
        Gfid((n as u128).to_be_bytes())
    }

    fn sorted(count: usize) -> Sorted {
        Sorted::collect((0..count).map(|n| Ok(gfid(n * 7919 % count))), tempfile::tempfile).unwrap()
    }

    #[test]
    fn pages_begin_anywhere() {
        for count in [0, RUN_MAX - 1, RUN_MAX, 2 * BLOCK_MAX, 3 * RUN_MAX + 1] {
            let sorted = sorted(count);
            assert_eq!(sorted.page(None, usize::MAX), Ok((0..count).map(gfid).collect()));
            (0..=count).for_each(|n| assert_eq!(sorted.page(Some(gfid(n)), 2), Ok((n + 1..count).take(2).map(gfid).collect())));
        }
    }

    #[test]
    fn a_damaged_file_is_an_error_and_not_a_gap() {
        let sorted = sorted(RUN_MAX);
        let Sorted::InFile(file, _) = &sorted else { panic!("it is in memory") };
        file.write_all_at(&[0; 16], 160).unwrap();
        assert_eq!(sorted.page(Some(gfid(5)), 10), Err(Errno::EIO));
    }
}
