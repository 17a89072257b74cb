//! The directory `<data-dir>/member/store/`, which contains the current store. During the installation of a snapshot,
//! it also contains a second store.
//!
//! ```text
//! LOCK       locked while a process uses the directory
//! CURRENT    name of the current store; replaced atomically
//! APPLIED    applied index and revision of the current store at its last checkpoint
//! <name>/    a complete store
//! <name>.new an incomplete store
//! ```
//!
//! To install a snapshot, build `<name>.new`, rename it to `<name>` and write the name into CURRENT. The next start of
//! the member deletes all other stores. If there is a complete store but no file CURRENT, the start fails and deletes
//! nothing. Only an import of etcd's database begins again, if no member has used its store yet.
//!
//! The file APPLIED shows the next start whether the store has lost data. It is written after a checkpoint, but
//! is not synced itself. So after a power loss it may be old or incomplete, but is never ahead of the store.

use std::{
    fs::{DirBuilder, File, OpenOptions, Permissions},
    io,
    os::unix::fs::{DirBuilderExt, FileExt, PermissionsExt},
    path::{Path, PathBuf},
};

use actd_kit::disk::{RealDisk, replace_file};
use rustix::{
    fs::{FlockOperation, flock},
    io::Errno,
};

use super::{
    Error, FjallStorage, Options, REMEDY, access_error,
    fjall::{check_format, open_saved_index, read_applied},
    sync_dir,
};

/// Temporary directory of a restore, inside the data directory. The files of the member are moved out of it when they
/// are complete, so that an interrupted restore leaves no incomplete member.
pub const RESTORE_DIR: &str = "restoring";
const CURRENT_FILE: &str = "CURRENT";
const PROGRESS_FILE: &str = "APPLIED";
const LOCK_FILE: &str = "LOCK";
const INCOMPLETE_SUFFIX: &str = ".new";
/// Name of the store that is created when a member starts for the first time.
const FIRST_STORE: &str = "0";

/// How far a store has applied the log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Progress {
    pub applied_index: u64,
    pub revision: i64,
}

/// Returns whether the directory `member` has a store, or had one. The remains of an interrupted import do not count.
/// Fails if that is unknown, for example for lack of permission.
pub fn has_store(member_dir: &Path) -> io::Result<bool> {
    let root = member_dir.join("store");
    Ok(root.join(CURRENT_FILE).try_exists()? || root.join(PROGRESS_FILE).try_exists()?)
}

/// The directory that contains all stores of a member. This process holds the lock of the directory.
#[derive(Debug)]
pub struct StoreDir {
    root: PathBuf,
    _lock: File,
}

impl StoreDir {
    /// Opens the directory and takes its lock. Creates missing directories with mode 0700. Fails if the current store
    /// has another format, so that the caller changes nothing in such a data directory.
    pub fn open(data_dir: &Path) -> Result<Self, Error> {
        let root = data_dir.join("member/store");
        DirBuilder::new().recursive(true).mode(0o700).create(&root).map_err(|e| access_error(&root, e))?;
        let path = root.join(LOCK_FILE);
        let lock = OpenOptions::new().create(true).truncate(false).write(true).open(&path);
        let lock = lock.map_err(|e| access_error(&path, e))?;
        match flock(&lock, FlockOperation::NonBlockingLockExclusive) {
            Ok(()) => {}
            Err(Errno::WOULDBLOCK) => {
                let text = format!(
                    "{} is locked: another process is using this data directory; stop it or choose another --data-dir",
                    path.display()
                );
                return Err(Error::Refused(text));
            }
            Err(e) => return Err(access_error(&path, e.into())),
        }
        for dir in [data_dir, &data_dir.join("member"), &root] {
            sync_dir(dir)?;
        }
        let stores = Self { root, _lock: lock };
        // `open_current` reports a damaged file CURRENT and a missing store.
        if let Ok(Some(name)) = stores.current_name()
            && exists(&stores.path(&name).join("format"))?
        {
            check_format(&stores.path(&name))?;
        }
        if let Err(e) = make_private(&stores.root) {
            tracing::warn!("cannot remove other users' permissions from {}: {e}", stores.root.display());
        }
        Ok(stores)
    }

