//! Reads the file of `apply`, and checks all that does not depend on a cluster.
//!
//! Invariants:
//! - every error names its line;
//! - no error quotes a line, because the file may have a password by mistake.

use std::collections::BTreeMap;
use std::fmt;
use std::ops::Range;
use std::path::{Path, PathBuf};

use ringmq::access::{Rule, UserSpec};
use ringmq_access::user::check_name;
use ringmq_args::{
    AclCreateArgs, GroupSettingsArgs, TopicCreateOrAlterArgs, UserCreateOrAlterArgs,
};
use ringmq_schema::names;
use ringmq_terminal::failure::CommandError;
use toml::Spanned;
use toml::de::{DeTable, DeValue};

use super::flags::{TableEntry, TableGrammar};
use super::groups;
use crate::user::rule_from_args;

const ACLS_KEY: &str = "acls";
const TABLES_ADVICE: &str =
    "the file has tables such as [topics.NAME], [groups.NAME] and [users.NAME]";
const ACLS_ADVICE: &str = "write acls = [{ allow = \"publish\", topic = \"orders\" }]";

/// The topics, groups and users that a cluster should have, each in the order of the file.
#[derive(Debug)]
pub struct ClusterFile {
    pub(super) path: PathBuf,
    pub(super) topics: Vec<Table<TopicCreateOrAlterArgs>>,
    pub(super) groups: Vec<Table<GroupSettingsArgs>>,
    pub(super) users: Vec<UserTable>,
}

/// A table of the file, as the arguments of a command.
#[derive(Debug)]
pub(super) struct Table<A> {
    pub(super) args: A,
    pub(super) location: Location,
    pub(super) key_lines: BTreeMap<String, usize>,
}

/// A user's table. Without `acls`, the user keeps its rules.
#[derive(Debug)]
pub(super) struct UserTable {
    pub(super) table: Table<UserCreateOrAlterArgs>,
    pub(super) acls: Option<Vec<Rule>>,
}

/// A line of the file, counted from 1.
#[derive(Debug, Clone)]
pub(super) struct Location {
    path: PathBuf,
    pub(super) line: usize,
}

/// Finds the lines of a file's bytes.
pub(super) struct SourceText<'a> {
    path: &'a Path,
    line_ends: Vec<usize>,
}

impl<A> Table<A> {
    /// The line of a key, or else that of the table.
    pub(super) fn location_of(&self, key: &str) -> Location {
        let line = self.key_lines.get(key).copied().unwrap_or(self.location.line);
        Location { line, ..self.location.clone() }
    }
}

impl Location {
    /// An error in this line.
    pub(super) fn error(&self, text: impl fmt::Display, advice: &str) -> CommandError {
        CommandError::usage(format!("{self}: {text}"), advice)
    }
}

impl fmt::Display for Location {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}, line {}", self.path.display(), self.line)
    }
}

impl SourceText<'_> {
    pub(super) fn location(&self, span: Range<usize>) -> Location {
        let line = 1 + self.line_ends.partition_point(|end| *end < span.start);
        Location { path: self.path.to_owned(), line }
    }

    /// The entries of a value that must be a table.
    fn entries_of<'a>(
        &self,
        value: &'a Spanned<DeValue<'a>>,
        advice: &str,
    ) -> Result<Vec<TableEntry<'a>>, CommandError> {
        let error = || self.location(value.span()).error("a table is expected", advice);
        value.get_ref().as_table().map(in_file_order).ok_or_else(error)
    }
}

fn in_file_order<'a>(table: &'a DeTable<'a>) -> Vec<TableEntry<'a>> {
    let mut entries = Vec::from_iter(table.iter());
    entries.sort_by_key(|(key, _)| key.span().start);
    entries
}

impl ClusterFile {
    /// Reads and checks a file.
    pub fn read(path: &Path) -> Result<ClusterFile, CommandError> {
        let bytes = std::fs::read(path).map_err(|error| unreadable(path, &error))?;
        ClusterFile::parse(path, &bytes)
    }

