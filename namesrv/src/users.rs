//! The cluster's users as brokers report them, and the authentication and authorization of
//! connections.
//!
//! Invariants:
//! - changes of a user merge as they do on brokers, whichever broker reports them;
//! - no user is authenticated or authorized before a broker has reported all its users;
//! - stored users serve only to correct a broker that has missed a change;
//! - the users of a cluster whose brokers are all forgotten end when another broker takes over;
//! - once a connection's user is deleted or has another password, its requests are rejected.

use crate::route::SessionId;
use ringmq_access::authenticator::{Authenticator, LoginState, is_server_login_attempt};
use ringmq_access::authorization::NoResourceNames;
use ringmq_access::certificates::unknown_user_message;
use ringmq_access::impersonation::{ImpersonatedUsers, unknown_number_message};
use ringmq_access::scram::ScramKeys;
use ringmq_access::{
    AclResource, Action, Caller, PermissionCache, SERVER_USER, User, UserDefinition, authorization,
    user,
};
use ringmq_schema::access::{ShareUsers, UserChange, UserChangeArgs};
use ringmq_schema::admin::{Definition, DefinitionArgs, Definitions, DefinitionsArgs};
use ringmq_schema::entries::FieldEntries;
use ringmq_schema::error::Status;
use ringmq_schema::flatbuffers::{FlatBufferBuilder, WIPOffset};
use ringmq_schema::frame::{self, Frame, FrameHeader};
use ringmq_schema::opcode::Opcode;
use std::collections::{BTreeMap, HashMap, HashSet};
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;

/// Maximum number of users, including deleted ones. Brokers have the same limit.
const USERS_MAX: usize = 10_000;
/// A response with newer users ends after this many bytes.
const NEWER_USERS_BYTES_MAX: usize = 256 << 10;
/// Backoff for a client that connects before the users are known.
const RETRY_AFTER_MS: u32 = 200;

/// Address and authentication state of a connection's peer.
#[derive(Debug)]
pub struct PeerIdentity {
    address: IpAddr,
    login: LoginState,
    authenticated: Option<(Caller, Option<ScramKeys>)>,
    /// Users on whose behalf the peer acts, if it is a server.
    impersonated_users: ImpersonatedUsers,
    /// The user in the peer's certificate, if no broker has reported that user yet.
    unknown_cert_user: Option<String>,
}

impl PeerIdentity {
    /// An unauthenticated peer at this address.
    pub fn new(address: IpAddr) -> PeerIdentity {
        let login = LoginState::default();
        let actors = ImpersonatedUsers::default();
        PeerIdentity {
            address,
            login,
            authenticated: None,
            impersonated_users: actors,
            unknown_cert_user: None,
        }
    }
}

impl PeerIdentity {
    /// Records for whom a server of the cluster acts. The table is that of `ActFor`.
    pub(crate) fn act_for(&mut self, table: &[u8]) -> Result<(), AuthRejection> {
        self.impersonated_users
            .handle_act_for(table)
            .map_err(|error| (Status::BadRequest, error.to_string(), 0))
    }

    /// The user on whose behalf a request is sent, if known.
    fn effective_caller(&self, header: &FrameHeader) -> Option<&Caller> {
        match header.acting_user() {
            0 => self.authenticated.as_ref().map(|(caller, _)| caller),
            number => self.impersonated_users.get(number).map(|caller| &**caller),
        }
    }

    pub(crate) fn is_authenticated(&self) -> bool {
        self.authenticated.is_some()
    }
}

impl Default for PeerIdentity {
    fn default() -> PeerIdentity {
        PeerIdentity::new(IpAddr::V4(Ipv4Addr::UNSPECIFIED))
    }
}

/// An authentication or authorization error: status, message, and retry backoff in ms.
pub(crate) type AuthRejection = (Status, String, u32);

