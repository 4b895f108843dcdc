//! The detailed counters of a cgroup, with the same meaning on both versions.

use std::collections::BTreeMap;

use super::usage::stat;
use super::{Cgroup, Version};

/// The unit of `cpuacct.stat`.
const TICK_NANOSECONDS: u64 = 10_000_000;

/// CPU time of a group and those below it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct CpuStats {
    /// In total.
    pub usage_nanoseconds: u64,
    /// In user mode.
    pub user_nanoseconds: u64,
    /// In the kernel.
    pub system_nanoseconds: u64,
    /// Enforcement periods of the CPU limit; 0 without a limit.
    pub periods: u64,
    /// Periods in which the group reached its limit.
    pub throttled_periods: u64,
    /// How long it waited in them.
    pub throttled_nanoseconds: u64,
}

/// Memory charged to a group and those below it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct MemoryStats {
    /// Including all page cache.
    pub usage_bytes: u64,
    /// Without inactive page cache.
    pub working_set_bytes: u64,
    /// Anonymous memory.
    pub rss_bytes: u64,
    /// Page cache.
    pub cache_bytes: u64,
    /// Minor and major page faults.
    pub page_faults: u64,
    /// Those that read from a disk.
    pub major_page_faults: u64,
    /// 0 if the kernel does not account for swap.
    pub swap_bytes: u64,
}

/// Transfers from and to one block device.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct DiskStats {
    /// Bytes read.
    pub read_bytes: u64,
    /// Bytes written.
    pub written_bytes: u64,
    /// Read operations.
    pub reads: u64,
    /// Write operations.
    pub writes: u64,
}

impl Cgroup {
    /// `None` if the group is gone or not accounted.
    #[must_use]
    pub fn cpu_stats(&self) -> Option<CpuStats> {
        let mut stats = CpuStats { usage_nanoseconds: self.cpu_nanoseconds()?, ..CpuStats::default() };
        let scaled = |text: &str, key, unit: u64| stat(text, key).unwrap_or(0).saturating_mul(unit);
        if let Some((version, text)) = self.read_accounting("cpuacct", "cpuacct.stat", "cpu.stat") {
            (stats.user_nanoseconds, stats.system_nanoseconds) = match version {
                Version::V1 => (scaled(&text, "user", TICK_NANOSECONDS), scaled(&text, "system", TICK_NANOSECONDS)),
                Version::V2 => (scaled(&text, "user_usec", 1000), scaled(&text, "system_usec", 1000)),
            };
        }
        if let Some((version, text)) = self.read_accounting("cpu", "cpu.stat", "cpu.stat") {
            stats.periods = scaled(&text, "nr_periods", 1);
            stats.throttled_periods = scaled(&text, "nr_throttled", 1);
            stats.throttled_nanoseconds = match version {
                Version::V1 => scaled(&text, "throttled_time", 1),
                Version::V2 => scaled(&text, "throttled_usec", 1000),
            };
        }
        Some(stats)
    }

    /// `None` if the group is gone or not accounted.
    #[must_use]
    pub fn memory_stats(&self) -> Option<MemoryStats> {
        let (_, usage) = self.read_accounting("memory", "memory.usage_in_bytes", "memory.current")?;
        let usage_bytes: u64 = usage.trim().parse().ok()?;
        let (version, text) = self.read_accounting("memory", "memory.stat", "memory.stat")?;
        let value = |v1, v2| stat(&text, if version == Version::V1 { v1 } else { v2 }).unwrap_or(0);
        let swap_bytes = match version {
            Version::V1 => stat(&text, "total_swap"),
            Version::V2 => {
                let swap = self.read_accounting("memory", "memory.stat", "memory.swap.current");
                swap.and_then(|(_, text)| text.trim().parse().ok())
            }
        };
        Some(MemoryStats {
            usage_bytes,
            working_set_bytes: usage_bytes.saturating_sub(value("total_inactive_file", "inactive_file")),
            rss_bytes: value("total_rss", "anon"),
            cache_bytes: value("total_cache", "file"),
            page_faults: value("total_pgfault", "pgfault"),
            major_page_faults: value("total_pgmajfault", "pgmajfault"),
            swap_bytes: swap_bytes.unwrap_or(0),
        })
    }

