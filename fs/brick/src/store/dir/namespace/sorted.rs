//! An external merge sort of gfids, whose result can be read from any position.

use crate::store::dir::sys::Res;
use brickraft_vocabulary::fop::{Errno, Gfid};
use std::collections::BTreeSet;
use std::fs::File;
use std::io::Write;
use std::os::unix::fs::FileExt;

/// Gfids that are sorted in memory. (Few in tests, so that they use files too.)
const RUN_MAX: usize = if cfg!(test) { 300 } else { 1 << 14 };
/// Gfids that are written, checksummed and read together.
const BLOCK_MAX: usize = 256;

/// Gfids in ascending order. Duplicates are kept.
pub enum Sorted {
    InMemory(Vec<Gfid>),
    InFile(File, Vec<Block>),
}

/// A part of a sorted run in a file.
pub struct Block {
    last: Gfid,
    offset: u64,
    bytes: u32,
    crc: u32,
}

impl Sorted {
    /// `temp_file` is called only if there are many.
    pub fn collect(gfids: impl Iterator<Item = Res<Gfid>>, temp_file: impl Fn() -> Res<File>) -> Res<Self> {
        let mut gfids = gfids.fuse();
        let mut next_run = || {
            let mut run = gfids.by_ref().take(RUN_MAX).collect::<Res<Vec<_>>>()?;
            run.sort_unstable();
            Res::Ok(run)
        };
        let mut run = next_run()?;
        if run.len() < RUN_MAX {
            return Ok(Self::InMemory(run));
        }
        let (scratch, mut runs) = (temp_file()?, Vec::new());
        while !run.is_empty() {
            runs.push(append_run(&scratch, run.into_iter().map(Ok))?);
            run = next_run()?;
        }
        let file = temp_file()?;
        let blocks = append_run(&file, merge(runs.iter().map(|run| read_run(&scratch, run)).collect())?)?;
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
                let rest = read_run(file, &blocks[blocks.partition_point(|block| is_passed(&block.last))..]);
                rest.skip_while(|gfid| gfid.as_ref().is_ok_and(is_passed)).take(max).collect()
            }
        }
    }
}

fn append_run(mut file: &File, mut gfids: impl Iterator<Item = Res<Gfid>>) -> Res<Vec<Block>> {
    let (mut offset, mut blocks) = (file.metadata()?.len(), Vec::new());
    loop {
        let block = gfids.by_ref().take(BLOCK_MAX).map(|gfid| Ok(gfid?.0)).collect::<Res<Vec<_>>>()?;
        let (Some(last), bytes) = (block.last(), block.as_flattened()) else { return Ok(blocks) };
        file.write_all(bytes)?;
        blocks.push(Block { last: Gfid(*last), offset, bytes: bytes.len() as u32, crc: crc32fast::hash(bytes) });
        offset += bytes.len() as u64;
    }
}

fn read_run(file: &File, blocks: &[Block]) -> impl Iterator<Item = Res<Gfid>> {
    blocks.iter().flat_map(move |block| {
        let mut bytes = vec![0; block.bytes as usize];
        let is_intact = file.read_exact_at(&mut bytes, block.offset).is_ok() && crc32fast::hash(&bytes) == block.crc;
        if is_intact { bytes.as_chunks().0.iter().map(|gfid| Ok(Gfid(*gfid))).collect() } else { vec![Err(Errno::EIO)] }
    })
}

fn merge(mut runs: Vec<impl Iterator<Item = Res<Gfid>>>) -> Res<impl Iterator<Item = Res<Gfid>>> {
    let count = runs.len();
    let mut head_of = move |run: usize| runs[run].next().map(|gfid| Res::Ok((gfid?, run)));
    let mut heads = (0..count).filter_map(&mut head_of).collect::<Res<BTreeSet<_>>>()?;
    Ok(std::iter::from_fn(move || {
        let (gfid, run) = heads.pop_first()?;
        Some(head_of(run).transpose().map(|next| heads.extend(next)).map(|()| gfid))
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn gfid(n: usize) -> Gfid {
        Gfid((n as u128).to_be_bytes())
    }

    fn sorted(count: usize) -> Sorted {
        Sorted::collect((0..count).map(|n| Ok(gfid(n * 7919 % count))), || Ok(tempfile::tempfile()?)).unwrap()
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
