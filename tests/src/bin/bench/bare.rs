//! The baseline for part a: a minimal FUSE filesystem with one file.
//!
//! The kernel caches attributes and pages. If it caches the name too, as in a task's own directory, each read costs two
//! requests. Otherwise it costs three, as in the caller view.

use std::fs::File;
use std::io::{Read, Write};
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustix::mount::{MountFlags, UnmountFlags, mount, unmount};
use rustix::thread::{CpuSet, sched_setaffinity};

/// The size of the file.
pub(crate) const BYTES: usize = 4096;

// From <linux/fuse.h>.
const LOOKUP: u32 = 1;
const FORGET: u32 = 2;
const GETATTR: u32 = 3;
const OPEN: u32 = 14;
const READ: u32 = 15;
const RELEASE: u32 = 18;
const INIT: u32 = 26;
const BATCH_FORGET: u32 = 42;
const KEEP_CACHE: u64 = 2;
pub(crate) const CACHE_SECONDS: u64 = 3600;

/// Dropping it unmounts the filesystem, which stops its threads.
pub(crate) struct BareMount(PathBuf);

impl BareMount {
    /// Serves with one thread for each entry of `cpus`. `None` lets the kernel place that thread.
    /// The kernel may cache the name for `name_seconds`.
    pub(crate) fn start(mount_point: &Path, cpus: &[Option<usize>], name_seconds: u64) -> Self {
        std::fs::create_dir_all(mount_point).expect("the folder is ours");
        let device = Arc::new(
            File::options().read(true).write(true).open("/dev/fuse").expect("it is there"),
        );
        let options = std::ffi::CString::new(format!(
            "fd={},rootmode=40000,user_id=0,group_id=0",
            device.as_raw_fd()
        ));
        mount("bare", mount_point, "fuse", MountFlags::RDONLY, options.expect("no NUL").as_c_str())
            .expect("we are root");
        for cpu in cpus.iter().copied() {
            let device = device.clone();
            std::thread::spawn(move || serve(&device, cpu, name_seconds));
        }
        Self(mount_point.to_owned())
    }

    /// Only another process may touch it.
    pub(crate) fn file(&self) -> PathBuf {
        self.0.join("file")
    }
}

impl Drop for BareMount {
    fn drop(&mut self) {
        let _gone = unmount(&self.0, UnmountFlags::DETACH);
    }
}

fn serve(mut device: &File, cpu: Option<usize>, name_seconds: u64) {
    if let Some(cpu) = cpu {
        let mut affinity = CpuSet::new();
        affinity.set(cpu);
        sched_setaffinity(None, &affinity).expect("the CPU is there");
    }
    let mut request = vec![0; 1 << 16];
    while device.read(&mut request).is_ok() {
        let opcode = u32::from_ne_bytes(request[4..8].try_into().expect("four bytes"));
        let node = u64::from_ne_bytes(request[16..24].try_into().expect("eight bytes"));
        let (error, body) = match opcode {
            FORGET | BATCH_FORGET => continue,
            INIT => (0, [7, 31, 0, 0, 0, 4096].map(u32::to_ne_bytes).concat()),
            LOOKUP => (
                0,
                [
                    [2, 0, name_seconds, CACHE_SECONDS, 0].map(u64::to_ne_bytes).concat(),
                    attributes(2),
                ]
                .concat(),
            ),
            GETATTR => {
                (0, [[CACHE_SECONDS, 0].map(u64::to_ne_bytes).concat(), attributes(node)].concat())
            }
            OPEN => (0, [0, KEEP_CACHE].map(u64::to_le_bytes).concat()),
            READ => (0, vec![b'k'; BYTES]),
            RELEASE => (0, Vec::new()),
            _ => (-libc::ENOSYS, Vec::new()),
        };
        let length = 16 + body.len() as u32;
        let _interrupted = device.write(
            &[&length.to_ne_bytes()[..], &error.to_ne_bytes(), &request[8..16], &body].concat(),
        );
    }
}

fn attributes(node: u64) -> Vec<u8> {
    let mode = if node == 1 { libc::S_IFDIR | 0o555 } else { libc::S_IFREG | 0o444 };
    [
        [node, BYTES as u64, 0, 0, 0, 0].map(u64::to_ne_bytes).concat(),
        [0, 0, 0, mode, 1, 0, 0, 0, 0, 0].map(u32::to_ne_bytes).concat(),
    ]
    .concat()
}
