//! Converts the view's errors and attributes to fuser's types.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use fuser::{Errno, FileAttr, FileType, INodeNo};
use keyhole_view::{Attr, Denial, InodeKind};

pub(crate) fn errno(denied: Denial) -> Errno {
    Errno::from_i32(denied.errno())
}

pub(crate) fn attributes(attr: &Attr) -> FileAttr {
    let time: SystemTime = UNIX_EPOCH + Duration::from_nanos(attr.time.0);
    FileAttr {
        ino: INodeNo(attr.ino.0),
        size: attr.size,
        blocks: attr.blocks(),
        atime: time,
        mtime: time,
        ctime: time,
        crtime: time,
        kind: file_type(attr.kind),
        perm: attr.mode,
        nlink: attr.nlink,
        uid: attr.uid,
        gid: attr.gid,
        rdev: 0,
        blksize: keyhole_view::BLOCK_BYTES,
        flags: 0,
    }
}

pub(crate) fn file_type(kind: InodeKind) -> FileType {
    match kind {
        InodeKind::File => FileType::RegularFile,
        InodeKind::Directory => FileType::Directory,
        InodeKind::Link => FileType::Symlink,
    }
}
