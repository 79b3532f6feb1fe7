//! Reads this process's statistics from /proc, for the `process_*` metrics.

/// Statistics of this process.
pub(super) struct Process {
    pub(super) cpu_seconds: f64,
    pub(super) resident_bytes: u64,
    pub(super) virtual_bytes: u64,
    pub(super) open_files: u64,
    /// `None` if unlimited.
    pub(super) open_files_max: Option<u64>,
    pub(super) threads: u64,
    /// The start time, in seconds since the Unix epoch.
    pub(super) started: f64,
}

/// The unit of times in /proc (USER_HZ). It is 100 on Linux, regardless of the kernel's tick rate.
const TICKS_PER_SECOND: f64 = 100.0;

impl Process {
    /// Returns `None` on systems without /proc.
    pub(super) fn read() -> Option<Self> {
        let stat = std::fs::read_to_string("/proc/self/stat").ok()?;
        let mut process = Self::parse(&stat)?;
        let status = std::fs::read_to_string("/proc/self/status").ok()?;
        let rss = status.lines().find_map(|line| line.strip_prefix("VmRSS:"))?;
        process.resident_bytes = rss.split_whitespace().next()?.parse::<u64>().ok()? * 1024;
        process.open_files = std::fs::read_dir("/proc/self/fd").ok()?.count() as u64;
        let limits = std::fs::read_to_string("/proc/self/limits").ok()?;
        let files = limits.lines().find_map(|line| line.strip_prefix("Max open files"))?;
        process.open_files_max = files.split_whitespace().next()?.parse().ok();
        let system = std::fs::read_to_string("/proc/stat").ok()?;
        let booted: u64 = system.lines().find_map(|line| line.strip_prefix("btime "))?.trim().parse().ok()?;
        process.started += booted as f64;
        Some(process)
    }

    fn parse(stat: &str) -> Option<Self> {
        // The second field, the name in parentheses, may contain spaces.
        let fields: Vec<&str> = stat.rsplit_once(')')?.1.split_whitespace().collect();
        let number = |i: usize| fields.get(i)?.parse::<u64>().ok();
        Some(Self {
            cpu_seconds: (number(11)? + number(12)?) as f64 / TICKS_PER_SECOND,
            threads: number(17)?,
            virtual_bytes: number(20)?,
            // Relative to boot; `read` adds the boot time.
            started: number(19)? as f64 / TICKS_PER_SECOND,
            resident_bytes: 0,
            open_files: 0,
            open_files_max: None,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn this_process_has_statistics() {
        let process = Process::read().unwrap();
        assert!(process.resident_bytes > 1 << 20 && process.virtual_bytes > process.resident_bytes);
        assert!(process.open_files >= 3 && process.threads >= 1);
        assert!(process.open_files_max.is_none_or(|most| most >= process.open_files));
        let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).unwrap().as_secs_f64();
        assert!((now - 3_600.0..now + 2.0).contains(&process.started), "{} at {now}", process.started);
    }

    #[test]
    fn a_name_with_spaces_and_parentheses() {
        let stat = "7 (a ) b) S 1 2 3 4 5 6 7 8 9 10 250 50 0 0 20 0 9 0 100 4096 33 1";
        let process = Process::parse(stat).unwrap();
        assert_eq!((process.cpu_seconds, process.threads, process.virtual_bytes), (3.0, 9, 4096));
        assert!(Process::parse("nonsense").is_none());
    }
}
