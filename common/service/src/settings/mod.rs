//! Settings in layers: flags win over the environment, the environment over files, and files over
//! the defaults.
//!
//! A server declares its [keys](SettingKey) once, with [`settings!`](crate::settings!). Its flags,
//! environment variables, file and errors all follow from that table.
//!
//! Invariants:
//! - an unknown key is rejected in a file and on the command line, with the nearest key that
//!   exists;
//! - other programs set environment variables too, so an unknown one there is only a warning;
//! - each error names the source, the key and what is expected.

mod table;
mod value;

pub use value::{
    ByteSize, DefaultFormat, DeletionTimeFormat, OnOffFormat, RackFormat, SecondsFormat,
    SettingFormat, SettingValue,
};

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fmt;
use std::path::{Path, PathBuf};

/// The declaration of one setting: its name, help text, parser and formatter.
pub struct SettingKey<C> {
    /// The setting's name in a configuration file.
    pub name: &'static str,
    /// The help text.
    pub about: &'static str,
    /// Parses a value into the configuration. The error says what is expected.
    pub set: fn(&mut C, &str) -> Result<(), String>,
    /// Formats the current value so that `set` can parse it.
    pub show: fn(&C) -> String,
    /// Returns a warning for an ambiguous value.
    pub ambiguity: fn(&str) -> Option<String>,
}

impl<C> SettingKey<C> {
    /// Returns the name of the setting's flag, without leading dashes.
    pub fn flag(&self) -> String {
        self.name.replace('_', "-")
    }
}

impl<C> fmt::Debug for SettingKey<C> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("SettingKey").field(&self.name).finish()
    }
}

/// All settings of a server.
pub trait ServerSettings: Default + 'static {
    /// The declarations of all settings.
    const KEYS: &'static [SettingKey<Self>];
    /// Prefix of the environment variables. The key's name follows in upper case.
    const ENV_PREFIX: &'static str;
    /// Environment variables that have the prefix but are not settings, and are read elsewhere.
    const ENV_RESERVED: &'static [&'static str] = &[];
    /// Environment variables without the prefix, each with the key that it sets unless a prefixed
    /// variable does.
    const ENV_ALIASES: &'static [(&'static str, &'static str)] = &[];

    /// Alternative names of keys, each with its key.
    const SYNONYMS: &'static [(&'static str, &'static str)] = &[];

    /// Rejects values that are out of bounds or contradict each other.
    fn check(&self) -> Result<(), ConfigError> {
        Ok(())
    }

    /// Returns a warning about values that work, but may not be what was meant.
    fn warning(&self) -> Option<String> {
        None
    }
}

/// Where a setting's value comes from.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SettingSource {
    /// Built in.
    Default,
    /// A file.
    File(PathBuf),
    /// An environment variable.
    Environment(String),
    /// The command line.
    Flag(String),
    /// The application that embeds the server.
    Application,
}

impl fmt::Display for SettingSource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            SettingSource::Default => f.write_str("default"),
            SettingSource::File(path) => write!(f, "{}", path.display()),
            SettingSource::Environment(name) => write!(f, "environment {name}"),
            SettingSource::Flag(name) => write!(f, "flag {name}"),
            SettingSource::Application => f.write_str("the embedding application"),
        }
    }
}

/// Why settings are rejected.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ConfigError {
    /// The file cannot be read.
    #[error("cannot read the configuration {path}")]
    Unreadable {
        /// Path of the file.
        path: PathBuf,
        /// The I/O error.
        source: std::io::Error,
    },
    /// The file is not TOML.
    #[error("the configuration {path} is not valid TOML: {reason}")]
    Syntax {
        /// Path of the file.
        path: PathBuf,
        /// The position and cause of the syntax error.
        reason: String,
    },
    /// There is no such key.
    #[error("{at}: there is no setting {key:?}{}", suggestion.map(|s| format!(": did you mean {s:?}?")).unwrap_or_default())]
    Unknown {
        /// Where the key was set.
        at: SettingSource,
        /// The key as it was written.
        key: String,
        /// The most similar existing key.
        suggestion: Option<&'static str>,
    },
    /// One source has a setting under two of its names.
    #[error("{at}: {first} and {second} are the same setting: remove one of them")]
    Repeated {
        /// Where the second was set.
        at: SettingSource,
        /// One name, as it was written.
        first: String,
        /// The other name.
        second: String,
    },
    /// A value that cannot be parsed.
    #[error("{at}: {key}{}: {reason}", value_suffix(value, reason))]
    Value {
        /// Where the value was set.
        at: SettingSource,
        /// The setting.
        key: &'static str,
        /// The value as it was written.
        value: String,
        /// What is expected.
        reason: String,
    },
    /// A value that is out of bounds or contradicts another one.
    #[error("{key}: {reason}")]
    Rejected {
        /// The setting.
        key: &'static str,
        /// What is allowed.
        reason: String,
    },
}

