//! Administration of users, their passwords and access keys.

use super::Admin;
use super::fan_out::{FanOutRequest, new_change_id, time_of_change};
use super::settings::{POLL_INTERVAL, SYNC_TIME_PER_BROKER};
use crate::access::{AccessKey, Rule, Signer, User, UserSpec};
use crate::connection::{RequestHeader, TableBuilder};
use crate::error::{Error, ErrorKind, Result};
use futures_util::future::join_all;
use futures_util::stream::{FuturesUnordered, StreamExt};
use ringmq_access::handshake::Credentials;
use ringmq_access::scram::ScramKeys;
use ringmq_access::signing::SecretSealer;
use ringmq_access::user::write_rule;
use ringmq_schema::access as wire;
use ringmq_schema::admin;
use ringmq_schema::field_ids::user as field;
use ringmq_schema::flatbuffers::WIPOffset;
use ringmq_schema::opcode::Opcode;
use std::time::{Duration, SystemTime};

/// After this delay, the query for users also goes to the next broker: revoking access must not
/// wait for a frozen one.
const HEDGE_DELAY: Duration = Duration::from_millis(500);

/// What a request does with a [`UserSpec`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum UserChangeKind {
    Create,
    Replace,
    Update,
}

/// One page of a broker's changed users and deleted topics.
#[derive(Debug)]
pub struct ChangedUsers {
    /// For each changed user: its name, the id of the change, and the user unless it was deleted.
    pub users: Vec<(String, u64, Option<ringmq_access::User>)>,
    /// Deleted topics, each with the time of its deletion.
    pub deleted_topics: Vec<(String, SystemTime)>,
    /// The next page is after this version.
    pub version: u64,
    /// Whether another page is available.
    pub has_more: bool,
}

impl UserSpec {
    /// Checks the name and the ACL rules as a broker would, without a request.
    pub fn check(&self) -> Result<()> {
        self.to_stored(None).check().map_err(|error| Error::invalid("define user", error))
    }

    fn to_stored(&self, keys: Option<ScramKeys>) -> ringmq_access::User {
        ringmq_access::User {
            name: self.name.clone(),
            keys: keys.unwrap_or_else(|| ScramKeys::decoy_for_unknown_user(&[], "")),
            is_administrator: self.is_administrator,
            rules: self.rules.iter().map(|rule| rule.inner().clone()).collect(),
            quotas: self.quotas,
            limits: self.limits,
            // Brokers keep the user's existing access keys.
            access_keys: Vec::new(),
            creation_stamp: 0,
        }
    }
}

impl Admin {
    /// Returns the users whose names start with `prefix`, sorted. Only for administrators.
    pub async fn users(&self, prefix: &str) -> Result<Vec<User>> {
        Ok(self.list_users(prefix, false).await?.into_iter().map(User::from_stored).collect())
    }

    /// Returns the users that one master has, sorted. Only for administrators.
    pub async fn users_of(&self, broker: &str) -> Result<Vec<User>> {
        Ok(self.users_on(broker, "", false).await?.into_iter().map(User::from_stored).collect())
    }

    /// Returns the user of this client, with its ACL rules and quotas. Every user may call this.
    pub async fn own_user(&self) -> Result<User> {
        let operation = "describe own user";
        let found = self.list_users("", true).await?.pop().map(User::from_stored);
        found.ok_or_else(|| Error::protocol(operation, "the response has no user"))
    }

    /// Changes the password of this client's user. Every user may, unless an ACL rule denies it `alter`
    /// on the cluster.
    ///
    /// Connections with the old password are closed within two seconds. This client continues with
    /// the new one.
    pub async fn change_password(&self, password: &str) -> Result<()> {
        let operation = "change password";
        let user = self.own_user().await;
        let user = user.map_err(|error| error.during(operation))?;
        let keys = ScramKeys::new(password);
        self.rpc().pool.add_upcoming_password(&user.name, password);
        self.change_access(operation, &user.name, |fbb| {
            let own_keys = Some(keys.write(fbb));
            wire::ChangeAccess::create(
                fbb,
                &wire::ChangeAccessArgs { own_keys, ..Default::default() },
            )
        })
        .await
    }