    /// Opens the current store and deletes all other stores. Creates an empty store when a member starts for the first
    /// time.
    pub fn open_current(&self, options: &Options) -> Result<FjallStorage, Error> {
        let name = match self.current_name()? {
            Some(name) => name,
            None => {
                if let Some(name) = self.list_complete_stores()?.first() {
                    return Err(Error::Refused(format!(
                        "{} is missing, but {} is a store. Write its name into CURRENT to use it, or move it away",
                        self.root.join(CURRENT_FILE).display(),
                        self.root.join(name).display()
                    )));
                }
                // The file CURRENT is written before the store is complete. So a complete store without CURRENT can
                // never be the result of an interrupted first start. It is always an error.
                let incomplete_dir = self.incomplete_dir(FIRST_STORE);
                std::fs::create_dir_all(&incomplete_dir).map_err(|e| access_error(&incomplete_dir, e))?;
                sync_dir(&self.root)?;
                self.switch_to(FIRST_STORE)?;
                FIRST_STORE.to_owned()
            }
        };
        let dir = self.path(&name);
        if !exists(&dir)? {
            let is_first_start = name == FIRST_STORE && exists(&self.incomplete_dir(FIRST_STORE))?;
            if !is_first_start {
                return Err(Error::Refused(format!(
                    "{} names the store {}, which does not exist. Restore it, or add this member to its cluster again \
                     with an empty data directory",
                    self.root.join(CURRENT_FILE).display(),
                    dir.display()
                )));
            }
            drop(self.create_incomplete(FIRST_STORE, options)?);
            self.complete(FIRST_STORE)?;
        }
        self.delete_leftovers(&[&name])?;
        FjallStorage::open(&dir, options)
    }

    /// Fails if the file CURRENT is missing although a member has used a store here.
    pub fn check_current_is_not_lost(&self) -> Result<(), Error> {
        if self.current_name()?.is_some() {
            return Ok(());
        }
        // Of several stores, the member has last used the one to which it has applied the newest entry.
        let applied = |name: &String| read_applied(&self.path(name));
        let last_used = self.list_complete_stores()?.into_iter().max_by_key(applied);
        let has_progress_file = exists(&self.root.join(PROGRESS_FILE))?;
        let has_used_store = has_progress_file || last_used.as_ref().is_some_and(|name| applied(name) > 0);
        if !has_used_store {
            return Ok(());
        }
        let current = self.root.join(CURRENT_FILE);
        let current = current.display();
        Err(Error::Refused(match last_used {
            Some(name) => format!(
                "{current} is missing, but this member has used the store {name} beside it. Write its name into CURRENT: \
                 `echo {name} > {current}`"
            ),
            None => format!("{current} is missing, and so is the store that this member has used. {REMEDY}"),
        }))
    }

    /// Returns whether the current store exists, and no other one that could replace it.
    pub fn has_only_current(&self) -> Result<bool, Error> {
        let current = self.current_name()?;
        Ok(current.is_some() && self.list_complete_stores()? == current.as_slice())
    }

    /// Opens the saved key index of the current store. The store itself need not be open.
    pub fn open_saved_index(&self) -> Option<File> {
        let name = self.current_name().ok().flatten()?;
        open_saved_index(&self.path(&name))
    }

    /// Returns the name of the current store, or `None` before the first start of the member.
    pub fn current_name(&self) -> Result<Option<String>, Error> {
        let path = self.root.join(CURRENT_FILE);
        match std::fs::read_to_string(&path) {
            Ok(text) => {
                let name = text.trim_end();
                if !is_valid_store_name(name) {
                    let text = format!(
                        "{}: {name:?} is not the name of a store; write the name of a store into the file",
                        path.display()
                    );
                    return Err(Error::Refused(text));
                }
                Ok(Some(name.to_owned()))
            }
            Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(e) => Err(access_error(&path, e)),
        }
    }

    /// Records the progress of the current store, which must be synced up to there.
    pub fn record_progress(&self, progress: Progress) -> io::Result<()> {
        // A checkpoint that ends after the directory was deleted must not make it look as if it had a store.
        let may_create = self.root.join(CURRENT_FILE).exists();
        // This is a single write to one sector, so a power loss cannot leave a mix of the old and the new text.
        let file =
            OpenOptions::new().create(may_create).truncate(false).write(true).open(self.root.join(PROGRESS_FILE))?;
        file.write_all_at(encode_progress(progress).as_bytes(), 0)
    }

