//! `init --tune`: sizes PostgreSQL's memory and WAL for a host that runs nothing else.

use std::collections::BTreeMap;
use std::path::Path;

use itertools::Itertools;

use super::invitation::{Blueprint, Role};
use super::layout::Layout;
use super::record::Record;
use crate::Failure;
use crate::procedures::steps::Progress;

/// PostgreSQL's parameters, in megabytes.
pub(super) type Sizes = BTreeMap<String, u64>;

/// A member's own file cannot set this parameter.
const WAL_KEEP_SIZE: &str = "wal_keep_size";

/// Returns the sizes for this host.
pub(super) fn of_host(layout: &Layout, cluster: &Blueprint) -> Result<Sizes, Failure> {
    let unknown = |what| Failure::refused(format!("cannot find the size of this host's {what}"));
    let memory = memory_bytes(layout.root.is_none(), |path| {
        std::fs::read_to_string(path).ok()
    })
    .ok_or_else(|| unknown("memory"))?;
    let wal = layout.data(cluster).join("pg_wal");
    let disk = (wal.ancestors().find_map(|it| rustix::fs::statvfs(it).ok()))
        .ok_or_else(|| unknown("disk"))?;
    Ok(choose(
        memory >> 20,
        disk.f_blocks.saturating_mul(disk.f_frsize) >> 20,
    ))
}

fn choose(memory_mb: u64, disk_mb: u64) -> Sizes {
    // The upper limit bounds the time of a crash recovery.
    let wal = (memory_mb / 4).min(disk_mb / 20).min(16 * 1024);
    let sizes = [
        ("shared_buffers", (memory_mb / 4).max(16)),
        ("effective_cache_size", memory_mb * 3 / 4),
        // Each of the three autovacuum workers may use as much.
        ("maintenance_work_mem", (memory_mb / 16).clamp(16, 2048)),
        // 100 connections with three sorts each use a quarter of the memory.
        ("work_mem", (memory_mb / 1200).clamp(4, 64)),
        // Only a small disk gets less than PostgreSQL's default.
        ("max_wal_size", wal.max((disk_mb / 8).clamp(128, 1024))),
        // pg_rewind needs the former primary's WAL from the last common checkpoint.
        (WAL_KEEP_SIZE, wal.max(128)),
    ];
    sizes.map(|(name, size)| (name.to_owned(), size)).into()
}

/// Returns the host's memory, or the lowest limit of this process's cgroup and its ancestors.
fn memory_bytes(has_service: bool, read: impl Fn(&Path) -> Option<String>) -> Option<u64> {
    let text = read(Path::new("/proc/meminfo"))?;
    let total = text.lines().find_map(|it| it.strip_prefix("MemTotal:"))?;
    let mut bytes = total
        .split_whitespace()
        .next()?
        .parse::<u64>()
        .ok()?
        .saturating_mul(1024);
    for line in read(Path::new("/proc/self/cgroup"))
        .unwrap_or_default()
        .lines()
    {
        let (mount, files, group): (_, &[&str], _) = match line.splitn(3, ':').collect_tuple() {
            Some((_, "", group)) => ("/sys/fs/cgroup", &["memory.max", "memory.high"], group),
            Some((_, "memory", group)) => {
                ("/sys/fs/cgroup/memory", &["memory.limit_in_bytes"], group)
            }
            _ => continue,
        };
        // The limit of the operator's login does not apply to the service.
        let group = match has_service && group.starts_with("/user.slice") {
            true => "system.slice",
            false => group.trim_start_matches('/'),
        };
        let paths = Path::new(group).ancestors().cartesian_product(files);
        let limits = paths.filter_map(|(group, file)| {
            read(&Path::new(mount).join(group).join(file))?
                .trim()
                .parse()
                .ok()
        });
        bytes = limits.fold(bytes, u64::min);
    }
    Some(bytes)
}

/// Gives a new member sizes of its own if its host is smaller than the one of `init --tune`. Its server might not even start otherwise.
pub(super) fn fit(
    progress: &Progress,
    layout: &Layout,
    record: &mut Record,
) -> Result<(), Failure> {
    let cluster = &record.invitation.cluster;
    if layout.role != Role::Member || cluster.sizes.is_empty() {
        return Ok(());
    }
    record.own_sizes = smaller(of_host(layout, cluster)?, &cluster.sizes);
    if !record.own_sizes.is_empty() {
        progress.step(format!(
            "This host is smaller than the one of `init --tune`, so {} overrides the cluster's settings with:\n  {}",
            layout.config().display(),
            assignments(&record.own_sizes).join("\n  ")
        ));
    }
    Ok(())
}

/// Equal hosts report slightly different sizes, which must not take a parameter away from `edit-config`.
fn smaller(mut own: Sizes, tuned: &Sizes) -> Sizes {
    own.retain(|name, size| {
        name != WAL_KEEP_SIZE && tuned.get(name).is_some_and(|it| *size < it / 4 * 3)
    });
    own
}

pub(super) fn parameters(sizes: &Sizes) -> impl Iterator<Item = (&String, String)> {
    sizes.iter().map(|(name, size)| (name, format!("{size}MB")))
}

pub(super) fn assignments(sizes: &Sizes) -> impl Iterator<Item = String> {
    parameters(sizes).map(|(name, value)| format!("{name}={value}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_follow_the_memory_and_the_disk() {
        for (memory, disk, expected) in [
            (512, 20_000, [128, 4, 1024, 128]),
            (16_384, 500_000, [4096, 13, 4096, 4096]),
            (16_384, 4000, [4096, 13, 500, 200]),
            (1 << 20, 1 << 24, [1 << 18, 64, 16_384, 16_384]),
        ] {
            let sizes = choose(memory, disk);
            assert_eq!(
                ["shared_buffers", "work_mem", "max_wal_size", WAL_KEEP_SIZE].map(|it| sizes[it]),
                expected
            );
        }
    }

    #[test]
    fn only_a_clearly_smaller_host_gets_sizes_of_its_own() {
        let own = |memory, disk| smaller(choose(memory, disk), &choose(16_384, 500_000));
        assert!(own(15_000, 400_000).is_empty() && own(65_536, 500_000).is_empty());
        assert_eq!(own(8192, 500_000)["shared_buffers"], 2048);
        assert_eq!(
            own(16_384, 20_000),
            Sizes::from([("max_wal_size".into(), 1024)])
        );
    }

    #[test]
    fn the_lowest_limit_of_the_cgroups_applies() {
        for (groups, has_service, expected) in [
            ("0::/", true, 8192),
            ("0::/pod/agent", true, 3000),
            ("4:memory:/docker/1\n0::/", true, 2000),
            ("0::/user.slice/login", false, 1000),
            ("0::/user.slice/login", true, 8192),
        ] {
            let read = |path: &Path| {
                Some(String::from(match path.to_str()? {
                    "/proc/meminfo" => "MemTotal:  8 kB\nMemFree: 1 kB\n",
                    "/proc/self/cgroup" => groups,
                    "/sys/fs/cgroup/pod/agent/memory.max" => "max\n",
                    "/sys/fs/cgroup/pod/memory.max" => "3000\n",
                    "/sys/fs/cgroup/memory/memory.limit_in_bytes" => "2000\n",
                    "/sys/fs/cgroup/user.slice/memory.high" => "1000\n",
                    _ => return None,
                }))
            };
            assert_eq!(memory_bytes(has_service, read), Some(expected), "{groups}");
        }
    }
}
