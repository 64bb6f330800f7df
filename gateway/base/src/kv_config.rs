//! Pairs of keys and values. RocketMQ's tools set order settings of topics, how groups consume, and
//! whatever users keep there; gateways keep the ports of brokers and the brokers of their topics. Each key
//! belongs to a namespace.
//!
//! RocketMQ has them in files of its name servers and brokers. Here, each pair is the note of a group
//! without members. So brokers store it and spread it, the newest change counts, and all gateways see
//! the same.
//!
//! Invariant: clients never wait for pairs. What routes and assignments need is read in the background.

use ring::digest;
use ringmq::{Admin, ErrorKind, GroupSpec, Result};
use ringmq_schema::names::PAIR_PREFIX;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};

/// Bytes of a digest that tell pairs apart.
const DIGEST_BYTES: usize = 16;

/// Values by key, by namespace.
pub type Table = BTreeMap<String, BTreeMap<String, String>>;

/// A pair, as the note has it.
#[derive(Debug, Serialize, Deserialize)]
struct Pair {
    namespace: String,
    key: String,
    value: String,
}

/// The group that keeps a pair.
fn group_of(namespace: &str, key: &str) -> String {
    let mut digest = digest::Context::new(&digest::SHA256);
    // The length tells where the key begins.
    digest.update(&(namespace.len() as u64).to_le_bytes());
    digest.update(namespace.as_bytes());
    digest.update(key.as_bytes());
    let digest = digest.finish();
    let digits = digest.as_ref()[..DIGEST_BYTES].iter().map(|byte| format!("{byte:02x}"));
    PAIR_PREFIX.to_owned() + &digits.collect::<String>()
}

/// The group with a pair as its note.
fn spec_of([namespace, key, value]: [&str; 3]) -> GroupSpec {
    let [namespace, key, value] = [namespace, key, value].map(str::to_owned);
    let group = group_of(&namespace, &key);
    let note = serde_json::to_string(&Pair { namespace, key, value }).expect("it is text only");
    GroupSpec::new(group).note(note)
}

/// Stores a pair. Fails with [`ErrorKind::Exists`] if its key has a value.
pub async fn create(admin: &Admin, pair: [&str; 3]) -> Result<()> {
    admin.create_group(spec_of(pair)).await
}

/// Sets the value of a key.
pub async fn put(admin: &Admin, pair: [&str; 3]) -> Result<()> {
    let spec = spec_of(pair);
    match admin.update_group(spec.clone()).await {
        Err(error) if error.kind() == ErrorKind::NotFound => {
            match admin.create_group(spec.clone()).await {
                // Somebody else set it at the same moment.
                Err(error) if error.kind() == ErrorKind::Exists => admin.update_group(spec).await,
                created => created,
            }
        }
        altered => altered,
    }
}

/// Deletes a key, if it is there.
pub async fn delete(admin: &Admin, [namespace, key]: [&str; 2]) -> Result<()> {
    match admin.delete_group(&group_of(namespace, key)).await {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        deleted => deleted,
    }
}

/// The value of a key.
pub async fn get(admin: &Admin, [namespace, key]: [&str; 2]) -> Result<Option<String>> {
    let mut groups = admin.group_settings(&group_of(namespace, key)).await?.into_values();
    Ok(groups.find_map(|it| serde_json::from_str::<Pair>(&it.note).ok()).map(|pair| pair.value))
}

/// Reads all pairs that the user of `admin` may see.
pub async fn read(admin: &Admin) -> Result<Table> {
    let mut table = Table::new();
    for settings in admin.group_settings(PAIR_PREFIX).await?.into_values() {
        // A consumer may have taken the name of such a group, which then has no note.
        if let Ok(Pair { namespace, key, value }) = serde_json::from_str(&settings.note) {
            table.entry(namespace).or_default().insert(key, value);
        }
    }
    Ok(table)
}

/// See the module.
#[derive(Default)]
pub struct Pairs(Mutex<Arc<Table>>);

impl Pairs {
    fn known(&self) -> MutexGuard<'_, Arc<Table>> {
        self.0.lock().expect("nothing panics with it locked")
    }

    /// The value of a key, as far as it was read.
    pub fn get(&self, namespace: &str, key: &str) -> Option<String> {
        self.known().get(namespace)?.get(key).cloned()
    }

    /// Reads all pairs again. After an error, the old ones stay.
    pub async fn refresh(&self, own: &Admin) -> Result<()> {
        let table = Arc::new(read(own).await?);
        *self.known() = table;
        Ok(())
    }

    /// Sets a value with the rights of the user of `admin`.
    pub async fn put(&self, (own, admin): (&Admin, &Admin), pair: [&str; 3]) -> Result<()> {
        put(admin, pair).await?;
        self.refresh(own).await
    }

    /// Deletes a key, if it is there.
    pub async fn delete(
        &self,
        (own, admin): (&Admin, &Admin),
        [namespace, key]: [&str; 2],
    ) -> Result<()> {
        delete(admin, [namespace, key]).await?;
        self.refresh(own).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use ringmq_schema::names::check_group;

    #[test]
    fn each_pair_has_a_group_with_a_valid_name() {
        let groups = [("a", "bc"), ("ab", "c"), ("", "abc"), ("name space", "schl\u{fc}ssel")];
        let groups = groups.map(|(namespace, key)| group_of(namespace, key));
        for (at, group) in groups.iter().enumerate() {
            assert_eq!(check_group(group), Ok(()));
            assert!(!groups[..at].contains(group), "{group}");
        }
    }
}
