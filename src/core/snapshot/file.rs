//! Atomic file replacement, which holds even if the process is killed or the machine loses power.
//! ```text
//!   create   .name.<process>-<number>.dccache in the same folder, locked
//!   write    ..
//!   finish   sync the file -> rename it over the old one -> sync the folder
//!   dropped  before that: the temporary file is removed, the old file is untouched
//! ```
//! A killed process leaves its temporary file. A later writer of the same path removes it once it is a minute old and
//! unlocked. Every writer locks its temporary file, so this does not depend on process ids or machines. Where files
//! cannot be locked, none is removed. Files with other names are never touched.

use std::ffi::OsStr;
use std::fs::{self, File, OpenOptions};
use std::io::{self, BufReader, Seek, SeekFrom, Write};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use super::reader::{FOOTER_BLOCK_BYTES, Reader, read_footer, read_header};
use super::{Info, SnapshotError, TRUNCATED};

/// A younger temporary file may not have been locked yet.
const ABANDONED_AFTER: Duration = Duration::from_secs(60);

/// A file that is being written under a temporary name.
#[derive(Debug)]
pub(crate) struct AtomicFile {
    path: PathBuf,
    temporary: PathBuf,
    file: File,
    is_committed: bool,
}

impl AtomicFile {
    /// Starts a file that will be created at `path` or replace the one there. Follows a symbolic link. A new file is
    /// readable only by its owner; a replaced one keeps its permissions and, if the system allows, owner and group.
    ///
    /// # Errors
    /// OS errors, and [`io::ErrorKind::InvalidInput`] if the path is not a regular file.
    pub(crate) fn create(path: &Path) -> io::Result<Self> {
        let path = resolve_links(path)?;
        let old = match fs::metadata(&path) {
            Ok(old) if old.is_dir() => return Err(io::Error::from_raw_os_error(IS_A_DIRECTORY)),
            Ok(old) if !old.is_file() => {
                return Err(io::Error::new(io::ErrorKind::InvalidInput, "it is not a regular file"));
            }
            Ok(old) => Some(old),
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            Err(error) => return Err(error),
        };
        let Some(name) = path.file_name() else {
            return Err(io::Error::from_raw_os_error(NO_SUCH_FILE));
        };

        let folder = folder_of(&path);
        remove_abandoned(folder, &temporary_prefix(name));
        let (temporary, file) = create_temporary(folder, &temporary_prefix(name))?;

        // From here on, any failure removes the temporary file.
        let new = Self {
            path: path.clone(),
            temporary,
            file,
            is_committed: false,
        };

        // Where files cannot be locked, an abandoned one stays.
        let _ = new.file.try_lock();
        if let Some(old) = old {
            copy_ownership(&new.file, &old)?;
        }
        Ok(new)
    }

    /// Syncs the data written so far to disk.
    ///
    /// # Errors
    /// OS errors.
    pub(crate) fn sync(&self) -> io::Result<()> {
        self.file.sync_data()
    }

    /// Renames the file into place. Returns `Some(error)` if the folder could not be synced afterwards.
    ///
    /// # Errors
    /// OS errors; the old file is unchanged.
    pub(crate) fn finish(mut self) -> io::Result<Option<io::Error>> {
        self.file.sync_all()?;
        fs::rename(&self.temporary, &self.path)?;
        self.is_committed = true;
        Ok(sync_folder(folder_of(&self.path)).err())
    }
}

impl Write for AtomicFile {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.file.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }
}

impl Drop for AtomicFile {
    fn drop(&mut self) {
        if !self.is_committed {
            // A destructor cannot report this error, and the operation has already failed with its own.
            let _ = fs::remove_file(&self.temporary);
        }
    }
}

/// `EISDIR`, or the error that Windows returns for a folder.
const IS_A_DIRECTORY: i32 = if cfg!(windows) { 5 } else { 21 };

/// `ENOENT`, which has the same number on Windows.
const NO_SUCH_FILE: i32 = 2;

