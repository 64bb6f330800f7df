//! Arguments of `ringmq user` and `ringmq acl`.

use std::path::PathBuf;

use clap::{Args, Subcommand, ValueEnum};

use ringmq::access::Action;

use crate::values;

/// `user`.
#[derive(Debug, Subcommand)]
pub enum UserVerb {
    /// List users
    Ls {
        /// List only names that begin with this
        #[arg(default_value = "")]
        prefix: String,
    },
    /// Create a user; the first one must be an administrator
    Create(UserCreateOrAlterArgs),
    /// Show a user, its limits and its ACLs
    Describe {
        /// The user [default: your own]
        name: Option<String>,
    },
    /// Change your own password; connections with the old one end within two seconds
    Password {
        /// Read the new password from the first line of this file, instead of asking for it; `-`: from
        /// stdin
        #[arg(long, value_name = "FILE")]
        new_password_file: Option<PathBuf>,
    },
    /// Change a user's password or limits, or whether it is an administrator
    #[command(mut_args(super::strip_default_from_help))]
    Alter(UserCreateOrAlterArgs),
    /// Delete a user; its connections end within a second
    Rm {
        /// The user
        name: String,
    },
    /// Manage a user's access keys, with which RocketMQ clients sign their requests
    #[command(subcommand)]
    Key(AccessKeyVerb),
}

/// `user key`.
#[derive(Debug, Subcommand)]
pub enum AccessKeyVerb {
    /// List the access keys of a user
    Ls {
        /// The user
        user: String,
    },
    /// Create an access key and print it with its secret, which is shown only once
    Create {
        /// The user
        user: String,
        /// Import an existing key: access key on the first line, secret on the second; `-`: from
        /// stdin
        #[arg(long, value_name = "FILE")]
        from_file: Option<PathBuf>,
    },
    /// Delete an access key; gateways reject it within two seconds
    Rm {
        /// The user
        user: String,
        /// The access key
        access_key: String,
    },
}

/// `user create` and `user alter`.
#[derive(Debug, Args)]
pub struct UserCreateOrAlterArgs {
    /// The user
    pub name: String,
    /// Whether the user is an administrator, with all permissions [default: no]
    #[arg(long, value_enum, value_name = "YES|NO")]
    pub administrator: Option<YesNo>,
    /// Ask for a new password; a new user always gets one
    #[arg(long)]
    pub new_password: bool,
    /// Read the new password from the first line of this file instead; `-`: from stdin
    #[arg(long, value_name = "FILE")]
    pub new_password_file: Option<PathBuf>,
    /// Set no password: the user authenticates by certificate (certificate_users of the servers)
    #[arg(long, conflicts_with_all = ["new_password", "new_password_file"])]
    pub no_password: bool,
    /// Maximum number of connections to each broker, or `none` [default: none]
    #[arg(long, value_name = "NUMBER", value_parser = values::count_limit)]
    pub max_connections: Option<u32>,
    /// Produce quota: bytes per second to each broker, as in 10MiB, or `none` [default: none]
    #[arg(long, value_name = "SIZE", value_parser = values::byte_limit)]
    pub max_bytes_in: Option<u64>,
    /// Consume quota: bytes per second from each broker, or `none` [default: none]
    #[arg(long, value_name = "SIZE", value_parser = values::byte_limit)]
    pub max_bytes_out: Option<u64>,
    /// Maximum number of topics that the user's ACLs let it create, or `none` [default: none]
    #[arg(long, value_name = "NUMBER", value_parser = values::count_limit)]
    pub max_topics: Option<u32>,
    /// Maximum number of consumer groups that its ACLs cover, or `none` [default: none]
    #[arg(long, value_name = "NUMBER", value_parser = values::count_limit)]
    pub max_groups: Option<u32>,
    /// Storage quota: bytes on each broker in the topics that it may publish to, or `none` [default: none]
    #[arg(long, value_name = "SIZE", value_parser = values::byte_limit)]
    pub max_stored_bytes: Option<u64>,
    /// Maximum number of pending delayed messages on each broker for these topics, or `none` [default: none]
    #[arg(long, value_name = "NUMBER", value_parser = values::count_limit)]
    pub max_delayed: Option<u32>,
}

