//! Performs steps on real processes: commands with the program `ringmq`, and traffic with the client.

mod replica_set;
mod second_site;

use crate::background::BackgroundApplication;
use crate::command_line::RunningCommand;
use crate::faulty_backups::FaultyBackups;
use crate::observer;
use crate::servers::{DriverResult, HistoryServers};
use crate::traffic::{Acknowledgement, ApplicationRun, message_number, scan_message_numbers};
use ringmq::{Client, ConsumeFrom, MessageId};
use ringmq_operators::{
    ClusterDriver, ClusterObservation, ClusterSetup, HistoryBatch, HistoryBroker, HistoryGroup,
    HistoryStep, HistoryTopic, MessageNumber, MetadataObject, ObjectField, StepOutcome, StepStatus,
    TRAFFIC_TOPIC, TrafficReceipt,
};
use ringmq_test_kit::wait::WAIT_TIMEOUT;
use ringmq_tests::modules::filter_wasm;
use serde_json::Value;
use std::collections::{BTreeSet, HashMap};
use std::time::{Duration, Instant, SystemTime};

/// How long an application keeps trying while all brokers are online.
const HEALTHY_TIMEOUT: Duration = Duration::from_secs(8);
/// How long an application keeps trying while its queue may be offline.
const DEGRADED_TIMEOUT: Duration = Duration::from_millis(1500);
const MAX_LISTED: usize = 1000;

pub(crate) struct ProcessDriver {
    background: Option<BackgroundApplication>,
    pub(crate) servers: HistoryServers,
    faulty_backups: Option<FaultyBackups>,
    number_by_message_id: HashMap<MessageId, MessageNumber>,
    /// The topics that messages were sent to.
    topics: BTreeSet<HistoryTopic>,
    command_count: u32,
    has_administrator: bool,
    may_be_moving: bool,
    /// The epoch of the replica set that the controller can change at any time, after the last step.
    epoch: Option<u32>,
    /// Only after a deletion or a restore can the oracle need the trash, whose export costs a
    /// process for each broker.
    has_deleted_or_restored: bool,
    /// The messages that the current step reports.
    reported_messages: Vec<(MessageNumber, Option<HistoryBroker>)>,
    /// The sends of steps since the last loss of a site.
    acknowledgements: Vec<Acknowledgement>,
    /// See [`StepOutcome::receipts`].
    receipts: Vec<TrafficReceipt>,
    /// See [`StepOutcome::after_printed_time`].
    after_printed_time: BTreeSet<MessageNumber>,
}

impl ClusterDriver for ProcessDriver {
    fn apply(&mut self, step: &HistoryStep) -> StepOutcome {
        self.has_deleted_or_restored |=
            matches!(step, HistoryStep::Delete { .. } | HistoryStep::Restore(_));
        let result = self.perform(step);
        let status = self.servers.check_running().and(result);
        // The journal has no skipped step, so the next one must report the traffic.
        if matches!(status, Ok(StepStatus::Skipped)) {
            self.reported_messages.clear();
            return StepOutcome::from(StepStatus::Skipped);
        }
        let mut outcome = StepOutcome::from(StepStatus::Done);
        // The slave must get what is reported before the step counts as replicated.
        self.background.iter().for_each(|it| it.report_to(&mut outcome.traffic));
        let status = status.and_then(|status| {
            outcome.failed_over = self.forced_failover(step)?;
            Ok(status)
        });
        let changes_hosts = matches!(
            step,
            HistoryStep::Restore(_)
                | HistoryStep::Salvage { .. }
                | HistoryStep::Rebalance { .. }
                | HistoryStep::Retire { .. }
        );
        if let Some(background) = &self.background
            && (changes_hosts || outcome.failed_over.is_some())
        {
            background.ignore_sends_in_flight();
            background.report_to(&mut outcome.traffic);
        }
        StepOutcome {
            status: status.unwrap_or_else(|error| StepStatus::Crashed(error.to_string())),
            reported_messages: std::mem::take(&mut self.reported_messages),
            receipts: std::mem::take(&mut self.receipts),
            after_printed_time: std::mem::take(&mut self.after_printed_time),
            have_moves_ended: self.have_moves_ended(step),
            ..outcome
        }
    }

