//! Settings in layers: flags win over the environment, the environment over files, and files over
//! the defaults.
//!
//! A server declares its [keys](Key) once, with [`settings!`](crate::settings!). Its flags, variables
//! of the environment, file and errors all follow from that table.
//!
//! Invariants:
//! - an unknown key is refused in a file and on the command line, with the nearest key that exists;
//! - other programs set variables of the environment too, so an unknown one there is only a
//!   warning;
//! - each error names the place, the key and what is expected.

mod table;
mod value;

pub use value::{Bytes, Format, Seconds, Switch, Usual, Value};

use ringmq_text::Text;
use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fmt;
use std::path::{Path, PathBuf};

/// One setting.
pub struct Key<C> {
    /// What it is called in a file.
    pub name: &'static str,
    /// What it means.
    pub about: &'static str,
    /// Reads a value. The error says what is expected.
    pub set: fn(&mut C, &str) -> Result<(), String>,
    /// Writes the value in force, as `set` reads it.
    pub show: fn(&C) -> String,
    /// Returns a warning for a value that may be meant differently from how it is read.
    pub doubt: fn(&str) -> Option<String>,
}

impl<C> Key<C> {
    /// Returns the name of its flag, without the dashes in front.
    pub fn flag(&self) -> String {
        self.name.replace('_', "-")
    }
}

impl<C> fmt::Debug for Key<C> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Key").field(&self.name).finish()
    }
}

/// All settings of a server.
pub trait Config: Default + 'static {
    /// Every key.
    const KEYS: &'static [Key<Self>];
    /// The name of a variable is this and the name of its key, in capitals.
    const PREFIX: &'static str;
    /// Variables that begin like settings and are read elsewhere.
    const RESERVED: &'static [&'static str] = &[];
    /// Variables with names of their own, and the keys that they set when nothing with the prefix
    /// does.
    const ALIASES: &'static [(&'static str, &'static str)] = &[];

    /// Second names of keys, each with its key.
    const SYNONYMS: &'static [(&'static str, &'static str)] = &[];

    /// Refuses values that are out of bounds or contradict each other.
    fn check(&self) -> Result<(), ConfigError> {
        Ok(())
    }

    /// Returns a warning about values that work, but may not be what was meant.
    fn warning(&self) -> Option<String> {
        None
    }
}

/// Where a value comes from.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Source {
    /// Built in.
    Default,
    /// A file.
    File(PathBuf),
    /// A variable of the environment.
    Environment(String),
    /// The command line.
    Flag(String),
    /// The program that runs the server as a part of itself.
    Program,
}

impl fmt::Display for Source {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Source::Default => f.write_str("default"),
            Source::File(path) => write!(f, "{}", path.display()),
            Source::Environment(name) => write!(f, "environment {name}"),
            Source::Flag(name) => write!(f, "flag {name}"),
            Source::Program => f.write_str("the embedding application"),
        }
    }
}

/// Why settings are refused.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ConfigError {
    /// The file cannot be read.
    #[error("cannot read the configuration {path}")]
    Unreadable {
        /// Which.
        path: PathBuf,
        /// Why.
        source: std::io::Error,
    },
    /// The file is not TOML.
    #[error("the configuration {path} is not valid TOML: {reason}")]
    Syntax {
        /// Which.
        path: PathBuf,
        /// Where and why.
        reason: String,
    },
    /// There is no such key.
    #[error("{at}: there is no setting {key:?}{}", suggestion.map(|s| format!(": did you mean {s:?}?")).unwrap_or_default())]
    Unknown {
        /// Where it stands.
        at: Source,
        /// What it is called there.
        key: String,
        /// The nearest that exists.
        suggestion: Option<&'static str>,
    },
    /// A value that cannot be read.
    #[error("{at}: {key}{}: {reason}", unless_named(value, reason))]
    Value {
        /// Where it stands.
        at: Source,
        /// The setting.
        key: &'static str,
        /// What stands there.
        value: String,
        /// What is expected.
        reason: String,
    },
    /// A value that is out of bounds or contradicts another one.
    #[error("{key}: {reason}")]
    Refused {
        /// The setting.
        key: &'static str,
        /// What is allowed.
        reason: String,
    },
}

/// Reads a file of settings. Its comments may have any encoding.
pub fn read(path: &Path) -> std::io::Result<String> {
    Ok(Text::read(path)?.unless_it_affects(|text| text.parse::<toml::Table>().ok())?)
}

/// Names the value if the reason does not.
fn unless_named(value: &str, reason: &str) -> String {
    let quoted = format!("{value:?}");
    if reason.contains(&quoted) { String::new() } else { format!(" = {quoted}") }
}