    /// Returns an error if the current store is behind its recorded progress. `found` is how far it has applied the
    /// log.
    pub fn check_progress(&self, found: Progress) -> Result<(), Error> {
        let path = self.root.join(PROGRESS_FILE);
        let recorded = std::fs::read_to_string(&path).ok().and_then(|text| decode_progress(&text)).unwrap_or_default();
        if found.applied_index >= recorded.applied_index && found.revision >= recorded.revision {
            return Ok(());
        }
        Err(Error::Refused(format!(
            "the store in {} has lost data: it is at entry {} and revision {}, but was already synced at entry {} and \
             revision {} (file {PROGRESS_FILE}). {REMEDY}",
            self.root.display(),
            found.applied_index,
            found.revision,
            recorded.applied_index,
            recorded.revision
        )))
    }

    /// Returns the path of the complete store `name`.
    pub fn path(&self, name: &str) -> PathBuf {
        self.root.join(name)
    }

    /// Creates an empty store under a temporary name. The caller must fill, sync and drop the store, and then call
    /// [`Self::complete`].
    pub fn create_incomplete(&self, name: &str, options: &Options) -> Result<FjallStorage, Error> {
        assert!(is_valid_store_name(name), "invalid name of a store: {name:?}");
        let dir = self.incomplete_dir(name);
        // Deletes only the content, not the directory itself. If the first start of the member is interrupted, this
        // directory proves to the next start that there has never been a complete store.
        clear_dir(&dir).map_err(|e| access_error(&dir, e))?;
        FjallStorage::create(&dir, options)
    }

    /// Renames a store from its temporary to its final name. The store must be synced.
    pub fn complete(&self, name: &str) -> Result<(), Error> {
        self.complete_as(name, name)
    }

    /// Like [`Self::complete`], but for a store that was created as `created_name` and gets the name `final_name`.
    pub fn complete_as(&self, created_name: &str, final_name: &str) -> Result<(), Error> {
        assert!(is_valid_store_name(final_name), "invalid name of a store: {final_name:?}");
        let incomplete_dir = self.incomplete_dir(created_name);
        sync_dir(&incomplete_dir)?;
        std::fs::rename(&incomplete_dir, self.path(final_name)).map_err(|e| access_error(&incomplete_dir, e))?;
        sync_dir(&self.root)
    }

    /// Deletes the store `name` if it exists, even if it is incomplete. It must not be the current store.
    pub fn discard(&self, name: &str) -> Result<(), Error> {
        assert!(self.current_name()?.as_deref() != Some(name), "the current store must not be deleted");
        for dir in [self.path(name), self.incomplete_dir(name)] {
            if exists(&dir)? {
                std::fs::remove_dir_all(&dir).map_err(|e| access_error(&dir, e))?;
            }
        }
        Ok(())
    }

    /// Makes `name` the current store. The change is durable when this function returns.
    pub fn switch_to(&self, name: &str) -> Result<(), Error> {
        assert!(is_valid_store_name(name), "invalid name of a store: {name:?}");
        let path = self.root.join(CURRENT_FILE);
        replace_file(&RealDisk, &path, format!("{name}\n").as_bytes()).map_err(|e| access_error(&path, e))
    }

    /// Deletes all stores except the current one and those in `keep`. Incomplete stores are deleted, too.
    fn delete_leftovers(&self, keep: &[&str]) -> Result<(), Error> {
        let current = self.current_name()?;
        for name in self.entries()? {
            let is_kept = keep.contains(&name.as_str()) || current.as_deref() == Some(&name);
            let is_store = is_valid_store_name(name.strip_suffix(INCOMPLETE_SUFFIX).unwrap_or(&name));
            let path = self.root.join(&name);
            if !is_kept && is_store && path.is_dir() {
                std::fs::remove_dir_all(&path).map_err(|e| access_error(&path, e))?;
            }
        }
        Ok(())
    }

