//! Writes a bbolt file from front to back, building each tree from its leaves up.
//!
//! The file starts with the location of its root, which is known last. So callers build it twice: first only for the [`Layout`].

use super::{BRANCH_PAGE, BUCKET_ELEMENT, ELEMENT_BYTES, FREELIST_PAGE, HEADER_BYTES, LEAF_PAGE, MAGIC, META_PAGE};
use super::{NODE_BYTES_MAX, VERSION, checksum};
use bytes::BufMut;
use std::collections::BTreeMap;
use std::io;

const PAGE_BYTES: usize = 4096;
/// It follows the two meta pages, and is empty.
const FREELIST: u64 = 2;
/// Children of a full branch page. With etcd's revisions as keys, they fit into one page.
const CHILDREN: usize = if cfg!(test) { 3 } else { 112 };
/// bbolt panics when it rebalances below a branch with fewer.
const CHILDREN_MIN: usize = 2;

/// Receives the file's bytes.
pub(in crate::kv) type Output<'a> = &'a mut dyn FnMut(&[u8]) -> io::Result<()>;

/// What the meta pages say.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(in crate::kv) struct Layout {
    root: u64,
    pages: u64,
}

impl Layout {
    /// The file's length.
    pub(in crate::kv) const fn bytes(self) -> u64 {
        self.pages * PAGE_BYTES as u64
    }
}

/// A file that is being written, one bucket at a time.
pub(in crate::kv) struct Builder<'a> {
    output: Output<'a>,
    pages: u64,
    /// The root page of each finished bucket.
    buckets: BTreeMap<&'static str, u64>,
    /// The leaf that is being filled: each element's flags, key length and value length, and the keys and values.
    elements: Vec<(u32, usize, usize)>,
    data: Vec<u8>,
    /// Pages that have no parent yet, with their first keys. Level 0 has the leaves.
    levels: Vec<Vec<(Vec<u8>, u64)>>,
}

impl<'a> Builder<'a> {
    pub(in crate::kv) fn new(layout: Layout, output: Output<'a>) -> io::Result<Self> {
        let mut builder = Self { output, pages: 0, buckets: BTreeMap::new(), elements: Vec::new(), data: Vec::new(), levels: Vec::new() };
        for transaction in [0, 1] {
            let mut meta = [MAGIC, VERSION, PAGE_BYTES as u32, 0].map(u32::to_le_bytes).concat();
            meta.extend([layout.root, 0, FREELIST, layout.pages, transaction].map(u64::to_le_bytes).concat());
            meta.put_u64_le(checksum(&meta));
            builder.write_node(META_PAGE, &[], &meta)?;
        }
        builder.write_node(FREELIST_PAGE, &[], &[])?;
        Ok(builder)
    }

    /// Adds a record to the present bucket. Keys must ascend.
    pub(in crate::kv) fn put(&mut self, key: &[u8], value: &[u8]) -> io::Result<()> {
        self.put_element(0, key, value)
    }

    /// Makes the records since the last call the bucket `name`.
    pub(in crate::kv) fn end_bucket(&mut self, name: &'static str) -> io::Result<()> {
        let root = self.end_tree()?;
        self.buckets.insert(name, root);
        Ok(())
    }

    pub(in crate::kv) fn finish(mut self) -> io::Result<Layout> {
        for (name, root) in std::mem::take(&mut self.buckets) {
            self.put_element(BUCKET_ELEMENT, name.as_bytes(), &[root, 0].map(u64::to_le_bytes).concat())?;
        }
        Ok(Layout { root: self.end_tree()?, pages: self.pages })
    }

    fn put_element(&mut self, flags: u32, key: &[u8], value: &[u8]) -> io::Result<()> {
        let used = HEADER_BYTES + self.elements.len() * ELEMENT_BYTES + self.data.len();
        let unused = used.next_multiple_of(PAGE_BYTES) - used;
        // A leaf grows by overflow pages while much of it would stay empty.
        if ELEMENT_BYTES + key.len() + value.len() > unused && unused <= used / 4 {
            self.write_leaf()?;
        }
        self.elements.push((flags, key.len(), value.len()));
        self.data.extend_from_slice(key);
        self.data.extend_from_slice(value);
        Ok(())
    }

    /// Returns the root page.
    fn end_tree(&mut self) -> io::Result<u64> {
        self.write_leaf()?;
        let mut level = 0;
        while self.levels[level].len() > 1 {
            self.write_branch(level, self.levels[level].len())?;
            level += 1;
        }
        Ok(std::mem::take(&mut self.levels)[level][0].1)
    }

    fn write_leaf(&mut self) -> io::Result<()> {
        let (elements, data) = (std::mem::take(&mut self.elements), std::mem::replace(&mut self.data, Vec::with_capacity(PAGE_BYTES)));
        let mut at = elements.len() * ELEMENT_BYTES;
        let mut table = Vec::with_capacity(at);
        for &(flags, key, value) in &elements {
            table.put_slice([flags, (at - table.len()) as u32, key as u32, value as u32].map(u32::to_le_bytes).as_flattened());
            at += key + value;
        }
        let page = self.write_node(LEAF_PAGE, &table, &data)?;
        self.add_child(0, data[..elements.first().map_or(0, |(_, key, _)| *key)].to_vec(), page)
    }

    fn add_child(&mut self, level: usize, first_key: Vec<u8>, page: u64) -> io::Result<()> {
        if level == self.levels.len() {
            self.levels.push(Vec::new());
        }
        self.levels[level].push((first_key, page));
        if self.levels[level].len() == CHILDREN + CHILDREN_MIN { self.write_branch(level, CHILDREN) } else { Ok(()) }
    }

    fn write_branch(&mut self, level: usize, count: usize) -> io::Result<()> {
        let (mut table, mut keys, first_key) = (Vec::new(), Vec::new(), self.levels[level][0].0.clone());
        for (key, page) in self.levels[level].drain(..count) {
            table.put_u32_le((count * ELEMENT_BYTES + keys.len() - table.len()) as u32);
            table.put_u32_le(key.len() as u32);
            table.put_u64_le(page);
            keys.extend(key);
        }
        let page = self.write_node(BRANCH_PAGE, &table, &keys)?;
        self.add_child(level + 1, first_key, page)
    }

    fn write_node(&mut self, flags: u16, table: &[u8], data: &[u8]) -> io::Result<u64> {
        let bytes = HEADER_BYTES + table.len() + data.len();
        if bytes as u64 > NODE_BYTES_MAX {
            return Err(io::Error::other(format!("a record of {bytes} bytes is too large for a snapshot")));
        }
        let (id, pages) = (self.pages, bytes.div_ceil(PAGE_BYTES));
        let mut header = id.to_le_bytes().to_vec();
        header.put_u16_le(flags);
        header.put_u16_le((table.len() / ELEMENT_BYTES) as u16);
        header.put_u32_le(pages as u32 - 1);
        [&header, table, data, &[0; PAGE_BYTES][..pages * PAGE_BYTES - bytes]].into_iter().try_for_each(&mut *self.output)?;
        self.pages += pages as u64;
        Ok(id)
    }
}
