//! Writes files, reads them back and compares with a model. Also reads files that are damaged in many ways.

use std::{collections::BTreeMap, fs::File, io::Write};

use bytes::{BufMut, Bytes};
use rand::{RngExt, SeedableRng, rngs::StdRng};

use super::{
    format::{BRANCH, FREELIST, LEAF, META, Meta, NO_FREELIST, PAGE_HEADER_BYTES, PageHeader},
    *,
};
use crate::snapshot::Error;

type Rows = BTreeMap<Vec<u8>, Vec<u8>>;
type FoundRows = Vec<(Bytes, Bytes)>;
type FoundBuckets = Vec<(Vec<u8>, FoundRows)>;
type BucketSpec<'a> = (&'a str, &'a [(&'a [u8], &'a [u8])]);
type Model = BTreeMap<Vec<u8>, Rows>;

/// Writes all buckets and rows of the model with `writer`.
fn fill(model: &Model, mut writer: Writer<'_>) -> Layout {
    for (name, rows) in model {
        writer.start_bucket(name).unwrap();
        for (key, value) in rows {
            writer.add_row(key, value).unwrap();
        }
    }
    writer.finish().unwrap()
}

fn write_file(model: &Model) -> Vec<u8> {
    let layout = fill(model, Writer::measure());
    let mut out = Vec::new();
    let mut sink = |chunk: Bytes| {
        assert!(chunk.len() <= CHUNK_BYTES);
        out.extend_from_slice(&chunk);
        Ok(())
    };
    assert_eq!(fill(model, Writer::stream(&layout, &mut sink)), layout);
    assert_eq!(out.len() as u64, layout.file_len());
    out
}

#[derive(Default)]
struct RowCollector(FoundBuckets);

impl Visitor for RowCollector {
    fn on_bucket(&mut self, name: &[u8]) -> Result<(), Error> {
        self.0.push((name.to_vec(), Vec::new()));
        Ok(())
    }

    fn on_row(&mut self, key: Bytes, value: Bytes) -> Result<(), Error> {
        self.0.last_mut().unwrap().1.push((key, value));
        Ok(())
    }
}

fn read(bytes: &[u8]) -> Result<FoundBuckets, Error> {
    let mut file = tempfile::tempfile().unwrap();
    file.write_all(bytes).unwrap();
    read_file(file)
}

fn read_file(file: File) -> Result<FoundBuckets, Error> {
    let mut found = RowCollector::default();
    Reader::open(Box::new(file))?.read(&mut found)?;
    Ok(found.0)
}

fn assert_contains(bytes: &[u8], model: &Model) {
    let found = read(bytes).unwrap();
    let expected: Vec<_> = model
        .iter()
        .map(|(name, rows)| {
            let rows: Vec<_> = rows.iter().map(|(k, v)| (Bytes::from(k.clone()), Bytes::from(v.clone()))).collect();
            (name.clone(), rows)
        })
        .collect();
    assert!(found == expected, "the file does not contain the rows that were written");
}

fn expect_damage(result: Result<FoundBuckets, Error>) -> String {
    match result {
        Err(Error::Damaged(text)) => text,
        other => panic!("damage was not detected: {other:?}"),
    }
}