/// The most symbolic links followed, which bounds a loop.
const LINKS_MAX: usize = 40;

/// Resolves a chain of symbolic links. The target need not exist.
fn resolve_links(path: &Path) -> io::Result<PathBuf> {
    let mut resolved = path.to_owned();
    for _ in 0..LINKS_MAX {
        match fs::read_link(&resolved) {
            Ok(target) => resolved = folder_of(&resolved).join(target),
            // It is not a link, or does not exist.
            Err(_) => return Ok(resolved),
        }
    }
    // Let the OS report the loop.
    fs::canonicalize(path)
}

/// Gives a new file the owner, group and permissions of the one that it will replace. If the group cannot be kept, the
/// group permissions are cleared.
#[cfg(unix)]
fn copy_ownership(new: &File, old: &fs::Metadata) -> io::Result<()> {
    use std::os::unix::fs::{MetadataExt, PermissionsExt, fchown};
    let actual = new.metadata()?;
    let mut mode = old.mode() & 0o777;

    let is_same_owner = (actual.uid(), actual.gid()) == (old.uid(), old.gid());
    let keeps_both = is_same_owner || fchown(new, Some(old.uid()), Some(old.gid())).is_ok();
    let keeps_group = keeps_both || actual.gid() == old.gid() || fchown(new, None, Some(old.gid())).is_ok();
    if !keeps_group {
        mode &= !0o070;
    }

    new.set_permissions(fs::Permissions::from_mode(mode))
}

#[cfg(not(unix))]
fn copy_ownership(new: &File, old: &fs::Metadata) -> io::Result<()> {
    new.set_permissions(old.permissions())
}

fn folder_of(path: &Path) -> &Path {
    path.parent()
        .filter(|folder| !folder.as_os_str().is_empty())
        .unwrap_or(Path::new("."))
}

/// The prefix of temporary file names.
fn temporary_prefix(name: &OsStr) -> String {
    // A file name may have 255 bytes, and a character up to four.
    let name: String = name.to_string_lossy().chars().take(48).collect();
    format!(".{name}.")
}

fn create_temporary(folder: &Path, prefix: &str) -> io::Result<(PathBuf, File)> {
    static NUMBER: AtomicU64 = AtomicU64::new(0);

    loop {
        let number = NUMBER.fetch_add(1, Ordering::Relaxed);
        let temporary = folder.join(format!("{prefix}{}-{number}.dccache", std::process::id()));

        let mut options = OpenOptions::new();
        options.write(true).create_new(true);
        #[cfg(unix)]
        std::os::unix::fs::OpenOptionsExt::mode(&mut options, 0o600);

        match options.open(&temporary) {
            Ok(file) => return Ok((temporary, file)),
            // An earlier process with the same id left it.
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
            Err(error) => return Err(error),
        }
    }
}

/// Removes the temporary files of killed processes. Best effort: errors are ignored.
fn remove_abandoned(folder: &Path, prefix: &str) {
    let Ok(entries) = fs::read_dir(folder) else { return };

    for entry in entries.flatten() {
        let is_temporary = is_temporary(entry.file_name().as_encoded_bytes(), prefix)
            && entry.file_type().is_ok_and(|kind| kind.is_file());
        if is_temporary && is_old(&entry) && is_unlocked(&entry.path()) {
            let _ = fs::remove_file(entry.path());
        }
    }
}

fn is_old(entry: &fs::DirEntry) -> bool {
    let modified = entry.metadata().and_then(|metadata| metadata.modified());
    let age = modified.ok().and_then(|modified| modified.elapsed().ok());
    age.is_some_and(|age| age > ABANDONED_AFTER)
}

fn is_unlocked(path: &Path) -> bool {
    let file = OpenOptions::new().write(true).open(path);
    file.is_ok_and(|file| file.try_lock().is_ok())
}

