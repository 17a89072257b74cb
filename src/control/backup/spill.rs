//! The temporary file of the [queue](super::queue). It has no name, so a crash leaves nothing behind. It is closed when
//! its last block is dropped.

use std::{
    fs::{self, File},
    io,
    os::unix::fs::FileExt,
    path::PathBuf,
    sync::{Arc, Weak},
};

use super::queue::{Block, BlocksByIndex};

const FILE_BYTES_MAX: u64 = if cfg!(test) { 8 << 10 } else { 4 << 30 };
/// The file does not grow if less than this is free on its disk. The member itself needs the space more urgently.
const FREE_BYTES_MIN: u64 = if cfg!(test) { 1 << 20 } else { 1 << 30 };

#[derive(Clone, Debug)]
pub struct SpilledBlock {
    file: Arc<File>,
    offset: u64,
    pub len: usize,
}

#[derive(Default)]
pub struct SpillFile {
    path: PathBuf,
    file: Weak<File>,
    bytes: u64,
}

impl SpillFile {
    /// The file is created at `path` when it is needed, and its name is deleted at once.
    pub fn new(path: PathBuf) -> Self {
        Self { path, ..Self::default() }
    }

    /// Moves blocks to the file. Fails if the file or its disk is full.
    pub fn write(&mut self, mut blocks: BlocksByIndex) -> io::Result<BlocksByIndex> {
        let file = self.file.upgrade().map_or_else(|| self.create(), Ok)?;
        let free_bytes = actd_kit::disk::space(&self.path.with_file_name("."))?.free_bytes;
        if self.bytes >= FILE_BYTES_MAX || free_bytes <= FREE_BYTES_MIN {
            return Err(io::ErrorKind::StorageFull.into());
        }
        for block in blocks.values_mut().flatten() {
            let bytes = block.read()?;
            file.write_all_at(&bytes, self.bytes)?;
            *block = Block::InFile(SpilledBlock { file: file.clone(), offset: self.bytes, len: bytes.len() });
            self.bytes += bytes.len() as u64;
        }
        Ok(blocks)
    }

    fn create(&mut self) -> io::Result<Arc<File>> {
        let file = Arc::new(File::options().read(true).write(true).create(true).truncate(true).open(&self.path)?);
        fs::remove_file(&self.path)?;
        self.file = Arc::downgrade(&file);
        self.bytes = 0;
        Ok(file)
    }
}

impl Block {
    pub fn read(&self) -> io::Result<Vec<u8>> {
        match self {
            Self::InMemory(bytes) => Ok(bytes.to_vec()),
            Self::InFile(SpilledBlock { file, offset, len }) => {
                let mut bytes = vec![0; *len];
                file.read_exact_at(&mut bytes, *offset).map(|()| bytes)
            }
        }
    }
}