fn model(buckets: &[BucketSpec<'_>]) -> Model {
    let rows = |rows: &[(&[u8], &[u8])]| rows.iter().map(|(k, v)| (k.to_vec(), v.to_vec())).collect();
    buckets.iter().map(|(name, list)| (name.as_bytes().to_vec(), rows(list))).collect()
}

fn numbered_rows(rows: u64, value_len: usize) -> Rows {
    (0..rows).map(|n| (n.to_be_bytes().to_vec(), vec![n as u8; value_len])).collect()
}

fn header(bytes: &[u8], page: usize) -> PageHeader {
    PageHeader::decode(&bytes[page * PAGE_SIZE..]).unwrap()
}

#[test]
fn small_buckets_are_inline_and_large_ones_have_pages() {
    let mut model = model(&[("empty", &[]), ("one", &[(b"k", b"")])]);
    assert_eq!(write_file(&model).len(), 3 * PAGE_SIZE, "two meta pages and the root");
    assert_contains(&write_file(&model), &model);
    // An inline bucket has at most 1024 bytes. With a header of 16 bytes and 25 bytes per row, 40 rows fit.
    model.insert(b"n".to_vec(), numbered_rows(40, 1));
    assert_eq!(write_file(&model).len(), 3 * PAGE_SIZE);
    model.insert(b"n".to_vec(), numbered_rows(41, 1));
    assert_eq!(write_file(&model).len(), 4 * PAGE_SIZE);
    assert_contains(&write_file(&model), &model);
    let none = Model::new();
    assert_contains(&write_file(&none), &none);
}

#[test]
fn pages_are_contiguous_and_branches_have_two_or_more_children() {
    for rows in [1, 2, 3, 50, 5_000, 20_000, 20_001] {
        for value_len in [10, 700, 2_100] {
            let bytes = write_file(&Model::from([(b"key".to_vec(), numbered_rows(rows, value_len))]));
            let mut page = 2;
            let mut branches = 0;
            while page * PAGE_SIZE < bytes.len() {
                let header = header(&bytes, page);
                assert_eq!(header.id, page as u64);
                assert!(header.count >= if header.flags == BRANCH { 2 } else { 1 });
                branches += usize::from(header.flags == BRANCH);
                page += 1 + header.overflow as usize;
            }
            assert_eq!(page * PAGE_SIZE, bytes.len());
            if rows >= 20_000 && value_len >= 700 {
                assert!(branches > 1, "the tree must have more than one level of branches");
            }
        }
    }
}

#[test]
fn random_trees_are_read_back_as_written() {
    for seed in 0..60 {
        let mut rng = StdRng::seed_from_u64(seed);
        let mut model = Model::new();
        for bucket in 0..rng.random_range(0..12) {
            let key_max = [4, 30, 300, 5_000, KEY_BYTES_MAX][rng.random_range(0..5)];
            let value_max = [0, 20, 300, 5_000, 100_000][rng.random_range(0..5)];
            let count = rng.random_range(0..=(4_000_000 / (key_max + value_max + 50)).min(3_000));
            let rows = (0..count).map(|_| {
                let mut key = vec![0; rng.random_range(1..=key_max)];
                let prefix = key.len().min(8);
                rng.fill(&mut key[..prefix]);
                (key, vec![rng.random(); rng.random_range(0..=value_max)])
            });
            model.insert(format!("bucket{bucket:03}").into_bytes(), rows.collect());
        }
        assert_contains(&write_file(&model), &model);
    }
}

#[test]
fn value_larger_than_a_page_is_read_back() {
    let mut rows = numbered_rows(100, 1_000);
    rows.insert(50_u64.to_be_bytes().to_vec(), vec![5; 1_500_000]);
    // This row fills three pages exactly: the page header, the element header, a key of 8 bytes, and the value.
    rows.insert(51_u64.to_be_bytes().to_vec(), vec![6; 3 * PAGE_SIZE - 16 - 16 - 8]);
    let model = Model::from([(b"key".to_vec(), rows)]);
    assert_contains(&write_file(&model), &model);
}

#[test]
fn empty_and_too_long_keys_are_rejected() {
    let key = vec![1; KEY_BYTES_MAX + 1];
    for (key, fits) in [(&b""[..], false), (&key, false), (&key[1..], true)] {
        let mut writer = Writer::measure();
        writer.start_bucket(b"b").unwrap();
        assert_eq!(writer.add_row(key, b"").is_ok(), fits);
    }
}

#[test]
#[should_panic(expected = "sorted by key")]
fn unsorted_rows_panic() {
    let mut writer = Writer::measure();
    writer.start_bucket(b"b").unwrap();
    writer.add_row(b"2", b"").unwrap();
    let _ = writer.add_row(b"1", b"");
}

/// Returns a small file that contains an inline bucket, leaves, a branch, and a leaf with an overflow page.
fn sample_file() -> Vec<u8> {
    let mut model = model(&[("alarm", &[]), ("meta", &[(b"term", b"12345678")])]);
    let mut rows = numbered_rows(60, 100);
    rows.insert(vec![9], vec![1; 5_000]);
    model.insert(b"key".to_vec(), rows);
    write_file(&model)
}

/// The reader must detect damage that changes the structure of the file. It may miss damage to keys and values, because
/// they have no checksum.
#[test]
fn flipped_bytes_are_detected_if_they_change_the_structure() {
    let intact = sample_file();
    let expected = read(&intact).unwrap();
    // The number of rows in each bucket. Damage may change keys and values, but not these numbers.
    let shape = |found: &[(Vec<u8>, FoundRows)]| -> Vec<usize> { found.iter().map(|(_, rows)| rows.len()).collect() };
    let mut undetected = 0;
    for at in 0..intact.len() {
        for mask in [0xff, 1 << (at % 8)] {
            let mut bytes = intact.clone();
            bytes[at] ^= mask;
            if let Ok(found) = read(&bytes) {
                assert_eq!(shape(&found), shape(&expected), "byte {at}");
                undetected += usize::from(found != expected);
            }
        }
    }
    // Each byte was damaged in two ways. Damage is undetected only in keys and values, which have about 11,000 bytes.
    assert!(undetected > 0 && undetected < 2 * 12_000, "{undetected}");
}

#[test]
fn every_truncation_is_detected() {
    let intact = sample_file();
    for len in 0..intact.len() {
        expect_damage(read(&intact[..len]));
    }
    let mut longer = intact.clone();
    longer.extend_from_slice(&[7; 10_000]);
    assert_eq!(read(&longer).unwrap(), read(&intact).unwrap(), "bytes after the last page are ignored");
}

#[test]
fn random_garbage_in_pages_never_panics() {
    let intact = sample_file();
    let mut rng = StdRng::seed_from_u64(7);
    for _ in 0..3_000 {
        let mut bytes = intact.clone();
        for _ in 0..rng.random_range(1..6) {
            // Write mostly small numbers to random positions after the meta pages, so that many files are nearly valid.
            let at = rng.random_range(2 * PAGE_SIZE..bytes.len() - 8);
            let number: u64 = [0, 1, 2, 3, 16, 4096, u64::MAX, 1 << 31, rng.random()][rng.random_range(0..9)];
            let width = [1, 2, 4, 8][rng.random_range(0..4)];
            bytes[at..at + width].copy_from_slice(&number.to_le_bytes()[..width]);
        }
        let _ = read(&bytes);
    }
}

#[test]
fn newest_valid_meta_page_is_used() {
    let intact = sample_file();
    for page in 0..2 {
        // Damage one meta page, and then also the other.
        let mut bytes = intact.clone();
        bytes[page * PAGE_SIZE + 30] ^= 1;
        assert_eq!(read(&bytes).unwrap(), read(&intact).unwrap());
        bytes[(1 - page) * PAGE_SIZE + 30] ^= 1;
        assert!(expect_damage(read(&bytes)).contains("both meta pages"));
    }
    // An older meta page with a wrong root is ignored.
    let mut bytes = intact.clone();
    let mut meta = Meta::decode(&bytes[PAGE_HEADER_BYTES..]).unwrap();
    meta.root = 2;
    replace_meta(&mut bytes, 0, PAGE_SIZE, meta);
    assert_eq!(read(&bytes).unwrap(), read(&intact).unwrap());
    // If the meta page with the wrong root is the newer one, the reader uses this root and fails.
    meta.txid = 7;
    replace_meta(&mut bytes, 0, PAGE_SIZE, meta);
    expect_damage(read(&bytes));
}

fn replace_meta(bytes: &mut [u8], number: u64, page_size: usize, meta: Meta) {
    let mut image = Vec::new();
    PageHeader { id: number, flags: META, count: 0, overflow: 0 }.encode(&mut image);
    meta.encode(&mut image);
    let at = number as usize * page_size;
    bytes[at..at + image.len()].copy_from_slice(&image);
}

/// Builds files page by page. The page size can be chosen, and pages may be invalid.
struct FileBuilder {
    page_size: usize,
    pages: Vec<Vec<u8>>,
}

impl FileBuilder {
    fn new(page_size: usize) -> Self {
        Self { page_size, pages: vec![Vec::new(); 2] }
    }

    fn leaf(&mut self, rows: &[(&[u8], &[u8], u32)]) -> u64 {
        let mut elements = Vec::new();
        let mut data = Vec::new();
        for (i, (key, value, flags)) in rows.iter().enumerate() {
            elements.put_u32_le(*flags);
            elements.put_u32_le((16 * (rows.len() - i) + data.len()) as u32);
            elements.put_u32_le(key.len() as u32);
            elements.put_u32_le(value.len() as u32);
            data.extend_from_slice(key);
            data.extend_from_slice(value);
        }
        self.page(LEAF, rows.len(), &[elements, data].concat())
    }

    fn branch(&mut self, children: &[(&[u8], u64)]) -> u64 {
        let mut elements = Vec::new();
        let mut data = Vec::new();
        for (i, (key, child)) in children.iter().enumerate() {
            elements.put_u32_le((16 * (children.len() - i) + data.len()) as u32);
            elements.put_u32_le(key.len() as u32);
            elements.put_u64_le(*child);
            data.extend_from_slice(key);
        }
        self.page(BRANCH, children.len(), &[elements, data].concat())
    }

    /// Adds a page with `count` elements. Returns its page number.
    fn page(&mut self, flags: u16, count: usize, body: &[u8]) -> u64 {
        let id = self.pages.len() as u64;
        let overflow = (16 + body.len()).div_ceil(self.page_size) - 1;
        let mut image = Vec::new();
        PageHeader { id, flags, count: count as u16, overflow: overflow as u32 }.encode(&mut image);
        image.extend_from_slice(body);
        self.pages.push(image);
        self.pages.extend(vec![Vec::new(); overflow]);
        id
    }

    /// Adds the root leaf and the meta pages, and returns the file. `buckets` contains the name of each bucket and the
    /// page number of its root.
    fn finish(&mut self, buckets: &[(&[u8], u64)], freelist: u64) -> Vec<u8> {
        let headers: Vec<_> =
            buckets.iter().map(|(name, root)| (*name, [root.to_le_bytes(), [0; 8]].concat())).collect();
        let root = self.leaf(&headers.iter().map(|(name, header)| (*name, &header[..], 1)).collect::<Vec<_>>());
        self.finish_with_root(root, freelist)
    }

    fn finish_with_root(&self, root: u64, freelist: u64) -> Vec<u8> {
        let mut bytes = vec![0; self.pages.len() * self.page_size];
        for (id, image) in self.pages.iter().enumerate() {
            bytes[id * self.page_size..][..image.len()].copy_from_slice(image);
        }
        for txid in 0..2 {
            let (page_size, pages) = (self.page_size as u32, self.pages.len() as u64);
            replace_meta(&mut bytes, txid, self.page_size, Meta { page_size, root, freelist, pages, txid });
        }
        bytes
    }
}

#[test]
fn files_with_other_page_sizes_are_read() {
    for page_size in [1 << 10, 1 << 13, 1 << 16, 1 << 20] {
        let mut file = FileBuilder::new(page_size);
        let large = vec![3; 3 * page_size];
        let a = file.leaf(&[(b"a", b"1", 0), (b"b", &large, 0)]);
        let c = file.leaf(&[(b"c", b"3", 0)]);
        let key = file.branch(&[(b"a", a), (b"c", c)]);
        let mut bytes = file.finish(&[(b"key", key)], NO_FREELIST);
        let rows = [(&b"a"[..], &b"1"[..]), (b"b", &large), (b"c", b"3")];
        assert_contains(&bytes, &model(&[("key", &rows)]));
        // Damage the first meta page. To find the second one, the reader must then try all page sizes.
        bytes[20] ^= 1;
        assert_contains(&bytes, &model(&[("key", &rows)]));
    }
}

#[test]
fn free_list_must_match_the_unused_pages() {
    let numbers = |list: &[u64]| list.iter().flat_map(|n| n.to_le_bytes()).collect::<Vec<_>>();
    let file = |count: usize, list: &[u64], has_unused_page: bool| {
        let mut file = FileBuilder::new(PAGE_SIZE);
        if has_unused_page {
            file.pages.push(vec![0xaa; 100]); // page 2
        }
        let key = file.leaf(&[(b"a", b"1", 0)]);
        let freelist = file.page(FREELIST, count, &numbers(list));
        file.finish(&[(b"key", key)], freelist)
    };
    let expected = model(&[("key", &[(b"a", b"1")])]);
    assert_contains(&file(0, &[], false), &expected);
    assert_contains(&file(1, &[2], true), &expected);
    // The count 0xffff means that the first number of the list is the real count.
    assert_contains(&file(0xffff, &[1, 2], true), &expected);
    assert!(expect_damage(read(&file(0, &[], true))).contains("page 2 is neither in use nor free"));
    assert!(expect_damage(read(&file(1, &[2], false))).contains("in use and free"));
    assert!(expect_damage(read(&file(2, &[2, 2], true))).contains("cannot be free"));
    assert!(expect_damage(read(&file(1, &[99], true))).contains("cannot be free"));
    assert!(expect_damage(read(&file(600, &[2], true))).contains("longer than its pages"));
    assert!(expect_damage(read(&file(0xffff, &[u64::MAX, 2], true))).contains("longer than its pages"));
}

#[test]
fn invalid_trees_are_rejected() {
    let expect_refusal = |build: &dyn Fn(&mut FileBuilder) -> u64, text: &str| {
        let mut file = FileBuilder::new(PAGE_SIZE);
        let key = build(&mut file);
        let found = expect_damage(read(&file.finish(&[(b"key", key)], NO_FREELIST)));
        assert!(found.contains(text), "{found:?} has no {text:?}");
    };
    expect_refusal(&|f| f.leaf(&[(b"b", b"", 0), (b"a", b"", 0)]), "out of order");
    expect_refusal(&|f| f.leaf(&[(b"a", b"", 0), (b"a", b"", 0)]), "out of order");
    expect_refusal(&|f| f.leaf(&[(b"", b"", 0)]), "invalid values");
    expect_refusal(&|f| f.leaf(&[(b"a", b"", 2)]), "invalid values");
    expect_refusal(&|f| f.leaf(&[(b"a", &[0; 16], 1)]), "bucket within a bucket");
    expect_refusal(&|f| f.branch(&[]), "without children");
    expect_refusal(&|f| f.branch(&[(b"a", 2)]), "in use twice"); // its own child
    expect_refusal(&|f| f.branch(&[(b"a", 999)]), "does not exist");
    expect_refusal(&|f| f.branch(&[(b"a", 1)]), "does not exist");
    expect_refusal(&|_| 999, "no such page");
    expect_refusal(&|f| f.page(FREELIST, 0, &[]), "in a tree");
    expect_refusal(&|f| f.page(LEAF | BRANCH, 0, &[]), "in a tree");
    expect_refusal(
        &|f| {
            let leaf = f.leaf(&[(b"a", b"", 0)]);
            f.branch(&[(b"a", leaf), (b"b", leaf)])
        },
        "in use twice",
    );
    expect_refusal(
        &|f| {
            let leaf = f.leaf(&[(b"a", b"", 0)]);
            f.branch(&[(b"b", leaf)])
        },
        "outside of the range",
    );
    expect_refusal(
        &|f| {
            let left = f.leaf(&[(b"a", b"", 0), (b"c", b"", 0)]);
            let right = f.leaf(&[(b"c", b"", 0)]);
            f.branch(&[(b"a", left), (b"c", right)])
        },
        "outside of the range",
    );
    expect_refusal(&|f| (0..70).fold(f.leaf(&[(b"a", b"", 0)]), |child, _| f.branch(&[(b"a", child)])), "too deep");

    let mut file = FileBuilder::new(PAGE_SIZE);
    let root = file.leaf(&[(b"a", b"1", 0)]);
    assert!(expect_damage(read(&file.finish_with_root(root, NO_FREELIST))).contains("outside of all buckets"));
    let mut file = FileBuilder::new(PAGE_SIZE);
    let root = file.leaf(&[(b"a", &[0; 15], 1)]);
    assert!(expect_damage(read(&file.finish_with_root(root, NO_FREELIST))).contains("of a bucket is truncated"));
    let mut file = FileBuilder::new(PAGE_SIZE);
    let root = file.leaf(&[(b"a", &[0; 40], 1)]);
    assert!(expect_damage(read(&file.finish_with_root(root, NO_FREELIST))).contains("without children"));
}

/// In a valid tree, leaves may have different depths.
#[test]
fn uneven_tree_is_read() {
    let mut file = FileBuilder::new(PAGE_SIZE);
    let a = file.leaf(&[(b"a", b"1", 0)]);
    let b = file.leaf(&[(b"b", b"2", 0)]);
    let c = file.leaf(&[(b"c", b"3", 0)]);
    let bc = file.branch(&[(b"b", b), (b"c", c)]);
    let key = file.branch(&[(b"a", a), (b"b", bc)]);
    let bytes = file.finish(&[(b"key", key)], NO_FREELIST);
    assert_contains(&bytes, &model(&[("key", &[(b"a", b"1"), (b"b", b"2"), (b"c", b"3")])]));
}
