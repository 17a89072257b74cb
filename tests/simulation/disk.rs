//! The disks of the machines. They are real directories, so the server uses its own code for all files, and fjall for
//! the store. `system_calls.rs` reports each sync, and this file remembers what it has made durable.
//!
//! When a process ends, its directory is copied at once, and the copy becomes the disk. So its destructors change
//! nothing. A power loss builds another copy: of what was synced, and a random part of the rest.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs::{self, File, Metadata},
    io,
    os::unix::fs::{FileExt, MetadataExt},
    path::{Path, PathBuf},
    sync::{
        Mutex,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::SystemTime,
};

use actd_kit::sim::count_branch;
use rand::{RngExt, rngs::StdRng};
use rustix::fs::{SeekFrom, seek};

use crate::{history::WriteId, process::lock};

const SECTOR_BYTES: u64 = 512;

/// The number of an inode and the time of its creation, because a file system may use the number again.
type FileId = (u64, Option<SystemTime>);

/// What a power loss cannot take away.
static SYNCED: Mutex<BTreeMap<FileId, Inode>> = Mutex::new(BTreeMap::new());
/// For each file that was copied at the end of a process, its first id.
static ORIGINALS: Mutex<BTreeMap<FileId, FileId>> = Mutex::new(BTreeMap::new());

#[derive(Clone, PartialEq)]
enum Inode {
    File(Content),
    /// The flag is true for a directory.
    Dir(BTreeMap<String, (FileId, bool)>),
}

#[derive(Clone, Default, PartialEq)]
struct Content {
    len: u64,
    /// The data between the holes, by offset. The journal of fjall is large, but almost empty.
    extents: Vec<(u64, Vec<u8>)>,
}

/// A data directory, and what is known about its content.
pub struct Disk {
    pub dir: PathBuf,
    pub member_id: Option<u64>,
    /// The last write that was seen to be applied.
    pub head: Option<WriteId>,
    /// Whether the disk lacks entries that its member has acknowledged.
    pub has_lost_entries: bool,
}

impl Disk {
    pub fn empty() -> Self {
        static COUNT: AtomicU64 = AtomicU64::new(0);
        let dir = PathBuf::from(format!("disk-{}", COUNT.fetch_add(1, Relaxed)));
        fs::create_dir(&dir).unwrap();
        Self { dir, member_id: None, head: None, has_lost_entries: false }
    }

    pub fn has_log(&self) -> bool {
        self.dir.join("member/wal").exists()
    }

    /// Copies the files as they are at one moment, and syncs the copy.
    pub fn copy(&self) -> Self {
        let tree = read_tree(&self.dir);
        Self { dir: build(&self.dir, &mut |id, _| tree[&id].clone(), true), ..*self }
    }

    /// Continues with the result of [`save`].
    pub fn switch_to(&mut self, dir: PathBuf) {
        let _ = fs::remove_dir_all(std::mem::replace(&mut self.dir, dir));
    }

    /// No process may use the disk.
    pub fn lose_power(&mut self, rng: &mut StdRng) {
        let tree = read_tree(&self.dir);
        let mut survivor = |id, is_dir| {
            let empty = if is_dir { Inode::Dir(BTreeMap::new()) } else { Inode::File(Content::default()) };
            let (synced, written) = (lock(&SYNCED).get(&id).cloned().unwrap_or(empty), tree.get(&id));
            let kept = match (synced, written) {
                (Inode::File(synced), Some(Inode::File(written))) => Inode::File(synced.with_part_of(written, rng)),
                (_, Some(written)) if rng.random_bool(0.5) => written.clone(),
                (synced, _) => synced,
            };
            if written.is_some_and(|written| *written != kept) {
                count_branch(if is_dir { "a power loss undoes a name" } else { "a power loss removes unsynced data" });
            }
            kept
        };
        self.switch_to(build(&self.dir, &mut survivor, true));
    }
}

/// Copies the directory of a process that ends now. What was not synced stays so.
pub fn save(dir: &Path) -> PathBuf {
    let tree = read_tree(dir);
    build(dir, &mut |id, _| tree[&id].clone(), false)
}

/// Makes a file durable, or the names in a directory.
pub fn on_sync(path: &Path) {
    if let Ok((id, inode)) = read_inode(path) {
        lock(&SYNCED).insert(id, inode);
    }
}

fn own_id(metadata: &Metadata) -> FileId {
    (metadata.ino(), metadata.created().ok())
}

