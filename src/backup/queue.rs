//! Compressed changes that wait for the uploader. While the target is away, they are moved to a temporary file.

use std::{
    collections::VecDeque,
    fs::File,
    io,
    os::unix::fs::FileExt,
    path::PathBuf,
    sync::{Condvar, Mutex, MutexGuard, PoisonError},
};

use super::Position;

const MEMORY_BYTES_MAX: usize = if cfg!(test) { 1 << 10 } else { 32 << 20 };
const FILE_BYTES_MAX: u64 = if cfg!(test) { 8 << 10 } else { 4 << 30 };
/// The file does not grow if less than this is free on its disk. The member itself needs the space more urgently.
const FREE_BYTES_MIN: u64 = if cfg!(test) { 1 << 20 } else { 1 << 30 };
/// Number of bytes that the uploader takes at once, for one object.
const TAKE_BYTES: usize = 8 << 20;

/// The changes between two log indexes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Changes {
    pub from_index: u64,
    pub to: Position,
    /// All changes before this second are in this or in earlier changes.
    pub second: u64,
    /// Compressed records.
    pub blocks: Vec<Vec<u8>>,
    /// Whether the member stops after these changes.
    pub is_last: bool,
}

impl Changes {
    fn bytes(&self) -> usize {
        self.blocks.iter().map(Vec::len).sum()
    }
}

pub struct Queue {
    state: Mutex<State>,
    is_filled: Condvar,
    file_path: PathBuf,
}

#[derive(Default)]
struct State {
    /// Changes, and the offsets and lengths of their blocks in the file, if they were moved there.
    entries: VecDeque<(Changes, Vec<(u64, usize)>)>,
    memory_bytes: usize,
    file: Option<File>,
    file_bytes: u64,
}

impl Queue {
    /// The temporary file is created at `file_path`, and deleted at once, so that a crash leaves nothing behind.
    pub fn new(file_path: PathBuf) -> Self {
        Self { state: Mutex::default(), is_filled: Condvar::new(), file_path }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Adds changes. If there is no room for their blocks, only their end is added, so that the uploader sees the gap.
    pub fn push(&self, mut changes: Changes) {
        let mut state = self.lock();
        let mut in_file = Vec::new();
        if state.memory_bytes >= MEMORY_BYTES_MAX {
            match self.write_to_file(&mut state, &std::mem::take(&mut changes.blocks)) {
                Ok(ranges) => in_file = ranges,
                Err(_) => changes.from_index = changes.to.index,
            }
        }
        state.memory_bytes += changes.bytes();
        // An empty entry is replaced by the next empty one, so that their number is limited, too.
        let is_empty = |changes: &Changes| changes.from_index == changes.to.index;
        if is_empty(&changes) && state.entries.back().is_some_and(|(last, _)| is_empty(last)) {
            state.entries.pop_back();
        }
        state.entries.push_back((changes, in_file));
        self.is_filled.notify_one();
    }

    fn write_to_file(&self, state: &mut State, blocks: &[Vec<u8>]) -> io::Result<Vec<(u64, usize)>> {
        let file = match &mut state.file {
            Some(file) => file,
            None => {
                let file = File::options().read(true).write(true).create(true).truncate(true).open(&self.file_path)?;
                std::fs::remove_file(&self.file_path)?;
                state.file.insert(file)
            }
        };
        let disk = rustix::fs::fstatvfs(&*file)?;
        if state.file_bytes >= FILE_BYTES_MAX || disk.f_bavail * disk.f_frsize <= FREE_BYTES_MIN {
            return Err(io::ErrorKind::StorageFull.into());
        }
        let mut ranges = Vec::new();
        for block in blocks {
            file.write_all_at(block, state.file_bytes)?;
            ranges.push((state.file_bytes, block.len()));
            state.file_bytes += block.len() as u64;
        }
        Ok(ranges)
    }

    /// Waits for changes. Joins those that follow each other without a gap.
    pub fn take(&self) -> Changes {
        let state = self.is_filled.wait_while(self.lock(), |state| state.entries.is_empty());
        let mut state = state.unwrap_or_else(PoisonError::into_inner);
        let mut taken = state.pop().expect("there is an entry");
        while taken.bytes() < TAKE_BYTES
            && state.entries.front().is_some_and(|(next, _)| next.from_index == taken.to.index)
            && let Some(mut next) = state.pop()
        {
            if next.from_index == taken.to.index {
                taken.blocks.append(&mut next.blocks);
                (next.from_index, next.blocks) = (taken.from_index, taken.blocks);
            }
            taken = next;
        }
        taken
    }
}

impl State {
    /// Removes the first changes. If they cannot be read from the file, they become a gap.
    fn pop(&mut self) -> Option<Changes> {
        let (mut changes, in_file) = self.entries.pop_front()?;
        self.memory_bytes -= changes.bytes();
        for (offset, len) in in_file {
            let mut block = vec![0; len];
            if self.file.as_ref().is_none_or(|file| file.read_exact_at(&mut block, offset).is_err()) {
                (changes.from_index, changes.blocks) = (changes.to.index, Vec::new());
                break;
            }
            changes.blocks.push(block);
        }
        if self.entries.is_empty() {
            (self.file, self.file_bytes) = (None, 0);
        }
        Some(changes)
    }
}