    fn observe(&mut self) -> Result<ClusterObservation, String> {
        self.background.iter_mut().for_each(BackgroundApplication::stop_producer);
        self.command_count += 1;
        let observation = self.servers.with_client(async |client| {
            let mut observation =
                observer::observe(client, self.servers.setup.access_control).await?;
            for topic in &self.topics {
                observation.delayed_or_half.extend(
                    self.delayed_or_half_messages(client, *topic).await?.iter().map(|it| it.0),
                );
            }
            if self.background.is_some() {
                let mut replay = ApplicationRun {
                    timeout: WAIT_TIMEOUT,
                    sent_or_received: Vec::new(),
                    receipts: Vec::new(),
                };
                let group = format!("replay-{}", self.command_count);
                replay
                    .pull(client, (&group, Some(ConsumeFrom::First)), TRAFFIC_TOPIC, usize::MAX)
                    .await?;
                observation.replayed = replay.sent_or_received.into_iter().map(|it| it.0).collect();
            }
            Ok(observation)
        });
        Ok(ClusterObservation {
            trash: self.export_trash(),
            findings: Some(self.finding_kinds().map_err(|error| error.to_string())?),
            ..observation.map_err(|error| error.to_string())?
        })
    }
}

fn to_step_status(result: DriverResult<StepStatus>) -> StepStatus {
    match result.map_err(|error| error.to_string()) {
        Ok(status) => status,
        Err(error) if error.contains("panicked") => StepStatus::Crashed(error),
        Err(error) => StepStatus::Failed(error),
    }
}

impl ProcessDriver {
    pub(crate) fn new(setup: &ClusterSetup) -> ProcessDriver {
        let servers = HistoryServers::new(setup);
        servers.write_private_file("password", b"the-password-of-shop");
        ProcessDriver {
            background: None,
            faulty_backups: setup
                .backup_fault_seed
                .map(|it| FaultyBackups::new(it, servers.path(""))),
            servers,
            number_by_message_id: HashMap::new(),
            topics: BTreeSet::new(),
            command_count: 0,
            has_administrator: false,
            may_be_moving: false,
            epoch: None,
            has_deleted_or_restored: false,
            reported_messages: Vec::new(),
            acknowledgements: Vec::new(),
            receipts: Vec::new(),
            after_printed_time: BTreeSet::new(),
        }
    }

    /// An error means that the servers do not do what the history needs.
    fn perform(&mut self, step: &HistoryStep) -> DriverResult<StepStatus> {
        match *step {
            HistoryStep::Start { broker, released } => {
                self.servers.start(broker, released)?;
                self.servers.start_learner(broker)?;
                if self.servers.setup.access_control && !self.has_administrator {
                    self.run_cli("user create root --administrator yes --no-password")?;
                    self.has_administrator = true;
                }
            }
            HistoryStep::Stop { broker, kill } => self.servers.stop(broker, kill)?,
            HistoryStep::Decommission(broker) => {
                self.servers.stop(broker, false)?;
                self.servers.stopped.remove(&broker);
                self.servers.learners.get(&broker).inspect(|learner| learner.kill());
            }
            HistoryStep::Backup(_) if self.faulty_backups.is_some() => {
                self.command_count += 1;
                self.prepare_files(step)?;
                let lines = step.commands(&self.servers.setup);
                let backups = self.faulty_backups.as_mut().expect("the guard has checked it");
                backups.upload_and_download(&lines[0], &lines[1])?;
            }
            HistoryStep::Restore(broker) => self.servers.restore(broker)?,
            HistoryStep::Salvage { broker, lost_shard } => {
                self.salvage(step, broker, lost_shard)?
            }
            HistoryStep::RunOnEmptyDirectory { broker, ref batch } => {
                return self.run_on_empty_directory(broker, batch);
            }
            HistoryStep::Create { object: MetadataObject::Topic(TRAFFIC_TOPIC), .. }
                if self.servers.setup.has_traffic && self.background.is_none() =>
            {
                self.run_commands(step)?;
                self.topics.insert(TRAFFIC_TOPIC);
                self.background =
                    Some(BackgroundApplication::start(self.servers.namesrv_address())?);
            }
            // While a broker is stopped, the growth is only tried: altering would outlive a deletion.
            HistoryStep::Grow(topic)
                if topic != HistoryTopic::Fifo && self.servers.stopped.is_empty() =>
            {
                let alter =
                    |permission: &str| format!("topic alter {topic} --permission {permission}");
                let grown = self.run_cli(&alter("read")).and_then(|_| self.run_commands(step));
                let reopened = self.run_cli(&alter("read-write"));
                return Ok(to_step_status(reopened.and(grown)));
            }
            HistoryStep::GrowInOrder => return self.grow_in_order(step),
            HistoryStep::DisturbMaster { broker, slow_slave_ms, event } => {
                return self.disturb_master(broker, slow_slave_ms, event);
            }
            HistoryStep::LoseFirstSite { ref batch, fault } => {
                return self.lose_first_site(step, batch, fault);
            }
            HistoryStep::RestartNameServers => {
                self.servers.setup.released_name_server = false;
                self.servers.start_name_server(self.servers.setup.controller)?;
                self.servers.await_registrations()?;
            }
            HistoryStep::Wait { ms } => std::thread::sleep(Duration::from_millis(ms)),
            HistoryStep::Send(_) | HistoryStep::Consume { .. } => {
                return Ok(to_step_status(self.run_application(step)));
            }
            HistoryStep::ContinueAlone(_) if !self.servers.setup.controller => {
                return Ok(StepStatus::Skipped);
            }
            HistoryStep::Failover(broker)
            | HistoryStep::ContinueAlone(broker)
            | HistoryStep::RepairSlave(broker) => {
                return self.change_replica_set(step, broker);
            }
            _ => return Ok(to_step_status(self.run_commands(step))),
        }
        Ok(StepStatus::Done)
    }

