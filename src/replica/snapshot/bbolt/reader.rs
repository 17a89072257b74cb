//! Checks a database file and reads its rows in order. The file is untrusted and may be damaged in any way, so every
//! length and page number is checked before it is used. Errors name the damaged page.
//!
//! The reader needs at most two bits of memory per page of the file, plus the pages on the path from the root to the
//! current leaf. Damaged keys and values are not detected, because the format has no checksum for them. Downloads have
//! a checksum for the whole file (`download.rs`).

use std::{fs::File, io, os::unix::fs::FileExt};

use bytes::Bytes;

use super::format::{
    BRANCH, BUCKET_ELEMENT, BUCKET_HEADER_BYTES, ELEMENT_HEADER_BYTES, FREELIST, KEY_BYTES_MAX, LEAF, META,
    META_BODY_BYTES, Meta, NO_FREELIST, PAGE_HEADER_BYTES, PageHeader, VALUE_BYTES_MAX, u32_at, u64_at,
};
use crate::snapshot::Error;

const PAGE_SIZE_MIN: u64 = 1 << 10;
const PAGE_SIZE_MAX: u64 = 16 << 20;
/// Number of meta pages at the start of a file.
const META_PAGES: u64 = 2;
/// Maximum depth of a tree. No valid tree is deeper, even if every page has only two children.
const DEPTH_MAX: usize = 64;
/// Maximum size of a page with its overflow pages, which is far more than real values need. Without this limit, a
/// damaged page header could make the reader allocate too much memory.
const PAGE_BYTES_MAX: u64 = 1 << 30;

/// Receives all buckets and rows in order, each bucket before its rows. An error stops the reader.
pub trait Visitor {
    /// Receives the name of the next bucket.
    fn on_bucket(&mut self, name: &[u8]) -> Result<(), Error>;

    /// Receives a row of the current bucket. `key` and `value` are slices of a page, and keep the whole page in memory.
    /// Copy them if you keep them for a long time.
    fn on_row(&mut self, key: Bytes, value: Bytes) -> Result<(), Error>;
}

/// A file with random access.
pub trait Source: Send {
    fn size(&self) -> io::Result<u64>;

    /// Fills `buffer` with the bytes that begin at `offset`. Returns `UnexpectedEof` if the file is too short.
    fn read_exact_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()>;
}

impl Source for File {
    fn size(&self) -> io::Result<u64> {
        Ok(self.metadata()?.len())
    }

    fn read_exact_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        FileExt::read_exact_at(self, buffer, offset)
    }
}

impl Source for Bytes {
    fn size(&self) -> io::Result<u64> {
        Ok(self.len() as u64)
    }

    fn read_exact_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        let end = offset.checked_add(buffer.len() as u64).filter(|end| *end <= self.len() as u64);
        let end = end.ok_or(io::ErrorKind::UnexpectedEof)?;
        buffer.copy_from_slice(&self[offset as usize..end as usize]);
        Ok(())
    }
}

pub struct Reader {
    file: Box<dyn Source>,
    meta: Meta,
    page_size: u64,
    /// Pages that the reader has visited, which are therefore in use.
    used_pages: PageSet,
    /// Pages in the free list, if the file has one.
    free_pages: Option<PageSet>,
}

impl Reader {
    /// Opens a file and reads its newest valid meta page.
    pub fn open(file: Box<dyn Source>) -> Result<Self, Error> {
        let len = file.size()?;
        let first = read_meta_page(&*file, 0, 0)?;
        let second = match first {
            Some(meta) => read_meta_page(&*file, u64::from(meta.page_size), 1)?,
            // The page size is unknown, so look for the second meta page at all possible positions.
            None => {
                let mut sizes = (0..15).map(|i| PAGE_SIZE_MIN << i);
                sizes.find_map(|page_size| read_meta_page(&*file, page_size, 1).transpose()).transpose()?
            }
        };
        let second = second.filter(|second| first.is_none_or(|first| first.page_size == second.page_size));
        let newest = first.into_iter().chain(second).max_by_key(|meta| meta.txid);
        let meta = newest.ok_or_else(|| Error::Damaged("both meta pages are invalid".to_owned()))?;

        let page_size = u64::from(meta.page_size);
        if meta.pages < META_PAGES {
            return Err(Error::Damaged(format!("its meta page claims that it has only {} pages", meta.pages)));
        }
        if meta.pages.checked_mul(page_size).is_none_or(|bytes| bytes > len) {
            let text = format!("it should have {} pages of {page_size} bytes, but has {len} bytes", meta.pages);
            return Err(Error::Damaged(text));
        }
        let mut reader = Self { file, meta, page_size, used_pages: PageSet::new(meta.pages), free_pages: None };
        for page in 0..META_PAGES {
            reader.used_pages.insert(page);
        }
        if meta.freelist != NO_FREELIST {
            reader.read_freelist()?;
        }
        Ok(reader)
    }