    fn incomplete_dir(&self, name: &str) -> PathBuf {
        self.root.join(format!("{name}{INCOMPLETE_SUFFIX}"))
    }

    fn list_complete_stores(&self) -> Result<Vec<String>, Error> {
        let names = self.entries()?.into_iter();
        Ok(names.filter(|name| is_valid_store_name(name) && self.root.join(name).is_dir()).collect())
    }

    fn entries(&self) -> Result<Vec<String>, Error> {
        let entries = std::fs::read_dir(&self.root).map_err(|e| access_error(&self.root, e))?;
        let mut names = Vec::new();
        for entry in entries {
            let entry = entry.map_err(|e| access_error(&self.root, e))?;
            names.extend(entry.file_name().into_string());
        }
        names.sort();
        Ok(names)
    }
}

/// Encodes the content of the file APPLIED. It always has the same length, so a new text replaces the old one
/// completely.
fn encode_progress(Progress { applied_index, revision }: Progress) -> String {
    let numbers = format!("{applied_index:020} {revision:020}");
    format!("{numbers} {:08x}\n", crc32c::crc32c(numbers.as_bytes()))
}

fn decode_progress(text: &str) -> Option<Progress> {
    let (applied_index, rest) = text.split_once(' ')?;
    let revision = rest.split(' ').next()?;
    let progress = Progress { applied_index: applied_index.parse().ok()?, revision: revision.parse().ok()? };
    (encode_progress(progress) == text).then_some(progress)
}

/// Removes the permissions of other users from a file, or from a directory and its content. A restored or copied store
/// has the permissions that the umask of its creator allows.
fn make_private(path: &Path) -> io::Result<()> {
    let metadata = std::fs::symlink_metadata(path)?;
    let mode = metadata.permissions().mode();
    if !metadata.is_symlink() && mode & 0o077 != 0 {
        std::fs::set_permissions(path, Permissions::from_mode(mode & 0o700))?;
    }
    if metadata.is_dir() {
        for entry in std::fs::read_dir(path)? {
            make_private(&entry?.path())?;
        }
    }
    Ok(())
}

fn is_valid_store_name(name: &str) -> bool {
    !name.is_empty() && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-')
}

fn exists(path: &Path) -> Result<bool, Error> {
    path.try_exists().map_err(|e| access_error(path, e))
}