    fn have_moves_ended(&mut self, step: &HistoryStep) -> bool {
        self.may_be_moving |= matches!(
            step,
            HistoryStep::Rebalance { .. } | HistoryStep::Retire { .. } | HistoryStep::Restore(_)
        );
        if self.may_be_moving && self.servers.stopped.is_empty() {
            let moves = self.servers.with_client(async |client| Ok(client.admin().moves().await?));
            self.may_be_moving = !moves.is_ok_and(|it| it.is_empty());
        }
        !self.may_be_moving
    }

    fn run_cli(&self, line: &str) -> DriverResult<String> {
        RunningCommand::start(&self.servers, line, false).finish()
    }

    fn finding_kinds(&self) -> DriverResult<BTreeSet<String>> {
        let output = RunningCommand::start(&self.servers, "doctor -o json", false).output()?;
        self.servers.write_private_file("doctor.log", output.as_bytes());
        let document: Value = serde_json::from_str(&output)?;
        let findings =
            document["doctor"]["findings"].as_array().ok_or("doctor lists no findings")?;
        Ok(findings.iter().filter_map(|it| Some(it["kind"].as_str()?.to_owned())).collect())
    }

    fn run_on_empty_directory(
        &mut self,
        broker: HistoryBroker,
        batch: &HistoryBatch,
    ) -> DriverResult<StepStatus> {
        let directory = self.servers.path(&broker.to_string());
        let unmounted = self.servers.path("unmounted");
        std::fs::rename(&directory, &unmounted)?;
        self.background.iter().for_each(BackgroundApplication::ignore_sends_in_flight);
        self.servers.start_on_empty_directory(broker)?;
        let status = to_step_status(self.run_application(&HistoryStep::Send(batch.clone())));
        std::thread::sleep(DEGRADED_TIMEOUT);
        self.servers.stop(broker, false)?;
        self.background.iter().for_each(BackgroundApplication::ignore_sends_in_flight);
        std::fs::remove_dir_all(&directory)?;
        std::fs::rename(unmounted, directory)?;
        Ok(status)
    }

    /// Follows the manual, with a new producer instead of the wait for its old route to expire.
    fn grow_in_order(&mut self, step: &HistoryStep) -> DriverResult<StepStatus> {
        let Some(mut background) = self.background.take() else { return Ok(StepStatus::Skipped) };
        let lines = step.commands(&self.servers.setup);
        let deadline = Instant::now() + HEALTHY_TIMEOUT;
        let mut grown = self.run_cli(&lines[0]);
        while grown.is_ok() {
            grown = self.run_cli(&lines[1]);
            match &grown {
                Err(error)
                    if error.to_string().contains("must consume") && Instant::now() < deadline =>
                {
                    grown = Ok(String::new())
                }
                _ => break,
            }
            std::thread::sleep(Duration::from_millis(500));
        }
        background.stop_producer();
        let restarted = self.run_cli(&lines[2]).and_then(|_| background.start_producer());
        self.background = Some(background);
        Ok(to_step_status(grown.and(restarted).map(|()| StepStatus::Done)))
    }