    /// Length of the database file in bytes, without any data after its last page.
    pub fn file_len(&self) -> u64 {
        self.meta.pages * self.page_size
    }

    /// Checks the whole file and visits its rows. If this function returns an error, the rows that the visitor has
    /// received may be wrong.
    pub fn read(mut self, visitor: &mut dyn Visitor) -> Result<(), Error> {
        self.visit_tree(self.meta.root, &mut |reader, page, element| {
            if element.flags != BUCKET_ELEMENT {
                return Err(page.damage_error("a row outside of all buckets"));
            }
            visitor.on_bucket(page.key(element))?;
            reader.visit_bucket(page, element, visitor)
        })?;
        match &self.free_pages {
            // If the file has no free list, all pages that no tree uses are free.
            None => Ok(()),
            Some(free) => {
                match (0..self.meta.pages).find(|page| !self.used_pages.contains(*page) && !free.contains(*page)) {
                    Some(page) => Err(Error::Damaged(format!("page {page} is neither in use nor free"))),
                    None => Ok(()),
                }
            }
        }
    }

    /// Returns one row, without reading the other buckets.
    pub fn get(mut self, bucket: &[u8], key: &[u8]) -> Result<Option<Bytes>, Error> {
        struct Search<'a> {
            key: &'a [u8],
            found: Option<Bytes>,
        }
        impl Visitor for Search<'_> {
            fn on_bucket(&mut self, _: &[u8]) -> Result<(), Error> {
                Ok(())
            }