/// Deletes the contents of a directory. Does nothing if the directory does not exist.
fn clear_dir(dir: &Path) -> io::Result<()> {
    let entries = match std::fs::read_dir(dir) {
        Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(()),
        entries => entries?,
    };
    for entry in entries {
        let entry = entry?;
        if entry.file_type()?.is_dir() {
            std::fs::remove_dir_all(entry.path())?;
        } else {
            std::fs::remove_file(entry.path())?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::MetadataExt;

    use super::*;
    use crate::storage::{Bucket, Storage, WriteBatch};

    /// Writes a text into the store. This text shows later which store was opened.
    fn write_mark(store: &FjallStorage, mark: &'static str) {
        let mut batch = WriteBatch::default();
        batch.put(Bucket::Meta, "mark", mark);
        store.commit(batch).unwrap();
        store.checkpoint().unwrap();
    }

    fn read_mark(store: &FjallStorage) -> Option<bytes::Bytes> {
        store.get(Bucket::Meta, b"mark").unwrap()
    }

    fn refusal_text<T>(result: Result<T, Error>) -> String {
        match result {
            Err(Error::Refused(text)) => text,
            Err(e) => panic!("unexpected error: {e}"),
            Ok(_) => panic!("unexpected success"),
        }
    }

    #[test]
    fn data_directory_is_locked() {
        let dir = tempfile::tempdir().unwrap();
        let first = StoreDir::open(dir.path()).unwrap();
        let text = refusal_text(StoreDir::open(dir.path()));
        assert!(text.contains("member/store/LOCK is locked"), "{text}");
        drop(first);
        StoreDir::open(dir.path()).unwrap();
    }

    #[test]
    fn current_store_is_kept_and_others_are_deleted() {
        let dir = tempfile::tempdir().unwrap();
        let options = Options::default();
        let stores = StoreDir::open(dir.path()).unwrap();
        assert_eq!(stores.current_name().unwrap(), None);
        let first = stores.open_current(&options).unwrap();
        write_mark(&first, "first");
        // A second store must have no effect until the file CURRENT contains its name.
        write_mark(&stores.create_incomplete("7", &options).unwrap(), "second");
        stores.complete("7").unwrap();
        drop(stores.create_incomplete("8", &options).unwrap());
        assert_eq!(stores.current_name().unwrap().as_deref(), Some("0"));
        stores.switch_to("7").unwrap();
        drop(first);
        assert_eq!(read_mark(&stores.open_current(&options).unwrap()).unwrap(), "second");
        let mut remaining_files: Vec<_> = stores.entries().unwrap();
        remaining_files.sort();
        assert_eq!(remaining_files, ["7", "CURRENT", "LOCK"]);
    }

    #[test]
    fn only_a_complete_store_could_replace_the_current_one() {
        let (dir, options) = (tempfile::tempdir().unwrap(), Options::default());
        let stores = StoreDir::open(dir.path()).unwrap();
        assert!(!stores.has_only_current().unwrap());
        drop(stores.open_current(&options).unwrap());
        drop(stores.create_incomplete("7", &options).unwrap());
        assert!(stores.has_only_current().unwrap());
        stores.complete("7").unwrap();
        assert!(!stores.has_only_current().unwrap());
    }

    #[test]
    fn saved_index_can_be_read_while_the_store_is_closed() {
        let dir = tempfile::tempdir().unwrap();
        let stores = StoreDir::open(dir.path()).unwrap();
        assert!(stores.open_saved_index().is_none());
        stores.open_current(&Options::default()).unwrap().save_index(&mut |file| file.write_all(b"keys")).unwrap();
        assert_eq!(io::read_to_string(stores.open_saved_index().unwrap()).unwrap(), "keys");
    }

    #[test]
    fn interrupted_first_start_is_completed() {
        let dir = tempfile::tempdir().unwrap();
        let stores = StoreDir::open(dir.path()).unwrap();
        stores.switch_to(FIRST_STORE).unwrap();
        let incomplete_dir = stores.root.join("0.new");
        std::fs::create_dir_all(incomplete_dir.join("rows")).unwrap();
        std::fs::write(incomplete_dir.join("format"), "half").unwrap();
        // The directory stays open, so that the file system does not reuse its inode number.
        let opened = File::open(&incomplete_dir).unwrap();
        let store = stores.open_current(&Options::default()).unwrap();
        assert_eq!(read_mark(&store), None);
        // The start must reuse the existing directory. If it deleted the directory and then crashed, the next start
        // would report a lost store.
        let inode = |file: &File| file.metadata().unwrap().ino();
        assert_eq!(inode(&opened), inode(&File::open(stores.path("0")).unwrap()));
    }

    #[test]
    fn start_fails_if_the_current_store_is_unknown_or_missing() {
        let dir = tempfile::tempdir().unwrap();
        let options = Options::default();
        let stores = StoreDir::open(dir.path()).unwrap();
        write_mark(&stores.open_current(&options).unwrap(), "kept");
        std::fs::remove_file(stores.root.join(CURRENT_FILE)).unwrap();
        let text = refusal_text(stores.open_current(&options));
        assert!(text.contains("CURRENT is missing") && text.contains("store/0 is a store"), "{text}");
        stores.switch_to("9").unwrap();
        let text = refusal_text(stores.open_current(&options));
        assert!(text.contains("store/9, which does not exist"), "{text}");
        // The file CURRENT names the store `0`, which was complete before and is now missing. The store must not be
        // created again.
        std::fs::rename(stores.path("0"), stores.path("1")).unwrap();
        stores.switch_to("0").unwrap();
        let text = refusal_text(stores.open_current(&options));
        assert!(text.contains("store/0, which does not exist"), "{text}");
        std::fs::rename(stores.path("1"), stores.path("0")).unwrap();
        std::fs::write(stores.root.join(CURRENT_FILE), "../0").unwrap();
        let text = refusal_text(stores.open_current(&options));
        assert!(text.contains("not the name of a store"), "{text}");
        stores.switch_to("0").unwrap();
        assert_eq!(read_mark(&stores.open_current(&options).unwrap()).unwrap(), "kept");
    }
}
