//! A disk for tests.
//!
//! [`SimDisk`] keeps its files in memory and can simulate crashes and errors. For every file and directory it stores
//! the current content and the synced content. After a simulated power loss, a random part of the unsynced sectors and
//! file names survives. A seed determines this part.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    path::{Path, PathBuf},
    sync::{Arc, Mutex, MutexGuard},
    time::Duration,
};

use super::{Disk, File, OpenMode};

const SECTOR_BYTES: usize = 512;

/// A disk in memory. A clone is another handle to the same disk.
#[derive(Clone)]
pub struct SimDisk(Arc<Mutex<DiskState>>);

/// An error that [`SimDisk::plan_fault`] can inject.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// A write fails after it has written half of its bytes, rounded down to a whole sector.
    Write,
    /// The sync of a file fails and its unsynced data is lost, or the sync of a directory fails.
    Sync,
    Rename,
    /// A file cannot be created.
    Create,
}

struct DiskState {
    /// All files and directories. The first one is the root directory.
    nodes: Vec<Inode>,
    /// Number of simulated power losses and killed processes so far. Files that were opened in an earlier epoch return
    /// errors.
    epoch: u64,
    /// Number of files opened so far. Each open file gets the next number as its handle.
    handle_count: u64,
    /// Planned errors, see [`SimDisk::plan_fault`]. The number 1 means that the next operation of this kind fails.
    faults: Vec<(Fault, u64)>,
    /// Free space in bytes. `None` means unlimited.
    free_space: Option<u64>,
    sync_count: u64,
    write_count: u64,
}

enum Inode {
    /// Maps the names in a directory to positions in [`DiskState::nodes`]. `durable` contains the synced names.
    Dir {
        names: BTreeMap<String, usize>,
        durable: BTreeMap<String, usize>,
    },
    File(FileContent),
}

#[derive(Default)]
struct FileContent {
    bytes: Vec<u8>,
    /// The content that survives every power loss.
    durable: Vec<u8>,
    /// Numbers of the sectors that were written since the last sync.
    dirty_sectors: BTreeSet<usize>,
    /// Handle of the open file that holds the lock.
    locked_by: Option<u64>,
}

impl FileContent {
    fn write(&mut self, offset: usize, bytes: &[u8]) {
        let end = offset + bytes.len();
        if self.bytes.len() < end {
            self.bytes.resize(end, 0);
        }
        self.bytes[offset..end].copy_from_slice(bytes);
        self.mark_dirty(offset, end);
    }

    fn set_size(&mut self, size: usize) {
        let old_size = self.bytes.len();
        self.bytes.resize(size, 0);
        self.mark_dirty(old_size.min(size), old_size.max(size));
    }

    fn mark_dirty(&mut self, start: usize, end: usize) {
        if start < end {
            self.dirty_sectors.extend(start / SECTOR_BYTES..=(end - 1) / SECTOR_BYTES);
        }
    }

    fn sync(&mut self) {
        // Copy only the changed sectors, so that syncs of large files are cheap.
        self.durable.resize(self.bytes.len(), 0);
        for sector in std::mem::take(&mut self.dirty_sectors) {
            let start = (sector * SECTOR_BYTES).min(self.bytes.len());
            let end = (start + SECTOR_BYTES).min(self.bytes.len());
            self.durable[start..end].copy_from_slice(&self.bytes[start..end]);
        }
    }

    /// Simulates a power loss for this file: a random part of its unsynced data survives.
    fn crash(&mut self, random: &mut Random) {
        let (synced_len, written_len) = (self.durable.len(), self.bytes.len());
        // Modes: 0 keeps no unsynced sector, 1 keeps all, 2 keeps the first ones, and 3 keeps random ones.
        let mode = random.below(4);
        let size = match mode {
            0 => synced_len,
            1 => written_len,
            _ if written_len > synced_len => synced_len + random.below((written_len - synced_len) as u64 + 1) as usize,
            _ => [synced_len, written_len][random.below(2) as usize],
        };
        let mut image = self.durable.clone();
        image.resize(size, 0);
        let sectors = self.dirty_sectors.len() as u64;
        let kept_prefix = random.below(sectors + 1);
        for (position, sector) in std::mem::take(&mut self.dirty_sectors).into_iter().enumerate() {
            let is_kept = match mode {
                0 => false,
                1 => true,
                2 => (position as u64) < kept_prefix,
                _ => random.below(2) == 0,
            };
            let start = sector * SECTOR_BYTES;
            let end = (start + SECTOR_BYTES).min(written_len).min(size);
            if is_kept && start < end {
                image[start..end].copy_from_slice(&self.bytes[start..end]);
            }
        }
        self.bytes.clone_from(&image);
        self.durable = image;
        self.locked_by = None;
    }
}

