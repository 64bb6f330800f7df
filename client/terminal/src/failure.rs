//! Errors for the person at the terminal: what failed, why, and what to try.

use std::io;
use std::process::ExitCode;

use ringmq_schema::names::check_topic;

use ringmq::{ErrorKind, Status};

/// Exit codes of the program. Scripts rely on them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CommandExit {
    /// Nothing is wrong: the reader of our output closed it.
    OutputClosed = 0,
    /// The command failed.
    Failed = 1,
    /// The command line is wrong.
    Usage = 2,
    /// There is no such topic, group, broker or message.
    NotFound = 3,
    /// The user may not do this.
    Denied = 4,
    /// No server responds, or not in time.
    Unreachable = 5,
}

impl From<CommandExit> for ExitCode {
    fn from(exit: CommandExit) -> ExitCode {
        ExitCode::from(exit as u8)
    }
}

/// Why a command did not succeed.
#[derive(Debug)]
pub struct CommandError {
    /// The exit code.
    pub exit: CommandExit,
    /// What failed and why.
    pub message: String,
    /// What to try.
    pub advice: String,
}

impl CommandError {
    /// An ordinary failure.
    pub fn new(message: impl Into<String>, advice: impl Into<String>) -> CommandError {
        CommandError { exit: CommandExit::Failed, message: message.into(), advice: advice.into() }
    }

    /// A wrong command line.
    pub fn usage(message: impl Into<String>, advice: impl Into<String>) -> CommandError {
        CommandError { exit: CommandExit::Usage, ..CommandError::new(message, advice) }
    }

    /// Something that does not exist.
    pub fn not_found(message: impl Into<String>, advice: impl Into<String>) -> CommandError {
        CommandError { exit: CommandExit::NotFound, ..CommandError::new(message, advice) }
    }

    /// A server that does not respond, or not in time.
    pub fn unreachable(message: impl Into<String>, advice: impl Into<String>) -> CommandError {
        CommandError { exit: CommandExit::Unreachable, ..CommandError::new(message, advice) }
    }

    /// A failure of the servers that `dev` and `quickstart` start. Their errors name the remedy.
    pub fn from_server_error(error: &anyhow::Error) -> CommandError {
        CommandError::new(format!("{error:#}"), String::new())
    }

    /// Prints the message and the advice to stderr; `quiet` leaves the advice out.
    pub fn print(&self, quiet: bool) {
        if self.exit == CommandExit::OutputClosed {
            return;
        }
        eprintln!("error: {}", with_names_quoted(&self.message));
        if !quiet && !self.advice.is_empty() {
            print_advice(&self.advice);
        }
    }
}

/// Prints what to try after an error.
pub fn print_advice(advice: &str) {
    eprintln!("try: {}", with_program_path(&with_names_quoted(advice)));
}

/// Prints a note on how ambiguous input is interpreted.
pub fn print_note(text: &str) {
    eprintln!("note: {}", with_program_path(text));
}

/// Replaces `ringmq` in commands with the program's path if it is not on the PATH, as after `cargo
/// run`.
fn with_program_path(text: &str) -> String {
    text.replace("`ringmq ", &format!("`{} ", crate::program::relative_command()))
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

impl From<ringmq::Error> for CommandError {
    fn from(error: ringmq::Error) -> CommandError {
        let (exit, advice) = match error.kind() {
            // The message says what to do about TLS.
            ErrorKind::Denied if error.operation() == "connect" => (CommandExit::Denied, ""),
            ErrorKind::BadFilter if error.to_string().contains("there is no function") => {
                (CommandExit::NotFound, "`ringmq function deploy NAME` deploys a function")
            }
            kind => exit_and_advice(kind),
        };
        let advice = specific_advice(&error).unwrap_or(advice);
        CommandError { exit, message: error_chain(&error), advice: advice.to_owned() }
    }
}

/// Advice that depends on what is missing, exists or is wrong.
fn specific_advice(error: &ringmq::Error) -> Option<&'static str> {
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
        _ if error_chain(error).contains("has reached its limit of") => {
            "`ringmq user describe` shows your limits; `ringmq topic rm`, `group rm`, `topic purge` and \
             `timer recall` free space"
        }
        (Some(Status::TooMany | Status::MessageTooLarge), _) => {
            "`ringmq config show BROKER` shows the limits"
        }
        _ if error_chain(error).contains("functions = \"off\"") => {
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

fn exit_and_advice(kind: ErrorKind) -> (CommandExit, &'static str) {
    use ErrorKind as K;
    match kind {
        K::NotFound => (CommandExit::NotFound, ""),
        K::Denied => {
            (CommandExit::Denied, "ask the administrator of the cluster for this permission")
        }
        // `connect` has other advice when there is no cluster at all.
        K::Unreachable => (
            CommandExit::Unreachable,
            "`ringmq cluster status` shows which brokers are reachable; repeat the command when \
             all are",
        ),
        K::Timeout | K::Unknown => (
            CommandExit::Unreachable,
            "repeat the command with a longer --timeout; `ringmq cluster status` shows which \
             brokers are reachable",
        ),
        K::Busy | K::WindowFull => (
            CommandExit::Failed,
            "repeat the command in a moment; if the error names no reason, see `ringmq cluster status`",
        ),
        // The message names the rule or the limit.
        K::Invalid | K::Exists => (CommandExit::Failed, ""),
        K::SubscriptionMismatch => (
            CommandExit::Failed,
            "`ringmq group members GROUP` shows its subscriptions; use the same one, or another --group",
        ),
        K::BadFilter => (
            CommandExit::Usage,
            "put strings in single quotes, and do not quote property names: \"region = 'eu' AND \
             amount > 100\"",
        ),
        K::Fenced => (
            CommandExit::Failed,
            "stop the group's consumers first; `ringmq group members GROUP` shows them",
        ),
        K::Unsupported => (CommandExit::Failed, "compare the versions of client and servers"),
        _ => (CommandExit::Failed, "repeat the command with -v, or read the logs of the servers"),
    }
}

impl From<io::Error> for CommandError {
    fn from(error: io::Error) -> CommandError {
        if error.kind() == io::ErrorKind::BrokenPipe {
            // The reader closed the pipe, as in `ringmq ... | head`.
            return CommandError { exit: CommandExit::OutputClosed, ..CommandError::new("", "") };
        }
        CommandError::new(
            error.to_string(),
            "check the file or terminal that the command reads or writes",
        )
    }
}

/// An error and its causes in one line.
pub fn error_chain(error: &ringmq::Error) -> String {
    format!("{error:?}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exit_codes_are_the_contract() {
        assert_eq!(exit_and_advice(ErrorKind::NotFound).0 as u8, 3);
        assert_eq!(exit_and_advice(ErrorKind::Denied).0 as u8, 4);
        assert_eq!(exit_and_advice(ErrorKind::Unreachable).0 as u8, 5);
        assert_eq!(exit_and_advice(ErrorKind::Timeout).0 as u8, 5);
        assert_eq!(exit_and_advice(ErrorKind::Server).0 as u8, 1);
        assert_eq!(CommandError::usage("", "").exit as u8, 2);
    }

    #[test]
    fn a_broken_pipe_is_not_a_failure() {
        let failure = CommandError::from(io::Error::from(io::ErrorKind::BrokenPipe));
        assert_eq!(failure.exit, CommandExit::OutputClosed);
    }
}