fn first_id(metadata: &Metadata) -> FileId {
    lock(&ORIGINALS).get(&own_id(metadata)).copied().unwrap_or_else(|| own_id(metadata))
}

fn read_inode(path: &Path) -> io::Result<(FileId, Inode)> {
    let file = File::open(path)?;
    let metadata = file.metadata()?;
    if metadata.is_dir() {
        let mut names = BTreeMap::new();
        for entry in fs::read_dir(path)? {
            let entry = entry?;
            let file = entry.metadata()?;
            names.insert(entry.file_name().display().to_string(), (first_id(&file), file.is_dir()));
        }
        return Ok((first_id(&metadata), Inode::Dir(names)));
    }
    let (mut content, mut end) = (Content { len: metadata.len(), extents: Vec::new() }, 0);
    while let Ok(start) = seek(&file, SeekFrom::Data(end)) {
        end = seek(&file, SeekFrom::Hole(start))?;
        let mut bytes = vec![0; (end - start) as usize];
        file.read_exact_at(&mut bytes, start)?;
        content.extents.push((start, bytes));
    }
    Ok((first_id(&metadata), Inode::File(content)))
}

fn read_tree(path: &Path) -> BTreeMap<FileId, Inode> {
    let (id, inode) = read_inode(path).unwrap();
    let mut tree = match &inode {
        Inode::Dir(names) => names.keys().flat_map(|name| read_tree(&path.join(name))).collect(),
        Inode::File(_) => BTreeMap::new(),
    };
    tree.insert(id, inode);
    tree
}

/// Creates a directory beside `old`, from the inodes that `inode_of` returns for the files of `old`.
fn build(old: &Path, inode_of: &mut dyn FnMut(FileId, bool) -> Inode, is_synced: bool) -> PathBuf {
    fn add(
        path: &Path,
        (id, is_dir): (FileId, bool),
        inode_of: &mut dyn FnMut(FileId, bool) -> Inode,
        is_synced: bool,
    ) {
        match inode_of(id, is_dir) {
            Inode::Dir(names) => {
                fs::create_dir_all(path).unwrap();
                names.into_iter().for_each(|(name, entry)| add(&path.join(name), entry, inode_of, is_synced));
            }
            Inode::File(content) => {
                let file = File::create(path).unwrap();
                content.extents.iter().for_each(|(offset, bytes)| file.write_all_at(bytes, *offset).unwrap());
                file.set_len(content.len).unwrap();
            }
        }
        if is_synced {
            on_sync(path);
        } else {
            lock(&ORIGINALS).insert(own_id(&fs::metadata(path).unwrap()), id);
        }
    }
    let new = Disk::empty().dir;
    add(&new, (first_id(&fs::metadata(old).unwrap()), true), inode_of, is_synced);
    new
}

impl Content {
    /// Leaves out the sectors that have only zeros.
    fn sectors(&self) -> BTreeMap<u64, &[u8]> {
        let sectors = self.extents.iter().flat_map(|(offset, bytes)| {
            (*offset..).step_by(SECTOR_BYTES as usize).zip(bytes.chunks(SECTOR_BYTES as usize))
        });
        sectors.filter(|(_, bytes)| bytes.iter().any(|byte| *byte != 0)).collect()
    }

    /// Adds none of the changes in `written`, or all, or the first ones, or random ones.
    fn with_part_of(self, written: &Self, rng: &mut StdRng) -> Self {
        let mode = if self == *written { 0 } else { rng.random_range(0..4) };
        let len = match mode {
            0 => return self,
            1 => return written.clone(),
            _ if written.len > self.len => rng.random_range(self.len..=written.len),
            _ => *[self.len, written.len].get(rng.random_range(0..2)).unwrap(),
        };
        let (mut kept, new) = (self.sectors(), written.sectors());
        let offsets: BTreeSet<u64> = kept.keys().chain(new.keys()).copied().collect();
        let changed: Vec<u64> = offsets.into_iter().filter(|offset| kept.get(offset) != new.get(offset)).collect();
        let count = rng.random_range(0..=changed.len());
        for (position, offset) in changed.into_iter().enumerate() {
            if if mode == 2 { position < count } else { rng.random_bool(0.5) } {
                kept.insert(offset, new.get(&offset).copied().unwrap_or_default());
            }
        }
        Self { len, extents: kept.into_iter().map(|(offset, bytes)| (offset, bytes.to_vec())).collect() }
    }
}
