//! Searches for leaked secret values in process memory, files, arguments and environments. Tests
//! plant a random value, a *marker*, and then scan for it.
//!
//! The test has to run as root. Only root can read the memory of the daemons through `/proc`,
//! because they are not dumpable.
//!
//! Invariant: if a file or a mapping cannot be read, the result says so.

#![expect(unsafe_code, reason = "memmem(3) is the one search that is fast in unoptimised tests")]

use std::fs::{self, File};
use std::io::Read;
use std::os::unix::fs::{FileExt, FileTypeExt};
use std::path::{Path, PathBuf};

use crate::mounts::mounts;

/// The number of bytes that are read at once.
const CHUNK: usize = 4 << 20;

/// Some bytes to search for.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Needle {
    /// A description for messages.
    pub what: String,
    bytes: Vec<u8>,
}

/// Both halves of a marker, so that a partly overwritten copy is found too.
pub fn halves(what: &str, marker: &[u8]) -> Vec<Needle> {
    let (first, last) = marker.split_at(marker.len() / 2);
    let needle = |half: &str, bytes: &[u8]| Needle {
        what: format!("{half} half of {what}"),
        bytes: bytes.to_vec(),
    };
    vec![needle("first", first), needle("last", last)]
}

/// Both halves of a marker, as raw bytes and as a program might print them. The printed forms are
/// hex, base 64, numbers and escapes.
pub fn encoded_halves(what: &str, marker: &[u8]) -> Vec<Needle> {
    let mut all = halves(what, marker);
    for plain in all.clone() {
        let printed = |how: &str, text: String| Needle {
            what: format!("{} as {how}", plain.what),
            bytes: text.into_bytes(),
        };
        let bytes = &plain.bytes;
        let each = |format: &dyn Fn(&u8) -> String| bytes.iter().map(format).collect::<Vec<_>>();
        all.push(printed("hex", each(&|b| format!("{b:02x}")).concat()));
        all.push(printed("HEX", each(&|b| format!("{b:02X}")).concat()));
        all.push(printed("numbers", each(&u8::to_string).join(", ")));
        all.push(printed("short numbers", each(&u8::to_string).join(",")));
        all.push(printed("escapes", bytes.escape_ascii().to_string()));
        all.push(printed("octal", each(&|b| format!("\\{b:03o}")).concat()));
        for skip in 0..3 {
            all.push(printed("base 64", base64(&bytes[skip..])));
        }
    }
    all
}

/// Encodes only complete groups of three bytes. So the result does not depend on the bytes after
/// them.
fn base64(bytes: &[u8]) -> String {
    const DIGITS: &[u8; 64] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789+/";
    let mut encoded = String::new();
    for group in bytes.as_chunks::<3>().0 {
        let number = group.iter().fold(0_u32, |number, byte| number << 8 | u32::from(*byte));
        for shift in [18, 12, 6, 0] {
            encoded.push(char::from(DIGITS[(number >> shift) as usize & 63]));
        }
    }
    encoded
}

/// The result of searching one process.
#[derive(Debug, Default)]
pub struct MemoryScan {
    /// Descriptions of what was found and where.
    pub hits: Vec<String>,
    /// The number of bytes that were searched.
    pub bytes: u64,
    /// Mappings that the process itself can read, but the scan could not.
    pub unreadable: Vec<String>,
}

/// Searches every readable mapping of a process, completely.
pub fn memory(pid: i32, needles: &[Needle]) -> MemoryScan {
    let maps = fs::read_to_string(format!("/proc/{pid}/maps")).expect("the process lives");
    let memory = File::open(format!("/proc/{pid}/mem")).expect("root may read it");
    let mut scan = MemoryScan::default();
    let overlap = needles.iter().map(|needle| needle.bytes.len()).max().unwrap_or(1) - 1;
    let mut buffer = vec![0; CHUNK + overlap];
    for line in maps.lines() {
        let is_readable = line.split(' ').nth(1).is_some_and(|mode| mode.starts_with('r'));
        if !is_readable {
            continue;
        }
        let (range, _) = line.split_once(' ').expect("a line of maps");
        let (start, end) = range.split_once('-').expect("a range");
        let [start, end] =
            [start, end].map(|hex| u64::from_str_radix(hex, 16).expect("hexadecimal"));
        let name = line.split_whitespace().nth(5).unwrap_or("anonymous");
        let mut at = start;
        while at < end {
            let want = (end - at).min(buffer.len() as u64) as usize;
            let Ok(read @ 1..) = memory.read_at(&mut buffer[..want], at) else {
                // The process is running. It may have unmapped this memory after the list of
                // its mappings was read.
                if is_mapped(pid, range) {
                    scan.unreadable.push(format!("{name} at {at:x}"));
                }
                break;
            };
            scan.bytes += read as u64;
            for needle in needles {
                if let Some(offset) = find(&buffer[..read], &needle.bytes) {
                    let address = at + offset as u64;
                    scan.hits
                        .push(format!("{} in {name} at {address:x} (of {range})", needle.what));
                }
            }
            at += read as u64;
            // Chunks overlap, so that a needle that spans two of them is found.
            if at < end && read > overlap {
                at -= overlap as u64;
            }
        }
    }
    scan
}

