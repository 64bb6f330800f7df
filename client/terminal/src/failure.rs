//! Errors for the person at the terminal: what failed, why, and what to try.

use std::io;
use std::process::ExitCode;

use ringmq_schema::names::check_topic;

use ringmq::{ErrorKind, Status};

/// Exit codes of the program. Scripts rely on them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Exit {
    /// Nothing is wrong: the reader of our output closed it.
    Done = 0,
    /// The command failed.
    Failed = 1,
    /// The command line is wrong.
    Usage = 2,
    /// There is no such topic, group, broker or message.
    NotFound = 3,
    /// The user may not do this.
    Denied = 4,
    /// No server answers, or not in time.
    Unreachable = 5,
}

impl From<Exit> for ExitCode {
    fn from(exit: Exit) -> ExitCode {
        ExitCode::from(exit as u8)
    }
}

/// Why a command did not succeed.
#[derive(Debug)]
pub struct Failure {
    /// The exit code.
    pub exit: Exit,
    /// What failed and why.
    pub message: String,
    /// What to try.
    pub advice: String,
}

impl Failure {
    /// An ordinary failure.
    pub fn new(message: impl Into<String>, advice: impl Into<String>) -> Failure {
        Failure { exit: Exit::Failed, message: message.into(), advice: advice.into() }
    }

    /// A wrong command line.
    pub fn usage(message: impl Into<String>, advice: impl Into<String>) -> Failure {
        Failure { exit: Exit::Usage, ..Failure::new(message, advice) }
    }

    /// Something that does not exist.
    pub fn not_found(message: impl Into<String>, advice: impl Into<String>) -> Failure {
        Failure { exit: Exit::NotFound, ..Failure::new(message, advice) }
    }

    /// A failure of the servers that `dev` and `quickstart` start. Their errors name the remedy.
    pub fn of_servers(error: &anyhow::Error) -> Failure {
        Failure::new(format!("{error:#}"), String::new())
    }

    /// Prints the message and the advice to stderr; `quiet` leaves the advice out.
    pub fn show(&self, quiet: bool) {
        if self.exit == Exit::Done {
            return;
        }
        eprintln!("error: {}", with_names_quoted(&self.message));
        if !quiet && !self.advice.is_empty() {
            advise(&self.advice);
        }
    }
}

/// Prints what to try after an error.
pub fn advise(advice: &str) {
    eprintln!("try: {}", callable(&with_names_quoted(advice)));
}

/// Prints how something is read that may be meant differently.
pub fn note(text: &str) {
    eprintln!("note: {}", callable(text));
}

/// The program may not be on the PATH, as after `cargo run`.
fn callable(text: &str) -> String {
    text.replace("`ringmq ", &format!("`{} ", crate::program::here()))
}

/// Quotes names with a `|` in the commands of a text, which may come from a server. No other character
/// of a topic's or group's name means anything to a shell.
fn with_names_quoted(text: &str) -> String {
    let is_name = |word: &str| word.len() > 1 && word.contains('|') && check_topic(word).is_ok();
    let quote = |word: &str| if is_name(word) { format!("'{word}'") } else { word.to_owned() };
    let part = |part: &str| match part.starts_with("ringmq ") && !part.contains('\'') {
        true => part.split(' ').map(quote).collect::<Vec<_>>().join(" "),
        false => part.to_owned(),
    };
    text.split('`').map(part).collect::<Vec<_>>().join("`")
}

impl From<ringmq::Error> for Failure {
    fn from(error: ringmq::Error) -> Failure {
        let (exit, advice) = match error.kind() {
            // The message says what to do about TLS.
            ErrorKind::Denied if error.operation() == "connect" => (Exit::Denied, ""),
            ErrorKind::BadFilter if error.to_string().contains("there is no function") => {
                (Exit::NotFound, "`ringmq function deploy NAME` deploys a function")
            }
            kind => of_kind(kind),
        };
        let advice = about_subject(&error).unwrap_or(advice);
        Failure { exit, message: chain(&error), advice: advice.to_owned() }
    }
}

