//! Whom a client certificate stands for. Its authority was checked before, by TLS.

use crate::{SERVER, user};

/// What a server's settings say of certificates.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Certificates {
    /// Each stands for the user of its name.
    pub are_users: bool,
    /// Names in the certificates of the cluster's servers.
    pub servers: Vec<String>,
}

impl Certificates {
    /// Whether certificates matter.
    pub fn count(&self) -> bool {
        self.are_users || !self.servers.is_empty()
    }

    /// The user for whom a certificate with this name stands, or [`SERVER`].
    pub fn user_of<'a>(&self, name: &'a str) -> Option<&'a str> {
        if self.servers.iter().any(|server| server == name) {
            return Some(SERVER);
        }
        // `check_name` refuses the name of servers.
        (self.are_users && user::check_name(name).is_ok()).then_some(name)
    }
}

/// The refusal for a certificate whose user does not exist.
pub fn no_user(name: &str) -> String {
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
        let both = Certificates { are_users: true, servers };
        assert_eq!(both.user_of("broker.example"), Some(SERVER));
        assert_eq!(both.user_of("shop"), Some("shop"));
        assert_eq!([both.user_of(SERVER), both.user_of(""), both.user_of("a b")], [None; 3]);
        let none = Certificates::default();
        assert!(!none.count() && none.user_of("shop").is_none());
        let only_servers = Certificates { are_users: false, ..both };
        assert_eq!(only_servers.user_of("shop"), None);
    }
}
