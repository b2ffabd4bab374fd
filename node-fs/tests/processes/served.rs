//! A worker that serves a small filesystem with four files. `plain` is an ordinary file. Opening
//! `poison` makes the worker crash, and opening `stuck` makes it hang. Reading `jammed` makes it
//! hang in the kernel, where older kernels do not even let SIGKILL terminate it.

use std::ffi::OsStr;
use std::process::ExitCode;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, UNIX_EPOCH};

use fuser::{
    Errno, FileAttr, FileHandle, FileType, Filesystem, FopenFlags, Generation, INodeNo, InitFlags,
    KernelConfig, LockOwner, Notifier, OpenFlags, ReplyAttr, ReplyData, ReplyEntry, ReplyOpen,
    Request,
};
use keyhole_node_fs::memory::resend_counts::{ResendCounts, ResendVerdict};
use keyhole_node_fs::process::inheritance::WorkerInheritance;
use keyhole_node_fs::process::meter::RequestMeter;
use keyhole_node_fs::{kernel::handover, process::supervisor};

const RESENT: u64 = 1 << 63;
/// The content of every file.
pub(crate) fn content() -> Vec<u8> {
    (0..40_000_u32).map(|index| (index % 251) as u8).collect()
}

const FILES: [&str; 4] = ["plain", "poison", "stuck", "jammed"];
const PLAIN: u64 = 2;
const POISON: u64 = 3;
const STUCK: u64 = 4;
const JAMMED: u64 = 5;

/// Runs the worker of a node. This binary does so if its first argument is `worker`. From the
/// descriptor `manifest`, the worker reads what it inherits from the supervisor.
pub(crate) fn run_worker(manifest: i32) -> ExitCode {
    let inheritance = WorkerInheritance::receive(manifest).unwrap();
    if !inheritance.app["show"].is_null() {
        return crate::secrets::serve(inheritance);
    }
    if inheritance.app["mode"] == "hopeless" {
        eprintln!("keyhole: the join token was refused");
        return ExitCode::from(supervisor::EXIT_FATAL);
    }
    let meter = Arc::new(RequestMeter::default());
    let notifier = Arc::new(OnceLock::new());
    let served = TestFilesystem {
        content: content(),
        resend_counts: inheritance.resend_counts,
        meter: meter.clone(),
        notifier: notifier.clone(),
    };
    let adopted = handover::adopt(served, inheritance.device, &inheritance.init, 2).unwrap();
    assert!(adopted.resends());
    notifier.set(adopted.notifier()).unwrap();
    let reporter = Arc::new(inheritance.reporter);
    reporter.ready().unwrap();
    reporter.start_heartbeat(meter, || 0).unwrap();
    adopted.run().unwrap();
    ExitCode::from(supervisor::EXIT_CONNECTION_LOST)
}

struct TestFilesystem {
    content: Vec<u8>,
    resend_counts: ResendCounts,
    meter: Arc<RequestMeter>,
    notifier: Arc<OnceLock<Notifier>>,
}

impl TestFilesystem {
    fn attributes(&self, ino: u64) -> FileAttr {
        let directory = ino == 1;
        FileAttr {
            ino: INodeNo(ino),
            size: if directory { 0 } else { self.content.len() as u64 },
            blocks: 0,
            atime: UNIX_EPOCH,
            mtime: UNIX_EPOCH,
            ctime: UNIX_EPOCH,
            crtime: UNIX_EPOCH,
            kind: if directory { FileType::Directory } else { FileType::RegularFile },
            perm: if directory { 0o755 } else { 0o644 },
            nlink: 1,
            uid: 0,
            gid: 0,
            rdev: 0,
            blksize: 4096,
            flags: 0,
        }
    }
}

impl Filesystem for TestFilesystem {
    fn init(&mut self, _: &Request, config: &mut KernelConfig) -> std::io::Result<()> {
        config.add_capabilities(InitFlags::FUSE_PARALLEL_DIROPS).unwrap();
        Ok(())
    }

    fn lookup(&self, _: &Request, _: INodeNo, name: &OsStr, reply: ReplyEntry) {
        let _serving = self.meter.serving();
        match FILES.iter().position(|file| *file == name) {
            Some(index) => {
                let attributes = self.attributes(PLAIN + index as u64);
                let ttl = Duration::ZERO;
                reply.entry_with_ttls(&ttl, &ttl, &attributes, Generation(0));
            }
            None => reply.error(Errno::ENOENT),
        }
    }

    fn getattr(&self, _: &Request, ino: INodeNo, _: Option<FileHandle>, reply: ReplyAttr) {
        let _serving = self.meter.serving();
        reply.attr(&Duration::ZERO, &self.attributes(ino.0));
    }

    fn open(&self, request: &Request, ino: INodeNo, _: OpenFlags, _: bool, reply: ReplyOpen) {
        let _serving = self.meter.serving();
        let unique = request.request_id().0;
        if self.resend_counts.check(unique) == ResendVerdict::GiveUp {
            return reply.error(Errno::EIO);
        }
        match ino.0 {
            POISON => std::process::abort(),
            // Only the first request makes the worker hang. The kernel resends this request to the
            // next worker, which answers it.
            STUCK if unique & RESENT == 0 => loop {
                std::thread::park();
            },
            JAMMED => reply.opened(FileHandle(7), FopenFlags::empty()),
            _ => reply.opened(FileHandle(7), FopenFlags::FOPEN_DIRECT_IO),
        }
    }

    fn read(
        &self,
        request: &Request,
        ino: INodeNo,
        handle: FileHandle,
        offset: u64,
        size: u32,
        _: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyData,
    ) {
        let _serving = self.meter.serving();
        if ino.0 == JAMMED && request.request_id().0 & RESENT == 0 {
            // The kernel first waits for the answer to this READ.
            self.notifier.get().unwrap().inval_inode(ino, 0, 0).unwrap();
        }
        if handle.0 != 7 {
            return reply.error(Errno::EBADF);
        }
        let start = usize::try_from(offset).unwrap().min(self.content.len());
        let end = (start + size as usize).min(self.content.len());
        reply.data(&self.content[start..end]);
    }
}
const _: () = assert!(STUCK == PLAIN + 2 && POISON == PLAIN + 1);
