//! Tests of `tune check` on fake /proc and /sys trees.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::PathBuf;

use super::*;

/// A fake /proc and /sys in a temporary directory.
struct FakeHost {
    root: tempfile::TempDir,
}

const NVME: &str = "sys/block/nvme0n1";

impl FakeHost {
    fn well_tuned() -> FakeHost {
        let fixture = FakeHost { root: tempfile::tempdir().expect("a directory") };
        let mounts = "21 1 259:1 / / rw,relatime - ext4 /dev/nvme0n1p1 rw\n\
                      30 21 259:2 / /srv/my\\040data rw,noatime shared:1 - xfs /dev/nvme0n1p2 rw,attr2\n";
        for (path, text) in [
            ("proc/self/mountinfo", mounts),
            (
                "proc/self/limits",
                "Limit  Soft  Hard  Units\nMax open files  1048576  1048576 files\n\
                                  Max locked memory  unlimited unlimited bytes\n",
            ),
            ("proc/sys/kernel/osrelease", "6.12.4-amd64\n"),
            ("proc/sys/kernel/io_uring_disabled", "0\n"),
            ("proc/sys/vm/swappiness", "60\n"),
            ("proc/swaps", "Filename Type Size Used Priority\n"),
            ("proc/sys/net/ipv4/tcp_congestion_control", "cubic\n"),
            (
                "proc/interrupts",
                "           CPU0       CPU1       CPU2\n\
               41:     999999          0          5  PCI-MSIX-0000:00:04.0  1-edge  eth0-rx\n\
               42:          3     500000          0  PCI-MSIX-0000:00:05.0  1-edge  nvme0q2\n\
              LOC:    1000000    1000000    1000000  Local timer interrupts\n",
            ),
            ("sys/kernel/mm/transparent_hugepage/enabled", "always [madvise] never\n"),
            ("sys/kernel/mm/transparent_hugepage/defrag", "always defer [madvise] never\n"),
            ("sys/devices/system/cpu/online", "0-2\n"),
            ("sys/devices/system/clocksource/clocksource0/current_clocksource", "tsc\n"),
            ("sys/block/sda/dev", "8:0\n"),
        ] {
            fixture.write_file(path, text);
        }
        for cpu in 0..3 {
            let path = format!("sys/devices/system/cpu/cpu{cpu}/cpufreq/scaling_governor");
            fixture.write_file(&path, "performance\n");
        }
        for (name, text) in [
            ("dev", "259:0\n"),
            ("nvme0n1p1/dev", "259:1\n"),
            ("nvme0n1p2/dev", "259:2\n"),
            ("queue/scheduler", "[none] mq-deadline\n"),
            ("queue/read_ahead_kb", "128\n"),
            ("queue/fua", "1\n"),
            ("queue/write_cache", "write back\n"),
            ("queue/rotational", "0\n"),
        ] {
            fixture.write_file(&format!("{NVME}/{name}"), text);
        }
        fixture
    }

    fn write_file(&self, path: &str, text: &str) {
        let path = self.root.path().join(path);
        fs::create_dir_all(path.parent().expect("a directory")).expect("made");
        fs::write(path, text).expect("written");
    }

    fn remove(&self, path: &str) {
        fs::remove_file(self.root.path().join(path)).expect("it was there");
    }

    fn check(&self) -> Vec<HostFinding> {
        let args = TuneCheckArgs {
            dir: PathBuf::from("/srv/my data/ringmq"),
            cpus: Some(ringmq_args::values::cpus("1-2").expect("CPUs")),
            root: self.root.path().to_owned(),
        };
        check_host(&args).expect("a host can always be checked")
    }

    /// The finding of one check when one file differs. All other findings stay good.
    fn finding_with_file(&self, path: &str, text: &str, check: &str) -> HostFinding {
        let before = fs::read_to_string(self.root.path().join(path)).unwrap_or_default();
        self.write_file(path, text);
        let findings = self.check();
        self.write_file(path, &before);
        let others = findings.iter().filter(|finding| finding.check != check);
        for other in others {
            assert_eq!(other.state, HostCheckVerdict::Good, "{path} is different: {other:?}");
        }
        findings.into_iter().find(|finding| finding.check == check).expect("it is checked")
    }
}

#[test]
fn a_well_tuned_host_has_only_good_findings() {
    for finding in FakeHost::well_tuned().check() {
        assert_eq!(
            (finding.state, &finding.remedy),
            (HostCheckVerdict::Good, &None),
            "{finding:?}"
        );
        assert!(!finding.found.is_empty() && !finding.why.is_empty(), "{finding:?}");
    }
}

