//! A directory's names, page by page, each of them once.
//!
//! A cookie is a place in the order of one brick's file system, and means nothing to another brick: ext4 hashes names with a seed of its own.
//! So when the primary changes, or the directory moves to another group, a listing begins anew and leaves out what it has given already.
//!
//! An application may bring a position back through another descriptor or mount, as an NFS gateway does. So it gets an *offset*, which
//! holds the cookie and a hash of its order. At an offset of another order the listing restarts: names may repeat, but none is missed.

use crate::caller::Caller;
use crate::fop::{DirEntry, Errno, Fop, Gfid, Reply};
use crate::group::BrickId;
use crate::steps::Outcome;
use crate::translator::Translator;
use crate::volume::Volume;
use std::collections::HashSet;
use std::hash::{BuildHasher, RandomState};

/// Names and attributes that one request asks for, in bytes.
pub const PAGE_BYTES: u32 = 128 << 10;

/// Whose cookies a directory has: a brick, and its life.
pub type Order = (BrickId, u64);

/// An offset has 20 bits for the order, the flag [`SHORTENED`], and these bits for the cookie.
const COOKIE_BITS: u32 = 42;
/// The offset holds only the upper bits of a 63-bit cookie. Such cookies are hashes in ascending order, so rounding down skips no name.
const SHORTENED: u64 = 1 << COOKIE_BITS;
const DROPPED_BITS: u32 = 63 - COOKIE_BITS;
const TAG_SHIFT: u32 = COOKIE_BITS + 1;

/// Identifies an order in an offset. The lowest and the highest value are left out, so that callers can have offsets of their own.
fn tag((brick, life): Order) -> u64 {
    1 + xxhash_rust::xxh3::xxh3_64_with_seed(&brick.to_le_bytes(), life) % ((1 << (63 - TAG_SHIFT)) - 2)
}

/// An entry that a cursor has returned.
#[derive(Debug)]
struct Given {
    cookie: u64,
    offset: u64,
    name_hash: u64,
}

/// Entries, and whether they are the last.
pub type Page = (Vec<DirEntry>, bool);

/// A place in a listing. It takes 24 bytes for each name that it has given.
#[derive(Debug, Default)]
pub struct Cursor {
    order: Order,
    /// Where the next page begins.
    next: u64,
    given: Vec<Given>,
    /// How many of them are of an earlier order.
    earlier: usize,
    /// The names of those.
    left_out: HashSet<u64>,
    /// It began anew somewhere past the start.
    is_mixed: bool,
    hasher: RandomState,
}

impl Cursor {
    /// At the start of a directory.
    #[must_use]
    pub fn new(order: Order) -> Self {
        Self { order, ..Self::default() }
    }

    /// Whose cookies it has.
    #[must_use]
    pub const fn order(&self) -> Order {
        self.order
    }

    /// Goes on behind the entry with this cookie; 0 is the start.
    pub fn seek(&mut self, cookie: u64) {
        if cookie == 0 {
            *self = Self::new(self.order);
            return;
        }
        self.next = cookie;
        match self.given.iter().rposition(|given| given.cookie == cookie) {
            Some(last) => self.return_to(last),
            // Nobody knows whose it is. A name twice does less harm than one that is missed.
            None if self.is_mixed => self.begin_anew(),
            None => self.given.clear(),
        }
    }

    /// The offset for a cookie of the last page. It is at least 2^43, and below 2^63 - 2^43.
    #[must_use]
    pub fn offset(&self, cookie: u64) -> u64 {
        let position = if cookie < SHORTENED { cookie } else { SHORTENED | ((cookie >> DROPPED_BITS) % SHORTENED) };
        tag(self.order) << TAG_SHIFT | position
    }

    /// Continues after the entry with this offset, which any cursor may have returned. `order` is the directory's current one.
    /// Returns false if the position is unknown, in which case the listing restarts.
    pub fn seek_offset(&mut self, offset: u64, order: Order) -> bool {
        if let Some(last) = self.given.iter().rposition(|given| given.offset == offset) {
            self.return_to(last);
            return true;
        }
        *self = Self::new(order);
        let is_known = offset >> TAG_SHIFT == tag(order);
        if is_known {
            self.next = (offset % SHORTENED) << if offset & SHORTENED == 0 { 0 } else { DROPPED_BITS };
        }
        is_known
    }