    async fn list_users(
        &self,
        prefix: &str,
        only_own_user: bool,
    ) -> Result<Vec<ringmq_access::User>> {
        let operation = "list users";
        let mut masters = self.masters(operation).await?.into_iter();
        let mut pending = FuturesUnordered::new();
        let query =
            |broker: String| async move { self.users_on(&broker, prefix, only_own_user).await };
        // All brokers have the same users. One that was offline syncs with the others before it
        // registers.
        loop {
            pending.extend(masters.next().map(|master| query(master.broker)));
            match tokio::time::timeout(HEDGE_DELAY, pending.next()).await {
                Ok(Some(Err(error)))
                    if error.is_retryable() && masters.len() + pending.len() > 0 => {}
                Ok(users) => return users.unwrap_or_else(|| Err(Error::closed(operation))),
                Err(_) => {}
            }
        }
    }

    async fn users_on(
        &self,
        broker: &str,
        prefix: &str,
        own: bool,
    ) -> Result<Vec<ringmq_access::User>> {
        let operation = "list users";
        let request = RequestHeader::new(Opcode::ListUsers, operation);
        let response = self.call_broker(broker, request, |fbb| {
            let prefix = Some(fbb.create_string(prefix));
            wire::ListUsers::create(fbb, &wire::ListUsersArgs { prefix, own })
        });
        let response = response.await.map_err(|error| error.on(broker))?;
        let mut users = Vec::new();
        for user in
            response.read::<wire::ListUsersAnswer<'_>>(operation)?.users().into_iter().flatten()
        {
            // Responses contain no password keys, and none are needed here.
            let user =
                ringmq_access::User::read(&user, Some(&ScramKeys::decoy_for_unknown_user(&[], "")));
            users.push(user.map_err(|error| Error::protocol(operation, error))?);
        }
        Ok(users)
    }

    /// Whether this is the password of a user. A broker verifies it, with and without access
    /// control.
    ///
    /// For servers whose own clients send passwords, such as gateways. Other applications connect
    /// with [`ClientBuilder::credentials`](crate::ClientBuilder::credentials).
    pub async fn has_password(&self, user: &str, password: &str) -> Result<bool> {
        let operation = "check a password";
        // The password of servers is the cluster key, which nobody else may try.
        if ringmq_access::user::check_name(user).is_err() {
            return Ok(false);
        }
        let credentials = Credentials::new(user, password);
        let mut last_error = None;
        for broker in self.masters(operation).await? {
            let pool = self.client.inner.pool();
            match pool.verify_credentials(&broker.broker.into(), &credentials).await {
                Err(error) if error.is_retryable() => last_error = Some(error.during(operation)),
                checked => return checked.map_err(|error| error.during(operation)),
            }
        }
        Err(last_error.unwrap_or_else(|| Error::closed(operation)))
    }

    /// Whether some broker or name server serves only users that it knows: `access = "on"`.
    pub async fn has_access_control(&self) -> Result<bool> {
        let is_denied = |error: &Error| error.kind() == ErrorKind::Denied;
        let brokers = match self.brokers().await {
            Err(error) if is_denied(&error) => return Ok(true),
            brokers => brokers?,
        };
        let masters = brokers.into_iter().filter(|broker| broker.broker_id == 0);
        let rpc = self.rpc();
        let pending = masters.map(async |broker| {
            // A broker that does not respond is ignored: the others decide.
            match rpc.control_connection(&broker.broker.into()).await {
                Ok(connection) => connection.requires_auth(),
                Err(error) => is_denied(&error),
            }
        });
        Ok(join_all(pending).await.contains(&true))
    }

    /// Creates a user. Brokers that are offline get it when they return.
    ///
    /// The first user of a cluster must be an administrator. With access control on, it can only be
    /// created on the host of a broker.
    pub async fn create_user(&self, spec: UserSpec) -> Result<()> {
        let operation = "create user";
        if spec.password.is_none() {
            let text = "a new user needs a password";
            return Err(Error::new(ErrorKind::Invalid, operation, text).on(spec.name));
        }
        self.change_user(operation, &spec, UserChangeKind::Create).await
    }

    /// Replaces all settings of a user, except its password if none is given.
    pub async fn alter_user(&self, spec: UserSpec) -> Result<()> {
        self.change_user("alter user", &spec, UserChangeKind::Replace).await
    }

    /// Changes what `spec` names, and keeps everything else: it [adds](UserSpec::rule) and
    /// [removes](UserSpec::without_rule) single ACL rules. Concurrent changes of different settings or
    /// rules all apply.
    pub async fn update_user(&self, spec: UserSpec) -> Result<()> {
        self.change_user("alter user", &spec, UserChangeKind::Update).await
    }