    /// Checks the content of the file at `path`.
    pub fn parse(path: &Path, bytes: &[u8]) -> Result<ClusterFile, CommandError> {
        let text = ringmq_text::decode(bytes).map_err(|error| unreadable(path, &error))?;
        let line_ends = text.match_indices('\n').map(|(at, _)| at).collect();
        let source = SourceText { path, line_ends };
        let root = DeTable::parse(&text).map_err(|error| {
            source.location(error.span().unwrap_or_default()).error(error.message(), "")
        })?;
        let (topics, groups, users) = Default::default();
        let mut file = ClusterFile { path: path.to_owned(), topics, groups, users };
        for (kind, tables) in in_file_order(root.get_ref()) {
            let tables = || source.entries_of(tables, TABLES_ADVICE);
            match &**kind.get_ref() {
                "topics" => file.topics = read_topics(&source, &tables()?)?,
                "groups" => file.groups = read_groups(&source, &tables()?)?,
                "users" => file.users = read_users(&source, &tables()?)?,
                _ => {
                    let text = "this is not a table of topics, groups or users";
                    return Err(source.location(kind.span()).error(text, TABLES_ADVICE));
                }
            }
        }
        // A failed template leaves such a file, and every cluster would match it.
        if file.topics.is_empty() && file.groups.is_empty() && file.users.is_empty() {
            let text = "the file has no topic, group or user";
            return Err(source.location(0..0).error(text, TABLES_ADVICE));
        }
        Ok(file)
    }
}

fn unreadable(path: &Path, error: &dyn fmt::Display) -> CommandError {
    CommandError::usage(format!("cannot read {}: {error}", path.display()), "")
}

fn read_topics(
    source: &SourceText<'_>,
    tables: &[TableEntry<'_>],
) -> Result<Vec<Table<TopicCreateOrAlterArgs>>, CommandError> {
    let mut grammar = TableGrammar::new("topic create", &[]);
    let mut topics = Vec::new();
    for (name, table) in tables {
        let (at, name) = (source.location(name.span()), name.get_ref());
        names::check_application_topic(name).map_err(|error| at.error(error, ""))?;
        topics.push(grammar.parse(source, at, name, &source.entries_of(table, TABLES_ADVICE)?)?);
    }
    Ok(topics)
}

fn read_groups(
    source: &SourceText<'_>,
    tables: &[TableEntry<'_>],
) -> Result<Vec<Table<GroupSettingsArgs>>, CommandError> {
    let mut grammar = TableGrammar::new("group create", &[]);
    let mut groups = Vec::new();
    for (name, table) in tables {
        let (at, name) = (source.location(name.span()), name.get_ref());
        names::check_group(name).map_err(|error| at.error(error, ""))?;
        if names::is_reserved(name) {
            return Err(at.error(format!("the group name {name} belongs to the system"), ""));
        }
        let group = grammar.parse(source, at, name, &source.entries_of(table, TABLES_ADVICE)?)?;
        groups::check_limits(&group)?;
        groups.push(group);
    }
    Ok(groups)
}

fn read_users(
    source: &SourceText<'_>,
    tables: &[TableEntry<'_>],
) -> Result<Vec<UserTable>, CommandError> {
    let mut grammar = TableGrammar::<UserCreateOrAlterArgs>::new("user create", &[ACLS_KEY]);
    let mut acl_grammar = TableGrammar::new("acl create", &[]);
    let mut users = Vec::new();
    for (name, table) in tables {
        let (at, name) = (source.location(name.span()), name.get_ref());
        check_name(name).map_err(|error| at.error(error, ""))?;
        let entries = source.entries_of(table, TABLES_ADVICE)?.into_iter();
        let (acls, flags): (Vec<_>, Vec<_>) =
            entries.partition(|(key, _)| key.get_ref() == ACLS_KEY);
        let mut table = grammar.parse(source, at, name, &flags)?;
        if let Some(file) = &mut table.args.new_password_file {
            // With `.`, the name `-` is a file too, and not stdin.
            let directory = source.path.parent().filter(|it| !it.as_os_str().is_empty());
            *file = directory.unwrap_or(Path::new(".")).join(&*file);
        }
        let acls = acls.first().map(|(_, list)| read_acls(source, &mut acl_grammar, name, list));
        users.push(UserTable { table, acls: acls.transpose()? });
    }
    Ok(users)
}

fn read_acls(
    source: &SourceText<'_>,
    grammar: &mut TableGrammar<AclCreateArgs>,
    user: &str,
    list: &Spanned<DeValue<'_>>,
) -> Result<Vec<Rule>, CommandError> {
    let Some(tables) = list.get_ref().as_array() else {
        return Err(source.location(list.span()).error("acls is not a list", ACLS_ADVICE));
    };
    let mut rules = Vec::new();
    let mut spec = UserSpec::new(user);
    for table in tables.iter() {
        let at = source.location(table.span());
        let acl = grammar.parse(source, at, user, &source.entries_of(table, ACLS_ADVICE)?)?;
        let rule = rule_from_args(&acl.args)
            .map_err(|failure| acl.location_of("from").error(failure.message, ""))?;
        if rules.contains(&rule) {
            return Err(acl.location.error(format!("{user} has this ACL twice"), "remove one"));
        }
        spec = spec.rule(rule.clone());
        spec.check().map_err(|error| acl.location.error(error, ""))?;
        rules.push(rule);
    }
    Ok(rules)
}
