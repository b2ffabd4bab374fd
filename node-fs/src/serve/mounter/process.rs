//! The mounter process. It reads requests from its standard input, a socket to the worker. Its
//! standard output is the node's mount.
//!
//! Invariant: this process holds no descriptor of the FUSE connection. So if it hangs in the
//! filesystem, the connection can still close, and this process then exits too.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::io::{BufRead, BufReader, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use std::{fs, io, iter};

use rustix::fs::{AtFlags, CWD, Timespec, Timestamps, UTIME_NOW, UTIME_OMIT};
use rustix::io::Errno;
use rustix::mount::{
    MountFlags, MountPropagationFlags, MoveMountFlags, OpenTreeFlags, UnmountFlags,
};
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};

use super::inner_mounts::InnerMount;
use super::repair::{self, DeadMount, cover};
use super::{Outcome, Rename, Request};
use crate::kernel::mount::{FS_TYPE, wait_until_attached};
use crate::kernel::mountinfo::{self, MountEntry};
use crate::kernel::processes;
use crate::kernel::sys;

/// The time between two heartbeats during a long request.
const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(200);
/// A repair enters each namespace through one of its processes, which may exit meanwhile.
const REPAIR_ATTEMPTS: usize = 3;

/// Runs the mounter until the worker exits. Call this in a process without other threads.
pub fn run() -> io::Result<()> {
    let socket = UnixStream::from(io::stdin().as_fd().try_clone_to_owned()?);
    let mut mounter = Process {
        mount: io::stdout().as_fd().try_clone_to_owned()?,
        writable: None,
        namespace: processes::own_namespace("mnt")?,
        scratch: None,
        replies: socket.try_clone()?,
        last_heartbeat: Instant::now(),
    };
    for line in BufReader::new(socket).lines() {
        mounter.last_heartbeat = Instant::now();
        let outcomes = mounter.handle(&serde_json::from_str(&line?)?)?;
        mounter.scratch = None;
        let mut reply = serde_json::to_vec(&outcomes)?;
        reply.push(b'\n');
        match mounter.replies.write_all(&reply) {
            // The worker has exited meanwhile.
            Err(error) if error.kind() == io::ErrorKind::BrokenPipe => break,
            written => written?,
        }
    }
    Ok(())
}

struct Process {
    mount: OwnedFd,
    /// A writable mount of the same filesystem, which is attached to no path.
    writable: Option<OwnedFd>,
    namespace: fs::File,
    scratch: Option<ScratchNamespace>,
    replies: UnixStream,
    /// When the worker last heard from this process.
    last_heartbeat: Instant,
}

/// A copy of this process's mount namespace, in which the node's mount belongs to no peer group.
/// All mounts of one request come from one copy, because copying is slow with many mounts. The copy
/// is dropped after the request, because it keeps filesystems busy.
struct ScratchNamespace {
    namespace: fs::File,
    /// The path of the node's mount.
    mount_point: PathBuf,
}

impl Process {
    /// Fails only if this process cannot continue.
    fn handle(&mut self, request: &Request) -> io::Result<Vec<Outcome>> {
        Ok(match request {
            Request::Mount { directory, pid } => {
                let mount_point = wait_until_attached(&self.mount)?.mount_point;
                let result = match self.tree(directory)? {
                    Ok(tree) => self.in_namespace_of(*pid, || match keyhole_at(&mount_point)? {
                        Some(_) => cover(&mount_point, &tree),
                        None => Err(io::Error::other(
                            "the node's mount is not visible in that mount namespace",
                        )),
                    })?,
                    Err(error) => Err(error),
                };
                vec![outcome(result)]
            }
            Request::Unmount { directory, pid } => {
                let mount_point = wait_until_attached(&self.mount)?.mount_point;
                vec![outcome(self.in_namespace_of(*pid, || uncover(&mount_point, directory))?)]
            }
            Request::Publish { directory, at } => vec![outcome(self.publish(directory, at)?)],
            Request::Withdraw { at } => vec![outcome(withdraw(at))],
            Request::Forget { directory } => vec![outcome(self.forget(directory))],
            Request::Repair { tasks, has_files } => {
                let mut repaired = self.repair(tasks, *has_files)?;
                for _ in 1..REPAIR_ATTEMPTS {
                    if repaired.is_err() {
                        repaired = self.repair(tasks, *has_files)?;
                    }
                }
                vec![outcome(repaired)]
            }
            Request::Rename(renames) => self.rename_all(renames)?,
        })
    }

