//! Users of the cluster, as its brokers tell them, and who sends the requests of a connection.
//!
//! Invariants:
//! - changes of a user merge as they do on brokers, whichever broker tells them;
//! - nobody is judged before a broker has told all of its users;
//! - a connection whose user was deleted or has another password is answered nothing more.

use crate::route::Session;
use ringmq_access::acting::{Actors, nobody};
use ringmq_access::certificates::no_user;
use ringmq_access::gate::NoNames;
use ringmq_access::guard::{Guard, Login, names_server};
use ringmq_access::scram::Keys;
use ringmq_access::{
    Action, Caller, Decisions, Resource, SERVER, User, UserDefinition, gate, user,
};
use ringmq_schema::access::{ShareUsers, UserChange};
use ringmq_schema::admin::{Definition, DefinitionArgs, Definitions, DefinitionsArgs};
use ringmq_schema::entries::Entries;
use ringmq_schema::error::Status;
use ringmq_schema::flatbuffers::{FlatBufferBuilder, WIPOffset};
use ringmq_schema::frame::{Frame, FrameHeader};
use ringmq_schema::opcode::Opcode;
use std::collections::{BTreeMap, HashMap};
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;

/// Most names, those of deleted users included. Brokers have the same limit.
const USERS_MAX: usize = 10_000;
/// A response with newer users ends after this many bytes.
const NEWER_BYTES: usize = 256 << 10;
/// Pause before a client that came too early tries again, ms.
const RETRY_AFTER_MS: u32 = 200;

/// Who is on the other side of a connection.
#[derive(Debug)]
pub struct Visitor {
    address: IpAddr,
    login: Login,
    known: Option<(Caller, Option<Keys>)>,
    /// Users for whom it acts, if it is a server.
    actors: Actors,
    /// Its certificate is for this user, whom no broker has named yet.
    stranger: Option<String>,
}

impl Visitor {
    /// A connection from this address.
    pub fn new(address: IpAddr) -> Visitor {
        let (login, actors) = (Login::default(), Actors::default());
        Visitor { address, login, known: None, actors, stranger: None }
    }
}

impl Visitor {
    /// Notes for whom a server of the cluster acts. The table is that of `ActFor`.
    pub(crate) fn act_for(&mut self, table: &[u8]) -> Result<(), Refusal> {
        self.actors.take(table).map_err(|error| (Status::BadRequest, error.to_string(), 0))
    }

    /// Who sends a request, if anybody is known.
    fn sender(&self, header: &FrameHeader) -> Option<&Caller> {
        match header.acts_for() {
            0 => self.known.as_ref().map(|(caller, _)| caller),
            number => self.actors.get(number).map(|caller| &**caller),
        }
    }

    /// Whether it has authenticated.
    pub(crate) fn is_known(&self) -> bool {
        self.known.is_some()
    }
}

impl Default for Visitor {
    fn default() -> Visitor {
        Visitor::new(IpAddr::V4(Ipv4Addr::UNSPECIFIED))
    }
}

/// A refusal: status, message, and the pause before another try in ms.
pub(crate) type Refusal = (Status, String, u32);

fn too_early() -> Refusal {
    (Status::NotReady, "no broker has reported its users yet".to_owned(), RETRY_AFTER_MS)
}

fn bad_user(error: user::BadUser) -> Refusal {
    (Status::BadRequest, error.to_string(), 0)
}

fn name_of<'a>(change: &UserChange<'a>) -> Option<&'a str> {
    change.user().map(|user| user.name()).or(change.deleted())
}

fn read_definition(name: &str, change: &UserChange<'_>) -> Result<UserDefinition, user::BadUser> {
    user::check_name(name)?;
    let user = change.user().map(|user| User::read(&user, None)).transpose()?.map(Arc::new);
    let entries = Entries::read(change.entries()).ok_or(user::BadUser::Table)?;
    UserDefinition::checked(name, user, change.changed(), entries).ok_or(user::BadUser::Table)
}

