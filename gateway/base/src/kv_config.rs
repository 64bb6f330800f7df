//! KV configs. RocketMQ's tools set order settings of topics, how groups consume, and whatever
//! users keep there; gateways keep the ports of brokers and the brokers of their topics. Each key
//! belongs to a namespace.
//!
//! RocketMQ has them in files of its name servers and brokers. Here, each entry is the note of a
//! group without members. So brokers store it and propagate it, the newest change wins, and all
//! gateways see the same.
//!
//! Invariant: clients never wait for KV configs. What routes and assignments need is read in the
//! background.

use data_encoding::HEXLOWER;
use ring::digest;
use ringmq::{Admin, ErrorKind, GroupSpec, Result};
use ringmq_schema::names::KV_CONFIG_PREFIX;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};

/// Bytes of the digest in the name of an entry's group.
const DIGEST_BYTES: usize = 16;

/// Values by key, by namespace.
pub type KvConfigMap = BTreeMap<String, BTreeMap<String, String>>;

/// A KV config entry, as stored in a group's note.
#[derive(Debug, Serialize, Deserialize)]
struct KvConfigEntry {
    namespace: String,
    key: String,
    value: String,
}

/// The name of the group that stores an entry.
fn storage_group_name(namespace: &str, key: &str) -> String {
    let mut digest = digest::Context::new(&digest::SHA256);
    // The length tells where the key begins.
    digest.update(&(namespace.len() as u64).to_le_bytes());
    digest.update(namespace.as_bytes());
    digest.update(key.as_bytes());
    let digest = digest.finish();
    KV_CONFIG_PREFIX.to_owned() + &HEXLOWER.encode(&digest.as_ref()[..DIGEST_BYTES])
}

/// The group with an entry as its note.
fn storage_group_spec([namespace, key, value]: [&str; 3]) -> GroupSpec {
    let [namespace, key, value] = [namespace, key, value].map(str::to_owned);
    let group = storage_group_name(&namespace, &key);
    let note =
        serde_json::to_string(&KvConfigEntry { namespace, key, value }).expect("it is text only");
    GroupSpec::new(group).note(note)
}

/// Stores an entry. Fails with [`ErrorKind::Exists`] if its key has a value.
pub async fn create(admin: &Admin, entry: [&str; 3]) -> Result<()> {
    admin.create_group(storage_group_spec(entry)).await
}

/// Sets the value of a key.
pub async fn put(admin: &Admin, entry: [&str; 3]) -> Result<()> {
    let spec = storage_group_spec(entry);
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
    match admin.delete_group(&storage_group_name(namespace, key)).await {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        deleted => deleted,
    }
}

/// The value of a key.
pub async fn get(admin: &Admin, [namespace, key]: [&str; 2]) -> Result<Option<String>> {
    let mut groups = admin.group_settings(&storage_group_name(namespace, key)).await?.into_values();
    Ok(groups
        .find_map(|it| serde_json::from_str::<KvConfigEntry>(&it.note).ok())
        .map(|entry| entry.value))
}

/// Reads all entries that the user of `admin` may see.
pub async fn read_all(admin: &Admin) -> Result<KvConfigMap> {
    let mut table = KvConfigMap::new();
    for settings in admin.group_settings(KV_CONFIG_PREFIX).await?.into_values() {
        // A consumer may have taken the name of such a group, which then has no note.
        if let Ok(KvConfigEntry { namespace, key, value }) = serde_json::from_str(&settings.note) {
            table.entry(namespace).or_default().insert(key, value);
        }
    }
    Ok(table)
}

/// The gateway's cache of all KV configs.
#[derive(Default)]
pub struct KvConfigCache(Mutex<Arc<KvConfigMap>>);

impl KvConfigCache {
    fn lock(&self) -> MutexGuard<'_, Arc<KvConfigMap>> {
        self.0.lock().expect("nothing panics with it locked")
    }

    /// The cached value of a key.
    pub fn get(&self, namespace: &str, key: &str) -> Option<String> {
        self.lock().get(namespace)?.get(key).cloned()
    }

    /// Reads all entries again. After an error, the old ones stay.
    pub async fn refresh(&self, own_admin: &Admin) -> Result<()> {
        let table = Arc::new(read_all(own_admin).await?);
        *self.lock() = table;
        Ok(())
    }

    /// Sets a value with the permissions of the user of `admin`.
    pub async fn put(&self, own_admin: &Admin, admin: &Admin, entry: [&str; 3]) -> Result<()> {
        put(admin, entry).await?;
        self.refresh(own_admin).await
    }

    /// Deletes a key, if it is there.
    pub async fn delete(
        &self,
        own_admin: &Admin,
        admin: &Admin,
        [namespace, key]: [&str; 2],
    ) -> Result<()> {
        delete(admin, [namespace, key]).await?;
        self.refresh(own_admin).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use ringmq_schema::names::check_group;

    #[test]
    fn each_entry_has_a_group_with_a_valid_name() {
        let groups = [("a", "bc"), ("ab", "c"), ("", "abc"), ("name space", "schl\u{fc}ssel")];
        let groups = groups.map(|(namespace, key)| storage_group_name(namespace, key));
        for (at, group) in groups.iter().enumerate() {
            assert_eq!(check_group(group), Ok(()));
            assert!(!groups[..at].contains(group), "{group}");
        }
    }
}
