//! Maps client certificates to users. TLS has already verified them against the CA.

use crate::{SERVER_USER, user};

/// A server's settings for authentication by client certificate.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct CertificateMapping {
    /// Whether a certificate authenticates the user of the same name.
    pub authenticates_users: bool,
    /// Names in the certificates of the cluster's servers.
    pub server_names: Vec<String>,
}

impl CertificateMapping {
    /// Whether any certificate maps to a user or server.
    pub fn is_enabled(&self) -> bool {
        self.authenticates_users || !self.server_names.is_empty()
    }

    /// The user that a certificate with this name authenticates, or [`SERVER_USER`].
    pub fn user_of<'a>(&self, name: &'a str) -> Option<&'a str> {
        if self.server_names.iter().any(|server| server == name) {
            return Some(SERVER_USER);
        }
        // `check_name` rejects the reserved user name of servers.
        (self.authenticates_users && user::check_name(name).is_ok()).then_some(name)
    }
}

/// The error message for a certificate whose user does not exist.
pub fn unknown_user_message(name: &str) -> String {
    format!(
        "this client's certificate is for {name}, and there is no such user: `ringmq user create \
         {name} --no-password` creates it"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_names_in_the_settings_are_servers() {
        let servers = vec!["broker.example".to_owned()];
        let both = CertificateMapping { authenticates_users: true, server_names: servers };
        assert_eq!(both.user_of("broker.example"), Some(SERVER_USER));
        assert_eq!(both.user_of("shop"), Some("shop"));
        assert_eq!([both.user_of(SERVER_USER), both.user_of(""), both.user_of("a b")], [None; 3]);
        let none = CertificateMapping::default();
        assert!(!none.is_enabled() && none.user_of("shop").is_none());
        let only_servers = CertificateMapping { authenticates_users: false, ..both };
        assert_eq!(only_servers.user_of("shop"), None);
    }
}