/// Names the value if the reason does not.
fn value_suffix(value: &str, reason: &str) -> String {
    let quoted = format!("{value:?}");
    if reason.contains(&quoted) { String::new() } else { format!(" = {quoted}") }
}

/// The values of a server's settings, each with its source.
#[derive(Debug, Clone)]
pub struct SettingLayers<C: ServerSettings> {
    values: BTreeMap<&'static str, (String, SettingSource)>,
    /// Environment variables that are not settings, with suggestions.
    unknown_env_variables: Vec<String>,
    marker: std::marker::PhantomData<fn() -> C>,
}

impl<C: ServerSettings> Default for SettingLayers<C> {
    fn default() -> SettingLayers<C> {
        SettingLayers {
            values: BTreeMap::new(),
            unknown_env_variables: Vec::new(),
            marker: std::marker::PhantomData,
        }
    }
}

impl<C: ServerSettings> SettingLayers<C> {
    /// Reads what a server was started with: the file of `--config`, the environment and the flags.
    pub fn from_process(matches: &clap::ArgMatches) -> Result<Self, ConfigError> {
        let mut layers = Self::default();
        if let Some(path) = matches.get_one::<PathBuf>("config") {
            layers.load_file(path)?;
        }
        layers.load_environment(std::env::vars_os())?;
        layers.load_flags(matches)?;
        Ok(layers)
    }

    /// Loads the settings of a file.
    pub fn load_file(&mut self, path: &Path) -> Result<(), ConfigError> {
        let text = ringmq_text::read(path)
            .map_err(|source| ConfigError::Unreadable { path: path.to_owned(), source })?;
        self.load_toml(path, &text)
    }

    /// Loads settings from the TOML `text` of the file at `path`.
    pub fn load_toml(&mut self, path: &Path, text: &str) -> Result<(), ConfigError> {
        let syntax = |reason| ConfigError::Syntax { path: path.to_owned(), reason };
        let table: toml::Table = text.parse().map_err(|error| syntax(format!("{error}")))?;
        let mut names = BTreeMap::new();
        for (name, value) in table {
            let text = toml_to_text(&value).map_err(|what| syntax(format!("{name}: {what}")))?;
            let source = SettingSource::File(path.to_owned());
            check_set_once::<C>(&mut names, &name, &source)?;
            self.put(&name, text, source)?;
        }
        Ok(())
    }

    /// Loads a file that overrides other files, but no other source. Those may already be loaded,
    /// because they determine this file's path.
    pub fn load_override_file(&mut self, path: &Path) -> Result<(), ConfigError> {
        let mut overrides = SettingLayers::<C>::default();
        overrides.load_file(path)?;
        for (name, value) in overrides.values {
            if matches!(self.source(name), SettingSource::Default | SettingSource::File(_)) {
                self.values.insert(name, value);
            }
        }
        Ok(())
    }