/// Advice that depends on what is missing, exists or is wrong.
fn about_subject(error: &ringmq::Error) -> Option<&'static str> {
    use ErrorKind as K;
    let is_about = |noun| error.operation().contains(noun);
    Some(match (error.status(), error.kind()) {
        (Some(Status::UnknownTopic), _) => {
            "`ringmq topic ls` lists the topics, `ringmq topic create` creates one"
        }
        (Some(Status::UnknownGroup), _) => {
            "`ringmq group ls` lists the groups; a group exists after its first consumer or \
             `ringmq group create`"
        }
        (Some(Status::UnknownQueue), _) => "`ringmq topic describe TOPIC` lists the queues",
        (Some(Status::TopicExists), _) => {
            "`ringmq topic describe` shows its settings, `ringmq topic alter` changes them"
        }
        (Some(Status::GroupExists), _) => {
            "`ringmq group settings` shows its settings, `ringmq group alter` changes them"
        }
        (Some(Status::WrongMessageType), _) => {
            "`ringmq topic describe TOPIC` shows its type: a fifo topic needs --group, a delay \
             topic --delay, and a normal topic takes neither"
        }
        _ if chain(error).contains("has reached its limit of") => {
            "`ringmq user describe` shows your limits; `ringmq topic rm`, `group rm`, `topic purge` and \
             `timer recall` free space"
        }
        (Some(Status::TooMany | Status::MessageTooLarge), _) => {
            "`ringmq config show BROKER` shows the limits"
        }
        _ if chain(error).contains("functions = \"off\"") => {
            "`ringmq config set BROKER functions=on` enables them"
        }
        (_, K::Invalid) if is_about("deploy") => {
            "`ringmq function test` checks a module; `ringmq config show BROKER` shows the limits"
        }
        (_, K::NotFound) if is_about("function") => "`ringmq function ls` lists the functions",
        (_, K::NotFound) if is_about("access key") => "`ringmq user key ls USER` lists the keys",
        (_, K::NotFound) if is_about("user") => "`ringmq user ls` lists the users",
        (_, K::NotFound) if is_about("queue") || is_about("offsets") => {
            "`ringmq topic describe TOPIC` lists the queues"
        }
        // A missing topic or group has its own status.
        (None, K::NotFound) if is_about("broker") || is_about("topic") => {
            "`ringmq cluster status` lists the brokers"
        }
        (_, K::Exists) if is_about("topic") => {
            "`ringmq topic describe` shows its settings, `ringmq topic alter` changes them"
        }
        (_, K::Exists) if is_about("user") => "`ringmq user alter` changes a user",
        _ => return None,
    })
}

fn of_kind(kind: ErrorKind) -> (Exit, &'static str) {
    use ErrorKind as K;
    match kind {
        K::NotFound => (Exit::NotFound, ""),
        K::Denied => (Exit::Denied, "ask the administrator of the cluster for this permission"),
        // `connect` has other advice when there is no cluster at all.
        K::Unreachable => (
            Exit::Unreachable,
            "`ringmq cluster status` shows which brokers are reachable; repeat the command when \
             all are",
        ),
        K::Timeout | K::Unknown => (
            Exit::Unreachable,
            "repeat the command with a longer --timeout; `ringmq cluster status` shows which \
             brokers are reachable",
        ),
        K::Busy | K::WindowFull => (
            Exit::Failed,
            "repeat the command in a moment; if the error names no reason, see `ringmq cluster status`",
        ),
        // The message names the rule or the limit.
        K::Invalid | K::Exists => (Exit::Failed, ""),
        K::SubscriptionMismatch => (
            Exit::Failed,
            "`ringmq group members GROUP` shows its subscriptions; use the same one, or another --group",
        ),
        K::BadFilter => (
            Exit::Usage,
            "put strings in single quotes, and do not quote property names: \"region = 'eu' AND \
             amount > 100\"",
        ),
        K::Fenced => (
            Exit::Failed,
            "stop the group's consumers first; `ringmq group members GROUP` shows them",
        ),
        K::Unsupported => (Exit::Failed, "compare the versions of client and servers"),
        _ => (Exit::Failed, "repeat the command with -v, or read the logs of the servers"),
    }
}

impl From<io::Error> for Failure {
    fn from(error: io::Error) -> Failure {
        if error.kind() == io::ErrorKind::BrokenPipe {
            // The reader has enough, as in `ringmq ... | head`.
            return Failure { exit: Exit::Done, message: String::new(), advice: String::new() };
        }
        Failure::new(
            error.to_string(),
            "check the file or terminal that the command reads or writes",
        )
    }
}

/// An error and its causes in one line.
pub fn chain(error: &ringmq::Error) -> String {
    format!("{error:?}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exit_codes_are_the_contract() {
        assert_eq!(of_kind(ErrorKind::NotFound).0 as u8, 3);
        assert_eq!(of_kind(ErrorKind::Denied).0 as u8, 4);
        assert_eq!(of_kind(ErrorKind::Unreachable).0 as u8, 5);
        assert_eq!(of_kind(ErrorKind::Timeout).0 as u8, 5);
        assert_eq!(of_kind(ErrorKind::Server).0 as u8, 1);
        assert_eq!(Failure::usage("", "").exit as u8, 2);
    }

    #[test]
    fn a_reader_that_has_enough_is_no_failure() {
        let failure = Failure::from(io::Error::from(io::ErrorKind::BrokenPipe));
        assert_eq!(failure.exit, Exit::Done);
    }
}