fn users_not_ready() -> AuthRejection {
    let text = "no broker has reported its users yet: all are starting, are offline, or have a \
                different data directory. Until then, only --user '$server' can log in, with the \
                cluster key as its password";
    (Status::NotReady, text.to_owned(), RETRY_AFTER_MS)
}

fn bad_user(error: user::UserError) -> AuthRejection {
    (Status::BadRequest, error.to_string(), 0)
}

fn name_of<'a>(change: &UserChange<'a>) -> Option<&'a str> {
    change.user().map(|user| user.name()).or(change.deleted())
}

fn read_definition(name: &str, change: &UserChange<'_>) -> Result<UserDefinition, user::UserError> {
    user::check_name(name)?;
    let user = change.user().map(|user| User::read(&user, None)).transpose()?.map(Arc::new);
    let entries = FieldEntries::read(change.entries()).ok_or(user::UserError::Malformed)?;
    UserDefinition::from_peer(name, user, change.changed(), entries)
        .ok_or(user::UserError::Malformed)
}

/// The name server's copy of the cluster's users. Authenticates and authorizes connections.
pub(crate) struct UserRegistry {
    /// Whether access control is on.
    is_access_control_on: bool,
    authenticator: Authenticator,
    /// By name, deleted users included.
    definitions: BTreeMap<String, UserDefinition>,
    /// How often `definitions` has changed since the start.
    change_count: u64,
    /// A broker has reported all of its users.
    has_all_users: bool,
    /// The open connections on which users were reported. Their brokers report only changes.
    reporters: HashSet<SessionId>,
    /// The brokers that have reported the users are forgotten.
    is_orphaned: bool,
    /// Who authenticated on which connection.
    user_by_session: HashMap<SessionId, Arc<str>>,
}

impl UserRegistry {
    pub(crate) fn new(is_on: bool, guard: Authenticator) -> UserRegistry {
        let definitions = BTreeMap::new();
        let sessions = HashMap::new();
        UserRegistry {
            is_access_control_on: is_on,
            authenticator: guard,
            definitions,
            change_count: 0,
            has_all_users: false,
            reporters: HashSet::new(),
            is_orphaned: false,
            user_by_session: sessions,
        }
    }

    fn user(&self, name: &str) -> Option<&Arc<User>> {
        self.definitions.get(name)?.user.as_ref()
    }

    fn is_empty(&self) -> bool {
        !self.has_all_users || self.definitions.values().all(|known| known.user.is_none())
    }

    pub(crate) fn change_count(&self) -> u64 {
        self.change_count
    }

    /// Returns each user as a `UserChange` table. Without access control anybody could have reported
    /// them, so there are none.
    pub(crate) fn to_stored_tables(&self) -> Vec<Vec<u8>> {
        let fbb = &mut FlatBufferBuilder::new();
        let trusted = self.definitions.iter().filter(|_| self.is_access_control_on);
        let tables = trusted.map(|(name, definition)| {
            let UserDefinition { change_stamp, user, .. } = definition;
            fbb.reset();
            let args = UserChangeArgs {
                user: user.as_ref().map(|user| user.write(fbb, true)),
                deleted: user.is_none().then(|| fbb.create_string(name)),
                changed: *change_stamp,
                entries: definition.stored_entries().write(fbb),
            };
            let table = UserChange::create(fbb, &args);
            fbb.finish_minimal(table);
            fbb.finished_data().to_vec()
        });
        tables.collect()
    }

    /// Takes over the result of [`UserRegistry::to_stored_tables`].
    pub(crate) fn restore(&mut self, tables: &[Vec<u8>]) -> anyhow::Result<()> {
        for table in tables {
            let change = frame::read_large_table::<UserChange<'_>>(table)?;
            let name = name_of(&change).ok_or(user::UserError::Malformed)?;
            self.definitions.insert(name.to_owned(), read_definition(name, &change)?);
        }
        Ok(())
    }

