//! Performs steps on real processes: commands with the program `ringmq`, and traffic with the client.

use crate::command_line::RunningCommand;
use crate::observer;
use crate::servers::{Fallible, Servers, directory, masters};
use crate::traffic::{Application, number_of, numbers_in};
use ringmq::{Client, MessageId};
use ringmq_operators::{
    Broker, Driver, Field, Group, MessageNumber, Object, Observation, Outcome, Setup, Status, Step,
    Topic,
};
use ringmq_tests::modules::module;
use serde_json::Value;
use std::collections::{BTreeSet, HashMap};
use std::time::{Duration, Instant};

/// How long an application tries while all brokers are online, and while its queue may be offline.
const LIMIT_HEALTHY: Duration = Duration::from_secs(8);
const LIMIT_DEGRADED: Duration = Duration::from_millis(1500);
const LISTED_MAX: usize = 1000;

pub(crate) struct ProcessDriver {
    pub(crate) servers: Servers,
    numbers: HashMap<MessageId, MessageNumber>,
    /// Those that messages were sent to.
    topics: BTreeSet<Topic>,
    commands: u32,
    has_administrator: bool,
    has_released_directory: bool,
    /// Only then can the oracle need the trash, whose export costs a process for each broker.
    has_deleted_or_restored: bool,
    /// The messages that the current step reports.
    reported: Vec<(MessageNumber, Option<Broker>)>,
}

impl Driver for ProcessDriver {
    fn apply(&mut self, step: &Step) -> Outcome {
        self.has_deleted_or_restored |= matches!(step, Step::Delete { .. } | Step::Restore(_));
        let result = self.perform(step);
        let status = self.servers.check_running().and(result);
        let status = status.unwrap_or_else(|error| Status::Crashed(error.to_string()));
        Outcome { status, messages: std::mem::take(&mut self.reported) }
    }

    fn observe(&mut self) -> Result<Observation, String> {
        let seen = self.servers.with_client(async |client| {
            let mut seen = observer::observe(client, self.servers.setup.access_control).await?;
            for topic in &self.topics {
                seen.pending.extend(self.pending(client, *topic).await?.iter().map(|it| it.0));
            }
            Ok(seen)
        });
        Ok(Observation { trash: self.trash(), ..seen.map_err(|error| error.to_string())? })
    }
}

fn status_of(result: Fallible<Status>) -> Status {
    match result.map_err(|error| error.to_string()) {
        Ok(status) => status,
        Err(error) if error.contains("panicked") => Status::Crashed(error),
        Err(error) => Status::Failed(error),
    }
}

impl ProcessDriver {
    pub(crate) fn new(setup: &Setup) -> ProcessDriver {
        let servers = Servers::new(setup);
        servers.write("password", b"the-password-of-shop");
        ProcessDriver {
            servers,
            numbers: HashMap::new(),
            topics: BTreeSet::new(),
            commands: 0,
            has_administrator: false,
            has_released_directory: false,
            has_deleted_or_restored: false,
            reported: Vec::new(),
        }
    }

    /// An error means that the servers do not do what the history needs.
    fn perform(&mut self, step: &Step) -> Fallible<Status> {
        match *step {
            Step::Start { broker, released } => {
                self.has_released_directory |= released;
                self.servers.start(broker, released)?;
                if self.servers.setup.access_control && !self.has_administrator {
                    self.run("user create root --administrator yes --no-password")?;
                    self.has_administrator = true;
                }
            }
            Step::Stop { broker, kill } => self.servers.stop(broker, kill)?,
            Step::Decommission(broker) => {
                self.servers.stop(broker, false)?;
                self.servers.stopped.remove(&broker);
            }
            Step::Restore(broker) => self.servers.restore(broker)?,
            Step::Salvage { broker, lost_shard } => self.salvage(step, broker, lost_shard)?,
            Step::RestartNameServers => {
                self.servers.setup.released_name_server = false;
                self.servers.start_name_server(self.servers.setup.controller)?;
                self.servers.await_registrations()?;
            }
            Step::Wait { ms } => std::thread::sleep(Duration::from_millis(ms)),
            Step::Send(_) | Step::Consume { .. } => {
                return Ok(status_of(self.run_application(step)));
            }
            Step::ContinueAlone(_) if !self.servers.setup.controller => return Ok(Status::Skipped),
            Step::Failover(broker) | Step::ContinueAlone(broker) | Step::RepairSlave(broker) => {
                return self.change_replica_set(step, broker);
            }
            _ => return Ok(status_of(self.run_commands(step))),
        }
        Ok(Status::Done)
    }

    fn run(&self, line: &str) -> Fallible<String> {
        RunningCommand::start(&self.servers, line, false).finish()
    }

