//! Users.

use super::Admin;
use super::settings::{EXCHANGE_PER_BROKER, POLL};
use super::together::{Change, new_change, time_of_change};
use crate::access::{AccessKey, Rule, Signer, User, UserSpec};
use crate::connection::{Request, Tables};
use crate::error::{Error, ErrorKind, Result};
use futures_util::future::join_all;
use futures_util::stream::{FuturesUnordered, StreamExt};
use ringmq_access::UserEdit;
use ringmq_access::exchange::Credentials;
use ringmq_access::scram::Keys;
use ringmq_access::signing::Sealer;
use ringmq_access::user::write_rule;
use ringmq_schema::access as wire;
use ringmq_schema::admin;
use ringmq_schema::flatbuffers::WIPOffset;
use ringmq_schema::frame::FEATURE_USER_LIMITS;
use ringmq_schema::named::user as field;
use ringmq_schema::opcode::Opcode;
use std::time::{Duration, SystemTime};

/// The next broker is asked for the users too after this time: revoking access must not wait for one
/// that is frozen.
const NEXT_BROKER: Duration = Duration::from_millis(500);

/// What a request does with a [`UserSpec`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum UserRequest {
    Create,
    Replace,
    Update,
}

/// A page of changes.
#[derive(Debug)]
pub struct ChangedUsers {
    /// Names, each with the stamp of its change, and its user unless that was deleted.
    pub users: Vec<(String, u64, Option<ringmq_access::User>)>,
    /// Deleted topics, each with the time of its deletion.
    pub deleted_topics: Vec<(String, SystemTime)>,
    /// The next page is after this version.
    pub version: u64,
    /// The next page is there already.
    pub has_more: bool,
}

impl Admin {
    /// Returns the users whose names start with `prefix`, sorted. Only for administrators.
    pub async fn users(&self, prefix: &str) -> Result<Vec<User>> {
        Ok(self.list_users(prefix, false).await?.into_iter().map(User::read).collect())
    }

    /// Returns the user of this client, with its ACL rules and quotas. Every user may ask.
    pub async fn own_user(&self) -> Result<User> {
        let operation = "describe own user";
        self.check_feature(operation, FEATURE_USER_LIMITS).await?;
        let found = self.list_users("", true).await?.pop().map(User::read);
        found.ok_or_else(|| Error::protocol(operation, "the response has no user"))
    }

    /// Changes the password of this client's user. Every user may, unless an ACL rule denies it `alter`
    /// on the cluster.
    ///
    /// Connections with the old password end within two seconds. This client goes on with the new one.
    pub async fn change_password(&self, password: &str) -> Result<()> {
        let (operation, user) = ("change password", self.own_user().await);
        let user = user.map_err(|error| error.during(operation))?;
        let keys = Keys::new(password);
        self.asker().pool.expect_password(&user.name, password);
        self.change_access(operation, &user.name, |fbb| {
            let own_keys = Some(keys.write(fbb));
            wire::ChangeAccess::create(
                fbb,
                &wire::ChangeAccessArgs { own_keys, ..Default::default() },
            )
        })
        .await
    }

    async fn list_users(&self, prefix: &str, own: bool) -> Result<Vec<ringmq_access::User>> {
        let operation = "list users";
        let (mut masters, mut asking) =
            (self.masters(operation).await?.into_iter(), FuturesUnordered::new());
        let ask = |broker: String| async move {
            let answer = self.ask(&broker, Request::new(Opcode::ListUsers, operation), |fbb| {
                let prefix = Some(fbb.create_string(prefix));
                wire::ListUsers::create(fbb, &wire::ListUsersArgs { prefix, own })
            });
            answer.await.map_err(|error| error.on(broker.as_str()))
        };
        // All brokers have the same users. One that was offline asks the others before it registers.
        let answer = loop {
            asking.extend(masters.next().map(|master| ask(master.broker)));
            match tokio::time::timeout(NEXT_BROKER, asking.next()).await {
                Ok(Some(Err(error)))
                    if error.is_retryable() && masters.len() + asking.len() > 0 => {}
                Ok(answer) => break answer.unwrap_or_else(|| Err(Error::closed(operation)))?,
                Err(_) => {}
            }
        };
        let mut users = Vec::new();
        for user in
            answer.read::<wire::ListUsersAnswer<'_>>(operation)?.users().into_iter().flatten()
        {
            // Answers have no keys, and none are needed here.
            let user = ringmq_access::User::read(&user, Some(&Keys::of_nobody(&[], "")));
            users.push(user.map_err(|error| Error::protocol(operation, error))?);
        }
        Ok(users)
    }