/// See the module.
pub(crate) struct Users {
    /// Whether only known users are served.
    is_on: bool,
    guard: Guard,
    /// By name, deleted users included.
    all: BTreeMap<String, UserDefinition>,
    /// A broker has told all of its users.
    is_complete: bool,
    /// Who authenticated on which connection.
    sessions: HashMap<Session, Arc<str>>,
}

impl Users {
    pub(crate) fn new(is_on: bool, guard: Guard) -> Users {
        let (all, sessions) = (BTreeMap::new(), HashMap::new());
        Users { is_on, guard, all, is_complete: false, sessions }
    }

    fn user(&self, name: &str) -> Option<&Arc<User>> {
        self.all.get(name)?.user.as_ref()
    }

    fn is_empty(&self) -> bool {
        self.all.values().all(|known| known.user.is_none())
    }

    /// Takes what a broker tells. Returns the connections of users that are no longer who they were.
    pub(crate) fn learn(&mut self, told: &ShareUsers<'_>) -> Result<Vec<Session>, Refusal> {
        let mut left = Vec::new();
        for change in told.users().into_iter().flatten() {
            let Some(name) = name_of(&change) else { continue };
            let theirs = read_definition(name, &change).map_err(bad_user)?;
            let known = self.all.get(name);
            let merged = known.map_or(Some(theirs.clone()), |known| known.merged(name, &theirs));
            let merged = merged.ok_or_else(|| bad_user(user::BadUser::Table))?;
            if known.is_none() && self.all.len() >= USERS_MAX {
                let text = format!("there are {USERS_MAX} users, the most allowed");
                return Err((Status::TooMany, text, 0));
            }
            let keys = |user: Option<&Arc<User>>| user.map(|user| user.keys.clone());
            if keys(self.user(name)) != keys(merged.user.as_ref()) {
                let of_user = self.sessions.iter().filter(|(_, user)| ***user == *name);
                left.extend(of_user.map(|(session, _)| *session));
            }
            self.all.insert(name.to_owned(), merged);
        }
        self.is_complete |= told.complete();
        Ok(left)
    }