    /// By device number, `MAJOR:MINOR`. Empty without the blkio or io controller.
    #[must_use]
    pub fn disk_stats(&self) -> BTreeMap<String, DiskStats> {
        let mut disks = BTreeMap::<String, DiskStats>::new();
        match self.read_accounting("blkio", "blkio.throttle.io_service_bytes", "io.stat") {
            Some((Version::V1, bytes)) => {
                let operations = self.read_accounting("blkio", "blkio.throttle.io_serviced", "io.stat");
                let operations = operations.map(|(_, text)| text).unwrap_or_default();
                for device in bytes.lines().filter_map(|line| Some(line.split_once(" Read ")?.0)) {
                    let value = |text: &str, direction| stat(text, &format!("{device} {direction}")).unwrap_or(0);
                    let stats = DiskStats {
                        read_bytes: value(&bytes, "Read"),
                        written_bytes: value(&bytes, "Write"),
                        reads: value(&operations, "Read"),
                        writes: value(&operations, "Write"),
                    };
                    disks.insert(device.to_owned(), stats);
                }
            }
            Some((Version::V2, text)) => {
                for (device, fields) in text.lines().filter_map(|line| line.split_once(' ')) {
                    let value = |key: &str| {
                        fields.split(' ').find_map(|field| field.strip_prefix(key)?.parse().ok()).unwrap_or(0)
                    };
                    let stats = DiskStats {
                        read_bytes: value("rbytes="),
                        written_bytes: value("wbytes="),
                        reads: value("rios="),
                        writes: value("wios="),
                    };
                    disks.insert(device.to_owned(), stats);
                }
            }
            None => {}
        }
        disks.retain(|_, stats| *stats != DiskStats::default());
        disks
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::fs;

    use super::*;
    use crate::cgroup::Hierarchy;

    #[test]
    fn both_versions_give_the_same_counters() {
        let v1 = [
            ("cpuacct.usage", "50000000\n"),
            ("cpuacct.stat", "user 3\nsystem 2\n"),
            ("cpu.stat", "nr_periods 9\nnr_throttled 4\nthrottled_time 7000\n"),
            ("memory.usage_in_bytes", "900\n"),
            (
                "memory.stat",
                "rss 1\ntotal_rss 500\ntotal_cache 300\ntotal_inactive_file 200\ntotal_pgfault 8\ntotal_swap 6\n",
            ),
            ("blkio.throttle.io_service_bytes", "8:0 Read 10\n8:0 Write 20\n7:1 Read 0\n7:1 Write 0\nTotal 30\n"),
            ("blkio.throttle.io_serviced", "8:0 Read 1\n8:0 Write 2\nTotal 3\n"),
        ];
        let cpu =
            "usage_usec 50000\nuser_usec 30000\nsystem_usec 20000\nnr_periods 9\nnr_throttled 4\nthrottled_usec 7\n";
        let v2 = [
            ("cpu.stat", cpu),
            ("memory.current", "900\n"),
            ("memory.stat", "anon 500\nfile 300\nfile_mapped 1\ninactive_file 200\npgfault 8\n"),
            ("memory.swap.current", "6\n"),
            ("io.stat", "8:0 rbytes=10 wbytes=20 rios=1 wios=2 dbytes=0 dios=0\n"),
        ];
        let top = std::env::temp_dir().join(format!("trellis-stats-{}", std::process::id()));
        for (version, files) in [(Version::V1, &v1[..]), (Version::V2, &v2[..])] {
            fs::create_dir_all(top.join("pod")).unwrap();
            files.iter().for_each(|(name, text)| fs::write(top.join("pod").join(name), text).unwrap());
            let controllers = ["cpu", "cpuacct", "memory", "blkio"].map(String::from).into();
            let hierarchy =
                Hierarchy { version, controllers, mount_point: top.clone(), base: top.clone(), top: top.clone() };
            let group = Cgroup::new(vec![hierarchy], "pod".as_ref());
            let cpu = CpuStats {
                usage_nanoseconds: 50_000_000,
                user_nanoseconds: 30_000_000,
                system_nanoseconds: 20_000_000,
                periods: 9,
                throttled_periods: 4,
                throttled_nanoseconds: 7000,
            };
            let memory = MemoryStats {
                usage_bytes: 900,
                working_set_bytes: 700,
                rss_bytes: 500,
                cache_bytes: 300,
                page_faults: 8,
                major_page_faults: 0,
                swap_bytes: 6,
            };
            let disk = DiskStats { read_bytes: 10, written_bytes: 20, reads: 1, writes: 2 };
            assert_eq!((group.cpu_stats(), group.memory_stats()), (Some(cpu), Some(memory)), "{version:?}");
            assert_eq!(group.disk_stats(), [("8:0".to_owned(), disk)].into(), "{version:?}");
            assert_eq!(group.child("gone").cpu_stats(), None);
            fs::remove_dir_all(&top).unwrap();
        }
    }
}
