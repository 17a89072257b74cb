//! A simulated machine: its disk, the flags of its member, and a service manager.

use std::{
    collections::BTreeMap,
    fs::{self, File},
    io,
    os::unix::fs::FileExt,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use actd_config::{self as config, StartupAction};
use actd_kit::sim::Bug;
use actd_server::node::Node;
use rustix::fs::{SeekFrom, seek};

use crate::{
    history::WriteId,
    process::{Process, ProcessId},
    system_calls::now,
};

pub struct Machine {
    pub id: ProcessId,
    /// Without the leading dashes.
    pub flags: BTreeMap<&'static str, String>,
    pub disk: Disk,
    pub process: Option<Process>,
    pub started_at: Duration,
    /// When the service manager starts the member. `None` while it runs, and if only the operator starts it.
    pub start_at: Option<Duration>,
    /// Whether the operator wants the member to run.
    pub is_enabled: bool,
    pub frozen_until: Duration,
    pub clock_error: i64,
    /// When the member has last had a leader, or was excused because it did not run.
    pub last_contact: Duration,
}

/// A data directory, and what is known about its content.
pub struct Disk {
    pub dir: PathBuf,
    pub member_id: Option<u64>,
    /// The last write that was seen to be applied.
    pub head: Option<WriteId>,
    /// Whether the member has gone on with another disk since this one was copied.
    pub is_old_copy: bool,
}

impl Disk {
    pub fn empty(root: &Path) -> Self {
        Self { dir: tempfile::tempdir_in(root).unwrap().keep(), member_id: None, head: None, is_old_copy: false }
    }

    pub fn has_log(&self) -> bool {
        self.dir.join("member/wal").exists()
    }

    /// Copies the files as they are at one moment.
    pub fn copy(&self) -> Self {
        loop {
            // The threads of the storage engine are not simulated, so they may write meanwhile.
            let (copy, before) = (Self::empty(self.dir.parent().unwrap()), list_files(&self.dir).ok());
            if copy_dir(&self.dir, &copy.dir).is_ok() && before.is_some() && before == list_files(&self.dir).ok() {
                return Self { dir: copy.dir, ..*self };
            }
        }
    }
}

fn list_files(dir: &Path) -> io::Result<BTreeMap<PathBuf, u64>> {
    let mut files = BTreeMap::new();
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        match entry.metadata()? {
            metadata if metadata.is_dir() => files.extend(list_files(&entry.path())?),
            metadata => _ = files.insert(entry.path(), metadata.len()),
        }
    }
    Ok(files)
}

fn copy_dir(from: &Path, to: &Path) -> io::Result<()> {
    fs::create_dir_all(to)?;
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        let (metadata, to) = (entry.metadata()?, to.join(entry.file_name()));
        if metadata.is_dir() {
            copy_dir(&entry.path(), &to)?;
            continue;
        }
        // The journal of the storage engine is large, but almost empty.
        let (file, copy, mut end) = (File::open(entry.path())?, File::create(to)?, 0);
        while let Ok(start) = seek(&file, SeekFrom::Data(end)) {
            end = seek(&file, SeekFrom::Hole(start))?;
            let mut bytes = vec![0; (end - start) as usize];
            file.read_exact_at(&mut bytes, start)?;
            copy.write_all_at(&bytes, start)?;
        }
        copy.set_len(metadata.len())?;
    }
    Ok(())
}

impl Machine {
    pub fn node(&self) -> Option<&Arc<Node>> {
        self.process.as_ref()?.node()
    }

    pub fn url(&self) -> &str {
        &self.flags["initial-advertise-peer-urls"]
    }

    pub fn start(&mut self, bug: Option<Bug>) {
        let flags = self.flags.iter().map(|(name, value)| format!("--{name}={value}"));
        let flags = flags.chain([format!("--data-dir={}", self.disk.dir.display())]);
        let mut config = match config::load(flags, [], |_| Err(io::ErrorKind::NotFound.into())) {
            Ok(StartupAction::Run(config, _)) => config,
            _ => panic!("invalid flags: {:?}", self.flags),
        };
        config.listen_client_urls.clear();
        self.id.number += 1;
        self.process = Some(Process::start(self.id, (*config).clone(), bug));
        (self.started_at, self.last_contact, self.start_at, self.frozen_until) = (now(), now(), None, now());
    }

    pub fn kill(&mut self) {
        if let Some(process) = self.process.take() {
            process.kill();
            // The next process gets new files, in case the remains of this one still have some open.
            let copy = self.disk.copy();
            let _ = fs::remove_dir_all(std::mem::replace(&mut self.disk, copy).dir);
        }
    }
}
