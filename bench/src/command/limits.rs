//! `limits`: measures the raw disk and loopback.

use crate::args::HardwareLimitsArgs;

#[cfg(target_os = "linux")]
pub(super) fn run(args: &HardwareLimitsArgs) -> anyhow::Result<()> {
    use ringmq_load::environment::HostEnvironment;
    use ringmq_load::limits::cache::{self, LimitsFile};
    use ringmq_load::report::latency_summary_table;

    let limits = ringmq_load::limits::measure(&args.dir, args.duration)?;
    let environment = HostEnvironment::read(&args.dir);
    println!("{}\n", environment.summary());
    let rows = [
        ("durable write, 4 KiB", &limits.durable_write_4kib),
        ("loopback, 256 B, two CPUs", &limits.loopback_round_trip_256b_two_cpus),
        ("loopback, 256 B, one CPU", &limits.loopback_round_trip_256b_one_cpu),
    ];
    println!("{}", latency_summary_table(&rows));
    let rates = [
        ("sequential write, 1 MiB x 4", Some(limits.sequential_write_1mib_qd4_bytes_per_second)),
        ("loopback, one stream", Some(limits.loopback_one_stream_bytes_per_second)),
        ("sendfile of a cold file", limits.sendfile_cold_bytes_per_second),
    ];
    for (name, rate) in rates {
        match rate {
            Some(rate) => println!("{name:<30}{:.2} GB/s", rate / 1e9),
            None => println!("{name:<30}not available here"),
        }
    }
    let document = LimitsFile::new(environment, limits);
    if let Some(directory) = &args.out {
        cache::save(&document, &[directory])?;
        eprintln!("wrote {}", directory.join(cache::FILE).display());
    }
    // Later runs on this host are compared with the cached limits. Without a cache they report that
    // nothing was measured.
    if let Some(cache) = cache::cache_directory()
        && let Err(error) = cache::save(&document, &[&cache])
    {
        eprintln!("not kept for later runs: {error:#}");
    }
    Ok(())
}

#[cfg(not(target_os = "linux"))]
pub(super) fn run(_: &HardwareLimitsArgs) -> anyhow::Result<()> {
    anyhow::bail!("the raw disk is measured through io_uring, which only Linux has")
}