/// Yes or no.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum YesNo {
    /// Yes
    Yes,
    /// No
    No,
}

/// `acl`.
#[derive(Debug, Subcommand)]
pub enum AclVerb {
    /// List the ACLs of all users, or of one; users who are no administrator see their own
    Ls {
        /// Only this user
        user: Option<String>,
    },
    /// Create an ACL that allows or denies actions; deny takes precedence over allow
    #[command(after_help = "Examples:\n  \
                      ringmq acl create shop --allow publish --topic 'orders-*'\n  \
                      ringmq acl create billing --allow subscribe --topic orders-eu\n  \
                      ringmq acl create billing --allow subscribe --group billing --from 10.0.0.0/8\n  \
                      ringmq acl create cars --allow publish,subscribe --mqtt-topic 'cars/${clientid}/#'\n\
                      Consumers need ACLs for the topic and their group. Any permission on a topic \
                      or group also allows viewing it.")]
    Create(AclCreateArgs),
    /// Delete an ACL
    Rm {
        /// The user
        user: String,
        /// Number of the ACL, as `acl ls` shows it
        rule: usize,
    },
}

/// `acl create`.
#[derive(Debug, Args)]
pub struct AclCreateArgs {
    /// The user
    pub user: String,
    /// Allow these actions, separated by commas
    #[arg(long, value_enum, value_delimiter = ',', value_name = "ACTIONS")]
    pub allow: Vec<AclActionArg>,
    /// Deny these actions, separated by commas
    #[arg(
        long,
        value_enum,
        value_delimiter = ',',
        value_name = "ACTIONS",
        conflicts_with = "allow",
        required_unless_present = "allow"
    )]
    pub deny: Vec<AclActionArg>,
    /// On this topic; a trailing `*` matches any suffix
    #[arg(long, value_name = "NAME")]
    pub topic: Option<String>,
    /// On this consumer group; a trailing `*` matches any suffix
    #[arg(long, value_name = "NAME", conflicts_with = "topic")]
    pub group: Option<String>,
    /// On the MQTT topics that this filter matches, for MQTT clients only; may contain ${username} and
    /// ${clientid}
    #[arg(long, value_name = "FILTER", conflicts_with_all = ["topic", "group"])]
    pub mqtt_topic: Option<String>,
    /// On the cluster: its brokers, their state and their clients
    #[arg(long, conflicts_with_all = ["topic", "group", "mqtt_topic"], required_unless_present_any = ["topic", "group", "mqtt_topic"])]
    pub cluster: bool,
    /// Only from this network, as in 10.0.0.0/8; may be repeated
    #[arg(long, value_name = "NETWORK")]
    pub from: Vec<String>,
}

/// What a rule is about.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum AclActionArg {
    /// Send messages
    Publish,
    /// Read messages
    Subscribe,
    /// Create topics or groups
    Create,
    /// Change their settings
    Alter,
    /// Delete them
    Delete,
    /// View them
    Get,
    /// List them
    List,
    /// All of these
    All,
}

impl AclActionArg {
    /// The ACL actions that this argument stands for.
    pub fn actions(self) -> Vec<Action> {
        match self {
            AclActionArg::Publish => vec![Action::Publish],
            AclActionArg::Subscribe => vec![Action::Subscribe],
            AclActionArg::Create => vec![Action::Create],
            AclActionArg::Alter => vec![Action::Alter],
            AclActionArg::Delete => vec![Action::Delete],
            AclActionArg::Get => vec![Action::Get],
            AclActionArg::List => vec![Action::List],
            AclActionArg::All => Action::ALL.to_vec(),
        }
    }
}
