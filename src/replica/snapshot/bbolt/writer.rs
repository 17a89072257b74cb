//! Writes a database file from sorted rows. The pages are written in order, because the receiver of the file cannot
//! seek.
//!
//! Trees are built from the bottom up, with one open page per level. When a leaf is full, it is written, and its first
//! key and page number are added to the open page of the next level. When that page is full, it is written in the same
//! way. So memory usage hardly depends on the number of rows. The writer needs one open page per level (five levels for
//! a billion rows), one chunk and the largest row. The pages of different levels are mixed in the file, which the
//! format allows.
//!
//! The first two pages contain the page number of the root and the number of pages. Both are only known at the end, so
//! the rows are read twice. First [`Writer::measure`] only counts pages, then [`Writer::stream`] writes them. Writing a
//! temporary file instead would be slower, because the data would be written to disk and read back.

use bytes::{BufMut, Bytes, BytesMut};

use super::format::{
    BRANCH, BUCKET_ELEMENT, BUCKET_HEADER_BYTES, ELEMENT_HEADER_BYTES, ELEMENTS_MAX, KEY_BYTES_MAX, LEAF, Layout,
    PAGE_HEADER_BYTES, PAGE_SIZE, PageHeader, VALUE_BYTES_MAX,
};
use crate::snapshot::{Error, checksum::Checksum};

/// Size of the chunks that the receiver gets. The last chunk may be shorter.
pub const CHUNK_BYTES: usize = 32 << 10;

/// A callback that receives the chunks of a database file.
pub(crate) type Sink<'a> = &'a mut dyn FnMut(Bytes) -> Result<(), Error>;

/// Writes a database file. Buckets must be added in ascending order of their names, and rows in ascending order of
/// their keys.
pub struct Writer<'a> {
    out: PageWriter<'a>,
    /// The tree that contains all buckets.
    root: TreeBuilder,
    checksum: Checksum,
    bucket: Option<OpenBucket>,
}

struct OpenBucket {
    name: Vec<u8>,
    rows: TreeBuilder,
}

impl<'a> Writer<'a> {
    /// Creates a writer that only counts pages.
    pub fn measure() -> Self {
        Self::new(None)
    }

    /// Creates a writer that writes the file. `layout` is the result of [`Writer::measure`] for the same rows.
    pub fn stream(layout: &Layout, sink: Sink<'a>) -> Self {
        let mut chunk = BytesMut::with_capacity(CHUNK_BYTES);
        chunk.extend_from_slice(&layout.meta_pages());
        Self::new(Some(ChunkStream { sink, chunk }))
    }

    fn new(stream: Option<ChunkStream<'a>>) -> Self {
        Self {
            out: PageWriter { stream, next_page: 2 },
            root: TreeBuilder::new(),
            checksum: Checksum::default(),
            bucket: None,
        }
    }

    pub fn start_bucket(&mut self, name: &[u8]) -> Result<(), Error> {
        self.end_bucket()?;
        self.checksum.add_bucket(name);
        self.bucket = Some(OpenBucket { name: name.to_vec(), rows: TreeBuilder::new() });
        Ok(())
    }

    /// Adds a row to the current bucket.
    pub fn add_row(&mut self, key: &[u8], value: &[u8]) -> Result<(), Error> {
        let bucket = self.bucket.as_mut().expect("the bucket is added before its rows");
        self.checksum.add_row(key, value);
        bucket.rows.add_row(&mut self.out, 0, key, value)
    }

    /// Writes all pages that are still open, and returns the layout of the file.
    pub fn finish(mut self) -> Result<Layout, Error> {
        self.end_bucket()?;
        let root = self.root.finish(&mut self.out)?;
        self.out.flush()?;
        Ok(Layout { root, pages: self.out.next_page, checksum: self.checksum })
    }