/// The values of a server's settings, each with its source.
#[derive(Debug, Clone)]
pub struct Layers<C: Config> {
    values: BTreeMap<&'static str, (String, Source)>,
    /// Variables of the environment that are not settings, with what may be meant.
    unknown: Vec<String>,
    of: std::marker::PhantomData<fn() -> C>,
}

impl<C: Config> Default for Layers<C> {
    fn default() -> Layers<C> {
        Layers { values: BTreeMap::new(), unknown: Vec::new(), of: std::marker::PhantomData }
    }
}

impl<C: Config> Layers<C> {
    /// Reads what a server was started with: the file of `--config`, the environment and the flags.
    pub fn of_process(matches: &clap::ArgMatches) -> Result<Self, ConfigError> {
        let mut layers = Self::default();
        if let Some(path) = matches.get_one::<PathBuf>("config") {
            layers.file(path)?;
        }
        layers.environment(std::env::vars_os())?;
        layers.flags(matches)?;
        Ok(layers)
    }

    /// Takes the settings of a file.
    pub fn file(&mut self, path: &Path) -> Result<(), ConfigError> {
        let text = read(path)
            .map_err(|source| ConfigError::Unreadable { path: path.to_owned(), source })?;
        self.text(path, &text)
    }

    /// Takes the settings of a file with this text.
    pub fn text(&mut self, path: &Path, text: &str) -> Result<(), ConfigError> {
        let syntax = |reason| ConfigError::Syntax { path: path.to_owned(), reason };
        let table: toml::Table = text.parse().map_err(|error| syntax(format!("{error}")))?;
        for (name, value) in table {
            let text = text_of(&value).map_err(|what| syntax(format!("{name}: {what}")))?;
            self.put(&name, text, Source::File(path.to_owned()))?;
        }
        Ok(())
    }

    /// Takes the settings of a file that wins over other files, and over nothing else. The other
    /// sources may already be there: they say where this file is.
    pub fn later_file(&mut self, path: &Path) -> Result<(), ConfigError> {
        let mut later = Layers::<C>::default();
        later.file(path)?;
        for (name, value) in later.values {
            if matches!(self.source(name), Source::Default | Source::File(_)) {
                self.values.insert(name, value);
            }
        }
        Ok(())
    }

    /// Takes the settings of the environment. They must be UTF-8; other variables can hold any bytes.
    pub fn environment<T: Into<OsString>>(
        &mut self,
        variables: impl Iterator<Item = (T, T)>,
    ) -> Result<(), ConfigError> {
        let mut invalid = Vec::new();
        for (name, value) in variables {
            let name = name.into().to_string_lossy().into_owned();
            let value = value.into().into_string().unwrap_or_else(|bytes| {
                invalid.push(Source::Environment(name.clone()));
                bytes.to_string_lossy().into_owned()
            });
            let Some(key) = name.strip_prefix(C::PREFIX) else {
                let alias = C::ALIASES.iter().find(|(alias, _)| *alias == name);
                if let Some((_, key)) = alias
                    && !value.is_empty()
                    && !matches!(self.source(key), Source::Environment(_))
                {
                    self.put(key, value, Source::Environment(name))?;
                }
                continue;
            };
            if C::RESERVED.contains(&name.as_str()) {
                continue;
            }
            // Kubernetes makes such a variable for a Service whose name begins like the server's.
            if (key == "PORT" || key.ends_with("_PORT")) && value.contains("://") {
                self.unknown.push(name);
                continue;
            }
            let place = Source::Environment(name.clone());
            match self.put(&key.to_ascii_lowercase(), value, place) {
                Err(ConfigError::Unknown { suggestion: Some(near), .. }) => {
                    let near = near.to_ascii_uppercase();
                    self.unknown.push(format!("{name} (did you mean {}{near}?)", C::PREFIX));
                }
                Err(ConfigError::Unknown { .. }) => self.unknown.push(name),
                done => done?,
            }
        }
        self.values.iter().find(|(_, (_, at))| invalid.contains(at)).map_or(Ok(()), |(key, _)| {
            Err(self
                .placed(ConfigError::Refused { key, reason: "it is not valid UTF-8".to_owned() }))
        })
    }

    /// Takes the settings of the command line, as [`arguments`] reads it.
    pub fn flags(&mut self, matches: &clap::ArgMatches) -> Result<(), ConfigError> {
        for key in C::KEYS {
            let given =
                matches.value_source(key.name) == Some(clap::parser::ValueSource::CommandLine);
            if let Some(value) = matches.get_one::<String>(key.name).filter(|_| given) {
                let flag = Source::Flag(format!("--{}", key.flag()));
                self.put(key.name, value.clone(), flag)?;
            }
        }
        Ok(())
    }