    /// Keeps the worker from timing out during a long request.
    fn heartbeat(&mut self) {
        if self.last_heartbeat.elapsed() >= HEARTBEAT_INTERVAL {
            // If the worker has exited, the reply to the request fails too.
            let _worker_gone = self.replies.write_all(b"\n");
            self.last_heartbeat = Instant::now();
        }
    }

    /// Mounts the filesystem in place of the dead ones of earlier nodes, in all namespaces, and
    /// mounts the volumes that are missing. The outer error means that this process cannot return
    /// to its own namespace.
    fn repair(
        &mut self,
        tasks: &BTreeMap<String, Option<PathBuf>>,
        has_files: bool,
    ) -> io::Result<io::Result<()>> {
        let (node_mount, machine) = match wait_until_attached(&self.mount)
            .and_then(|node_mount| Ok((node_mount, mountinfo::read()?)))
        {
            Ok(found) => found,
            Err(error) => return Ok(Err(error)),
        };
        let directories: BTreeSet<&str> = tasks.keys().map(String::as_str).collect();

        // Search everywhere first. What is removed in one namespace can vanish from another, which
        // then still needs the new mount.
        let others = mountinfo::other_namespaces();
        let mount_tables = iter::once((None, machine.as_slice()))
            .chain(others.iter().map(|other| (Some(other), other.mounts.as_slice())));
        let found: Vec<_> = mount_tables
            .flat_map(|(other, mounts)| {
                let dead = repair::find_dead(mounts, &node_mount);
                let process = other.map(|other| other.process);
                dead.into_iter().map(move |dead| (process, dead))
            })
            .collect();

        let mut result = Ok(());
        for (process, dead) in &found {
            let tree = match dead.wanted(&directories) {
                Some(directory) => self.tree(directory)?.map(Some),
                None => Ok(None),
            };
            let replaced = match tree {
                Ok(tree) => self.replace(dead, *process, tree, &machine, has_files)?,
                Err(error) => Err(error),
            };
            result = result.and(replaced);
            self.heartbeat();
        }

        // Mount the volumes that are missing.
        let mounted: HashSet<&Path> = machine
            .iter()
            .filter(|entry| entry.fs_type == FS_TYPE)
            .map(|entry| entry.mount_point.as_path())
            .collect();
        for (directory, at) in tasks {
            let published = match at {
                Some(at) if mounted.contains(at.as_path()) => share(at),
                Some(at) => self.publish(directory, at)?,
                None => continue,
            };
            result = result.and(published);
            self.heartbeat();
        }
        Ok(result)
    }

    /// Replaces a dead mount with `tree`, in the namespace of `process` or else in ours.
    fn replace(
        &self,
        dead: &DeadMount<'_>,
        process: Option<u32>,
        tree: Option<OwnedFd>,
        machine: &[MountEntry],
        has_files: bool,
    ) -> io::Result<io::Result<()>> {
        let Some(pid) = process else {
            let only_here = false;
            return Ok(dead.replace(tree.as_ref(), only_here));
        };

        let mut inner = Vec::new();
        if let Some(tree) = &tree {
            inner.extend(
                dead.inner.iter().filter_map(|mount| InnerMount::new(mount, dead.at, machine)),
            );
            if !has_files && !inner.iter().all(|mount| mount.has_mount_point(tree)) {
                return Ok(Err(io::Error::other("the task's files have not arrived yet")));
            }
            let mapped_tree = dead.has_mapped_ids().then_some(tree);
            for tree in
                mapped_tree.into_iter().chain(inner.iter().filter_map(InnerMount::with_mapped_ids))
            {
                // Without the mapping, the files have other owners, which is better than no files.
                if let Err(error) =
                    processes::open(pid, "ns/user").and_then(|user| sys::map_ids(tree, user))
                {
                    tracing::warn!(%error, pid, "cannot map the owners of a container's files");
                }
            }
        }

        let only_here = dead.is_shared_with(machine);
        self.in_namespace_of(pid, || {
            inner.iter_mut().for_each(InnerMount::copy);
            dead.replace(tree.as_ref(), only_here)?;
            inner.into_iter().map(InnerMount::attach).fold(Ok(()), Result::and)
        })
    }