    fn salvage(&mut self, step: &Step, broker: Broker, lost_shard: u16) -> Fallible {
        let folder =
            self.servers.path(&format!("{broker}/shard-{lost_shard:04}")).canonicalize()?;
        for entry in std::fs::read_dir(&folder)? {
            let path = entry?.path();
            if path.extension() == Some("log".as_ref()) {
                self.reported.extend(numbers_in(&std::fs::read(path)?).map(|it| (it, None)));
            }
        }
        std::fs::remove_dir_all(folder)?;
        self.run_commands(step).map(drop)
    }

    fn run_application(&mut self, step: &Step) -> Fallible<Status> {
        let limit = if self.servers.stopped.is_empty() { LIMIT_HEALTHY } else { LIMIT_DEGRADED };
        let mut application = Application { limit, messages: Vec::new() };
        if let Step::Send(batch) = step {
            self.topics.insert(batch.topic);
            self.numbers
                .extend(batch.numbers.clone().map(|it| (MessageId::of(&it.to_string()), it)));
        }
        let result = self.servers.with_client(async |client| match *step {
            Step::Send(ref batch) => application.send(client, batch).await,
            Step::Consume { group: Group::Pop, topic, max, reject } => {
                application.pop(client, topic, max as usize, reject).await
            }
            Step::Consume { group, topic, max, .. } => {
                application.pull(client, group, topic, max as usize).await
            }
            _ => unreachable!("{step:?} is no application"),
        });
        self.reported = application.messages;
        result.map(|()| Status::Done)
    }

    /// Runs the commands of a step in parallel.
    fn run_commands(&mut self, step: &Step) -> Fallible<Status> {
        self.commands += 1;
        self.prepare_files(step)?;
        let mut lines = step.commands(&self.servers.setup);
        for line in &mut lines {
            if let Some((command, variable)) = line.split_once('$') {
                // An operator who finds nothing to name gives no command.
                let Ok(Some(value)) = self.look_up(step, variable) else {
                    return Ok(Status::Skipped);
                };
                *line = format!("{command}{value}");
            }
        }
        let is_new = matches!(
            step,
            Step::Grow(_) | Step::Finalize | Step::EmptyTrash(_) | Step::DeleteOffsets { .. }
        );
        let released = self.servers.setup.released_client && self.commands % 2 == 1 && !is_new;
        if matches!(step, Step::Backup(_)) {
            for line in lines.drain(..) {
                RunningCommand::start(&self.servers, &line, false).finish()?;
            }
        }
        let running: Vec<_> =
            lines.iter().map(|it| RunningCommand::start(&self.servers, it, released)).collect();
        let results: Vec<_> = running.into_iter().map(RunningCommand::finish).collect();
        results.into_iter().try_for_each(|result| result.map(drop))?;
        Ok(Status::Done)
    }

    fn prepare_files(&self, step: &Step) -> Fallible {
        match step {
            Step::Backup(broker) => {
                let earlier = self.servers.path(&format!("{broker}-backup"));
                if earlier.exists() {
                    std::fs::remove_dir_all(earlier)?;
                }
            }
            Step::Create { fields, .. } | Step::Alter { fields, .. } => match fields[..] {
                [(Field::Module, version)] => {
                    self.servers.write(&format!("{version}.wasm"), &module(false, version as usize))
                }
                [(Field::AccessKey(number), _)] => {
                    let name = format!("access-key-{number}");
                    self.servers
                        .write(&name, format!("{name}\nthe-secret-of-this-key\n").as_bytes());
                }
                _ => {}
            },
            _ => {}
        }
        Ok(())
    }

    /// The value of the variable that ends a command.
    fn look_up(&mut self, step: &Step, variable: &str) -> Fallible<Option<String>> {
        let messages = match *step {
            Step::MoveShard(_) => {
                let disk = self.servers.path(&format!("disk-{}", self.commands));
                std::fs::create_dir(&disk)?;
                return Ok(Some(disk.display().to_string()));
            }
            // A move out of the replica set loses a replica, and an older format lacks what a move checks.
            Step::Rebalance { .. } | Step::Retire { .. } => {
                let forces =
                    self.servers.setup.replica_set.is_some() || self.has_released_directory;
                return Ok(Some(if forces { "--force" } else { "" }.to_owned()));
            }
            Step::Alter { .. } => {
                let list: Value =
                    serde_json::from_str(&self.run(&format!("acl ls {} -o json", Object::User))?)?;
                let name = variable.replace("RULE_", "denied-");
                let rule =
                    list["rules"].as_array().unwrap().iter().find(|rule| rule["name"] == name);
                return Ok(rule.map(|rule| rule["rule"].to_string()));
            }
            Step::Commit if !self.topics.contains(&Topic::Transaction) => Vec::new(),
            _ => self.servers.with_client(async |client| match *step {
                Step::Resend(topic) => first_message(client, topic).await,
                Step::Discard(topic) => {
                    Ok(self.pending(client, topic).await?.into_iter().step_by(2).collect())
                }
                _ => self.pending(client, Topic::Transaction).await,
            })?,
        };
        self.reported = messages.iter().map(|(number, _)| (*number, None)).collect();
        Ok(messages.into_iter().map(|(_, id)| id).reduce(|ids, id| ids + " " + &id))
    }