/// Whether a file is named as `create_temporary` names them: `<process>-<number>.dccache` after the prefix, in digits.
fn is_temporary(name: &[u8], prefix: &str) -> bool {
    let numbers = name
        .strip_prefix(prefix.as_bytes())
        .and_then(|rest| rest.strip_suffix(b".dccache"))
        .unwrap_or_default();

    let mut parts = numbers.split(|&byte| byte == b'-');
    let mut is_number = || {
        parts
            .next()
            .is_some_and(|part| !part.is_empty() && part.iter().all(u8::is_ascii_digit))
    };
    is_number() && is_number() && parts.next().is_none()
}

#[cfg(unix)]
fn sync_folder(folder: &Path) -> io::Result<()> {
    File::open(folder)?.sync_all()
}

#[cfg(not(unix))]
fn sync_folder(_: &Path) -> io::Result<()> {
    Ok(())
}

/// An open snapshot. It keeps reading the same file, even if another is renamed over it.
#[derive(Debug)]
pub(crate) struct Source {
    file: File,
    length: u64,
}

impl Source {
    /// Opens it.
    ///
    /// # Errors
    /// [`SnapshotError::File`], also if the path is not a regular file.
    pub(super) fn open(path: &Path) -> Result<Self, SnapshotError> {
        // Opening a pipe would block until it has a writer.
        let metadata = fs::metadata(path)?;
        if metadata.is_dir() {
            return Err(io::Error::from_raw_os_error(IS_A_DIRECTORY).into());
        }
        if !metadata.is_file() {
            return Err(io::Error::new(io::ErrorKind::InvalidInput, "it is not a regular file").into());
        }

        let file = File::open(path)?;
        let length = file.metadata()?.len();
        Ok(Self { file, length })
    }

    /// The file's length in bytes.
    pub(super) const fn length(&self) -> u64 {
        self.length
    }

    /// Reads it from the start. Use one reader at a time, because they share the file position.
    ///
    /// # Errors
    /// [`SnapshotError`].
    pub(super) fn read(&self) -> Result<Reader<BufReader<File>>, SnapshotError> {
        Reader::new(self.reader_at(0)?, self.length)
    }

    /// Reads its header and footer, but none of its blocks.
    ///
    /// # Errors
    /// [`SnapshotError`].
    pub(super) fn info(&self) -> Result<Info, SnapshotError> {
        let (header, bytes) = read_header(&mut self.reader_at(0)?, self.length)?;

        let footer_offset = self.length.checked_sub(FOOTER_BLOCK_BYTES as u64);
        let Some(offset) = footer_offset.filter(|&offset| offset >= bytes.len() as u64) else {
            return Err(SnapshotError::format(self.length, TRUNCATED));
        };
        let totals = read_footer(&mut self.reader_at(offset)?, offset)?;

        Ok(Info {
            header,
            totals,
            file_bytes: self.length,
        })
    }

    fn reader_at(&self, offset: u64) -> Result<BufReader<File>, SnapshotError> {
        let mut file = self.file.try_clone()?;
        file.seek(SeekFrom::Start(offset))?;
        Ok(BufReader::with_capacity(64 * 1024, file))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_exact_temporary_names_are_recognized() {
        for name in [".users.7-0.dccache", ".users.4194304-18446744073709551615.dccache"] {
            assert!(is_temporary(name.as_bytes(), ".users."), "{name}");
        }
        for name in [
            ".users.2024-12.tmp",
            ".users.json.8f3a.dccache",
            ".users.2024.backup.dccache",
            ".users.7.dccache",
            ".users.7-.dccache",
            ".users.-7.dccache",
            ".users.7-0-1.dccache",
            ".users.7-0.dccache~",
            ".users.7-0",
            ".users.a7-0.dccache",
            ".users.+7-0.dccache",
            ".users.\u{664}-0.dccache",
            ".users..dccache",
            ".users.json.7-0.dccache",
            "users.7-0.dccache",
        ] {
            assert!(!is_temporary(name.as_bytes(), ".users."), "{name}");
        }
    }
}