#[test]
fn each_bad_setting_is_found_with_a_remedy() {
    let host = FakeHost::well_tuned();
    let mounts = |options: &str| {
        format!("30 21 259:2 / /srv/my\\040data rw,noatime - xfs /dev/nvme0n1p2 rw,{options}\n")
    };
    let of_kind =
        |kind: &str| format!("30 21 259:2 / /srv/my\\040data rw - {kind} /dev/nvme0n1p2 rw\n");
    let mountinfo = "proc/self/mountinfo";
    let limits = "proc/self/limits";
    let huge = "sys/kernel/mm/transparent_hugepage";
    let governor = "sys/devices/system/cpu/cpu1/cpufreq/scaling_governor";
    let clock = "sys/devices/system/clocksource/clocksource0/current_clocksource";
    let queue = |name: &str| format!("{NVME}/queue/{name}");
    let few_files = "Max open files 1024 4096 files\nMax locked memory unlimited unlimited bytes\n";
    let little_memlock =
        "Max open files 1048576 1048576 files\nMax locked memory 65536 65536 bytes\n";
    let moved = " CPU0 CPU1 CPU2\n 41: 5 20000 0 PCI-MSIX 1-edge eth0-rx\n";
    let swaps = "Filename Type Size Used Priority\n/dev/sdb partition 100 0 -2\n";
    let cases = [
        (
            "proc/sys/kernel/osrelease".to_owned(),
            "5.4.0-1".to_owned(),
            "kernel",
            HostCheckVerdict::Bad,
            "6.1 or newer",
        ),
        (
            "proc/sys/kernel/osrelease".to_owned(),
            "5.15.0".to_owned(),
            "kernel",
            HostCheckVerdict::Warn,
            "6.1 or newer",
        ),
        (
            "proc/sys/kernel/io_uring_disabled".to_owned(),
            "2".to_owned(),
            "io_uring",
            HostCheckVerdict::Warn,
            "sysctl -w kernel.io_uring_disabled=0",
        ),
        (
            mountinfo.to_owned(),
            mounts("nobarrier"),
            "mount options",
            HostCheckVerdict::Bad,
            "barrier=1 /srv/my data",
        ),
        (
            mountinfo.to_owned(),
            mounts("discard"),
            "mount options",
            HostCheckVerdict::Warn,
            "fstrim.timer",
        ),
        (
            mountinfo.to_owned(),
            mounts("data=journal"),
            "mount options",
            HostCheckVerdict::Warn,
            "tune2fs",
        ),
        (
            mountinfo.to_owned(),
            of_kind("btrfs"),
            "file system",
            HostCheckVerdict::Warn,
            "--data-dir",
        ),
        (mountinfo.to_owned(), of_kind("nfs4"), "file system", HostCheckVerdict::Bad, "--data-dir"),
        (
            queue("scheduler"),
            "none [mq-deadline]".to_owned(),
            "I/O scheduler",
            HostCheckVerdict::Warn,
            "echo none > /sys/block/nvme0n1/queue/scheduler",
        ),
        (
            queue("read_ahead_kb"),
            "8192".to_owned(),
            "read-ahead",
            HostCheckVerdict::Warn,
            "echo 1024 > /sys/block/nvme0n1/queue/read_ahead_kb",
        ),
        (
            queue("fua"),
            "0".to_owned(),
            "durable writes",
            HostCheckVerdict::Warn,
            "power-loss protection",
        ),
        (queue("rotational"), "1".to_owned(), "kind of disk", HostCheckVerdict::Warn, "NVMe"),
        (
            governor.to_owned(),
            "powersave".to_owned(),
            "CPU governor",
            HostCheckVerdict::Warn,
            "cpupower frequency-set -g performance",
        ),
        (clock.to_owned(), "hpet".to_owned(), "clock source", HostCheckVerdict::Warn, "echo tsc"),
        (
            "proc/interrupts".to_owned(),
            moved.to_owned(),
            "interrupts",
            HostCheckVerdict::Warn,
            "echo 0 > /proc/irq/41/smp_affinity_list",
        ),
        (
            format!("{huge}/enabled"),
            "[always] madvise never".to_owned(),
            "transparent huge pages",
            HostCheckVerdict::Warn,
            "echo madvise",
        ),
        (
            format!("{huge}/defrag"),
            "[always] defer madvise".to_owned(),
            "transparent huge pages",
            HostCheckVerdict::Warn,
            "defer+madvise",
        ),
        (
            limits.to_owned(),
            few_files.to_owned(),
            "open files",
            HostCheckVerdict::Warn,
            "ulimit -n 65536",
        ),
        (
            limits.to_owned(),
            little_memlock.to_owned(),
            "memlock",
            HostCheckVerdict::Warn,
            "ulimit -l unlimited",
        ),
        ("proc/swaps".to_owned(), swaps.to_owned(), "swap", HostCheckVerdict::Warn, "swapoff -a"),
        (
            "proc/sys/net/ipv4/tcp_congestion_control".to_owned(),
            "bbr\n".to_owned(),
            "congestion control",
            HostCheckVerdict::Warn,
            "tcp_congestion_control=cubic",
        ),
    ];
    for (path, text, name, state, remedy) in cases {
        let finding = host.finding_with_file(&path, &text, name);
        assert_eq!(finding.state, state, "{path} {text:?}: {finding:?}");
        let actual = finding.remedy.as_deref().unwrap_or_default();
        assert!(actual.contains(remedy), "{path}: {actual}");
    }
}

