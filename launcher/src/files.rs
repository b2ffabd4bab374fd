//! Reads a consistent snapshot of a task's files, so that a user name and its password match.

use std::fs::File;
use std::io::{ErrorKind, Read};
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};

/// Larger than any secret.
const MAX_FILE_BYTES: u64 = 1 << 20;

pub(crate) struct TaskFiles<'a> {
    directory: &'a Path,
    /// The open `.set` directory and a path to it. `None` if the files are mounted individually.
    snapshot: Option<(File, PathBuf)>,
}

/// A file that has been read. It stays open, so that its attributes belong to the same version.
pub(crate) struct TaskFile {
    pub(crate) content: Vec<u8>,
    file: File,
}

impl TaskFile {
    /// Whether the node vouches that no template has rendered it.
    pub(crate) fn is_written(&self) -> bool {
        cfg_select! {
            target_os = "linux" => crate::xattr::exists(&self.file, c"user.keyhole.written"),
            // The client for macOS has this crate only for `secret import`.
            _ => false,
        }
    }
}

impl<'a> TaskFiles<'a> {
    pub(crate) fn open(directory: &'a Path) -> Self {
        // The standard library has no `openat`, so reach the open directory through /proc.
        let snapshot = File::open(directory.join(".set")).ok().and_then(|set| {
            let path = PathBuf::from(format!("/proc/self/fd/{}", set.as_raw_fd()));
            path.exists().then_some((set, path))
        });
        Self { directory, snapshot }
    }

    /// Reads one file, from the snapshot if there is one. The error omits `file`, which is a secret
    /// if the user wrote `--env NAME=VALUE` instead of `--env NAME=FILE`.
    pub(crate) fn read(&self, file: &str) -> Result<TaskFile, String> {
        let mut path = self.directory.join(file);
        if let (Some((_, snapshot)), Ok(target)) =
            (&self.snapshot, path.strip_prefix(self.directory))
        {
            path = snapshot.join(target);
        }
        let read = File::open(path).and_then(|file| {
            let mut content = Vec::new();
            (&file).take(MAX_FILE_BYTES).read_to_end(&mut content)?;
            Ok(TaskFile { content, file })
        });
        match read {
            Ok(read) if (read.content.len() as u64) < MAX_FILE_BYTES => Ok(read),
            Ok(_) => Err("the file is too large to be a secret".to_owned()),
            Err(error) if error.kind() == ErrorKind::NotFound => Err(format!(
                "{} has no such file: use the target of one of the service's grants",
                self.directory.display()
            )),
            Err(error) if error.kind() == ErrorKind::PermissionDenied => {
                let remedy = "check the grant's uid, gid and mode; if only its group may read it, \
                              add --gid to 'keyhole run --uid', or run the container in that group";
                Err(format!("permission denied: {remedy}"))
            }
            Err(error) => Err(format!("cannot read the file: {error}")),
        }
    }
}