    fn return_to(&mut self, last: usize) {
        self.next = self.given[last].cookie;
        self.given.truncate(last + 1);
        if last < self.earlier {
            self.begin_anew();
        }
    }

    fn begin_anew(&mut self) {
        self.is_mixed |= self.next != 0;
        (self.next, self.earlier) = (0, self.given.len());
        self.left_out = self.given.iter().map(|given| given.name_hash).collect();
    }

    /// The next entries, and whether they are the last.
    ///
    /// # Errors
    /// The volume's. The same page may be asked for again.
    pub fn page<V: Volume + ?Sized>(&mut self, volume: &V, dir: Gfid, plus: bool) -> Result<(Vec<DirEntry>, bool), Errno> {
        self.next_page(dir, plus, || volume.order_of(dir), |fop| volume.call(fop, &[]))
    }

    /// The same with an explicit caller.
    ///
    /// # Errors
    /// As [`Self::page`].
    pub fn page_as<T: Translator + ?Sized>(&mut self, volume: &T, caller: &Caller, dir: Gfid, plus: bool) -> Result<Page, Errno> {
        self.next_page(dir, plus, || Translator::order_of(volume, dir), |fop| volume.call_as(caller, fop, &[]))
    }

    fn next_page(&mut self, dir: Gfid, plus: bool, order_of: impl Fn() -> Order, call: impl Fn(&Fop) -> Outcome) -> Result<Page, Errno> {
        loop {
            let order = order_of();
            if std::mem::replace(&mut self.order, order) != order {
                self.begin_anew();
            }
            let answer = call(&Fop::ReadDir { gfid: dir, cookie: self.next, bytes: PAGE_BYTES, plus });
            if order_of() != order && !matches!(answer, Err(Errno::EINTR | Errno::ENOTCONN)) {
                continue;
            }
            let (Reply::Entries { mut entries, end }, _) = answer? else { return Err(Errno::EIO) };
            let Some(last) = entries.last() else { return Ok((entries, true)) };
            self.next = last.cookie;
            entries.retain(|entry| {
                let name = self.hasher.hash_one(&entry.name);
                let is_new = !self.left_out.contains(&name);
                let given = Given { cookie: entry.cookie, offset: self.offset(entry.cookie), name_hash: name };
                self.given.extend(is_new.then_some(given));
                is_new
            });
            if end || !entries.is_empty() {
                return Ok((entries, end));
            }
        }
    }
}

/// Reads a whole directory. An error ends it.
///
/// A listed object may be gone, even if no other client is running: an interrupted removal leaves its name until the servers finish it.
pub fn pages<V: Volume + ?Sized>(volume: &V, dir: Gfid, plus: bool) -> impl Iterator<Item = Result<Vec<DirEntry>, Errno>> {
    all_pages(move |cursor| cursor.page(volume, dir, plus))
}

/// The same with an explicit caller.
pub fn pages_as<T: Translator + ?Sized>(
    volume: &T,
    caller: &Caller,
    dir: Gfid,
    plus: bool,
) -> impl Iterator<Item = Result<Vec<DirEntry>, Errno>> {
    all_pages(move |cursor| cursor.page_as(volume, caller, dir, plus))
}