            fn on_row(&mut self, key: Bytes, value: Bytes) -> Result<(), Error> {
                if key == self.key {
                    self.found = Some(value);
                }
                Ok(())
            }
        }
        let mut search = Search { key, found: None };
        self.visit_tree(self.meta.root, &mut |reader, page, element| {
            let is_wanted = element.flags == BUCKET_ELEMENT && page.key(element) == bucket;
            if is_wanted { reader.visit_bucket(page, element, &mut search) } else { Ok(()) }
        })?;
        Ok(search.found)
    }

    /// Visits the rows of a bucket. `element` is the element of `page` that contains the header of the bucket.
    fn visit_bucket(&mut self, page: &Page, element: &Element, visitor: &mut dyn Visitor) -> Result<(), Error> {
        let mut rows = |_: &mut Self, page: &Page, element: &Element| {
            if element.flags == BUCKET_ELEMENT {
                return Err(page.damage_error("a bucket within a bucket"));
            }
            visitor.on_row(page.image.slice(element.key.clone()), page.image.slice(element.value.clone()))
        };
        let header = page.image.slice(element.value.clone());
        match u64_at(&header, 0) {
            // The root has page number 0, so this bucket is inline: its rows follow the header.
            Some(0) if header.len() >= BUCKET_HEADER_BYTES => {
                let image = header.slice(BUCKET_HEADER_BYTES..);
                let inline = Page::parse(page.id, image, self.meta.pages)?;
                match PageHeader::decode(&inline.image) {
                    Some(PageHeader { id: 0, flags: LEAF, overflow: 0, .. }) => {}
                    _ => return Err(page.damage_error("the rows of an inline bucket are not a leaf")),
                }
                inline.elements.iter().try_for_each(|element| rows(self, &inline, element))
            }
            Some(root) if header.len() >= BUCKET_HEADER_BYTES => self.visit_tree(root, &mut rows),
            _ => Err(page.damage_error("the header of a bucket is truncated")),
        }
    }

    /// Visits the elements of all leaves of the tree in order.
    fn visit_tree(&mut self, root: u64, visit: &mut ElementVisitor<'_>) -> Result<(), Error> {
        /// A page on the path from the root of the tree to the current leaf.
        struct Step {
            page: Page,
            /// Position of the next child to visit. Unused in leaves.
            next: usize,
            /// All keys in this subtree must be less than `end`. `None` means no limit.
            end: Option<Bytes>,
        }
        let page = self.load_page(root)?;
        let mut path = vec![Step { page, next: 0, end: None }];
        while let Some(step) = path.last_mut() {
            if step.page.is_leaf {
                step.page.elements.iter().try_for_each(|element| visit(self, &step.page, element))?;
                path.pop();
                continue;
            }
            let Some(element) = step.page.elements.get(step.next) else {
                path.pop();
                continue;
            };
            step.next += 1;
            let following = step.page.elements.get(step.next);
            let end = following.map(|next| step.page.image.slice(next.key.clone())).or_else(|| step.end.clone());
            let child = self.load_page(element.child)?;
            let start = step.page.key(element);
            let has_valid_keys = match (child.elements.first(), child.elements.last()) {
                (Some(first), Some(last)) => {
                    child.key(first) >= start && end.as_ref().is_none_or(|end| child.key(last) < &end[..])
                }
                _ => child.is_leaf,
            };
            if !has_valid_keys {
                return Err(child.damage_error("its keys are outside of the range in the parent page"));
            }
            if path.len() == DEPTH_MAX {
                return Err(child.damage_error("the tree is too deep"));
            }
            path.push(Step { page: child, next: 0, end });
        }
        Ok(())
    }

    /// Reads a branch or leaf with its overflow pages.
    fn load_page(&mut self, id: u64) -> Result<Page, Error> {
        let (header, page_count) = self.read_page_header(id)?;
        if header.flags != BRANCH && header.flags != LEAF {
            return Err(damage_error(id, &format!("a page of kind {:#x} in a tree", header.flags)));
        }
        self.mark_used(id, page_count)?;
        let len = page_count * self.page_size;
        // Do not load a page that is too large. `Page::parse` then gets an empty image and returns the error.
        let image = if len <= PAGE_BYTES_MAX { self.bytes_at(id, len)? } else { Bytes::new() };
        Page::parse(id, image, self.meta.pages)
    }

    /// Returns the header of page `id`, and the number of pages including its overflow pages.
    fn read_page_header(&self, id: u64) -> Result<(PageHeader, u64), Error> {
        if id < META_PAGES || id >= self.meta.pages {
            return Err(damage_error(id, "the file has no such page"));
        }
        let mut bytes = [0; PAGE_HEADER_BYTES];
        self.file.read_exact_at(&mut bytes, id * self.page_size)?;
        let header = PageHeader::decode(&bytes).expect("the buffer has the length of a header");
        let page_count = u64::from(header.overflow) + 1;
        if header.id != id {
            return Err(damage_error(id, &format!("its header contains the page number {}", header.id)));
        }
        if page_count > self.meta.pages - id {
            return Err(damage_error(id, "it extends beyond the end of the file"));
        }
        Ok((header, page_count))
    }

    fn mark_used(&mut self, id: u64, page_count: u64) -> Result<(), Error> {
        for page in id..id + page_count {
            if self.used_pages.contains(page) {
                return Err(damage_error(page, "it is in use twice"));
            }
            if self.free_pages.as_ref().is_some_and(|free| free.contains(page)) {
                return Err(damage_error(page, "it is both in use and free"));
            }
            self.used_pages.insert(page);
        }
        Ok(())
    }

    fn bytes_at(&self, id: u64, len: u64) -> Result<Bytes, Error> {
        let mut bytes = vec![0; usize::try_from(len).map_err(|_| damage_error(id, "it is too large"))?];
        self.file.read_exact_at(&mut bytes, id * self.page_size)?;
        Ok(bytes.into())
    }

    fn read_freelist(&mut self) -> Result<(), Error> {
        let id = self.meta.freelist;
        let (header, page_count) = self.read_page_header(id)?;
        if header.flags != FREELIST {
            return Err(damage_error(id, "it should be the list of free pages"));
        }
        self.mark_used(id, page_count)?;
        let capacity = (page_count * self.page_size - PAGE_HEADER_BYTES as u64) / 8;
        let start = id * self.page_size + PAGE_HEADER_BYTES as u64;
        let number = |i: u64| -> Result<u64, Error> {
            let mut bytes = [0; 8];
            self.file.read_exact_at(&mut bytes, start + i * 8)?;
            Ok(u64::from_le_bytes(bytes))
        };
        // If the number of free pages does not fit into its field, it is stored as the first number of the list.
        let (first, count) = match header.count {
            u16::MAX => (1, number(0)?),
            count => (0, u64::from(count)),
        };
        if count > capacity - first {
            return Err(damage_error(id, "the free list is longer than its pages"));
        }
        let mut free = PageSet::new(self.meta.pages);
        for i in first..first + count {
            let page = number(i)?;
            if page >= self.meta.pages || self.used_pages.contains(page) || free.contains(page) {
                return Err(damage_error(id, &format!("page {page} cannot be free")));
            }
            free.insert(page);
        }
        self.free_pages = Some(free);
        Ok(())
    }
}

type ElementVisitor<'a> = dyn FnMut(&mut Reader, &Page, &Element) -> Result<(), Error> + 'a;

fn damage_error(page: u64, what: &str) -> Error {
    Error::Damaged(format!("page {page}: {what}"))
}

