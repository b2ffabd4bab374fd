//! Reads the lines of a period, the newest file first.
//!
//! Invariant: a missing file and a damaged line each become a gap.

use std::collections::VecDeque;
use std::io;
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};

use keyhole_audit::{Decoder, Entry, Gap, LineKinds, Log, Missing};
use keyhole_wire::chain::ChainedLine;

use super::{files, next_line, open};

/// The audit files in one directory.
#[derive(Debug)]
pub struct AuditFiles(pub PathBuf);

impl Log for AuditFiles {
    fn scan<T>(
        &self,
        since: u64,
        needs: LineKinds,
        limit: usize,
        mut pick: impl FnMut(Entry) -> Option<T>,
        mut visit: impl FnMut(T) -> ControlFlow<()>,
    ) -> io::Result<()> {
        let mut files = files(&self.0)?;
        // Until then, a line that cannot be read may be from any time.
        let mut began = crate::clock::now().0;
        let mut expected = files.last().map_or(1, |(number, _)| *number);
        while let Some((_, path)) = files.pop_if(|(number, _)| *number == expected) {
            let mut picked = VecDeque::new();
            let mut keep = |entry| {
                picked.extend(pick(entry));
                picked.drain(..picked.len().saturating_sub(limit));
            };
            began = scan_file(&path, Decoder::new(needs), since, began, &mut keep)?;
            if picked.into_iter().rev().try_for_each(&mut visit).is_break() || began < since {
                return Ok(());
            }
            expected = expected.saturating_sub(1);
        }
        if expected > 0 {
            let gap = Gap::new(began, Missing::All, "no longer has its older audit log files");
            if let Some(item) = pick(Entry::Gap(gap)) {
                // The scan is over, whatever the visitor returns.
                let _ = visit(item);
            }
        }
        Ok(())
    }
}

/// Returns when the file began. `ended` is when the next one did.
fn scan_file(
    path: &Path,
    mut decoder: Decoder,
    since: u64,
    ended: u64,
    keep: &mut impl FnMut(Entry),
) -> io::Result<u64> {
    let damaged =
        |until| Entry::Gap(Gap::new(until, Missing::All, "has damaged lines in its audit log"));
    let mut reader = open(path)?;
    let mut bytes = Vec::new();
    let mut began = None;
    // Managers' clocks differ, so every line after the first one in the period counts.
    let mut is_in_period = false;
    let mut is_damaged = false;
    let mut previous = None;
    loop {
        match next_line(&mut reader, &mut bytes) {
            Ok(true) if bytes.ends_with(b"\n") => {}
            // The manager is just writing this line.
            Ok(_) => break,
            Err(error) if error.kind() == io::ErrorKind::InvalidData => {
                is_damaged = true;
                break;
            }
            Err(error) => return Err(error),
        }
        // A crash has left a torn line, and the change was logged again afterwards.
        is_damaged &= !bytes.starts_with(b"{\"unchained\":");
        if let Some(ChainedLine { head, .. }) = ChainedLine::parse(bytes.trim_ascii_end()) {
            is_damaged |=
                previous.replace(head.seq).is_some_and(|seq: u64| head.seq.wrapping_sub(seq) != 1);
        }
        // The gap of a damaged line ends with the time of the next one.
        let decoded = if is_damaged { decoder.decode_any(&bytes) } else { decoder.decode(&bytes) };
        is_damaged |= decoded.is_damaged;
        let Some(at) = decoded.at else { continue };
        began.get_or_insert(at);
        is_in_period |= at >= since;
        if std::mem::take(&mut is_damaged) && is_in_period {
            keep(damaged(at));
        }
        if is_in_period {
            decoded.entries.into_iter().flatten().for_each(&mut *keep);
        }
    }
    if is_damaged || decoder.is_inside_event() {
        keep(damaged(ended));
    }
    Ok(began.unwrap_or(ended))
}