    /// Loads the settings of the environment. They must be UTF-8; other variables can hold any
    /// bytes.
    pub fn load_environment<T: Into<OsString>>(
        &mut self,
        variables: impl Iterator<Item = (T, T)>,
    ) -> Result<(), ConfigError> {
        let mut names = BTreeMap::new();
        for (name, value) in variables {
            let name = name.into().to_string_lossy().into_owned();
            let value = value.into().to_string_lossy().into_owned();
            let Some(key) = name.strip_prefix(C::ENV_PREFIX) else {
                let alias = C::ENV_ALIASES.iter().find(|(alias, _)| *alias == name);
                if let Some((_, key)) = alias
                    && !value.is_empty()
                    && !matches!(self.source(key), SettingSource::Environment(_))
                {
                    self.put(key, value, SettingSource::Environment(name))?;
                }
                continue;
            };
            if C::ENV_RESERVED.contains(&name.as_str()) {
                continue;
            }
            // Kubernetes makes such a variable for a Service whose name begins like the server's.
            if (key == "PORT" || key.ends_with("_PORT")) && value.contains("://") {
                self.unknown_env_variables.push(name);
                continue;
            }
            let source = SettingSource::Environment(name.clone());
            check_set_once::<C>(&mut names, &key.to_ascii_lowercase(), &source)?;
            match self.put(&key.to_ascii_lowercase(), value, source) {
                Err(ConfigError::Unknown { suggestion: Some(near), .. }) => {
                    let near = near.to_ascii_uppercase();
                    self.unknown_env_variables
                        .push(format!("{name} (did you mean {}{near}?)", C::ENV_PREFIX));
                }
                Err(ConfigError::Unknown { .. }) => self.unknown_env_variables.push(name),
                done => done?,
            }
        }
        Ok(())
    }

    /// Loads the settings of the command line, as [`setting_flags`] reads it.
    pub fn load_flags(&mut self, matches: &clap::ArgMatches) -> Result<(), ConfigError> {
        for key in C::KEYS {
            let given =
                matches.value_source(key.name) == Some(clap::parser::ValueSource::CommandLine);
            if let Some(value) = matches.get_one::<String>(key.name).filter(|_| given) {
                let flag = SettingSource::Flag(format!("--{}", key.flag()));
                self.put(key.name, value.clone(), flag)?;
            }
        }
        Ok(())
    }

    /// Sets one value, overriding any earlier one.
    pub fn put(
        &mut self,
        name: &str,
        value: String,
        source: SettingSource,
    ) -> Result<(), ConfigError> {
        let normalized = name.replace('-', "_");
        let Some(key) = find_key::<C>(&normalized) else {
            let suggestion = nearest_key::<C>(&normalized);
            return Err(ConfigError::Unknown { at: source, key: name.to_owned(), suggestion });
        };
        self.values.insert(key.name, (value, source));
        Ok(())
    }

    /// Parses and validates the effective settings.
    pub fn resolve(&self) -> Result<C, ConfigError> {
        let config = self.parse_unvalidated()?;
        config.check().map_err(|error| self.with_source(error))?;
        Ok(config)
    }

    /// Returns the effective settings, even if they contradict each other.
    pub fn parse_unvalidated(&self) -> Result<C, ConfigError> {
        let mut config = C::default();
        for key in C::KEYS {
            let Some((value, source)) = self.values.get(key.name) else { continue };
            let set = ringmq_text::check_value(value).and_then(|()| (key.set)(&mut config, value));
            set.map_err(|reason| {
                let at = source.clone();
                let value = value.clone();
                ConfigError::Value { at, key: key.name, value, reason }
            })?;
        }
        Ok(config)
    }

    /// Adds the source of the value to an error, if the value was set.
    fn with_source(&self, error: ConfigError) -> ConfigError {
        match error {
            ConfigError::Rejected { key, reason } => match self.values.get(key).cloned() {
                Some((value, at)) => ConfigError::Value { at, key, value, reason },
                None => ConfigError::Rejected { key, reason },
            },
            error => error,
        }
    }

    /// Returns a key's value as it was written, if it was set.
    pub fn raw_value(&self, key: &str) -> Option<&str> {
        self.values.get(key).map(|(value, _)| value.as_str())
    }

    /// Returns the source of a key's value.
    pub fn source(&self, key: &str) -> SettingSource {
        self.values.get(key).map_or(SettingSource::Default, |(_, source)| source.clone())
    }

    /// Returns the environment variables that look like settings but are not, with suggestions.
    pub fn unknown_variables(&self) -> &[String] {
        &self.unknown_env_variables
    }

    /// Returns a warning for each ambiguous value.
    pub fn ambiguity_warnings(&self) -> impl Iterator<Item = String> {
        C::KEYS.iter().filter_map(|key| {
            let (value, source) = self.values.get(key.name)?;
            (key.ambiguity)(value).map(|warning| format!("{source}: {}: {warning}", key.name))
        })
    }

