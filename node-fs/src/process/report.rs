//! The reports that a worker sends to its supervisor: readiness and heartbeats.
//!
//! Each report is a small record of fixed size in a pipe. So the kernel writes a report completely
//! or not at all (pipe(7)). Invariant: reporting never blocks the worker, whatever the supervisor
//! does.

use std::fs::File;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::Arc;
use std::time::Duration;

use crate::process::meter::{MeterReading, RequestMeter};

/// The time between two reports that a worker is alive.
pub const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);
const RECORD_LEN: usize = 32;
const READY: u64 = 1;
const ALIVE: u64 = 2;

/// A report of a worker.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Report {
    /// The worker serves the filesystem.
    Ready,
    /// The worker is alive. The numbers show its progress.
    Alive(MeterReading),
}

/// The worker's end of the pipe.
#[derive(Debug)]
pub struct Reporter {
    pipe: File,
}

/// The supervisor's end of the pipe.
#[derive(Debug)]
pub struct ReportReader {
    pipe: OwnedFd,
}

/// Creates a pipe for reports. Both ends are closed on exec, and neither end ever blocks.
pub fn channel() -> io::Result<(ReportReader, Reporter)> {
    let (read, write) = io::pipe()?;
    rustix::io::ioctl_fionbio(&read, true)?;
    rustix::io::ioctl_fionbio(&write, true)?;
    Ok((ReportReader { pipe: read.into() }, Reporter::from(OwnedFd::from(write))))
}

impl Reporter {
    /// Tells the supervisor that this worker serves.
    pub fn ready(&self) -> io::Result<()> {
        self.send(Report::Ready)
    }

    /// Sends heartbeats while awaiting startup work that may take very long.
    pub async fn with_heartbeat<T>(&self, work: impl Future<Output = T>) -> T {
        let mut work = std::pin::pin!(work);
        let mut beat = tokio::time::interval(HEARTBEAT_INTERVAL);
        loop {
            tokio::select! {
                done = &mut work => return done,
                _ = beat.tick() => {
                    let _unread = self.send(Report::Alive(MeterReading::default()));
                }
            }
        }
    }

    /// Starts a thread that sends the heartbeat of this worker. `held` returns the number of
    /// requests that wait for the files of their task.
    pub fn start_heartbeat(
        self: Arc<Self>,
        meter: Arc<RequestMeter>,
        held: impl Fn() -> usize + Send + 'static,
    ) -> io::Result<()> {
        std::thread::Builder::new().name("heartbeat".to_owned()).spawn(move || {
            loop {
                // If the pipe is full, the supervisor is not reading. Then this heartbeat is
                // dropped, and the supervisor will read a later heartbeat.
                let held = u64::try_from(held()).unwrap_or(u64::MAX);
                let _unread = self.send(Report::Alive(MeterReading { held, ..meter.read() }));
                std::thread::sleep(HEARTBEAT_INTERVAL);
            }
        })?;
        Ok(())
    }

    fn send(&self, report: Report) -> io::Result<()> {
        match rustix::io::write(&self.pipe, &encode(report)) {
            Ok(_) | Err(rustix::io::Errno::AGAIN) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }
}

impl From<OwnedFd> for Reporter {
    fn from(fd: OwnedFd) -> Self {
        Self { pipe: File::from(fd) }
    }
}

impl AsFd for Reporter {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.pipe.as_fd()
    }
}

impl AsFd for ReportReader {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.pipe.as_fd()
    }
}

impl ReportReader {
    /// All reports that are in the pipe now.
    pub fn read(&self) -> Vec<Report> {
        let mut reports = Vec::new();
        let mut record = [0; RECORD_LEN];
        while let Ok(RECORD_LEN) = rustix::io::read(&self.pipe, &mut record) {
            reports.extend(decode(&record));
        }
        reports
    }
}

fn encode(report: Report) -> [u8; RECORD_LEN] {
    let fields = match report {
        Report::Ready => [READY, 0, 0, 0],
        Report::Alive(reading) => {
            let oldest = u64::try_from(reading.oldest.as_millis()).unwrap_or(u64::MAX);
            [ALIVE, reading.completed, reading.held, oldest]
        }
    };
    let mut record = [0; RECORD_LEN];
    for (bytes, field) in record.as_chunks_mut().0.iter_mut().zip(fields) {
        *bytes = field.to_ne_bytes();
    }
    record
}

fn decode(record: &[u8; RECORD_LEN]) -> Option<Report> {
    let mut fields = record.as_chunks::<8>().0.iter().map(|bytes| u64::from_ne_bytes(*bytes));
    match fields.next()? {
        READY => Some(Report::Ready),
        ALIVE => Some(Report::Alive(MeterReading {
            completed: fields.next()?,
            held: fields.next()?,
            oldest: Duration::from_millis(fields.next()?),
        })),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reports_arrive_whole_and_in_order() {
        let (reader, reporter) = channel().unwrap();
        assert!(reader.read().is_empty());
        let alive = MeterReading { completed: 7, oldest: Duration::from_millis(1500), held: 2 };
        reporter.ready().unwrap();
        reporter.send(Report::Alive(alive)).unwrap();
        assert_eq!(reader.read(), [Report::Ready, Report::Alive(alive)]);
    }

    #[test]
    fn a_supervisor_that_does_not_read_blocks_nobody() {
        let (_reader, reporter) = channel().unwrap();
        for _ in 0..10_000 {
            reporter.ready().unwrap();
        }
    }
}