/// Reads the meta page `number` at `offset`. Returns `None` if the page is invalid.
fn read_meta_page(file: &dyn Source, offset: u64, number: u64) -> Result<Option<Meta>, Error> {
    let mut bytes = [0; PAGE_HEADER_BYTES + META_BODY_BYTES];
    match file.read_exact_at(&mut bytes, offset) {
        Ok(()) => {}
        Err(e) if e.kind() == std::io::ErrorKind::UnexpectedEof => return Ok(None),
        Err(e) => return Err(e.into()),
    }
    let is_meta = PageHeader::decode(&bytes).is_some_and(|header| header.id == number && header.flags == META);
    let meta = Meta::decode(&bytes[PAGE_HEADER_BYTES..]).filter(|meta| {
        let page_size = u64::from(meta.page_size);
        let has_valid_size = page_size.is_power_of_two() && (PAGE_SIZE_MIN..=PAGE_SIZE_MAX).contains(&page_size);
        is_meta && has_valid_size && (number == 0 || offset == page_size)
    });
    Ok(meta)
}

/// A leaf or branch page. Its content was checked.
struct Page {
    id: u64,
    /// The bytes of the page, including its overflow pages.
    image: Bytes,
    is_leaf: bool,
    elements: Vec<Element>,
}

struct Element {
    key: std::ops::Range<usize>,
    /// Position of the value in the page. Empty in branches.
    value: std::ops::Range<usize>,
    /// Either 0 or [`BUCKET_ELEMENT`]. Always 0 in branches.
    flags: u32,
    /// Page number of the child. 0 in leaves.
    child: u64,
}

impl Page {
    /// Parses a page. Checks that the keys are in ascending order, and that keys and values follow the element headers
    /// without gaps and end within the page. `file_pages` is the number of pages of the file.
    fn parse(id: u64, image: Bytes, file_pages: u64) -> Result<Self, Error> {
        let header = PageHeader::decode(&image).ok_or_else(|| damage_error(id, "it is truncated or too large"))?;
        let is_leaf = header.flags == LEAF;
        let count = usize::from(header.count);
        // Position of the key of the next element.
        let mut key_start = PAGE_HEADER_BYTES + ELEMENT_HEADER_BYTES * count;
        if count == 0 && !is_leaf {
            return Err(damage_error(id, "a branch without children"));
        }
        if key_start > image.len() {
            return Err(damage_error(id, "it has more elements than space"));
        }
        let mut elements = Vec::with_capacity(count);
        let mut previous_key: &[u8] = &[];
        for i in 0..count {
            let header_start = PAGE_HEADER_BYTES + ELEMENT_HEADER_BYTES * i;
            let number = |offset| u32_at(&image, header_start + offset).expect("elements are within the image");
            let (flags, pos, key_len, value_len, child) = if is_leaf {
                (number(0), number(4), number(8) as usize, number(12) as usize, 0)
            } else {
                let child = u64_at(&image, header_start + 8).expect("elements are within the image");
                (0, number(0), number(4) as usize, 0, child)
            };
            if flags > BUCKET_ELEMENT || key_len == 0 || key_len > KEY_BYTES_MAX || value_len > VALUE_BYTES_MAX {
                return Err(damage_error(id, &format!("element {i} has invalid values")));
            }
            let key_end = key_start + key_len;
            let end = key_end + value_len;
            if header_start + pos as usize != key_start || end > image.len() {
                return Err(damage_error(id, &format!("the data of element {i} is at the wrong position")));
            }
            if previous_key >= &image[key_start..key_end] {
                return Err(damage_error(id, &format!("the key of element {i} is out of order")));
            }
            if !is_leaf && !(META_PAGES..file_pages).contains(&child) {
                return Err(damage_error(id, &format!("its child {child} does not exist")));
            }
            previous_key = &image[key_start..key_end];
            elements.push(Element { key: key_start..key_end, value: key_end..end, flags, child });
            key_start = end;
        }
        Ok(Self { id, is_leaf, elements, image })
    }

    fn key(&self, element: &Element) -> &[u8] {
        &self.image[element.key.clone()]
    }

    fn damage_error(&self, what: &str) -> Error {
        damage_error(self.id, what)
    }
}

/// A set of page numbers.
struct PageSet(Vec<u64>);

impl PageSet {
    fn new(pages: u64) -> Self {
        let words =
            usize::try_from(pages.div_ceil(64)).expect("the number of pages is less than the length of the file");
        Self(vec![0; words])
    }

    fn contains(&self, page: u64) -> bool {
        self.0[(page / 64) as usize] & (1 << (page % 64)) != 0
    }

    fn insert(&mut self, page: u64) {
        self.0[(page / 64) as usize] |= 1 << (page % 64);
    }
}