    /// Deletes a user. Its connections end within a second.
    pub async fn delete_user(&self, name: &str) -> Result<()> {
        let operation = "delete user";
        let change = new_change_id();
        self.change_access(operation, name, |fbb| {
            let deleted = Some(fbb.create_string(name));
            let args = wire::ChangeAccessArgs { deleted, change, ..Default::default() };
            wire::ChangeAccess::create(fbb, &args)
        })
        .await
    }

    /// Gives a user an access key, with which its clients of RocketMQ sign their requests.
    ///
    /// The secret goes to a broker once, which encrypts it.
    pub async fn create_access_key(&self, user: &str, key: &AccessKey) -> Result<()> {
        let operation = "create access key";
        let brokers = self.masters(operation).await?;
        let Some(broker) = brokers.first() else {
            let text = "the name servers know no broker";
            return Err(Error::new(ErrorKind::Unreachable, operation, text).on(user));
        };
        let request = RequestHeader::new(Opcode::SealSecret, operation);
        let response = self.call_broker(&broker.broker, request, |fbb| {
            let args = wire::SealSecretArgs {
                user: Some(fbb.create_string(user)),
                access_key: Some(fbb.create_string(key.name())),
                secret: Some(fbb.create_string(key.secret())),
            };
            wire::SealSecret::create(fbb, &args)
        });
        let response = response.await.map_err(|error| error.on(user))?;
        let sealed = response.read::<wire::SealSecretAnswer<'_>>(operation)?.secret().bytes();
        let change = new_change_id();
        self.change_access(operation, user, |fbb| {
            let name = fbb.create_string(key.name());
            let secret = fbb.create_vector(sealed);
            let key = wire::AccessKeyArgs { name: Some(name), secret: Some(secret) };
            let access_key = Some(wire::AccessKey::create(fbb, &key));
            let keyed = Some(fbb.create_string(user));
            let args = wire::ChangeAccessArgs { keyed, access_key, change, ..Default::default() };
            wire::ChangeAccess::create(fbb, &args)
        })
        .await
    }

    /// Deletes a user's access key. Gateways reject it within two seconds.
    pub async fn delete_access_key(&self, user: &str, access_key: &str) -> Result<()> {
        let operation = "delete access key";
        let change = new_change_id();
        self.change_access(operation, user, |fbb| {
            let keyed = Some(fbb.create_string(user));
            let dropped_key = Some(fbb.create_string(access_key));
            let args = wire::ChangeAccessArgs { keyed, dropped_key, change, ..Default::default() };
            wire::ChangeAccess::create(fbb, &args)
        })
        .await
    }

    /// Returns the user with this access key, to check its signatures. Only for servers of the cluster:
    /// see [`Client::acting_for`](crate::Client::acting_for).
    pub async fn signer(&self, access_key: &str) -> Result<Option<Signer>> {
        let operation = "find access key";
        let brokers = self.masters(operation).await?;
        let mut last_error = None;
        // All brokers have the same users.
        for broker in brokers {
            let request = RequestHeader::new(Opcode::FindAccessKey, operation);
            let response = self.call_broker(&broker.broker, request, |fbb| {
                let access_key = Some(fbb.create_string(access_key));
                wire::FindAccessKey::create(fbb, &wire::FindAccessKeyArgs { access_key })
            });
            let response = match response.await {
                Ok(response) => response,
                Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
                Err(error) => {
                    last_error = Some(error.on(broker.broker));
                    continue;
                }
            };
            let table = response.read::<wire::FindAccessKeyAnswer<'_>>(operation)?;
            let user = ringmq_access::User::read(&table.user(), None);
            let user = user.map_err(|error| Error::protocol(operation, error))?;
            let pool = self.rpc().pool;
            let sealer = pool.cluster_key().map(SecretSealer::new);
            let key = user.access_keys.iter().find(|key| key.name == access_key);
            let (Some(sealer), Some(key)) = (sealer, key) else { return Ok(None) };
            let opened = sealer.open(&user.name, key);
            let key = opened
                .map_err(|error| Error::new(ErrorKind::Denied, operation, error.to_string()))?;
            return Ok(Some(Signer::new(User::from_stored(user), key)));
        }
        let text = "the name servers know no broker";
        Err(last_error.unwrap_or_else(|| Error::new(ErrorKind::Unreachable, operation, text)))
    }