    /// Returns all warnings.
    pub fn warnings(&self) -> Vec<String> {
        let unknown = self.unknown_env_variables.join(", ");
        let unknown = (!unknown.is_empty())
            .then(|| format!("these environment variables are not settings: {unknown}"));
        let config_warning = self.parse_unvalidated().ok().and_then(|config| config.warning());
        unknown.into_iter().chain(self.ambiguity_warnings()).chain(config_warning).collect()
    }

    /// Formats the effective settings as TOML, each with its source and help text.
    pub fn to_toml(&self) -> Result<String, ConfigError> {
        let config = self.parse_unvalidated()?;
        let line = |key: &SettingKey<C>| {
            let value = (key.show)(&config);
            let is_plain = value.parse::<u64>().is_ok() || value.parse::<bool>().is_ok();
            let value = if is_plain { value } else { toml::Value::String(value).to_string() };
            let source = match self.source(key.name) {
                SettingSource::Environment(_) => "environment".to_owned(),
                SettingSource::Flag(_) => "flag".to_owned(),
                source => source.to_string(),
            };
            format!("{:<44} # {source}: {}\n", format!("{} = {value}", key.name), key.about)
        };
        Ok(C::KEYS.iter().map(line).collect())
    }
}

/// Returns a flag for each setting.
pub fn setting_flags<C: ServerSettings>() -> impl Iterator<Item = clap::Arg> {
    let defaults = C::default();
    C::KEYS.iter().map(move |key| {
        let shown = (key.show)(&defaults);
        let shown = if shown.is_empty() { "none" } else { &shown };
        let synonyms = C::SYNONYMS.iter().filter(|(_, target)| *target == key.name);
        let argument = clap::Arg::new(key.name)
            .long(key.flag())
            .visible_aliases(synonyms.map(|(synonym, _)| synonym.replace('_', "-")))
            .value_name("VALUE")
            .help(format!("{} [default: {shown}]", key.about));
        if matches!(shown, "true" | "false") {
            argument.num_args(0..=1).default_missing_value("true")
        } else {
            argument
        }
    })
}

/// Converts a TOML value to a setting's text. It may be a string, a number, a boolean or a list of
/// strings.
fn toml_to_text(value: &toml::Value) -> Result<String, String> {
    match value {
        toml::Value::String(text) => Ok(text.clone()),
        toml::Value::Array(items) => {
            let texts: Option<Vec<&str>> = items.iter().map(toml::Value::as_str).collect();
            let texts = texts.ok_or("an array may only hold text")?;
            Ok(texts.join(";"))
        }
        toml::Value::Table(_) => Err("a table is not a value for a setting".to_owned()),
        other => Ok(other.to_string()),
    }
}

/// The brokers' synonyms, each with its setting. Commands need them, and do not link the broker.
pub const BROKER_SYNONYMS: &[(&str, &str)] = &[
    ("connections_max", "max_connections"),
    ("max_unacked_per_queue", "max_pop_in_flight"),
    ("max_unacked_per_shard", "max_pops_in_flight"),
];

/// Fails if a source has set the key under another name. `names` has its names so far, by key.
fn check_set_once<C: ServerSettings>(
    names: &mut BTreeMap<&'static str, String>,
    name: &str,
    source: &SettingSource,
) -> Result<(), ConfigError> {
    let Some(key) = find_key::<C>(&name.replace('-', "_")) else { return Ok(()) };
    match names.insert(key.name, name.to_owned()).filter(|first| first != name) {
        Some(first) => {
            Err(ConfigError::Repeated { at: source.clone(), first, second: name.to_owned() })
        }
        None => Ok(()),
    }
}

/// Returns the key with this name or synonym.
pub fn find_key<C: ServerSettings>(name: &str) -> Option<&'static SettingKey<C>> {
    let synonym = C::SYNONYMS.iter().find(|(synonym, _)| *synonym == name);
    let canonical = synonym.map_or(name, |(_, key)| key);
    C::KEYS.iter().find(|key| key.name == canonical)
}

/// Returns the key with the smallest edit distance, if it is close enough to suggest.
pub fn nearest_key<C: ServerSettings>(name: &str) -> Option<&'static str> {
    let near = C::KEYS.iter().map(|key| (strsim::levenshtein(name, key.name), key.name)).min()?;
    (near.0 <= 1 + name.len() / 3).then_some(near.1)
}
