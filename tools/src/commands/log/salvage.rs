//! `log salvage`: abandons the shards of a lost disk, so that the broker starts with the others.

use ringmq_args::{GlobalOptions, SalvageLostDiskArgs};
use ringmq_broker::SalvagePlan;
use ringmq_terminal::failure::CommandError;

const MANUAL: &str = "see docs/operating/disks.md#salvage-the-other-disks";

pub(super) fn run(args: &SalvageLostDiskArgs, global: &GlobalOptions) -> Result<(), CommandError> {
    let failure = |error| CommandError::new(format!("{error:#}"), MANUAL);
    let salvage = SalvagePlan::plan(&args.dir, &args.extra_dirs).map_err(failure)?;
    let mut lost: Vec<String> =
        salvage.lost_shards.iter().map(|shard| format!("shard {shard}")).collect();
    if salvage.is_directory_lost {
        lost.push("any settings that 0.5.0 stored only in config-set.toml".to_owned());
    }
    let lost = lost.join(", ");
    if !lost.is_empty() && !args.accept_loss {
        let advice = "mount the disk, or use a replica or a backup; otherwise repeat this with --accept-loss";
        return Err(CommandError::new(format!("this would give up {lost}"), advice));
    }
    salvage.apply().map_err(failure)?;
    match lost.is_empty() {
        _ if global.quiet => {}
        true => eprintln!("every shard has its log; the broker can start"),
        false => eprintln!("gave up {lost}; the broker can start"),
    }
    Ok(())
}