#[test]
fn the_portable_runtime_warning_says_how_to_enable_io_uring() {
    let here = |name, reason| runtime_finding(DetectedRuntime { name, fallback_reason: reason });
    assert_eq!(here("io_uring", None).state, HostCheckVerdict::Good);
    let denied = here("portable", Some("io_uring cannot be used: allow it".to_owned()));
    assert_eq!((denied.state, denied.found.as_str()), (HostCheckVerdict::Warn, "portable"));
    let shown = format_findings(&[denied], false);
    assert!(shown.contains("more CPU") && shown.contains("allow it"), "{shown}");
    // The io_uring finding is then not reported as good.
    let fixture = FakeHost::well_tuned();
    let finding = memory::check_io_uring(&HostFiles::with_root(fixture.root.path()), true);
    assert_eq!(finding.state, HostCheckVerdict::Unknown, "{finding:?}");
}

#[test]
fn a_low_memlock_limit_is_only_a_warning() {
    let limit = |kib: u64| {
        let text = format!(
            "Max open files 1048576 1048576 files\nMax locked memory {0} {0} bytes\n",
            kib << 10
        );
        FakeHost::well_tuned().finding_with_file("proc/self/limits", &text, "memlock")
    };
    assert_eq!(limit(3 * 512).state, HostCheckVerdict::Good);
    let few = limit(512);
    let none = limit(64);
    assert_eq!((few.state, none.state), (HostCheckVerdict::Warn, HostCheckVerdict::Warn));
    assert!(few.found.contains("fewer executors"), "{few:?}");
    assert!(none.found.contains("portable runtime"), "{none:?}");
}

#[test]
fn unreadable_settings_are_reported_as_unknown() {
    let host = FakeHost::well_tuned();
    for path in ["proc/sys/kernel/osrelease", "proc/swaps", "proc/interrupts", "proc/self/limits"] {
        host.remove(path);
    }
    for path in ["queue/scheduler", "queue/read_ahead_kb", "queue/write_cache"] {
        host.remove(&format!("{NVME}/{path}"));
    }
    let unknown: Vec<&str> = host
        .check()
        .iter()
        .filter(|finding| finding.state == HostCheckVerdict::Unknown)
        .map(|finding| finding.check)
        .collect();
    let expected = [
        "kernel",
        "I/O scheduler",
        "read-ahead",
        "durable writes",
        "interrupts",
        "memlock",
        "open files",
        "swap",
    ];
    assert_eq!(unknown, expected);
    let empty = HostFiles::with_root(tempfile::tempdir().expect("a directory").path());
    assert!(empty.mount_of(Path::new("/")).is_none());
}

#[test]
fn disks_below_a_mapped_device_are_found() {
    let host = FakeHost::well_tuned();
    host.write_file("proc/self/mountinfo", "30 21 253:0 / / rw - xfs /dev/mapper/vg-data rw\n");
    host.write_file("sys/block/dm-0/dev", "253:0\n");
    for part in ["nvme0n1p1", "vda"] {
        fs::create_dir_all(host.root.path().join("sys/block/dm-0/slaves").join(part))
            .expect("made");
    }
    host.write_file("sys/block/vda/dev", "254:0\n");
    fs::create_dir_all(host.root.path().join("sys/block/vda/device")).expect("made");
    let driver = host.root.path().join("sys/block/vda/device/driver");
    symlink("../../../bus/virtio/drivers/virtio_blk", driver).expect("a link");
    let files = HostFiles::with_root(host.root.path());
    let mount = files.mount_of(Path::new("/data")).expect("a mount");
    let names: Vec<String> = files.disks(&mount).into_iter().map(|disk| disk.name).collect();
    assert_eq!(names, ["nvme0n1", "vda"]);
    let findings = host.check();
    let kinds: Vec<(HostCheckVerdict, &str)> = findings
        .iter()
        .filter(|finding| finding.check == "kind of disk")
        .map(|finding| (finding.state, finding.found.as_str()))
        .collect();
    assert_eq!(
        kinds,
        [(HostCheckVerdict::Good, "nvme0n1"), (HostCheckVerdict::Warn, "vda: a virtual disk")]
    );
}

#[test]
fn warnings_are_explained_and_good_findings_take_one_line() {
    let findings = [
        HostFinding::new("kernel", "because").good("6.12"),
        HostFinding::new("swap", "it is slow").warn("/dev/sdb", "swapoff -a"),
    ];
    let expected = "good  kernel  6.12\n\
                    WARN  swap    /dev/sdb\n\
                    \x20             why     it is slow\n\
                    \x20             remedy  swapoff -a\n";
    assert_eq!(format_findings(&findings, false), expected);
    assert!(format_findings(&findings, true).contains("because"));
}
