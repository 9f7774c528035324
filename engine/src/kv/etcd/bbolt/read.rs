//! Reads a bbolt file that may be damaged or hostile. It holds one leaf in memory, and a scan reads no more bytes than the file has.

use super::{BRANCH_PAGE, BUCKET_BYTES, BUCKET_ELEMENT, CHECKSUM_AT, ELEMENT_BYTES, HEADER_BYTES, LEAF_PAGE};
use super::{MAGIC, META_BYTES, NODE_BYTES_MAX, VERSION, checksum};
use crate::kv::backup::{BackupError, damaged};
use bytes::{Buf, Bytes};
use std::collections::BTreeMap;
use std::io::{Read, Seek, SeekFrom};

const PAGE_SIZES: [u64; 7] = [4096, 8192, 16384, 32768, 65536, 1024, 2048];
/// Levels of a tree.
const DEPTH_MAX: usize = 64;
/// etcd has about ten buckets.
const BUCKETS_MAX: usize = 256;
/// The name of a bucket together with its inline page.
const BUCKET_BYTES_MAX: usize = 128 << 10;

/// An open file.
pub(in crate::kv) trait Input: Read + Seek {}
impl<T: Read + Seek> Input for T {}

/// Whether a file that starts with `head` is meant to be a bbolt file.
pub(in crate::kv) fn is_bbolt(head: &[u8]) -> bool {
    head.get(HEADER_BYTES..HEADER_BYTES + 4) == Some(&MAGIC.to_le_bytes())
}

/// A key and its value.
pub(in crate::kv) struct Record {
    pub key: Bytes,
    pub value: Bytes,
    /// Where it is in the file, for error messages.
    pub offset: u64,
    is_bucket: bool,
}

type Visitor<'a> = &'a mut dyn FnMut(Record) -> Result<(), BackupError>;

#[derive(Clone, Copy)]
struct Meta {
    page_bytes: u64,
    root: u64,
    pages: u64,
    transaction: u64,
}

impl Meta {
    fn read(file: &mut dyn Input, offset: u64) -> Result<Option<Self>, BackupError> {
        let mut page = [0; META_BYTES];
        file.seek(SeekFrom::Start(offset))?;
        file.read_exact(&mut page)?;
        let mut fields = &page[HEADER_BYTES..];
        let [magic, version, page_bytes, _flags] = [(); 4].map(|()| fields.get_u32_le());
        let [root, _sequence, _freelist, pages, transaction, sum] = [(); 6].map(|()| fields.get_u64_le());
        let page_bytes = u64::from(page_bytes);
        let is_intact = (magic, version, sum) == (MAGIC, VERSION, checksum(&page[HEADER_BYTES..CHECKSUM_AT]));
        let is_in_place = PAGE_SIZES.contains(&page_bytes) && (offset == 0 || offset == page_bytes);
        Ok((is_intact && is_in_place).then_some(Self { page_bytes, root, pages, transaction }))
    }

    /// The newer of the two meta pages. The other one may be torn.
    fn newest(file: &mut dyn Input, length: u64) -> Result<Self, BackupError> {
        let mut newest = None::<Self>;
        for offset in [0].into_iter().chain(PAGE_SIZES).filter(|offset| offset + META_BYTES as u64 <= length) {
            if newest.is_none_or(|first| first.page_bytes == offset) {
                newest = newest.into_iter().chain(Self::read(file, offset)?).max_by_key(|meta| meta.transaction);
            }
        }
        newest.map_or_else(|| damaged(0, "both meta pages are damaged"), Ok)
    }
}

/// The last transaction in a file.
pub(in crate::kv) struct Reader<'a> {
    file: &'a mut dyn Input,
    meta: Meta,
    /// The value of each bucket, and its offset.
    buckets: BTreeMap<Vec<u8>, (Bytes, u64)>,
    /// Pages that the present scan may still read. This ends cycles, and trees that share pages.
    budget: u64,
}

impl<'a> Reader<'a> {
    pub(in crate::kv) fn open(file: &'a mut dyn Input) -> Result<Self, BackupError> {
        let length = file.seek(SeekFrom::End(0))?;
        let meta = Meta::newest(file, length)?;
        let expected = meta.pages.saturating_mul(meta.page_bytes);
        if length < expected {
            return damaged(length, format!("the file is truncated; expected {expected} bytes"));
        }
        let mut reader = Self { file, meta, buckets: BTreeMap::new(), budget: meta.pages };
        let mut buckets = BTreeMap::new();
        reader.walk(meta.root, 0, 0, &mut |Record { key, value, offset, is_bucket }| {
            if !is_bucket || value.len() < BUCKET_BYTES || key.len() + value.len() > BUCKET_BYTES_MAX || buckets.len() == BUCKETS_MAX {
                return damaged(offset, "invalid list of buckets");
            }
            buckets.insert(key.to_vec(), (Bytes::copy_from_slice(&value), offset + key.len() as u64));
            Ok(())
        })?;
        Ok(Self { buckets, ..reader })
    }

    pub(in crate::kv) fn has_bucket(&self, name: &str) -> bool {
        self.buckets.contains_key(name.as_bytes())
    }

