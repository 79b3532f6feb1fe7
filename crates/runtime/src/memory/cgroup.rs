//! The memory limit of this process's control group.

use std::path::Path;

/// Version 1 reports "no limit" as a number near 2^63.
const UNLIMITED: u64 = 1 << 60;

/// The lowest limit of the process's cgroup and its ancestors, in bytes. `None` without a limit, or on other systems.
pub(super) fn memory_limit() -> Option<u64> {
    limit_in(&std::fs::read_to_string("/proc/self/cgroup").ok()?, Path::new("/sys/fs/cgroup"))
}

/// `membership` has a line `ID:CONTROLLERS:PATH` for each hierarchy. A container may see its own group mounted as the
/// root, which is one of the ancestors.
fn limit_in(membership: &str, mount: &Path) -> Option<u64> {
    let limits = membership.lines().filter_map(|line| {
        let (controllers, group) = line.split_once(':')?.1.split_once(":/")?;
        let (root, file) = match controllers {
            "" => (mount.to_owned(), "memory.max"),
            "memory" => (mount.join("memory"), "memory.limit_in_bytes"),
            _ => return None,
        };
        let read = |group: &Path| std::fs::read_to_string(root.join(group).join(file)).ok()?.trim().parse().ok();
        Path::new(group).ancestors().filter_map(read).min()
    });
    limits.min().filter(|limit| *limit < UNLIMITED)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_lowest_limit_on_the_path_counts() {
        let mount = tempfile::tempdir().expect("directory");
        for (file, limit) in [
            ("pods/memory.max", "2000\n"),
            ("pods/a/memory.max", "max\n"),
            ("pods/b/memory.max", "1000\n"),
            ("free/memory.max", "max\n"),
            ("memory/memory.limit_in_bytes", "9223372036854771712\n"),
            ("memory/old/memory.limit_in_bytes", "3000\n"),
        ] {
            let file = mount.path().join(file);
            std::fs::create_dir_all(file.parent().expect("parent")).expect("group");
            std::fs::write(file, limit).expect("limit");
        }
        for (membership, limit) in [
            ("0::/pods/a\n", Some(2000)),
            ("0::/pods/b\n", Some(1000)),
            ("0::/pods/not/mounted\n", Some(2000)),
            ("0::/free\n", None),
            ("5:cpu:/pods\n4:memory:/old\n0::/\n", Some(3000)),
            ("4:memory:/\n", None),
        ] {
            assert_eq!(limit_in(membership, mount.path()), limit, "{membership}");
        }
    }
}