    fn salvage(
        &mut self,
        step: &HistoryStep,
        broker: HistoryBroker,
        lost_shard: u16,
    ) -> DriverResult {
        let shard_dir =
            self.servers.path(&format!("{broker}/shard-{lost_shard:04}")).canonicalize()?;
        for entry in std::fs::read_dir(&shard_dir)? {
            let path = entry?.path();
            if path.extension() == Some("log".as_ref()) {
                self.reported_messages
                    .extend(scan_message_numbers(&std::fs::read(path)?).map(|it| (it, None)));
            }
        }
        std::fs::remove_dir_all(shard_dir)?;
        self.run_commands(step).map(drop)
    }

    fn run_application(&mut self, step: &HistoryStep) -> DriverResult<StepStatus> {
        let timeout =
            if self.servers.stopped.is_empty() { HEALTHY_TIMEOUT } else { DEGRADED_TIMEOUT };
        let mut application =
            ApplicationRun { timeout, sent_or_received: Vec::new(), receipts: Vec::new() };
        if let HistoryStep::Send(batch) = step {
            self.topics.insert(batch.topic);
            self.number_by_message_id
                .extend(batch.numbers.clone().map(|it| (MessageId::of(&it.to_string()), it)));
        }
        let result = self.servers.with_client(async |client| match *step {
            HistoryStep::Send(ref batch) => application.send(client, batch).await,
            HistoryStep::Consume { group: HistoryGroup::Pop, topic, max, reject } => {
                application.pop(client, topic, max as usize, reject).await?;
                Ok(StepStatus::Done)
            }
            HistoryStep::Consume { group, topic, max, .. } => {
                let from = (group == HistoryGroup::Latest).then_some(ConsumeFrom::Last);
                application.pull(client, (&group.to_string(), from), topic, max as usize).await?;
                Ok(StepStatus::Done)
            }
            _ => unreachable!("{step:?} is no application"),
        });
        let at = SystemTime::now();
        for &(number, host) in &application.sent_or_received {
            self.acknowledgements.extend(host.map(|host| Acknowledgement { number, host, at }));
        }
        self.receipts.append(&mut application.receipts);
        self.reported_messages.append(&mut application.sent_or_received);
        result
    }

    /// Runs the commands of a step in parallel.
    fn run_commands(&mut self, step: &HistoryStep) -> DriverResult<StepStatus> {
        self.command_count += 1;
        self.prepare_files(step)?;
        let mut lines = step.commands(&self.servers.setup);
        for line in &mut lines {
            if let Some((command, variable)) = line.split_once('$') {
                // If the lookup finds nothing, an operator would not run the command.
                let Ok(Some(value)) = self.resolve_variable(step, variable) else {
                    return Ok(StepStatus::Skipped);
                };
                *line = format!("{command}{value}");
            }
        }
        let released = self.servers.setup.released_client && self.command_count % 2 == 1;
        if matches!(step, HistoryStep::Backup(_)) {
            for line in lines.drain(..) {
                RunningCommand::start(&self.servers, &line, false).finish()?;
            }
        }
        let running: Vec<_> =
            lines.iter().map(|it| RunningCommand::start(&self.servers, it, released)).collect();
        let results: Vec<_> = running.into_iter().map(RunningCommand::finish).collect();
        results.into_iter().try_for_each(|result| result.map(drop))?;
        Ok(StepStatus::Done)
    }

    fn prepare_files(&self, step: &HistoryStep) -> DriverResult {
        match step {
            HistoryStep::Backup(broker) => {
                let earlier = self.servers.path(&format!("{broker}-backup"));
                if earlier.exists() {
                    std::fs::remove_dir_all(earlier)?;
                }
                std::fs::create_dir_all(self.servers.path(&format!("{broker}-store")))?;
            }
            HistoryStep::Create { fields, .. } | HistoryStep::Alter { fields, .. } => {
                match fields[..] {
                    [(ObjectField::Module, version)] => self.servers.write_private_file(
                        &format!("{version}.wasm"),
                        &filter_wasm(false, version as usize),
                    ),
                    [(ObjectField::AccessKey(number), _)] => {
                        let name = format!("access-key-{number}");
                        self.servers.write_private_file(
                            &name,
                            format!("{name}\nthe-secret-of-this-key\n").as_bytes(),
                        );
                    }
                    _ => {}
                }
            }
            _ => {}
        }
        Ok(())
    }