    /// Records that no master is remembered. The users stay valid until another broker takes over,
    /// so that the command that has forgotten the last one can finish.
    pub(crate) fn mark_orphaned(&mut self) {
        self.is_orphaned = self.reporters.is_empty();
    }

    /// Drops the users of forgotten brokers, which no command could delete. Returns their sessions.
    pub(crate) fn drop_orphaned(&mut self) -> Vec<SessionId> {
        if !std::mem::take(&mut self.is_orphaned) || self.definitions.is_empty() {
            return Vec::new();
        }
        let dropped = std::mem::take(&mut self.definitions);
        self.has_all_users = false;
        self.change_count += 1;
        let sessions = self.user_by_session.iter();
        sessions.filter(|(_, user)| dropped.contains_key(&***user)).map(|(it, _)| *it).collect()
    }

    /// Makes space for one more user, by dropping the oldest deletion if there are too many.
    fn make_space(&mut self) -> Result<(), AuthRejection> {
        if self.definitions.len() < USERS_MAX {
            return Ok(());
        }
        let deleted = self.definitions.iter().filter(|(_, known)| known.user.is_none());
        let Some((oldest, _)) = deleted.min_by_key(|(_, known)| known.change_stamp) else {
            return Err((
                Status::TooMany,
                format!("there are {USERS_MAX} users, the most allowed"),
                0,
            ));
        };
        self.definitions.remove(&oldest.clone());
        Ok(())
    }

    /// Merges the users that a broker reports. Returns the sessions of users that were deleted or
    /// have another password.
    pub(crate) fn merge_and_list_revoked(
        &mut self,
        reporter: SessionId,
        request: &ShareUsers<'_>,
    ) -> Result<Vec<SessionId>, AuthRejection> {
        let mut revoked = self.drop_orphaned();
        self.reporters.insert(reporter);
        for change in request.users().into_iter().flatten() {
            let Some(name) = name_of(&change) else { continue };
            let theirs = read_definition(name, &change).map_err(bad_user)?;
            let known = self.definitions.get(name);
            let merged = known.map_or(Some(theirs.clone()), |known| known.merged(name, &theirs));
            let merged = merged.ok_or_else(|| bad_user(user::UserError::Malformed))?;
            if known == Some(&merged) {
                continue;
            }
            if known.is_none() {
                self.make_space()?;
            }
            let keys = |user: Option<&Arc<User>>| user.map(|user| user.keys.clone());
            if keys(self.user(name)) != keys(merged.user.as_ref()) {
                let of_user = self.user_by_session.iter().filter(|(_, user)| ***user == *name);
                revoked.extend(of_user.map(|(session, _)| *session));
            }
            self.definitions.insert(name.to_owned(), merged);
            self.change_count += 1;
        }
        self.has_all_users |= request.complete();
        Ok(revoked)
    }

