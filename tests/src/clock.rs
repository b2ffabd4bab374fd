//! Fakes a daemon's clock with libfaketime.
//!
//! Normally, only the time of day is changed, and timers run as usual.

use std::path::PathBuf;
use std::process::Command;

/// Sets the clock of a command, and of everything that it starts, to this many days after today. A
/// negative number means days before today.
pub fn move_clock(command: &mut Command, days: i32) {
    if days == 0 {
        return;
    }
    command.env("LD_PRELOAD", library()).env("FAKETIME", format!("{days:+}d"));
    command.env("FAKETIME_DONT_FAKE_MONOTONIC", "1").env("FAKETIME_DISABLE_SHM", "1");
}

/// Lines for `/etc/default/keyhole` that do the same on a test machine, which has the library's copy at `at`.
pub fn moved_clock_settings(at: &str, days: i32) -> String {
    format!(
        "LD_PRELOAD={at}\nFAKETIME={days:+}d\nFAKETIME_DONT_FAKE_MONOTONIC=1\nFAKETIME_DISABLE_SHM=1\n"
    )
}

/// A clock for daemons. The test can change it while the daemons run.
#[derive(Debug)]
pub struct Clock {
    file: PathBuf,
}

impl Clock {
    /// Creates a clock that starts at the real time. `file` stores its offset.
    pub fn new(file: PathBuf) -> Self {
        let clock = Self { file };
        clock.set_days(0);
        clock
    }

    /// Sets the clock to this many days after today. A negative number means days before today.
    pub fn set_days(&self, days: i32) {
        self.set(&format!("{days:+}d\n"));
    }

    /// Sets the clock to this many seconds ahead of the machine's clock. A negative number sets it
    /// behind the machine's clock.
    pub fn set_seconds(&self, seconds: i64) {
        self.set(&format!("{seconds:+}s\n"));
    }

    fn set(&self, offset: &str) {
        // Replace the file atomically, because the daemons read it all the time.
        let new = self.file.with_extension("new");
        std::fs::write(&new, offset).expect("the folder is the test's");
        std::fs::rename(&new, &self.file).expect("the folder is the test's");
    }

    /// As [`Clock::environment`], but the daemon's timers follow the clock too. So if the clock is
    /// set an hour ahead, an hour has passed for the daemon.
    pub fn environment_with_timers(&self) -> Vec<(String, String)> {
        let mut environment = self.environment();
        environment.retain(|(name, _)| name != "FAKETIME_DONT_FAKE_MONOTONIC");
        environment
    }

    /// The environment variables for a daemon that uses this clock.
    pub fn environment(&self) -> Vec<(String, String)> {
        let library = library().display().to_string();
        let file = self.file.display().to_string();
        let settings = [
            ("LD_PRELOAD", library.as_str()),
            ("FAKETIME_TIMESTAMP_FILE", file.as_str()),
            ("FAKETIME_NO_CACHE", "1"),
            ("FAKETIME_DONT_FAKE_MONOTONIC", "1"),
            ("FAKETIME_DISABLE_SHM", "1"),
        ];
        settings.map(|(name, value)| (name.to_owned(), value.to_owned())).to_vec()
    }
}

/// The path of libfaketime's variant for threads. With the other one, a thread can see the clock run
/// backwards after a change. Debian names the library's directory after the machine's architecture,
/// so this function looks into all directories.
pub fn library() -> PathBuf {
    let dirs = std::fs::read_dir("/usr/lib").expect("any Linux has it");
    dirs.filter_map(|dir| Some(dir.ok()?.path().join("faketime/libfaketimeMT.so.1")))
        .find(|library| library.exists())
        .expect("libfaketime is installed (scripts/install-needs)")
}