    /// The value of the variable that ends a command.
    fn resolve_variable(
        &mut self,
        step: &HistoryStep,
        variable: &str,
    ) -> DriverResult<Option<String>> {
        let messages = match *step {
            HistoryStep::MoveShard(_) => {
                let disk = self.servers.path(&format!("disk-{}", self.command_count));
                std::fs::create_dir(&disk)?;
                return Ok(Some(disk.display().to_string()));
            }
            // A move out of the replica set loses a replica.
            HistoryStep::Rebalance { .. } | HistoryStep::Retire { .. } => {
                let forces = self.servers.setup.replica_set.is_some();
                return Ok(Some(if forces { "--force" } else { "" }.to_owned()));
            }
            HistoryStep::Alter { .. } => {
                let list: Value = serde_json::from_str(
                    &self.run_cli(&format!("acl ls {} -o json", MetadataObject::User))?,
                )?;
                let name = variable.replace("RULE_", "denied-");
                let rule =
                    list["rules"].as_array().unwrap().iter().find(|rule| rule["name"] == name);
                return Ok(rule.map(|rule| rule["rule"].to_string()));
            }
            HistoryStep::Commit if !self.topics.contains(&HistoryTopic::Transaction) => Vec::new(),
            _ => self.servers.with_client(async |client| match *step {
                HistoryStep::Resend(topic) => first_message(client, topic).await,
                HistoryStep::Discard(topic) => Ok(self
                    .delayed_or_half_messages(client, topic)
                    .await?
                    .into_iter()
                    .step_by(2)
                    .collect()),
                _ => self.delayed_or_half_messages(client, HistoryTopic::Transaction).await,
            })?,
        };
        self.reported_messages = messages.iter().map(|(number, _)| (*number, None)).collect();
        Ok(messages.into_iter().map(|(_, id)| id).reduce(|ids, id| ids + " " + &id))
    }

    /// The pending messages of a topic, each with the ID by which commands name it.
    async fn delayed_or_half_messages(
        &self,
        client: &Client,
        topic: HistoryTopic,
    ) -> DriverResult<Vec<(MessageNumber, String)>> {
        Ok(match topic {
            HistoryTopic::Delay => {
                let pending = client.admin().pending_messages(None, MAX_LISTED).await?.messages;
                let handles = pending.into_iter().map(|message| message.handle);
                // Brokers of 0.5.0 also list the messages of deleted topics.
                let handles = handles.filter(|it| *it.queue().topic == topic.to_string());
                handles
                    .map(|it| (self.number_by_message_id[&it.message_id()], it.to_string()))
                    .collect()
            }
            HistoryTopic::Transaction => {
                let open = client.admin().open_transactions(MAX_LISTED).await?;
                open.iter()
                    .map(|it| (self.number_by_message_id[&it.message_id], it.id.to_string()))
                    .collect()
            }
            _ => Vec::new(),
        })
    }

    /// Kills the servers, and returns their logs.
    pub(crate) fn into_logs(mut self) -> String {
        self.background = None;
        self.servers.into_logs()
    }

    /// The messages that an operator can export from the trash. An export that fails recovers
    /// nothing.
    fn export_trash(&self) -> BTreeSet<MessageNumber> {
        let mut numbers = BTreeSet::new();
        for broker in self.servers.online().into_iter().filter(|_| self.has_deleted_or_restored) {
            for topic in &self.topics {
                let kinds: &[&str] = match topic {
                    HistoryTopic::Delay => &["normal", "delayed"],
                    HistoryTopic::Transaction => &["normal", "half"],
                    _ => &["normal"],
                };
                for kind in kinds {
                    let lines =
                        self.run_cli(&format!("log trash {broker} --export {topic} --kind {kind}"));
                    for line in lines.unwrap_or_default().lines() {
                        let message: Value = serde_json::from_str(line).unwrap();
                        numbers
                            .insert(message_number(message["body"].as_str().unwrap().as_bytes()));
                    }
                }
            }
        }
        numbers
    }
}

async fn first_message(
    client: &Client,
    topic: HistoryTopic,
) -> DriverResult<Vec<(MessageNumber, String)>> {
    let queues = client.admin().topic_stats(&topic.to_string()).await?;
    let Some(stats) = queues.iter().find(|it| it.min_offset < it.max_offset) else {
        return Ok(Vec::new());
    };
    let records = client.admin().pull(&stats.queue, stats.min_offset, 1).await?.records;
    Ok(records.iter().map(|it| (message_number(it.body()), it.stored_id().to_string())).collect())
}