/// A random number generator (xorshift64*). Its algorithm never changes, so a seed always gives the same crash.
struct Random(u64);

impl Random {
    fn below(&mut self, bound: u64) -> u64 {
        self.0 ^= self.0 >> 12;
        self.0 ^= self.0 << 25;
        self.0 ^= self.0 >> 27;
        (self.0.wrapping_mul(0x2545_f491_4f6c_dd1d) >> 16) % bound.max(1)
    }
}

impl Default for SimDisk {
    fn default() -> SimDisk {
        SimDisk(Arc::new(Mutex::new(DiskState {
            nodes: vec![Inode::Dir { names: BTreeMap::new(), durable: BTreeMap::new() }],
            epoch: 0,
            handle_count: 0,
            faults: Vec::new(),
            free_space: None,
            sync_count: 0,
            write_count: 0,
        })))
    }
}

impl SimDisk {
    fn state(&self) -> MutexGuard<'_, DiskState> {
        self.0.lock().expect("no holder of this lock panics")
    }

    /// Simulates a power loss. All open files become invalid, and a random part of the unsynced data survives.
    pub fn crash(&self, seed: u64) {
        let mut state = self.state();
        let mut random = Random(seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1);
        state.epoch += 1;
        state.faults.clear();
        for node in &mut state.nodes {
            match node {
                Inode::Dir { names, durable } => {
                    if random.below(2) == 0 {
                        names.clone_from(durable);
                    } else {
                        durable.clone_from(names);
                    }
                }
                Inode::File(content) => content.crash(&mut random),
            }
        }
    }

    /// Simulates a killed process. All open files become invalid, but all written data survives.
    pub fn kill_process(&self) {
        let mut state = self.state();
        state.epoch += 1;
        state.faults.clear();
        for node in &mut state.nodes {
            if let Inode::File(content) = node {
                content.locked_by = None;
            }
        }
    }

    /// Makes a later operation fail. If `nth` is 1, this is the next operation that `fault` can affect. If `nth` is 2,
    /// it is the one after that, and so on.
    pub fn plan_fault(&self, fault: Fault, nth: u64) {
        self.state().faults.push((fault, nth));
    }

    /// Sets the free space in bytes. `None` means unlimited.
    pub fn set_free_space(&self, bytes: Option<u64>) {
        self.state().free_space = bytes;
    }

    pub fn sync_count(&self) -> u64 {
        self.state().sync_count
    }

    pub fn write_count(&self) -> u64 {
        self.state().write_count
    }

    /// Returns the current content of a file, including unsynced data.
    pub fn read(&self, path: &Path) -> io::Result<Vec<u8>> {
        let state = self.state();
        let node = state.find(path)?;
        match &state.nodes[node] {
            Inode::File(content) => Ok(content.bytes.clone()),
            Inode::Dir { .. } => Err(io::ErrorKind::IsADirectory.into()),
        }
    }

    /// Creates or replaces a file and syncs it.
    pub fn write(&self, path: &Path, bytes: &[u8]) -> io::Result<()> {
        let mut file = self.open(path, OpenMode::Create)?;
        file.write_at(0, bytes)?;
        file.sync()?;
        self.sync_dir(path.parent().unwrap_or(Path::new("/")))
    }
}

impl DiskState {
    /// Returns the position of a file or directory in `nodes`.
    fn find(&self, path: &Path) -> io::Result<usize> {
        let mut node = 0;
        for part in path_parts(path) {
            node = match &self.nodes[node] {
                Inode::Dir { names, .. } => *names.get(&part).ok_or(io::ErrorKind::NotFound)?,
                Inode::File(_) => return Err(io::ErrorKind::NotADirectory.into()),
            };
        }
        Ok(node)
    }

    fn names(&mut self, dir: usize) -> io::Result<&mut BTreeMap<String, usize>> {
        match &mut self.nodes[dir] {
            Inode::Dir { names, .. } => Ok(names),
            Inode::File(_) => Err(io::ErrorKind::NotADirectory.into()),
        }
    }