    /// Mounts a task directory at a path on the machine.
    fn publish(&mut self, directory: &str, at: &Path) -> io::Result<io::Result<()>> {
        Ok(self.tree(directory)?.and_then(|tree| {
            fs::DirBuilder::new().recursive(true).mode(0o700).create(at)?;
            rustix::mount::move_mount(tree, "", CWD, at, MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH)?;
            share(at)
        }))
    }

    /// Creates a mount of one directory of the filesystem, which is attached to no path and belongs
    /// to no peer group. Like the node's mount, it is read-only. An empty name stands for the root.
    fn tree(&mut self, directory: &str) -> io::Result<io::Result<OwnedFd>> {
        self.in_scratch(|mount_point| open_tree(&mount_point.join(directory)))
    }

    /// As [`Process::tree`], for the root and writable.
    fn writable_root(&mut self) -> io::Result<io::Result<OwnedFd>> {
        self.in_scratch(|mount_point| {
            let flags = MountFlags::BIND | MountFlags::NOSUID | MountFlags::NODEV;
            rustix::mount::mount_remount(mount_point, flags | MountFlags::NOEXEC, "")?;
            open_tree(mount_point)
        })
    }

    /// Calls `work` in the scratch namespace, with the path of the node's mount. The outer error
    /// means that this process cannot return to its own namespace.
    fn in_scratch<T>(
        &mut self,
        work: impl FnOnce(&Path) -> io::Result<T>,
    ) -> io::Result<io::Result<T>> {
        let scratch = match self.scratch.take() {
            Some(scratch) => scratch,
            None => match self.create_scratch()? {
                Ok(scratch) => scratch,
                Err(error) => return Ok(Err(error)),
            },
        };
        let result =
            self.in_other_namespace(|| enter(&scratch.namespace), || work(&scratch.mount_point))?;
        self.scratch = Some(scratch);
        Ok(result)
    }

    fn create_scratch(&self) -> io::Result<io::Result<ScratchNamespace>> {
        let node_mount = match wait_until_attached(&self.mount) {
            Ok(node_mount) => node_mount,
            Err(error) => return Ok(Err(error)),
        };
        self.in_other_namespace(sys::unshare_mounts, || {
            let mount_point = node_mount.mount_point;
            if keyhole_at(&mount_point)?.is_none_or(|top| top.minor != node_mount.minor) {
                return Err(io::Error::other("another mount hides the node's mount"));
            }
            rustix::mount::mount_change(&mount_point, MountPropagationFlags::PRIVATE)?;
            Ok(ScratchNamespace { namespace: processes::own_namespace("mnt")?, mount_point })
        })
    }

    /// Calls `work` in the mount namespace of a process. The outer error means that this process
    /// cannot return to its own namespace.
    fn in_namespace_of(
        &self,
        pid: u32,
        work: impl FnOnce() -> io::Result<()>,
    ) -> io::Result<io::Result<()>> {
        let enter_theirs = || {
            let theirs = processes::open(pid, "ns/mnt")?;
            if theirs.metadata()?.ino() == self.namespace.metadata()?.ino() {
                return Err(io::Error::other("the process is in the node's mount namespace"));
            }
            enter(&theirs)
        };
        self.in_other_namespace(enter_theirs, work)
    }