fn is_mapped(pid: i32, range: &str) -> bool {
    let maps = fs::read_to_string(format!("/proc/{pid}/maps")).expect("the process lives");
    maps.lines().any(|line| line.starts_with(range))
}

/// The result of searching a directory.
#[derive(Debug, Default)]
pub struct FileScan {
    /// Descriptions of what was found and where.
    pub hits: Vec<String>,
    /// The number of files that were searched.
    pub files: u64,
}

/// Searches every regular file at or below a path. Does not enter mounts and does not follow links.
pub fn files(top: &Path, needles: &[Needle]) -> FileScan {
    let mounted: Vec<PathBuf> = mounts().into_iter().map(|mount| mount.at).collect();
    let mut scan = FileScan::default();
    let mut pending = vec![top.to_owned()];
    while let Some(path) = pending.pop() {
        // This check comes before any stat. A stat of a mount point would send a request to the
        // server of the mount.
        if path != top && mounted.contains(&path) {
            continue;
        }
        let Ok(metadata) = fs::symlink_metadata(&path) else { continue };
        if metadata.is_dir() {
            pending.extend(fs::read_dir(&path).into_iter().flatten().flatten().map(|e| e.path()));
        } else if metadata.is_file() {
            scan.files += 1;
            scan.hits.extend(file(&path, needles));
        } else {
            let kind = metadata.file_type();
            assert!(kind.is_socket() || kind.is_symlink() || kind.is_fifo(), "{}", path.display());
        }
    }
    scan
}

/// Searches one file.
pub fn file(path: &Path, needles: &[Needle]) -> Vec<String> {
    let mut bytes = Vec::new();
    let read = File::open(path).and_then(|mut file| file.read_to_end(&mut bytes));
    if let Err(error) = read {
        return vec![format!("{} cannot be read: {error}", path.display())];
    }
    let found = needles.iter().filter(|needle| find(&bytes, &needle.bytes).is_some());
    found.map(|needle| format!("{} in {}", needle.what, path.display())).collect()
}

/// Searches the arguments and the environment of every process that exists now.
pub fn arguments(needles: &[Needle]) -> Vec<String> {
    let mut hits = Vec::new();
    for entry in fs::read_dir("/proc").expect("/proc is mounted").flatten() {
        let is_process = entry.file_name().as_encoded_bytes().iter().all(u8::is_ascii_digit);
        if !is_process {
            continue;
        }
        for name in ["cmdline", "environ"] {
            // Ignore errors: the process may have exited.
            let bytes = fs::read(entry.path().join(name)).unwrap_or_default();
            for needle in needles {
                if find(&bytes, &needle.bytes).is_some() {
                    let text = String::from_utf8_lossy(&bytes).replace('\0', " ");
                    let excerpt: String = text.chars().take(200).collect();
                    hits.push(format!("{} in {name} of {excerpt}", needle.what));
                }
            }
        }
    }
    hits
}

/// The position where `needle` first occurs.
fn find(haystack: &[u8], needle: &[u8]) -> Option<usize> {
    // SAFETY: both ranges are slices, and the result is null or points into the first one.
    let found = unsafe {
        libc::memmem(haystack.as_ptr().cast(), haystack.len(), needle.as_ptr().cast(), needle.len())
    };
    (!found.is_null()).then(|| found as usize - haystack.as_ptr() as usize)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_every_encoding() {
        let marker: Vec<u8> = (130..178).collect();
        let needles = encoded_halves("the canary", &marker);
        let hits = |text: &[u8]| {
            let dir = tempfile::tempdir().unwrap();
            fs::write(dir.path().join("log"), text).unwrap();
            files(dir.path(), &needles).hits.len()
        };
        assert_eq!(hits(b"nothing"), 0);
        assert_eq!(hits(&marker), 2);
        assert!(hits(format!("x {marker:?}").as_bytes()) >= 2);
        assert!(hits(format!("{marker:02x?}").replace(", ", "").as_bytes()) >= 2);
        for lead in ["", "a", "ab"] {
            let all = [lead.as_bytes(), &marker, b"abcde"].concat();
            assert!(hits(base64(&all).as_bytes()) >= 2, "lead {lead:?}");
        }
    }
}
