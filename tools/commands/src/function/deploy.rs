//! `function deploy` and `function rm`.

use std::collections::BTreeSet;

use ringmq::{Admin, ErrorKind};
use ringmq_args::{FunctionCodeAndInputArgs, GlobalOptions};
use ringmq_filter::FilterExpression;
use ringmq_function::{FunctionLimits, WasmFunction};
use ringmq_terminal::confirm;
use ringmq_terminal::failure::{CommandError, print_note};
use ringmq_terminal::output::{self, OutputFormat, count};
use serde::Serialize;
use serde_json::json;

use super::{build, samples};
use crate::connect_admin;
use crate::offline::OfflineBrokers;

/// Maximum number of combinations of topic and arguments on which two versions are compared.
const COMPARISONS_MAX: usize = 8;

/// The results of the deployed and the new version on the newest messages of a topic.
#[derive(Default, Serialize)]
struct VersionComparison {
    topic: String,
    arguments: Vec<String>,
    messages: u64,
    old_matches: u64,
    new_matches: u64,
    /// Number of messages whose result differs between the versions.
    changed: u64,
    old_faults: u64,
    new_faults: u64,
}

pub(super) async fn run(
    source: &FunctionCodeAndInputArgs,
    global: &GlobalOptions,
) -> Result<(), CommandError> {
    let name = &source.name;
    let wasm = build::load_module(&build::locate_source(source)?)?;
    let admin = connect_admin(global).await?;
    let comparisons = match compare_versions(&admin, source, &wasm).await {
        // The comparison is skipped, so that a fix can be deployed while part of the cluster is
        // down.
        Err(failure) if source.topic.is_none() => {
            print_note(&format!("the versions are not compared: {}", failure.message));
            Vec::new()
        }
        compared => compared?,
    };
    for it in comparisons.iter().filter(|_| !global.quiet) {
        let arguments = output::sanitize_line(&it.arguments.join(", "), 200);
        eprintln!(
            "{name}({arguments}) on {} of {}: the old version matches {} with {}, the new one {} with {}",
            count(it.messages, "message"),
            it.topic,
            it.old_matches,
            count(it.old_faults, "fault"),
            it.new_matches,
            count(it.new_faults, "fault")
        );
    }
    let changed: u64 = comparisons.iter().map(|it| it.changed).sum();
    if changed > 0 {
        let effect = format!("changes the result for {}", count(changed, "recent message"));
        confirm::require_confirmation(&effect, global.yes)?;
    }
    let offline = OfflineBrokers::in_cluster(&admin).await?;
    admin.deploy_function(name, &wasm).await?;
    offline.warn("other brokers pass the function on later");
    if global.output == OutputFormat::Json {
        let deployed = json!({ "name": name, "bytes": wasm.len(), "comparisons": comparisons });
        return output::json_with_offline("deployed", &deployed, offline.names(), None);
    }
    global.print_status(format_args!("deployed {name} ({})", output::bytes(wasm.len() as u64)));
    Ok(())
}

async fn compare_versions(
    admin: &Admin,
    source: &FunctionCodeAndInputArgs,
    wasm: &[u8],
) -> Result<Vec<VersionComparison>, CommandError> {
    let deployed = match admin.function_module(&source.name).await {
        // If reading the module is denied, so is the deploy.
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::Denied) => {
            return Ok(Vec::new());
        }
        deployed => deployed?,
    };
    let limits = FunctionLimits::default();
    // Brokers decide whether a module is valid, under their own limits.
    let [Ok(mut old), Ok(mut new)] =
        [&deployed, wasm].map(|it| WasmFunction::new_with_trial_call(it, limits))
    else {
        return Ok(Vec::new());
    };
    let mut all = Vec::new();
    for (topic, arguments) in
        topics_and_args_to_compare(admin, source).await?.into_iter().take(COMPARISONS_MAX)
    {
        let samples = samples::read_newest_from_topic(
            admin,
            &topic,
            source.last,
            &arguments,
            limits.body_bytes,
        )
        .await?;
        let mut it = VersionComparison { topic, arguments, ..VersionComparison::default() };
        for sample in samples {
            let [old, new] =
                [&mut old, &mut new].map(|version| sample.run_function(version).result.ok());
            it.messages += 1;
            it.old_matches += u64::from(old == Some(Some(true)));
            it.new_matches += u64::from(new == Some(Some(true)));
            it.changed += u64::from(old != new);
            it.old_faults += u64::from(old.is_none());
            it.new_faults += u64::from(new.is_none());
        }
        all.push(it);
    }
    Ok(all)
}

/// Topic and arguments from the command line, or else those of connected consumers.
async fn topics_and_args_to_compare(
    admin: &Admin,
    source: &FunctionCodeAndInputArgs,
) -> Result<BTreeSet<(String, Vec<String>)>, CommandError> {
    if let Some(topic) = &source.topic {
        return Ok([(topic.clone(), source.arguments.clone())].into());
    }
    let mut uses = BTreeSet::new();
    for it in admin.clients().await?.into_iter().flat_map(|client| client.subscriptions) {
        let Ok(expression) = FilterExpression::parse(&it.filter) else { continue };
        let calls = expression.calls().iter().filter(|call| call.name == source.name);
        uses.extend(calls.map(|call| (it.topic.clone(), call.arguments.clone())));
    }
    Ok(uses)
}

pub(super) async fn remove(
    name: &str,
    force: bool,
    global: &GlobalOptions,
) -> Result<(), CommandError> {
    let admin = connect_admin(global).await?;
    confirm::require_confirmation(&format!("deletes the function {name}"), global.yes)?;
    admin.delete_function(name, force).await.map_err(|error| {
        let advice = "with --force, its consumers wait until it is deployed again".to_owned();
        match error.kind() {
            ErrorKind::Invalid => CommandError { advice, ..error.into() },
            _ => error.into(),
        }
    })?;
    OfflineBrokers::in_cluster(&admin).await?.warn("other brokers pass the deletion on later");
    if global.output == OutputFormat::Json {
        return output::json("deleted", &json!({ "name": name }));
    }
    global.print_status(format_args!("deleted {name}"));
    Ok(())
}