    /// Calls `switch`, which changes this process's mount namespace, then `work`, and then switches
    /// back. The outer error means that this process cannot switch back.
    fn in_other_namespace<T>(
        &self,
        switch: impl FnOnce() -> io::Result<()>,
        work: impl FnOnce() -> io::Result<T>,
    ) -> io::Result<io::Result<T>> {
        if let Err(error) = switch() {
            return Ok(Err(error));
        }
        let result = work();
        enter(&self.namespace)?;
        Ok(result)
    }

    /// The kernel asks the node for the directory. If it is gone, the kernel drops it with all
    /// names in it. Only this process waits for that, and no other lookup does.
    fn forget(&self, directory: &str) -> io::Result<()> {
        match rustix::fs::statat(&self.mount, directory, AtFlags::SYMLINK_NOFOLLOW) {
            Err(Errno::ACCESS | Errno::NOENT) => Ok(()),
            found => Ok(found.map(drop)?),
        }
    }

    fn rename_all(&mut self, renames: &[Rename]) -> io::Result<Vec<Outcome>> {
        if self.writable.is_none() {
            match self.writable_root()? {
                Ok(root) => self.writable = Some(root),
                Err(error) => return Ok(vec![Some(error.to_string()); renames.len()]),
            }
        }
        let mut outcomes = Vec::with_capacity(renames.len());
        for rename in renames {
            outcomes.push(outcome(self.rename(rename)));
            self.heartbeat();
        }
        Ok(outcomes)
    }

    fn rename(&self, rename: &Rename) -> io::Result<()> {
        let Some(root) = &self.writable else { return Err(io::ErrorKind::NotFound.into()) };
        let remove = |path, flags| match rustix::fs::unlinkat(root, path, flags) {
            Err(Errno::NOENT) => Ok(()),
            removed => removed,
        };
        match rename {
            Rename::File { from, to } => rustix::fs::renameat(root, from, root, to)?,
            Rename::NoFile(path) => remove(path, AtFlags::empty())?,
            Rename::NoDirectory(path) => remove(path, AtFlags::REMOVEDIR)?,
            Rename::Touch(path) => {
                // If both times were set, the event would be ATTRIB instead of MODIFY.
                let time = |tv_nsec| Timespec { tv_sec: 0, tv_nsec };
                let times = Timestamps {
                    last_access: time(UTIME_OMIT),
                    last_modification: time(UTIME_NOW),
                };
                rustix::fs::utimensat(root, path, &times, AtFlags::empty())?;
            }
        }
        Ok(())
    }
}

fn outcome(result: io::Result<()>) -> Outcome {
    result.err().map(|error| error.to_string())
}

/// Moves this process to another mount namespace.
fn enter(namespace: &fs::File) -> io::Result<()> {
    Ok(move_into_link_name_space(namespace.as_fd(), Some(LinkNameSpaceType::Mount))?)
}

fn open_tree(path: &Path) -> io::Result<OwnedFd> {
    let flags = OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC;
    Ok(rustix::mount::open_tree(CWD, path, flags)?)
}

/// Lets a container engine bind this mount with any propagation.
fn share(at: &Path) -> io::Result<()> {
    Ok(rustix::mount::mount_change(at, MountPropagationFlags::SHARED)?)
}

fn withdraw(at: &Path) -> io::Result<()> {
    while keyhole_at(at)?.is_some() {
        rustix::mount::unmount(at, UnmountFlags::DETACH | UnmountFlags::NOFOLLOW)?;
    }
    match fs::remove_dir(at) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}

/// The mount of a node that is visible at this path.
fn keyhole_at(mount_point: &Path) -> io::Result<Option<MountEntry>> {
    let entries = mountinfo::read()?;
    let top = mountinfo::top_mount_at(&entries, mount_point).cloned();
    Ok(top.filter(|entry| entry.fs_type == FS_TYPE))
}

/// Removes all mounts of this task directory from the top of the path.
fn uncover(mount_point: &Path, directory: &str) -> io::Result<()> {
    let root = Path::new("/").join(directory);
    while keyhole_at(mount_point)?.is_some_and(|entry| entry.root == root) {
        rustix::mount::unmount(mount_point, UnmountFlags::DETACH | UnmountFlags::NOFOLLOW)?;
    }
    Ok(())
}