    /// Writes the changes that a broker has missed, of the users that it has told.
    pub(crate) fn write_newer(
        &self,
        fbb: &mut FlatBufferBuilder<'static>,
        told: &ShareUsers<'_>,
    ) -> WIPOffset<Definitions<'static>> {
        let (mut newer, mut more) = (Vec::new(), false);
        // Without access control, anybody could have told these users, and could read their keys.
        for change in told.users().filter(|_| self.is_on).into_iter().flatten() {
            let known = name_of(&change).and_then(|name| self.all.get_key_value(name));
            let Some((name, known)) = known else { continue };
            let Ok(theirs) = read_definition(name, &change) else { continue };
            if theirs.merged(name, known).is_none_or(|merged| merged == theirs) {
                continue;
            }
            let UserDefinition { changed, user, entries } = known;
            more = fbb.unfinished_data().len() >= NEWER_BYTES;
            if more {
                break;
            }
            let args = DefinitionArgs {
                deleted_user: user.is_none().then(|| fbb.create_string(name)),
                user: user.as_ref().map(|user| fbb.create_vector(&user.to_bytes())),
                changed: *changed,
                entries: entries.write(fbb),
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

    /// Takes a message of an authentication. Returns the answer.
    pub(crate) fn authenticate(
        &mut self,
        session: Session,
        visitor: &mut Visitor,
        table: &[u8],
        now_ms: u64,
    ) -> Result<String, Refusal> {
        if visitor.known.is_some() {
            let text = "this connection has a user already: open another one";
            return Err((Status::BadRequest, text.to_owned(), 0));
        }
        if !visitor.login.has_begun() && !names_server(table) && !self.is_complete {
            return Err(too_early());
        }
        let Users { guard, all, .. } = self;
        let keys_of = |name: &str| Some(all.get(name)?.user.as_ref()?.keys.clone());
        let from = (visitor.address, now_ms);
        let step = guard.step(&mut visitor.login, table, from, keys_of);
        let (message, user) = step.map_err(|error| {
            let (status, retry_after_ms) = error.status();
            tracing::info!(address = %visitor.address, %error, "authentication failed");
            (status, error.to_string(), retry_after_ms)
        })?;
        if let Some(user) = user {
            let keys = keys_of(&user);
            self.sessions.insert(session, Arc::clone(&user));
            visitor.known = Some((Caller::new(user, visitor.address), keys));
        }
        Ok(message)
    }

    /// A connection has shown a certificate that stands for this user.
    pub(crate) fn recognize(&mut self, session: Session, visitor: &mut Visitor, user: &str) {
        let keys = self.user(user).map(|user| user.keys.clone());
        if keys.is_none() && user != SERVER {
            visitor.stranger = Some(user.to_owned());
            return;
        }
        let user: Arc<str> = user.into();
        self.sessions.insert(session, Arc::clone(&user));
        visitor.known = Some((Caller::new(user, visitor.address), keys));
    }

    /// Checks that the sender of a request may send it.
    pub(crate) fn check(
        &self,
        visitor: &Visitor,
        opcode: Opcode,
        frame: &Frame<'_>,
    ) -> Result<(), Refusal> {
        if !self.is_on || matches!(opcode, Opcode::Hello | Opcode::Ping | Opcode::Authenticate) {
            return Ok(());
        }
        let unknown = |text: String| Err((Status::Unauthenticated, text, 0));
        let Some((caller, keys)) = &visitor.known else {
            let is_here = visitor.address.to_canonical().is_loopback();
            if self.is_empty() && is_here && opcode == Opcode::QueryCluster {
                // The first user is made at a broker, which has to be found.
                return Ok(());
            }
            if let Some(name) = &visitor.stranger {
                return if self.is_complete { unknown(no_user(name)) } else { Err(too_early()) };
            }
            return unknown(
                "access control is on: name a user with --user and --password-file, or with \
                 RINGMQ_USER and RINGMQ_PASSWORD_FILE. On the host of the brokers, `ringmq user \
                 create NAME --administrator yes` creates the first user"
                    .to_owned(),
            );
        };
        let number = frame.header.acts_for();
        if number == 0 && caller.is_server() {
            return Ok(());
        }
        let Some(caller) = visitor.sender(frame.header) else {
            return Err((Status::Denied, nobody(number), 0));
        };
        if number > 0 && !self.is_complete {
            let text = "no broker has reported its users yet";
            return Err((Status::NotReady, text.to_owned(), RETRY_AFTER_MS));
        }
        let has_keys = |user: &&Arc<User>| number > 0 || Some(&user.keys) == keys.as_ref();
        let Some(user) = self.user(&caller.user).filter(has_keys) else {
            return unknown(format!("user {} was deleted or has another password", caller.user));
        };
        let known = Decisions::new(&user.rules);
        gate::check((user, &known), caller, opcode, frame.table, &NoNames)
            .map_err(|refused| (refused.status(), refused.to_string(), 0))
    }

    /// Whether the answer to a request may have the topic.
    pub(crate) fn may(
        &self,
        (visitor, request): (&Visitor, &FrameHeader),
        action: Action,
        topic: &str,
    ) -> bool {
        if !self.is_on {
            return true;
        }
        let Some(caller) = visitor.sender(request) else { return false };
        let may = |user: &Arc<User>| user.may(action, Resource::of_topic(topic), caller.address);
        caller.is_server() || self.user(&caller.user).is_some_and(may)
    }

    /// Whether only known users are served.
    pub(crate) fn is_on(&self) -> bool {
        self.is_on
    }

    /// The connection is closed.
    pub(crate) fn forget(&mut self, session: Session) {
        self.sessions.remove(&session);
    }
}