    /// Whether this is the password of a user. A broker says so, with and without access control.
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
        let mut failed = None;
        for broker in self.masters(operation).await? {
            let pool = self.client.inner.pool();
            match pool.has_password(&broker.broker.into(), &credentials).await {
                Err(error) if error.is_retryable() => failed = Some(error.during(operation)),
                checked => return checked.map_err(|error| error.during(operation)),
            }
        }
        Err(failed.unwrap_or_else(|| Error::closed(operation)))
    }

    /// Whether some broker or name server serves only users that it knows: `access = "on"`.
    pub async fn has_access_control(&self) -> Result<bool> {
        let is_refused = |error: &Error| error.kind() == ErrorKind::Denied;
        let brokers = match self.brokers().await {
            Err(error) if is_refused(&error) => return Ok(true),
            brokers => brokers?,
        };
        let masters = brokers.into_iter().filter(|broker| broker.broker_id == 0);
        let asker = self.asker();
        let asking = masters.map(async |broker| {
            // One that does not answer may ask or not: the others count.
            match asker.control(&broker.broker.into()).await {
                Ok(connection) => connection.asks_for_users(),
                Err(error) => is_refused(&error),
            }
        });
        Ok(join_all(asking).await.contains(&true))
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
        self.change_user(operation, &spec, UserRequest::Create).await
    }

    /// Replaces everything that is known of a user, except its password if none is given.
    pub async fn alter_user(&self, spec: UserSpec) -> Result<()> {
        self.change_user("alter user", &spec, UserRequest::Replace).await
    }

    /// Changes what `spec` names, and keeps everything else: it [adds](UserSpec::rule) and
    /// [removes](UserSpec::without_rule) single ACL rules. Concurrent changes of different settings or
    /// rules all apply.
    pub async fn update_user(&self, spec: UserSpec) -> Result<()> {
        self.change_user("alter user", &spec, UserRequest::Update).await
    }

    /// Deletes a user. Its connections end within a second.
    pub async fn delete_user(&self, name: &str) -> Result<()> {
        let (operation, change) = ("delete user", new_change());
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
        let request = Request::new(Opcode::SealSecret, operation);
        let answer = self.ask(&broker.broker, request, |fbb| {
            let args = wire::SealSecretArgs {
                user: Some(fbb.create_string(user)),
                access_key: Some(fbb.create_string(key.name())),
                secret: Some(fbb.create_string(key.secret())),
            };
            wire::SealSecret::create(fbb, &args)
        });
        let answer = answer.await.map_err(|error| error.on(user))?;
        let sealed = answer.read::<wire::SealSecretAnswer<'_>>(operation)?.secret().bytes();
        let change = new_change();
        self.change_access(operation, user, |fbb| {
            let (name, secret) = (fbb.create_string(key.name()), fbb.create_vector(sealed));
            let key = wire::AccessKeyArgs { name: Some(name), secret: Some(secret) };
            let access_key = Some(wire::AccessKey::create(fbb, &key));
            let keyed = Some(fbb.create_string(user));
            let args = wire::ChangeAccessArgs { keyed, access_key, change, ..Default::default() };
            wire::ChangeAccess::create(fbb, &args)
        })
        .await
    }

    /// Takes an access key from a user. Gateways refuse it within two seconds.
    pub async fn delete_access_key(&self, user: &str, access_key: &str) -> Result<()> {
        let (operation, change) = ("delete access key", new_change());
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
        let mut failed = None;
        // All brokers have the same users.
        for broker in brokers {
            let request = Request::new(Opcode::FindAccessKey, operation);
            let answer = self.ask(&broker.broker, request, |fbb| {
                let access_key = Some(fbb.create_string(access_key));
                wire::FindAccessKey::create(fbb, &wire::FindAccessKeyArgs { access_key })
            });
            let answer = match answer.await {
                Ok(answer) => answer,
                Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
                Err(error) => {
                    failed = Some(error.on(broker.broker));
                    continue;
                }
            };
            let table = answer.read::<wire::FindAccessKeyAnswer<'_>>(operation)?;
            let user = ringmq_access::User::read(&table.user(), None);
            let user = user.map_err(|error| Error::protocol(operation, error))?;
            let pool = self.asker().pool;
            let sealer = pool.cluster_key().map(Sealer::new);
            let key = user.access_keys.iter().find(|key| key.name == access_key);
            let (Some(sealer), Some(key)) = (sealer, key) else { return Ok(None) };
            let opened = sealer.open(&user.name, key);
            let key = opened
                .map_err(|error| Error::new(ErrorKind::Denied, operation, error.to_string()))?;
            return Ok(Some(Signer::new(User::read(user), key)));
        }
        let text = "the name servers know no broker";
        Err(failed.unwrap_or_else(|| Error::new(ErrorKind::Unreachable, operation, text)))
    }

    /// The users that have changed on a broker after a version of its definitions. Only for servers.
    pub(crate) async fn changed_users(&self, broker: &str, after: u64) -> Result<ChangedUsers> {
        let operation = "follow users";
        let request = Request::new(Opcode::QueryDefinitions, operation);
        let answer = self.ask(broker, request, |fbb| {
            admin::QueryDefinitions::create(fbb, &admin::QueryDefinitionsArgs { after })
        });
        let answer = answer.await.map_err(|error| error.on(broker))?;
        let page = answer.read::<admin::Definitions<'_>>(operation)?;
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
        request: UserRequest,
    ) -> Result<()> {
        let keys = spec.password.as_deref().map(Keys::new);
        let inner = |rules: &[Rule]| Vec::from_iter(rules.iter().map(|rule| rule.inner().clone()));
        let mut user = ringmq_access::User {
            name: spec.name.clone(),
            keys: keys.clone().unwrap_or_else(|| Keys::of_nobody(&[], "")),
            is_administrator: spec.is_administrator,
            rules: inner(&spec.rules),
            quotas: spec.quotas,
            limits: spec.limits,
            // Brokers keep those that the user has.
            access_keys: Vec::new(),
            created: 0,
        };
        let invalid = |error| Error::invalid(operation, error).on(&*spec.name);
        user.check().map_err(invalid)?;
        let (named, removed, added) = match request {
            UserRequest::Update => (spec.named, inner(&spec.removed_rules), inner(&spec.rules)),
            UserRequest::Create | UserRequest::Replace => (field::ALL, Vec::new(), Vec::new()),
        };
        if request == UserRequest::Update {
            // Brokers before 0.4.0 replace the whole user. Later ones take only what is named.
            let listed = self.list_users(&spec.name, false).await;
            let listed = listed.map_err(|error| error.during(operation))?;
            let Some(present) = listed.iter().find(|user| user.name == spec.name) else {
                let text = "there is no user with this name";
                return Err(Error::new(ErrorKind::NotFound, operation, text).on(&*spec.name));
            };
            user = UserEdit::new(present, &user, named, &removed, &added).map_err(invalid)?.user;
            user.access_keys.clear();
        }
        if user.needs_0_3() {
            self.check_feature(operation, FEATURE_USER_LIMITS)
                .await
                .map_err(|error| error.on(&*spec.name))?;
        }
        if let Some(password) = &spec.password {
            // Brokers end the connections with the old one, perhaps before they answer.
            self.asker().pool.expect_password(&spec.name, password);
        }
        let change = new_change();
        self.change_access(operation, &spec.name, |fbb| {
            let [removed_rules, added_rules] = [&removed, &added].map(|rules| {
                let tables: Vec<_> = rules.iter().map(|rule| write_rule(fbb, rule, 0)).collect();
                Some(fbb.create_vector(&tables))
            });
            let args = wire::ChangeAccessArgs {
                user: Some(user.write(fbb, keys.is_some())),
                creates: request == UserRequest::Create,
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
        build: impl Fn(&mut Tables) -> WIPOffset<wire::ChangeAccess<'static>> + Sync,
    ) -> Result<()> {
        let brokers = self.masters(operation).await?;
        let places: Vec<&str> = brokers.iter().map(|broker| &*broker.broker).collect();
        // A certificate may say who this is, or access control is off.
        let is_known = self.asker().pool.has_user()
            || self.users("").await.is_ok_and(|users| !users.is_empty());
        // The first user goes to one broker. As soon as that has told the others, they ask who this is.
        let (asked, others) = places.split_at(if is_known { places.len() } else { 1 });
        let change = Change { opcode: Opcode::ChangeAccess, operation, name, spreads: true };
        self.ask_all(change, asked, build).await?;
        // Until then they would refuse the next command. The user exists whether or not this ends in time.
        let spreading = join_all(others.iter().map(|broker| self.await_first_user(broker)));
        let _ = tokio::time::timeout(EXCHANGE_PER_BROKER * places.len() as u32, spreading).await;
        Ok(())
    }

    /// With access control, this ends with an error: a broker that has a user lists none to strangers.
    async fn await_first_user(&self, broker: &str) -> Result<()> {
        let operation = "list users";
        loop {
            let response = self.ask(broker, Request::new(Opcode::ListUsers, operation), |fbb| {
                wire::ListUsers::create(fbb, &wire::ListUsersArgs::default())
            });
            let response = response.await?;
            let users = response.read::<wire::ListUsersAnswer<'_>>(operation)?.users();
            if users.is_some_and(|users| !users.is_empty()) {
                return Ok(());
            }
            tokio::time::sleep(POLL).await;
        }
    }
}