    fn end_bucket(&mut self) -> Result<(), Error> {
        let Some(OpenBucket { name, rows }) = self.bucket.take() else { return Ok(()) };
        let mut header = Vec::with_capacity(BUCKET_HEADER_BYTES);
        match rows.only_page().filter(|page| page.bytes() <= PAGE_SIZE / 4) {
            // A small bucket is stored inline: its rows follow the header, as a page with number 0.
            Some(page) => {
                header.put_bytes(0, BUCKET_HEADER_BYTES);
                page.encode(0, 0, &mut header);
            }
            None => {
                header.put_u64_le(rows.finish(&mut self.out)?);
                header.put_u64_le(0); // sequence number of the bucket
            }
        }
        self.root.add_row(&mut self.out, BUCKET_ELEMENT, &name, &header)
    }
}

/// Writes pages to the stream, or only counts them if there is no stream.
struct PageWriter<'a> {
    stream: Option<ChunkStream<'a>>,
    /// Page number that the next page will get.
    next_page: u64,
}

struct ChunkStream<'a> {
    sink: Sink<'a>,
    chunk: BytesMut,
}

impl PageWriter<'_> {
    /// Writes `page` and clears it. Returns its page number.
    fn write_page(&mut self, page: &mut Page) -> Result<u64, Error> {
        let id = self.next_page;
        let pages = page.bytes().div_ceil(PAGE_SIZE);
        self.next_page += pages as u64;
        if let Some(ChunkStream { sink, chunk }) = &mut self.stream {
            let overflow = u32::try_from(pages - 1).expect("the largest page contains a single row of 2 GiB");
            let start = chunk.len();
            page.encode(id, overflow, chunk);
            chunk.resize(start + pages * PAGE_SIZE, 0);
            while chunk.len() >= CHUNK_BYTES {
                sink(chunk.split_to(CHUNK_BYTES).freeze())?;
            }
        }
        page.clear();
        Ok(id)
    }

    fn flush(&mut self) -> Result<(), Error> {
        match &mut self.stream {
            Some(ChunkStream { sink, chunk }) if !chunk.is_empty() => sink(chunk.split().freeze()),
            _ => Ok(()),
        }
    }
}

/// An incomplete tree: the open page of each level, starting with the leaf. Invariant: no open page is empty, except
/// the leaf of an empty tree.
struct TreeBuilder {
    levels: Vec<Page>,
    last_key: Vec<u8>,
}

impl TreeBuilder {
    fn new() -> Self {
        Self { levels: vec![Page::new(LEAF)], last_key: Vec::new() }
    }

    /// Returns the leaf if the tree has no other page so far.
    fn only_page(&self) -> Option<&Page> {
        match &self.levels[..] {
            [leaf] => Some(leaf),
            _ => None,
        }
    }

    /// Adds a row to the open leaf. If the row does not fit, first writes the leaf to `out` and starts a new one.
    fn add_row(&mut self, out: &mut PageWriter<'_>, flags: u32, key: &[u8], value: &[u8]) -> Result<(), Error> {
        if key.is_empty() || key.len() > KEY_BYTES_MAX || value.len() > VALUE_BYTES_MAX {
            let text = format!("invalid row with a key of {} bytes and a value of {} bytes", key.len(), value.len());
            return Err(Error::InvalidRow(text));
        }
        assert!(self.last_key.as_slice() < key, "rows must be sorted by key");
        self.last_key.clear();
        self.last_key.extend_from_slice(key);

        let leaf = &self.levels[0];
        let is_full =
            leaf.bytes() + ELEMENT_HEADER_BYTES + key.len() + value.len() > PAGE_SIZE || leaf.count() == ELEMENTS_MAX;
        if is_full && leaf.count() > 0 {
            self.close_page(0, out)?;
        }
        self.levels[0].add_row(flags, key, value);
        Ok(())
    }