    /// Takes one value; it wins over those that came before.
    pub fn put(&mut self, name: &str, value: String, source: Source) -> Result<(), ConfigError> {
        let wanted = name.replace('-', "_");
        let synonym = C::SYNONYMS.iter().find(|(synonym, _)| *synonym == wanted);
        let meant = synonym.map_or(&*wanted, |(_, key)| key);
        let Some(key) = C::KEYS.iter().find(|key| key.name == meant) else {
            let suggestion = nearest::<C>(&wanted);
            return Err(ConfigError::Unknown { at: source, key: name.to_owned(), suggestion });
        };
        self.values.insert(key.name, (value, source));
        Ok(())
    }

    /// Returns the settings in force, checked.
    pub fn resolve(&self) -> Result<C, ConfigError> {
        let config = self.parse()?;
        config.check().map_err(|error| self.placed(error))?;
        Ok(config)
    }

    /// Returns the settings in force, even if they contradict each other.
    pub fn parse(&self) -> Result<C, ConfigError> {
        let mut config = C::default();
        for key in C::KEYS {
            let Some((value, source)) = self.values.get(key.name) else { continue };
            (key.set)(&mut config, value).map_err(|reason| {
                let (at, value) = (source.clone(), value.clone());
                ConfigError::Value { at, key: key.name, value, reason }
            })?;
        }
        Ok(config)
    }

    /// Adds the place of the value to an error, if the value was set.
    fn placed(&self, error: ConfigError) -> ConfigError {
        match error {
            ConfigError::Refused { key, reason } => match self.values.get(key).cloned() {
                Some((value, at)) => ConfigError::Value { at, key, value, reason },
                None => ConfigError::Refused { key, reason },
            },
            error => error,
        }
    }

    /// Returns a key's value as it was written, if it was set.
    pub fn text_of(&self, key: &str) -> Option<&str> {
        self.values.get(key).map(|(value, _)| value.as_str())
    }

    /// Returns the source of a key's value.
    pub fn source(&self, key: &str) -> Source {
        self.values.get(key).map_or(Source::Default, |(_, source)| source.clone())
    }

    /// Returns the variables of the environment that look like settings and are not, with what may
    /// be meant.
    pub fn unknown_variables(&self) -> &[String] {
        &self.unknown
    }

    /// Returns a warning for each value that may be meant differently from how it is read.
    pub fn doubts(&self) -> impl Iterator<Item = String> {
        C::KEYS.iter().filter_map(|key| {
            let (value, source) = self.values.get(key.name)?;
            (key.doubt)(value).map(|doubt| format!("{source}: {}: {doubt}", key.name))
        })
    }

    /// Returns all warnings.
    pub fn warnings(&self) -> Vec<String> {
        let unknown = self.unknown.join(", ");
        let unknown = (!unknown.is_empty())
            .then(|| format!("these environment variables are not settings: {unknown}"));
        let of_config = self.parse().ok().and_then(|config| config.warning());
        unknown.into_iter().chain(self.doubts()).chain(of_config).collect()
    }

    /// Returns a TOML file that says the same, with the source and the meaning of each setting.
    pub fn printed(&self) -> Result<String, ConfigError> {
        let config = self.parse()?;
        let line = |key: &Key<C>| {
            let value = (key.show)(&config);
            let is_plain = value.parse::<u64>().is_ok() || value.parse::<bool>().is_ok();
            let value = if is_plain { value } else { toml::Value::String(value).to_string() };
            let source = match self.source(key.name) {
                Source::Environment(_) => "environment".to_owned(),
                Source::Flag(_) => "flag".to_owned(),
                source => source.to_string(),
            };
            format!("{:<44} # {source}: {}\n", format!("{} = {value}", key.name), key.about)
        };
        Ok(C::KEYS.iter().map(line).collect())
    }
}

/// Returns a flag for each setting.
pub fn arguments<C: Config>() -> impl Iterator<Item = clap::Arg> {
    let defaults = C::default();
    C::KEYS.iter().map(move |key| {
        let shown = (key.show)(&defaults);
        let shown = if shown.is_empty() { "none" } else { &shown };
        let synonyms = C::SYNONYMS.iter().filter(|(_, of)| *of == key.name);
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

/// A value may be text, a number, true or false, or a list of texts.
fn text_of(value: &toml::Value) -> Result<String, String> {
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

/// Returns the key that differs in the fewest letters, if it is near enough to be meant.
pub fn nearest<C: Config>(wanted: &str) -> Option<&'static str> {
    let near = C::KEYS.iter().map(|key| (strsim::levenshtein(wanted, key.name), key.name)).min()?;
    (near.0 <= 1 + wanted.len() / 3).then_some(near.1)
}