    /// Returns the position of the path's parent directory in `nodes`, and the last part of the path.
    fn parent_and_name(&self, path: &Path) -> io::Result<(usize, String)> {
        let mut path_parts = path_parts(path);
        let last = path_parts.pop().ok_or(io::ErrorKind::InvalidInput)?;
        let dir = self.find(&path_parts.iter().collect::<PathBuf>())?;
        Ok((dir, last))
    }

    /// Returns whether the current operation must fail, because [`SimDisk::plan_fault`] has planned an error for it.
    /// Counts the operation, so it must be called exactly once for each operation that `fault` can affect.
    fn take_due_fault(&mut self, fault: Fault) -> bool {
        let mut failed = false;
        for (kind, left) in &mut self.faults {
            if *kind == fault {
                *left -= 1;
                failed |= *left == 0;
            }
        }
        self.faults.retain(|(_, left)| *left > 0);
        failed
    }
}

fn path_parts(path: &Path) -> Vec<String> {
    path.components()
        .filter_map(|part| match part {
            std::path::Component::Normal(name) => Some(name.to_string_lossy().into_owned()),
            _ => None,
        })
        .collect()
}

fn injected_error(fault: Fault) -> io::Error {
    io::Error::other(format!("injected failure: {fault:?}"))
}

impl Disk for SimDisk {
    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        let mut state = self.state();
        let dir = state.find(dir)?;
        Ok(state.names(dir)?.keys().cloned().collect())
    }

    fn create_dir(&self, dir: &Path) -> io::Result<()> {
        let mut state = self.state();
        let mut parent = 0;
        for part in path_parts(dir) {
            let new_node = state.nodes.len();
            let Inode::Dir { names, durable } = &mut state.nodes[parent] else {
                return Err(io::ErrorKind::NotADirectory.into());
            };
            let node = *names.entry(part.clone()).or_insert(new_node);
            if node == new_node {
                durable.insert(part, new_node);
                state.nodes.push(Inode::Dir { names: BTreeMap::new(), durable: BTreeMap::new() });
            }
            parent = node;
        }
        Ok(())
    }

    fn remove_dir(&self, dir: &Path) -> io::Result<()> {
        let mut state = self.state();
        if let Ok((parent, name)) = state.parent_and_name(dir) {
            state.names(parent)?.remove(&name);
        }
        Ok(())
    }

    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Box<dyn File>> {
        let mut state = self.state();
        if mode == OpenMode::Create && state.take_due_fault(Fault::Create) {
            return Err(injected_error(Fault::Create));
        }
        let (dir, name) = state.parent_and_name(path)?;
        let node = match (state.names(dir)?.get(&name).copied(), mode) {
            (Some(node), _) => node,
            (None, OpenMode::Existing) => return Err(io::ErrorKind::NotFound.into()),
            (None, OpenMode::Create) => {
                let node = state.nodes.len();
                state.nodes.push(Inode::File(FileContent::default()));
                state.names(dir)?.insert(name, node);
                node
            }
        };
        match &mut state.nodes[node] {
            Inode::File(content) if mode == OpenMode::Create => content.set_size(0),
            Inode::File(_) => {}
            Inode::Dir { .. } => return Err(io::ErrorKind::IsADirectory.into()),
        }
        state.handle_count += 1;
        Ok(Box::new(SimFile { disk: self.clone(), node, epoch: state.epoch, handle: state.handle_count }))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        let mut state = self.state();
        if state.take_due_fault(Fault::Rename) {
            return Err(injected_error(Fault::Rename));
        }
        let (from_dir, from_name) = state.parent_and_name(from)?;
        let (to_dir, to_name) = state.parent_and_name(to)?;
        if let Some(&target) = state.names(to_dir)?.get(&to_name)
            && let Inode::Dir { names, .. } = &state.nodes[target]
            && !names.is_empty()
        {
            return Err(io::ErrorKind::DirectoryNotEmpty.into());
        }
        let node = state.names(from_dir)?.remove(&from_name).ok_or(io::ErrorKind::NotFound)?;
        state.names(to_dir)?.insert(to_name, node);
        Ok(())
    }

    fn remove_file(&self, path: &Path) -> io::Result<()> {
        let mut state = self.state();
        let (dir, name) = state.parent_and_name(path)?;
        state.names(dir)?.remove(&name).map(|_| ()).ok_or(io::ErrorKind::NotFound.into())
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        let mut state = self.state();
        if state.take_due_fault(Fault::Sync) {
            return Err(injected_error(Fault::Sync));
        }
        let dir = state.find(dir)?;
        match &mut state.nodes[dir] {
            Inode::Dir { names, durable } => {
                durable.clone_from(names);
                Ok(())
            }
            Inode::File(_) => Err(io::ErrorKind::NotADirectory.into()),
        }
    }
}