    fn change_replica_set(&mut self, step: &Step, broker: Broker) -> Fallible<Status> {
        let roles = self.servers.with_client(async |client| {
            let name = broker.to_string();
            let master = masters(client).await?.into_iter().find(|it| it.broker == name);
            let shards = client.admin().shards(&name).await?;
            Ok(master.zip(shards[0].slaves.first().map(|slave| slave.number)))
        });
        let Ok(Some((master, id))) = roles else { return Ok(Status::Skipped) };
        let stops_controller = matches!(step, Step::ContinueAlone(_));
        let stops_slave = !matches!(step, Step::Failover(_));
        if stops_controller {
            self.servers.start_name_server(false)?;
        }
        if stops_slave {
            self.servers.stop_replica((broker, id), stops_controller)?;
        }
        let source = format!("{} --from {}", directory((broker, id)), master.address);
        let result = step.commands(&self.servers.setup).iter().try_for_each(|line| {
            let line =
                line.replace("$SLAVE_FROM_MASTER", &source).replace("$SLAVE", &id.to_string());
            // The master refuses until its lease has expired.
            let deadline = Instant::now() + LIMIT_HEALTHY;
            loop {
                match self.run(&line) {
                    Err(_) if stops_controller && Instant::now() < deadline => {
                        std::thread::sleep(Duration::from_secs(2));
                    }
                    result => return result.map(drop),
                }
            }
        });
        if result.is_err() && !stops_slave && !self.servers.setup.controller {
            // A slave that was behind refuses. The demoted master has every message.
            let _ = self.run(&format!("cluster promote {broker} --number {} --force", 1 - id));
        }
        if stops_controller {
            self.servers.start_name_server(true)?;
        }
        if stops_slave {
            self.servers.start_replica((broker, id))?;
        }
        self.servers.await_registrations().map_err(|error| format!("{error}, after {result:?}"))?;
        Ok(status_of(result.map(|()| Status::Done)))
    }

    /// The pending messages of a topic, each with the ID by which commands name it.
    async fn pending(
        &self,
        client: &Client,
        topic: Topic,
    ) -> Fallible<Vec<(MessageNumber, String)>> {
        Ok(match topic {
            Topic::Delay => {
                let pending = client.admin().pending_messages(None, LISTED_MAX).await?.messages;
                let handles = pending.into_iter().map(|message| message.handle);
                // Those of deleted topics are listed without a name until they are due.
                let handles = handles.filter(|it| *it.queue().topic == topic.to_string());
                handles.map(|it| (self.numbers[&it.message_id()], it.to_string())).collect()
            }
            Topic::Transaction => {
                let open = client.admin().open_transactions(LISTED_MAX).await?;
                open.iter().map(|it| (self.numbers[&it.message_id], it.id.to_string())).collect()
            }
            _ => Vec::new(),
        })
    }

    /// What an operator can export. An export that fails recovers nothing.
    fn trash(&self) -> BTreeSet<MessageNumber> {
        let mut numbers = BTreeSet::new();
        for broker in self.servers.online().into_iter().filter(|_| self.has_deleted_or_restored) {
            for topic in &self.topics {
                let kinds: &[&str] = match topic {
                    Topic::Delay => &["normal", "delayed"],
                    Topic::Transaction => &["normal", "half"],
                    _ => &["normal"],
                };
                for kind in kinds {
                    let lines =
                        self.run(&format!("log trash {broker} --export {topic} --kind {kind}"));
                    for line in lines.unwrap_or_default().lines() {
                        let message: Value = serde_json::from_str(line).unwrap();
                        numbers.insert(number_of(message["body"].as_str().unwrap().as_bytes()));
                    }
                }
            }
        }
        numbers
    }
}

async fn first_message(client: &Client, topic: Topic) -> Fallible<Vec<(MessageNumber, String)>> {
    let queues = client.admin().topic_stats(&topic.to_string()).await?;
    let Some(stats) = queues.iter().find(|it| it.min_offset < it.max_offset) else {
        return Ok(Vec::new());
    };
    let records = client.admin().pull(&stats.queue, stats.min_offset, 1).await?.records;
    Ok(records.iter().map(|it| (number_of(it.body()), it.stored_id().to_string())).collect())
}