    /// Writes the changes that a broker has missed, for the users that it reported.
    pub(crate) fn encode_newer_users(
        &self,
        fbb: &mut FlatBufferBuilder<'static>,
        request: &ShareUsers<'_>,
    ) -> WIPOffset<Definitions<'static>> {
        let mut newer = Vec::new();
        let mut more = false;
        // Without access control, anybody could have reported these users, and could read their
        // keys.
        for change in request.users().filter(|_| self.is_access_control_on).into_iter().flatten() {
            let known = name_of(&change).and_then(|name| self.definitions.get_key_value(name));
            let Some((name, known)) = known else { continue };
            let Ok(theirs) = read_definition(name, &change) else { continue };
            if theirs.merged(name, known).is_none_or(|merged| merged == theirs) {
                continue;
            }
            let UserDefinition { change_stamp: changed, user, .. } = known;
            more = fbb.unfinished_data().len() >= NEWER_USERS_BYTES_MAX;
            if more {
                break;
            }
            let args = DefinitionArgs {
                deleted_user: user.is_none().then(|| fbb.create_string(name)),
                user: user.as_ref().map(|user| fbb.create_vector(&user.to_bytes())),
                changed: *changed,
                entries: known.stored_entries().write(fbb),
                ..DefinitionArgs::default()
            };
            newer.push(Definition::create(fbb, &args));
        }
        let definitions = Some(fbb.create_vector(&newer));
        Definitions::create(
            fbb,
            &DefinitionsArgs { definitions, more, ..DefinitionsArgs::default() },
        )
    }

    /// Handles one message of the authentication exchange. Returns the response.
    pub(crate) fn authenticate(
        &mut self,
        session: SessionId,
        identity: &mut PeerIdentity,
        table: &[u8],
        now_ms: u64,
    ) -> Result<String, AuthRejection> {
        if identity.authenticated.is_some() {
            let text = "this connection has a user already: open another one";
            return Err((Status::BadRequest, text.to_owned(), 0));
        }
        if !identity.login.awaits_proof() && !is_server_login_attempt(table) && !self.has_all_users
        {
            return Err(users_not_ready());
        }
        let UserRegistry { authenticator: guard, definitions, .. } = self;
        let keys_of = |name: &str| Some(definitions.get(name)?.user.as_ref()?.keys.clone());
        let step = guard.handle_authenticate(
            &mut identity.login,
            table,
            identity.address,
            now_ms,
            keys_of,
        );
        let (message, user) = step.map_err(|error| {
            let (status, retry_after_ms) = error.status_and_backoff_ms();
            tracing::info!(address = %identity.address, %error, "authentication failed");
            (status, error.to_string(), retry_after_ms)
        })?;
        if let Some(user) = user {
            let keys = keys_of(&user);
            self.user_by_session.insert(session, Arc::clone(&user));
            identity.authenticated = Some((Caller::new(user, identity.address), keys));
        }
        Ok(message)
    }

    /// Authenticates a connection as the user that its certificate maps to.
    pub(crate) fn authenticate_certificate(
        &mut self,
        session: SessionId,
        identity: &mut PeerIdentity,
        user: &str,
    ) {
        let keys = self.user(user).map(|user| user.keys.clone());
        if keys.is_none() && user != SERVER_USER {
            identity.unknown_cert_user = Some(user.to_owned());
            return;
        }
        let user: Arc<str> = user.into();
        self.user_by_session.insert(session, Arc::clone(&user));
        identity.authenticated = Some((Caller::new(user, identity.address), keys));
    }

    /// Checks that the sender of a request may send it.
    pub(crate) fn authorize(
        &self,
        identity: &PeerIdentity,
        opcode: Opcode,
        frame: &Frame<'_>,
    ) -> Result<(), AuthRejection> {
        if !self.is_access_control_on
            || matches!(opcode, Opcode::Hello | Opcode::Ping | Opcode::Authenticate)
        {
            return Ok(());
        }
        let unauthenticated = |text: String| Err((Status::Unauthenticated, text, 0));
        let Some((caller, keys)) = &identity.authenticated else {
            let is_loopback = identity.address.to_canonical().is_loopback();
            if self.is_empty() && is_loopback && opcode == Opcode::QueryCluster {
                // The first user is created on a broker, which the client must be able to find.
                return Ok(());
            }
            if let Some(name) = &identity.unknown_cert_user {
                return if self.has_all_users {
                    unauthenticated(unknown_user_message(name))
                } else {
                    Err(users_not_ready())
                };
            }
            return unauthenticated(
                "access control is on: name a user with --user and --password-file, or with \
                 RINGMQ_USER and RINGMQ_PASSWORD_FILE. On the host of the brokers, `ringmq user \
                 create NAME --administrator yes` creates the first user"
                    .to_owned(),
            );
        };
        let number = frame.header.acting_user();
        if number == 0 && caller.is_server() {
            return Ok(());
        }
        let Some(caller) = identity.effective_caller(frame.header) else {
            return Err((Status::Denied, unknown_number_message(number), 0));
        };
        if number > 0 && !self.has_all_users {
            let text = "no broker has reported its users yet";
            return Err((Status::NotReady, text.to_owned(), RETRY_AFTER_MS));
        }
        let has_keys = |user: &&Arc<User>| number > 0 || Some(&user.keys) == keys.as_ref();
        let Some(user) = self.user(&caller.user).filter(has_keys) else {
            return unauthenticated(format!(
                "user {} was deleted or has another password",
                caller.user
            ));
        };
        let known = PermissionCache::new(&user.rules);
        authorization::authorize(user, &known, caller, opcode, frame.table, &NoResourceNames)
            .map_err(|error| (error.status(), error.to_string(), 0))
    }

    /// Whether the sender may perform `action` on the topic, so that the response may include it.
    pub(crate) fn is_allowed(
        &self,
        identity: &PeerIdentity,
        request: &FrameHeader,
        action: Action,
        topic: &str,
    ) -> bool {
        if !self.is_access_control_on {
            return true;
        }
        let Some(caller) = identity.effective_caller(request) else { return false };
        let may = |user: &Arc<User>| {
            user.is_allowed(action, AclResource::for_topic(topic), caller.address)
        };
        caller.is_server() || self.user(&caller.user).is_some_and(may)
    }

    /// Whether access control is on.
    pub(crate) fn is_access_control_on(&self) -> bool {
        self.is_access_control_on
    }

    pub(crate) fn remove_session(&mut self, session: SessionId) {
        self.user_by_session.remove(&session);
        self.reporters.remove(&session);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use ringmq_schema::access::ShareUsersArgs;

    fn report_deletion(users: &mut UserRegistry, name: &str, changed: u64) {
        let fbb = &mut FlatBufferBuilder::new();
        let deleted = Some(fbb.create_string(name));
        let args = UserChangeArgs { user: None, deleted, changed, entries: None };
        let change = UserChange::create(fbb, &args);
        let changes = Some(fbb.create_vector(&[change]));
        let table = ShareUsers::create(fbb, &ShareUsersArgs { users: changes, complete: true });
        fbb.finish_minimal(table);
        let request = frame::read_table::<ShareUsers<'_>>(fbb.finished_data()).unwrap();
        users.merge_and_list_revoked(1, &request).unwrap();
    }

    #[test]
    fn the_oldest_deletion_makes_space_for_another_user() {
        let mut users = UserRegistry::new(true, Authenticator::default());
        // The oldest deletion is neither the first by name nor the first that was reported.
        for number in 0..USERS_MAX {
            report_deletion(&mut users, &format!("user-{number}"), if number == 7 { 1 } else { 2 });
        }
        assert_eq!(users.definitions.len(), USERS_MAX);
        report_deletion(&mut users, "another", 3);
        assert_eq!(users.definitions.len(), USERS_MAX);
        assert!(users.definitions.contains_key("another"));
        assert!(!users.definitions.contains_key("user-7"));
    }

    #[test]
    fn the_users_of_forgotten_brokers_end_with_the_first_report_of_another() {
        let mut users = UserRegistry::new(true, Authenticator::default());
        report_deletion(&mut users, "old", 1);
        users.mark_orphaned();
        report_deletion(&mut users, "older", 1);
        assert_eq!(users.definitions.len(), 2, "a connected broker still has them");
        users.remove_session(1);
        users.mark_orphaned();
        assert_eq!(users.definitions.len(), 2);
        report_deletion(&mut users, "new", 2);
        report_deletion(&mut users, "newer", 3);
        assert_eq!(Vec::from_iter(users.definitions.keys()), ["new", "newer"]);
    }

    #[test]
    fn a_change_that_is_reported_again_is_not_stored_again() {
        let mut users = UserRegistry::new(true, Authenticator::default());
        report_deletion(&mut users, "ann", 1);
        report_deletion(&mut users, "ann", 1);
        assert_eq!(users.change_count(), 1);
    }
}