    /// The users that have changed on a broker after a version of its definitions. Only for servers.
    pub(crate) async fn changed_users(
        &self,
        broker: &str,
        after_version: u64,
    ) -> Result<ChangedUsers> {
        let operation = "follow users";
        let request = RequestHeader::new(Opcode::QueryDefinitions, operation);
        let response = self.call_broker(broker, request, |fbb| {
            admin::QueryDefinitions::create(
                fbb,
                &admin::QueryDefinitionsArgs { after: after_version },
            )
        });
        let response = response.await.map_err(|error| error.on(broker))?;
        let page = response.read::<admin::Definitions<'_>>(operation)?;
        let mut users = Vec::new();
        let mut deleted_topics = Vec::new();
        for definition in page.definitions().into_iter().flatten() {
            if let Some(name) = definition.deleted_user() {
                users.push((name.to_owned(), definition.changed(), None));
            } else if let Some(bytes) = definition.user() {
                let user = ringmq_access::User::from_bytes(bytes.bytes());
                let user = user.map_err(|error| Error::protocol(operation, error))?;
                users.push((user.name.clone(), definition.changed(), Some(user)));
            } else if let Some(name) = definition.deleted_topic() {
                deleted_topics.push((name.to_owned(), time_of_change(definition.changed())));
            }
        }
        Ok(ChangedUsers { users, deleted_topics, version: page.version(), has_more: page.more() })
    }

    async fn change_user(
        &self,
        operation: &'static str,
        spec: &UserSpec,
        request: UserChangeKind,
    ) -> Result<()> {
        let keys = spec.password.as_deref().map(ScramKeys::new);
        let inner = |rules: &[Rule]| Vec::from_iter(rules.iter().map(|rule| rule.inner().clone()));
        let user = spec.to_stored(keys.clone());
        user.check().map_err(|error| Error::invalid(operation, error).on(&*spec.name))?;
        let (named, removed, added) = match request {
            UserChangeKind::Update => {
                (spec.explicit_fields, inner(&spec.removed_rules), inner(&spec.rules))
            }
            UserChangeKind::Create | UserChangeKind::Replace => {
                (field::ALL, Vec::new(), Vec::new())
            }
        };
        if let Some(password) = &spec.password {
            // Brokers close connections that use the old password, perhaps before they respond.
            self.rpc().pool.add_upcoming_password(&spec.name, password);
        }
        let change = new_change_id();
        self.change_access(operation, &spec.name, |fbb| {
            let [removed_rules, added_rules] = [&removed, &added].map(|rules| {
                let tables: Vec<_> = rules.iter().map(|rule| write_rule(fbb, rule, 0)).collect();
                Some(fbb.create_vector(&tables))
            });
            let args = wire::ChangeAccessArgs {
                user: Some(user.write(fbb, keys.is_some())),
                creates: request == UserChangeKind::Create,
                change,
                named: Some(named.0),
                removed_rules,
                added_rules,
                ..Default::default()
            };
            wire::ChangeAccess::create(fbb, &args)
        })
        .await
    }

    async fn change_access(
        &self,
        operation: &'static str,
        name: &str,
        build: impl Fn(&mut TableBuilder) -> WIPOffset<wire::ChangeAccess<'static>> + Sync,
    ) -> Result<()> {
        let brokers = self.masters(operation).await?;
        let names: Vec<&str> = brokers.iter().map(|broker| &*broker.broker).collect();
        // The client may be authenticated by its certificate, or access control may be off.
        let is_known = self.rpc().pool.has_credentials()
            || self.users("").await.is_ok_and(|users| !users.is_empty());
        // The first user goes to one broker only: once it has propagated, the others require
        // authentication.
        let (targets, others) = names.split_at(if is_known { names.len() } else { 1 });
        let change = FanOutRequest::new(Opcode::ChangeAccess, operation, name);
        self.fan_out(change, targets, build).await?;
        // Until they have the user, the others would reject the next command. The user exists
        // whether or not this ends in time.
        let propagation = join_all(others.iter().map(|broker| self.await_first_user(broker)));
        let _ = tokio::time::timeout(SYNC_TIME_PER_BROKER * names.len() as u32, propagation).await;
        Ok(())
    }

    /// Polls until the broker has a user. With access control, this ends with an error: such a
    /// broker rejects unauthenticated clients.
    async fn await_first_user(&self, broker: &str) -> Result<()> {
        let operation = "list users";
        loop {
            let response =
                self.call_broker(broker, RequestHeader::new(Opcode::ListUsers, operation), |fbb| {
                    wire::ListUsers::create(fbb, &wire::ListUsersArgs::default())
                });
            let response = response.await?;
            let users = response.read::<wire::ListUsersAnswer<'_>>(operation)?.users();
            if users.is_some_and(|users| !users.is_empty()) {
                return Ok(());
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}
