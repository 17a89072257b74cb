//! Layouts of pages, meta pages and bucket headers. All numbers are little-endian.

use bytes::BufMut;

use crate::snapshot::checksum::Checksum;

/// Page size of the database files that this server writes. Files from etcd may have another page size. Each file
/// contains its page size.
pub const PAGE_SIZE: usize = 4096;
/// Maximum length of a key. Empty keys are not allowed.
pub const KEY_BYTES_MAX: usize = 32_768;
pub(crate) const VALUE_BYTES_MAX: usize = (1 << 31) - 2;
/// Maximum number of elements in a page.
pub(crate) const ELEMENTS_MAX: usize = 65_534;

/// The kinds of pages, as stored in the field `flags` of a page header.
pub(crate) const BRANCH: u16 = 0x01;
pub(crate) const LEAF: u16 = 0x02;
pub(crate) const META: u16 = 0x04;
pub(crate) const FREELIST: u16 = 0x10;

/// Marks a leaf element whose value is the header of a bucket. All other leaf elements are rows.
pub(crate) const BUCKET_ELEMENT: u32 = 1;

pub(crate) const PAGE_HEADER_BYTES: usize = 16;
/// Size of the header of each element in a leaf or branch.
pub(crate) const ELEMENT_HEADER_BYTES: usize = 16;
pub(crate) const BUCKET_HEADER_BYTES: usize = 16;
/// Size of the content of a meta page, without the page header.
pub(crate) const META_BODY_BYTES: usize = 64;

const MAGIC: u32 = 0xED0C_DAED;
const VERSION: u32 = 2;
/// In a file without a list of free pages, the meta page contains this value instead of the list's page number. In such
/// a file, all pages that no tree uses are free.
pub(crate) const NO_FREELIST: u64 = u64::MAX;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct PageHeader {
    /// The page number.
    pub id: u64,
    /// The kind of the page: [`BRANCH`], [`LEAF`], [`META`] or [`FREELIST`].
    pub flags: u16,
    /// Number of elements in the page.
    pub count: u16,
    /// Number of overflow pages. They directly follow this page and contain the rest of its content.
    pub overflow: u32,
}

impl PageHeader {
    /// Appends the encoded page header to `out`.
    pub(crate) fn encode(self, out: &mut impl BufMut) {
        out.put_u64_le(self.id);
        out.put_u16_le(self.flags);
        out.put_u16_le(self.count);
        out.put_u32_le(self.overflow);
    }

    /// Parses a page header. Returns `None` if `bytes` is shorter than a header.
    pub(crate) fn decode(bytes: &[u8]) -> Option<Self> {
        Some(Self {
            id: u64_at(bytes, 0)?,
            flags: u16::from_le_bytes(bytes.get(8..10)?.try_into().ok()?),
            count: u16::from_le_bytes(bytes.get(10..12)?.try_into().ok()?),
            overflow: u32_at(bytes, 12)?,
        })
    }
}

pub(crate) fn u32_at(bytes: &[u8], offset: usize) -> Option<u32> {
    Some(u32::from_le_bytes(bytes.get(offset..offset.checked_add(4)?)?.try_into().ok()?))
}

pub(crate) fn u64_at(bytes: &[u8], offset: usize) -> Option<u64> {
    Some(u64::from_le_bytes(bytes.get(offset..offset.checked_add(8)?)?.try_into().ok()?))
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Meta {
    pub page_size: u32,
    /// Page number of the root of the tree that contains all buckets.
    pub root: u64,
    /// Page number of the list of free pages, or [`NO_FREELIST`].
    pub freelist: u64,
    /// Number of pages, including the meta pages.
    pub pages: u64,
    /// Number of the transaction that wrote this meta page. A reader uses the meta page with the higher number and
    /// ignores the other one.
    pub txid: u64,
}

impl Meta {
    /// Appends the encoded content of a meta page to `out`.
    pub(crate) fn encode(self, out: &mut Vec<u8>) {
        let start = out.len();
        out.put_u32_le(MAGIC);
        out.put_u32_le(VERSION);
        out.put_u32_le(self.page_size);
        out.put_u32_le(0); // flags
        out.put_u64_le(self.root);
        out.put_u64_le(0); // sequence number of the root bucket
        out.put_u64_le(self.freelist);
        out.put_u64_le(self.pages);
        out.put_u64_le(self.txid);
        let checksum = fnv1a(&out[start..]);
        out.put_u64_le(checksum);
    }

    /// Parses the content of a meta page, without the page header. Returns `None` if the content is invalid.
    pub(crate) fn decode(body: &[u8]) -> Option<Self> {
        let body = body.get(..META_BODY_BYTES)?;
        let is_valid =
            u32_at(body, 0)? == MAGIC && u32_at(body, 4)? == VERSION && u64_at(body, 56)? == fnv1a(&body[..56]);
        is_valid.then_some(Self {
            page_size: u32_at(body, 8)?,
            root: u64_at(body, 16)?,
            freelist: u64_at(body, 32)?,
            pages: u64_at(body, 40)?,
            txid: u64_at(body, 48)?,
        })
    }
}

/// The 64-bit FNV-1a hash.
fn fnv1a(bytes: &[u8]) -> u64 {
    bytes.iter().fold(0xcbf2_9ce4_8422_2325, |hash, byte| (hash ^ u64::from(*byte)).wrapping_mul(0x100_0000_01b3))
}

/// Describes a database file before it is written. The writer needs these values first, because the meta pages at the
/// start of the file contain them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Layout {
    /// Page number of the root of the tree that contains all buckets.
    pub root: u64,
    /// Number of pages, including the meta pages.
    pub pages: u64,
    /// Checksum of all buckets and rows. Not part of the file.
    pub checksum: Checksum,
}

impl Layout {
    /// Length of the database file in bytes.
    pub fn file_len(&self) -> u64 {
        self.pages * PAGE_SIZE as u64
    }

    /// Returns the meta pages 0 and 1. They differ only in their page number and transaction number.
    pub(crate) fn meta_pages(&self) -> Vec<u8> {
        let mut out = Vec::with_capacity(2 * PAGE_SIZE);
        for txid in 0..2 {
            PageHeader { id: txid, flags: META, count: 0, overflow: 0 }.encode(&mut out);
            let page_size = PAGE_SIZE as u32;
            Meta { page_size, root: self.root, freelist: NO_FREELIST, pages: self.pages, txid }.encode(&mut out);
            out.resize(PAGE_SIZE * (txid as usize + 1), 0);
        }
        out
    }
}