struct SimFile {
    disk: SimDisk,
    node: usize,
    epoch: u64,
    handle: u64,
}

impl SimFile {
    fn with_content<T>(&self, work: impl FnOnce(&mut FileContent, u64) -> T) -> io::Result<T> {
        let mut state = self.disk.state();
        if state.epoch != self.epoch {
            return Err(io::Error::other("the machine has crashed since the file was opened"));
        }
        match &mut state.nodes[self.node] {
            Inode::File(content) => Ok(work(content, self.handle)),
            Inode::Dir { .. } => unreachable!("only files are opened"),
        }
    }

    /// Reserves free space on the disk, so that the file can grow to `size`. Returns how many bytes are missing.
    fn reserve_space(&self, size: u64) -> io::Result<u64> {
        let growth = size.saturating_sub(self.size()?);
        let mut state = self.disk.state();
        let Some(free) = &mut state.free_space else { return Ok(0) };
        let taken = growth.min(*free);
        *free -= taken;
        Ok(growth - taken)
    }

    fn take_due_fault(&self, fault: Fault) -> bool {
        self.disk.state().take_due_fault(fault)
    }
}

impl File for SimFile {
    fn size(&self) -> io::Result<u64> {
        self.with_content(|content, _| content.bytes.len() as u64)
    }

    fn is_deleted(&self) -> bool {
        let has_file = |dir: &Inode| matches!(dir, Inode::Dir { names, .. } if names.values().any(|n| *n == self.node));
        !self.disk.state().nodes.iter().any(has_file)
    }

    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<usize> {
        self.with_content(|content, _| {
            let start = (offset as usize).min(content.bytes.len());
            let count = buffer.len().min(content.bytes.len() - start);
            buffer[..count].copy_from_slice(&content.bytes[start..start + count]);
            count
        })
    }

    fn write_at(&mut self, offset: u64, bytes: &[u8]) -> io::Result<Duration> {
        self.disk.state().write_count += 1;
        let mut count = bytes.len();
        let mut result = Ok(Duration::ZERO);
        let missing = self.reserve_space(offset + count as u64)? as usize;
        if missing > 0 {
            count = count.saturating_sub(missing);
            result = Err(io::ErrorKind::StorageFull.into());
        } else if self.take_due_fault(Fault::Write) {
            let end = (offset as usize + count / 2) / SECTOR_BYTES * SECTOR_BYTES;
            count = end.saturating_sub(offset as usize);
            result = Err(injected_error(Fault::Write));
        }
        self.with_content(|content, _| content.write(offset as usize, &bytes[..count]))?;
        result
    }

    fn set_size(&mut self, size: u64) -> io::Result<()> {
        self.with_content(|content, _| content.set_size(size as usize))
    }

    fn preallocate(&mut self, size: u64) -> io::Result<bool> {
        let old_size = self.size()?;
        if old_size >= size {
            return Ok(true);
        }
        if self.disk.state().free_space.is_some_and(|free| free < size - old_size) {
            return Ok(false);
        }
        self.reserve_space(size)?;
        self.set_size(size)?;
        Ok(true)
    }

    fn sync(&mut self) -> io::Result<Duration> {
        self.disk.state().sync_count += 1;
        if self.take_due_fault(Fault::Sync) {
            self.with_content(|content, _| {
                content.dirty_sectors.clear();
                content.bytes = content.durable.clone();
            })?;
            return Err(injected_error(Fault::Sync));
        }
        self.with_content(|content, _| content.sync())?;
        Ok(Duration::ZERO)
    }

    fn try_lock(&mut self) -> io::Result<bool> {
        self.with_content(|content, handle| *content.locked_by.get_or_insert(handle) == handle)
    }
}

impl Drop for SimFile {
    fn drop(&mut self) {
        // An error means that the disk has crashed since the file was opened. The crash has already released the lock.
        let _ = self.with_content(|content, handle| {
            if content.locked_by == Some(handle) {
                content.locked_by = None;
            }
        });
    }
}