fn all_pages(next: impl Fn(&mut Cursor) -> Result<Page, Errno>) -> impl Iterator<Item = Result<Vec<DirEntry>, Errno>> {
    let mut cursor = Some(Cursor::default());
    std::iter::from_fn(move || {
        let page = next(cursor.as_mut()?);
        cursor.take_if(|_| !matches!(page, Ok((_, false))));
        Some(page.map(|(entries, _)| entries))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fop::FileKind;
    use crate::steps::Outcome;
    use bytes::Bytes;
    use std::sync::atomic::{AtomicU64, Ordering};

    const NAMES: u8 = 31;

    /// Bricks with the same names, each in its own order. The next one takes over during these requests.
    struct Bricks {
        requests: AtomicU64,
        changes: [u64; 2],
    }

    impl Volume for Bricks {
        fn order_of(&self, _: Gfid) -> Order {
            (1 + self.changes.iter().filter(|at| **at < self.requests.load(Ordering::Relaxed)).count() as u64, 0)
        }

        fn call(&self, fop: &Fop, _: &[u8]) -> Outcome {
            let &Fop::ReadDir { gfid, cookie, .. } = fop else { panic!("{fop:?}") };
            self.requests.fetch_add(1, Ordering::Relaxed);
            let (brick, _) = self.order_of(gfid);
            let place = |name| u64::from(name) * 7 * brick % u64::from(NAMES) * 10 + brick;
            let entry = |name| DirEntry { cookie: place(name), name: vec![name].into(), gfid, kind: FileKind::File, attr: None };
            let mut entries: Vec<_> = (0..NAMES).map(entry).filter(|entry| entry.cookie > cookie).collect();
            entries.sort_by_key(|entry| entry.cookie);
            let end = entries.len() <= 5;
            entries.truncate(5);
            Ok((Reply::Entries { entries, end }, Bytes::new()))
        }
    }

    fn gives_each_name_once(list: impl Fn(&Bricks) -> Vec<DirEntry>) {
        for changes in (0..20).flat_map(|first| (first..20).map(move |second| [first, second])) {
            let mut names: Vec<u8> = list(&Bricks { requests: AtomicU64::new(0), changes }).iter().map(|entry| entry.name[0]).collect();
            names.sort_unstable();
            assert_eq!(names, Vec::from_iter(0..NAMES), "{changes:?}");
        }
    }

    #[test]
    fn another_brick_may_take_over_at_any_request() {
        gives_each_name_once(|bricks| pages(bricks, Gfid::ROOT, false).flat_map(Result::unwrap).collect());
    }

    /// As an NFS gateway does.
    #[test]
    fn a_new_cursor_for_each_page_misses_no_name() {
        for change in 0..10 {
            let (bricks, mut names, mut offset) = (Bricks { requests: AtomicU64::new(0), changes: [change, 99] }, HashSet::new(), 0);
            loop {
                let mut cursor = Cursor::default();
                cursor.seek_offset(offset, bricks.order_of(Gfid::ROOT));
                let (entries, _) = cursor.page(&bricks, Gfid::ROOT, false).unwrap();
                let Some(last) = entries.last() else { break };
                offset = cursor.offset(last.cookie);
                names.extend(entries.iter().map(|entry| entry.name[0]));
            }
            assert_eq!(names.len(), usize::from(NAMES), "{change}");
        }
    }

    #[test]
    fn an_offset_is_valid_only_in_its_order_and_never_rounded_up() {
        for (cookie, resumed) in
            [(1, 1), (SHORTENED - 1, SHORTENED - 1), (SHORTENED + 5, SHORTENED), (u64::MAX >> 1, (1 << 63) - (1 << 21))]
        {
            let offset = Cursor::new((1, 1)).offset(cookie);
            let seek = |order| {
                let mut cursor = Cursor::default();
                (cursor.seek_offset(offset, order), cursor.next)
            };
            assert_eq!([(1, 1), (2, 1), (1, 2)].map(seek), [(true, resumed), (false, 0), (false, 0)]);
        }
    }

    /// As the kernel does when its caller's buffer is full.
    #[test]
    fn a_reader_may_take_a_part_of_each_page_or_nothing() {
        gives_each_name_once(|bricks| {
            let (mut cursor, mut taken) = (Cursor::default(), Vec::<DirEntry>::new());
            for takes in [3, 0, 4].into_iter().cycle() {
                cursor.seek(taken.last().map_or(0, |last| last.cookie));
                let (entries, _) = cursor.page(bricks, Gfid::ROOT, false).unwrap();
                if entries.is_empty() {
                    break;
                }
                taken.extend(entries.into_iter().take(takes));
            }
            taken
        });
    }
}
