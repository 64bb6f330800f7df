//! The users of a cluster with access control. Each password follows from the user's name.

use crate::cli::CliCommand;
use crate::cluster::Cluster;
use crate::wait::WAIT_TIMEOUT;
use ringmq::{Client, ClientBuilder};
use std::path::PathBuf;
use std::sync::atomic::Ordering;

/// The first user.
pub const ADMINISTRATOR: &str = "root";
/// Every password has these words, so that outputs can be searched for them.
pub const PASSWORD_MARKER: &str = "xyzzy-marker";

/// A user's password.
pub fn password(user: &str) -> String {
    format!("{PASSWORD_MARKER}-{user}")
}

impl Cluster {
    /// The secret that the servers share.
    pub fn cluster_key(&self) -> &str {
        self.cluster_key.as_deref().expect("the cluster was built with access control")
    }

    /// A file with a user's password.
    pub fn password_file(&self, user: &str) -> PathBuf {
        let path = self.directory().join(format!("password-{user}"));
        if !path.exists() {
            // Another thread's command must not read half of it.
            let file = tempfile::NamedTempFile::new_in(self.directory()).expect("there is space");
            std::fs::write(&file, format!("{}\n", password(user))).expect("there is space");
            file.persist(&path).expect("there is space");
        }
        path
    }

    /// A command of `ringmq` that runs as this user.
    pub fn cli_as(&self, user: &str, line: &str) -> CliCommand {
        let command = self.anonymous_cli(line).global_flag("--user", user);
        command.global_flag("--password-file", self.password_file(user))
    }

    /// Creates the first user, as soon as a broker can be reached.
    pub fn create_administrator(&self) {
        let line = format!("user create {ADMINISTRATOR} --administrator yes --new-password-file");
        self.anonymous_cli(&line).arg(self.password_file(ADMINISTRATOR)).eventually_succeeds();
        self.has_administrator.store(true, Ordering::Relaxed);
    }

    /// The administrator creates a user, with more arguments of `user create`.
    pub fn create_user(&self, name: &str, args: &[&str]) {
        let command = self.cli(&format!("user create {name} --new-password-file"));
        command.arg(self.password_file(name)).args(args).succeeds();
    }

    /// The settings of a client that authenticates as this user.
    pub fn client_builder_as(&self, user: &str) -> ClientBuilder {
        self.client_builder().credentials(user, password(user)).connect_timeout(WAIT_TIMEOUT)
    }

    /// Connects a client that authenticates as this user.
    pub async fn connect_as(&self, user: &str) -> ringmq::Result<Client> {
        self.client_builder_as(user).request_timeout(WAIT_TIMEOUT).connect().await
    }
}