    /// Writes the open page of `level`, and adds its first key and page number to the level above.
    fn close_page(&mut self, level: usize, out: &mut PageWriter<'_>) -> Result<(), Error> {
        let first_key = self.levels[level].first_key().to_vec();
        let id = out.write_page(&mut self.levels[level])?;
        let parent_level = level + 1;
        if self.levels.len() == parent_level {
            self.levels.push(Page::new(BRANCH));
        }
        let page = &mut self.levels[parent_level];
        if page.count() >= 4
            && (page.bytes() + ELEMENT_HEADER_BYTES + first_key.len() > PAGE_SIZE || page.count() == ELEMENTS_MAX)
        {
            // Move the last child to the next page, so that the next page does not end up with a single child. A page
            // with fewer than four children is never closed here, even if long keys make it larger than the page size.
            let (key, child) = page.pop_child();
            self.close_page(parent_level, out)?;
            self.levels[parent_level].add_child(&key, child);
        }
        self.levels[parent_level].add_child(&first_key, id);
        Ok(())
    }

    /// Writes the open pages of all levels. Returns the page number of the root.
    fn finish(mut self, out: &mut PageWriter<'_>) -> Result<u64, Error> {
        let mut level = 0;
        while level + 1 < self.levels.len() {
            self.close_page(level, out)?;
            level += 1;
        }
        out.write_page(&mut self.levels[level])
    }
}

/// A leaf or branch page that is in memory and can still get more elements.
struct Page {
    kind: u16,
    elements: Vec<Element>,
    /// The keys of all elements. In leaves each key is followed by its value.
    data: Vec<u8>,
}

struct Element {
    /// Either 0 or [`BUCKET_ELEMENT`]. Always 0 in branches.
    flags: u32,
    key_len: u32,
    /// 0 in branches.
    value_len: u32,
    /// Page number of the child. 0 in leaves.
    child: u64,
}

impl Page {
    fn new(kind: u16) -> Self {
        Self { kind, elements: Vec::new(), data: Vec::new() }
    }

    fn count(&self) -> usize {
        self.elements.len()
    }

    /// Size of the page without padding.
    fn bytes(&self) -> usize {
        PAGE_HEADER_BYTES + ELEMENT_HEADER_BYTES * self.elements.len() + self.data.len()
    }

    fn add_row(&mut self, flags: u32, key: &[u8], value: &[u8]) {
        self.elements.push(Element { flags, key_len: key.len() as u32, value_len: value.len() as u32, child: 0 });
        self.data.extend_from_slice(key);
        self.data.extend_from_slice(value);
    }

    fn add_child(&mut self, key: &[u8], child: u64) {
        self.elements.push(Element { flags: 0, key_len: key.len() as u32, value_len: 0, child });
        self.data.extend_from_slice(key);
    }

    fn pop_child(&mut self) -> (Vec<u8>, u64) {
        let last = self.elements.pop().expect("the page is full");
        (self.data.split_off(self.data.len() - last.key_len as usize), last.child)
    }

    fn first_key(&self) -> &[u8] {
        &self.data[..self.elements[0].key_len as usize]
    }

    fn clear(&mut self) {
        self.elements.clear();
        self.data.clear();
        // Free the memory that a large value has needed.
        self.data.shrink_to(2 * PAGE_SIZE);
    }

    /// Appends the encoded page to `out`.
    fn encode(&self, id: u64, overflow: u32, out: &mut impl BufMut) {
        PageHeader { id, flags: self.kind, count: self.count() as u16, overflow }.encode(out);
        let mut data_offset = 0;
        for (i, element) in self.elements.iter().enumerate() {
            // Offset of the key, relative to the start of this element header. 32 bits are enough: a page is larger
            // than the page size only if it has a single row, or at most four long keys.
            let pos = (ELEMENT_HEADER_BYTES * (self.count() - i) + data_offset) as u32;
            if self.kind == LEAF {
                out.put_u32_le(element.flags);
                out.put_u32_le(pos);
                out.put_u32_le(element.key_len);
                out.put_u32_le(element.value_len);
            } else {
                out.put_u32_le(pos);
                out.put_u32_le(element.key_len);
                out.put_u64_le(element.child);
            }
            data_offset += (element.key_len + element.value_len) as usize;
        }
        out.put_slice(&self.data);
    }
}
