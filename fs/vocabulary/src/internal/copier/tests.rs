//! Copies between byte vectors, in which 0 stands for a hole.

use super::*;

const OLD: u8 = 255;

#[derive(Default)]
struct Pair {
    source: Vec<u8>,
    target: Vec<u8>,
    cannot_punch: bool,
    /// It pauses once so many bytes are copied.
    bytes_max: Option<usize>,
    bytes: usize,
    seeks: usize,
}

impl Pair {
    fn new(source: Vec<u8>) -> Self {
        Self { target: vec![OLD; source.len()], source, ..Self::default() }
    }

    fn lseek(&self, offset: u64, whence: u32) -> Result<u64, Errno> {
        let rest = self.source.get(offset as usize..).filter(|rest| !rest.is_empty()).ok_or(Errno::ENXIO)?;
        let found = rest.iter().position(|byte| (*byte == 0) == (whence == SEEK_HOLE));
        Ok(offset + found.or((whence == SEEK_HOLE).then_some(rest.len())).ok_or(Errno::ENXIO)? as u64)
    }
}

impl OneFile for Pair {
    type Error = Errno;

    fn next_data(&mut self, offset: u64) -> Result<Option<Range<u64>>, Errno> {
        self.seeks += 1;
        next_data(offset, |at, whence| self.lseek(at, whence))
    }

    fn copy(&mut self, range: Range<u64>) -> Result<u64, Errno> {
        let range = range.start as usize..(range.end as usize).min(range.start as usize + 3).min(self.source.len());
        self.target[range.clone()].copy_from_slice(&self.source[range.clone()]);
        self.bytes += range.len();
        Ok(range.len() as u64)
    }

    fn punch(&mut self, range: Range<u64>) -> Result<bool, Errno> {
        if !self.cannot_punch {
            self.target[range.start as usize..range.end as usize].fill(0);
        }
        Ok(!self.cannot_punch)
    }

    fn is_paused(&mut self) -> bool {
        self.bytes_max.is_some_and(|max| self.bytes >= max)
    }
}

/// Both seeks start at the same offset, as those of a snapshot do.
struct Batched {
    pairs: Vec<Pair>,
    round_trips: usize,
}

impl Files for Batched {
    type Error = Errno;
    const BATCH_SPANS: usize = 512;
    const BLOCK_BYTES: Option<u64> = Some(2);

    fn next_data(&mut self, spans: &[Span]) -> Result<Vec<Option<Range<u64>>>, Errno> {
        self.round_trips += 1;
        let seek = |(file, range): &Span, whence| self.pairs[*file].lseek(range.start, whence).ok();
        Ok(spans.iter().map(|span| Some(seek(span, SEEK_DATA)?..seek(span, SEEK_HOLE)?)).collect())
    }

    fn copy(&mut self, (file, range): Span) -> Result<u64, Errno> {
        OneFile::copy(&mut self.pairs[file], range)
    }

    fn punch(&mut self, (file, range): Span) -> Result<bool, Errno> {
        OneFile::punch(&mut self.pairs[file], range)
    }

    fn is_paused(&mut self) -> bool {
        false
    }
}

/// Every file of 10 bytes.
fn sources() -> impl Iterator<Item = Vec<u8>> {
    (0..1 << 10).map(|bits: u32| (0..10).map(|at| if bits >> at & 1 == 1 { at + 1 } else { 0 }).collect())
}

#[test]
fn only_the_data_of_the_range_is_copied_with_one_seek_for_each_extent() {
    for source in sources() {
        let (mut pair, part) = (Pair::new(source.clone()), &source[1..9]);
        assert_eq!(copy_file(&mut pair, 1..9), Ok(None));
        assert_eq!(pair.target, [&[OLD], part, &[OLD]].concat());
        assert_eq!(pair.bytes, part.iter().filter(|byte| **byte != 0).count());
        assert!(pair.seeks <= part.split(|byte| *byte == 0).filter(|extent| !extent.is_empty()).count() + 1);
    }
}

#[test]
fn holes_are_copied_as_data_to_a_target_that_cannot_punch() {
    for source in sources() {
        let mut pair = Pair { cannot_punch: true, ..Pair::new(source) };
        assert_eq!(copy_file(&mut pair, 0..10), Ok(None));
        assert_eq!(pair.target, pair.source);
    }
}

#[test]
fn a_paused_copy_has_changed_nothing_after_the_offset_that_it_returns() {
    for source in sources() {
        let (mut pair, mut next) = (Pair::new(source), Some(0));
        while let Some(start) = next {
            assert!(pair.target[start as usize..].iter().all(|byte| *byte == OLD));
            pair.bytes_max = Some(pair.bytes + 1);
            next = copy_file(&mut pair, start..10).unwrap();
        }
        assert_eq!(pair.target, pair.source);
    }
}

#[test]
fn many_holes_of_many_files_take_few_round_trips() {
    let striped: Vec<u8> = (0..8000).map(|at| u8::from(at / 40 % 2 == 0)).collect();
    for (sources, round_trips_max) in [(Vec::from_iter(sources()), 16), (vec![striped], 16)] {
        let mut files = Batched { pairs: sources.into_iter().map(Pair::new).collect(), round_trips: 0 };
        let spans = Vec::from_iter(files.pairs.iter().map(|pair| 0..pair.source.len() as u64).enumerate());
        assert_eq!(copy_files(&mut files, spans), Ok(Vec::new()));
        assert!(files.pairs.iter().all(|pair| pair.target == pair.source));
        assert!(files.round_trips <= round_trips_max, "{}", files.round_trips);
    }
}

#[test]
fn a_hole_that_appears_between_two_seeks_does_not_stall_the_copy() {
    let kinds = split(4..9, Some(4..4), None).map(|(range, _)| range);
    assert_eq!(kinds, [4..4, 4..5, 5..5, 5..9]);
    assert_eq!(next_data(4, |at, whence| if whence == SEEK_DATA { Ok(at) } else { Err(Errno::ENXIO) }), Ok(None));
}