    /// Visits a bucket's records in the order of their keys. A missing bucket is empty.
    pub(in crate::kv) fn scan(&mut self, name: &str, visit: Visitor<'_>) -> Result<(), BackupError> {
        self.budget = self.meta.pages;
        self.scan_within_budget(name.as_bytes(), visit)
    }

    /// Visits the name of each bucket, followed by its records.
    pub(in crate::kv) fn scan_all(
        &mut self,
        visit: &mut dyn FnMut(&[u8], Option<Record>) -> Result<(), BackupError>,
    ) -> Result<(), BackupError> {
        self.budget = self.meta.pages;
        for name in self.buckets.keys().cloned().collect::<Vec<_>>() {
            visit(&name, None)?;
            self.scan_within_budget(&name, &mut |record| visit(&name, Some(record)))?;
        }
        Ok(())
    }

    fn scan_within_budget(&mut self, name: &[u8], visit: Visitor<'_>) -> Result<(), BackupError> {
        let Some((bucket, offset)) = self.buckets.get(name).cloned() else { return Ok(()) };
        let mut last = Vec::new();
        let mut in_order = |record: Record| {
            if record.is_bucket || record.key <= last {
                return damaged(
                    record.offset,
                    if record.is_bucket { "a nested bucket, which etcd never writes" } else { "keys are out of order" },
                );
            }
            record.key[..].clone_into(&mut last);
            visit(record)
        };
        match (&bucket[..]).get_u64_le() {
            0 => visit_leaf(&bucket.slice(BUCKET_BYTES..), offset + BUCKET_BYTES as u64, &mut in_order),
            root => self.walk(root, offset, 0, &mut in_order),
        }
    }

    /// `referrer` is the offset of what points to the page.
    fn walk(&mut self, page: u64, referrer: u64, depth: usize, visit: Visitor<'_>) -> Result<(), BackupError> {
        if !(2..self.meta.pages).contains(&page) {
            return damaged(referrer, format!("a reference to page {page}, but the file has {} pages", self.meta.pages));
        }
        if depth == DEPTH_MAX {
            return damaged(referrer, format!("the tree has more than {DEPTH_MAX} levels"));
        }
        let (node, offset) = (self.read_node(page)?, page * self.meta.page_bytes);
        let (BRANCH_PAGE, table @ [_, ..]) = elements(&node, offset)? else { return visit_leaf(&node, offset, visit) };
        let children: Vec<u64> = table.iter().map(|element| (&element[8..]).get_u64_le()).collect();
        drop(node);
        children.into_iter().try_for_each(|child| self.walk(child, offset, depth + 1, visit))
    }

    /// A page with its overflow pages.
    fn read_node(&mut self, page: u64) -> Result<Bytes, BackupError> {
        let (offset, first) = (page * self.meta.page_bytes, self.meta.page_bytes as usize);
        let mut node = vec![0; first];
        self.file.seek(SeekFrom::Start(offset))?;
        self.file.read_exact(&mut node)?;
        let (id, pages) = ((&node[..]).get_u64_le(), u64::from((&node[12..]).get_u32_le()) + 1);
        let bytes = pages * self.meta.page_bytes;
        if id != page || pages > self.meta.pages - page {
            return damaged(offset, format!("the header of page {page} is damaged"));
        }
        if bytes > NODE_BYTES_MAX {
            return damaged(offset, format!("a page of {bytes} bytes; the limit is {NODE_BYTES_MAX}"));
        }
        let Some(budget) = self.budget.checked_sub(pages) else { return damaged(offset, "pages are used more than once") };
        self.budget = budget;
        node.resize(bytes as usize, 0);
        self.file.read_exact(&mut node[first..])?;
        Ok(node.into())
    }
}

/// A node's flags, and its table of elements.
fn elements(node: &[u8], offset: u64) -> Result<(u16, &[[u8; ELEMENT_BYTES]]), BackupError> {
    let parse = || {
        let mut header = node.get(8..HEADER_BYTES)?;
        let (flags, count) = (header.get_u16_le(), header.get_u16_le());
        Some((flags, node[HEADER_BYTES..].as_chunks().0.get(..usize::from(count))?))
    };
    parse().map_or_else(|| damaged(offset, "a page has more elements than fit into it"), Ok)
}

fn visit_leaf(node: &Bytes, offset: u64, visit: Visitor<'_>) -> Result<(), BackupError> {
    let (LEAF_PAGE, table) = elements(node, offset)? else { return damaged(offset, "expected a branch or a leaf page") };
    let mut end = (HEADER_BYTES + table.len() * ELEMENT_BYTES) as u64;
    for (index, element) in table.iter().enumerate() {
        let (mut fields, at) = (&element[..], (HEADER_BYTES + index * ELEMENT_BYTES) as u64);
        let is_bucket = fields.get_u32_le() & BUCKET_ELEMENT != 0;
        let [position, key_bytes, value_bytes] = [(); 3].map(|()| u64::from(fields.get_u32_le()));
        let start = at + position;
        if start < end || start + key_bytes + value_bytes > node.len() as u64 {
            return damaged(offset + at, "a record overlaps another one, or lies outside its page");
        }
        end = start + key_bytes + value_bytes;
        let mut value = node.slice(start as usize..end as usize);
        visit(Record { key: value.split_to(key_bytes as usize), value, offset: offset + start, is_bucket })?;
    }
    Ok(())
}
