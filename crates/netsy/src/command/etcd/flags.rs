//! Reads etcd's flags from the command line and from `ETCD_*` variables.

use super::catalog::{self, Flag, Group, Kind};
use super::config_file;
use crate::config::values;
use crate::input;
use anyhow::{Context, anyhow, bail, ensure};
use std::collections::BTreeMap;
use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// Variables that are not flags.
const OTHER_VARIABLES: [&str; 4] = ["ETCD_BIN", "ETCD_UNSUPPORTED_ARCH", "ETCD_VERIFY", "ETCD_VERSION"];

#[derive(Clone, Debug, PartialEq, Eq)]
enum Value {
    Bool(bool),
    Number(i128),
    Duration(Duration),
    Text(String),
}

/// The flags that were set. Each value has the type of its flag.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Flags(BTreeMap<&'static str, Value>);

/// The action that a command line requests.
#[derive(Debug)]
pub enum Request {
    Help,
    Version,
    Run(Flags),
}

/// Parses arguments as Go's `flag` package does: one or two hyphens, and a value after `=` or in the next argument,
/// except that a boolean takes only the former. The last occurrence of a flag wins.
pub fn parse(arguments: &[String]) -> anyhow::Result<Request> {
    if let Some(command) = arguments.first().filter(|word| ["grpc-proxy", "gateway"].contains(&word.as_str())) {
        bail!("netsy has no `etcd {command}`: keep etcd's own binary or image for it, and give it netsy's client URLs");
    }

    let mut flags = Flags::default();
    let mut arguments = arguments.iter().map(|argument| input::trim(argument));
    while let Some(argument) = arguments.next() {
        if argument == "--" && arguments.len() == 0 {
            break;
        }

        let Some(rest) = argument.strip_prefix("--").or(argument.strip_prefix('-')) else {
            bail!("{argument:?} is not a flag: write --NAME=VALUE, and a boolean as --NAME or --NAME=false");
        };
        let (name, value) = rest.split_once('=').map_or((rest, None), |(name, value)| (name, Some(value)));
        if matches!(name, "h" | "help") {
            return Ok(Request::Help);
        }

        let flag = catalog::find(name).with_context(|| {
            format!("unknown flag --{name}: the nearest known one is --{}; see --help", catalog::nearest(name))
        })?;
        let value = value.or_else(|| if flag.kind == Kind::Bool { Some("true") } else { arguments.next() });
        let value = value.with_context(|| format!("--{name} has no value: write --{name}=VALUE"))?;
        flags.set(flag, value).with_context(|| format!("--{name}"))?;
    }
    Ok(if flags.is_true("version") { Request::Version } else { Request::Run(flags) })
}

/// Reads `name`, or `ETCD_name` for supervisors that pass only `ETCD_*` variables.
pub fn aliased_variable(name: &str) -> anyhow::Result<Option<OsString>> {
    let alias = std::env::var(format!("ETCD_{name}")).ok().map(|value| OsString::from(input::trim(&value)));
    match (std::env::var_os(name), alias.filter(|value| !value.is_empty())) {
        (Some(value), Some(alias)) if value != alias => {
            bail!("{name} and ETCD_{name} have different values: remove one")
        }
        (value, alias) => Ok(value.or(alias)),
    }
}

impl Flags {
    /// Adds the `ETCD_*` variables. If a configuration file is named, its settings replace everything else.
    pub fn complete(mut self, variables: &[(String, String)], warnings: &mut Vec<String>) -> anyhow::Result<Self> {
        for (variable, value) in variables {
            self.add_variable(variable, input::trim(value), warnings)?;
        }
        let Some(path) = self.path("config-file") else { return Ok(self) };
        let from_file =
            config_file::read(&path, warnings).with_context(|| format!("--config-file {}", path.display()))?;
        self.replace_with(from_file, &path, warnings)
    }

    fn add_variable(&mut self, variable: &str, text: &str, warnings: &mut Vec<String>) -> anyhow::Result<()> {
        let Some(name) = variable.strip_prefix("ETCD_") else { return Ok(()) };
        let is_no_flag = OTHER_VARIABLES.contains(&variable) || input::ETCD_ALIASES.contains(&variable);
        if text.is_empty() || is_no_flag || input::is_service_link(variable, text) {
            return Ok(());
        }
        let name = name.to_ascii_lowercase().replace('_', "-");
        let Some(flag) = catalog::find(&name) else {
            let nearest = catalog::nearest(&name).to_ascii_uppercase().replace('-', "_");
            warnings.push(format!("{variable} is unknown and has no effect; the nearest known one is ETCD_{nearest}"));
            return Ok(());
        };
        let value = Value::parse(flag.kind, text).context(variable.to_owned())?;
        let agrees = *self.0.entry(flag.name).or_insert_with(|| value.clone()) == value;
        ensure!(agrees, "{variable} and --{} have different values: remove one of them", flag.name);
        Ok(())
    }

    pub(super) fn replace_with(self, from_file: Self, path: &Path, warnings: &mut Vec<String>) -> anyhow::Result<Self> {
        let differs = |flag: &Flag| self.is_set(flag.name) && self.0.get(flag.name) != from_file.0.get(flag.name);
        let mut ignored = vec![];
        for Flag { name, group, .. } in catalog::all().filter(differs).filter(|flag| flag.name != "config-file") {
            ensure!(
                group != Group::Security,
                "--{name} would be ignored, because {} replaces all flags and ETCD_* variables: move it into that file",
                path.display()
            );
            ignored.push(format!("--{name}"));
        }
        if !ignored.is_empty() {
            let ignored = ignored.join(", ");
            warnings.push(format!("{} replaces all flags and ETCD_* variables; ignoring {ignored}", path.display()));
        }
        Ok(from_file)
    }

    pub(super) fn set(&mut self, flag: Flag, text: &str) -> anyhow::Result<()> {
        self.0.insert(flag.name, Value::parse(flag.kind, input::trim(text))?);
        Ok(())
    }

    fn get(&self, name: &str) -> Option<&Value> {
        debug_assert!(catalog::all().any(|flag| flag.name == name), "--{name} is not in the catalog");
        self.0.get(name)
    }

    /// Whether the flag has a value other than false or the empty string.
    pub fn is_set(&self, name: &str) -> bool {
        match self.get(name) {
            None | Some(Value::Bool(false)) => false,
            Some(Value::Text(text)) => !text.is_empty(),
            Some(_) => true,
        }
    }

    pub fn is_true(&self, name: &str) -> bool {
        self.get(name) == Some(&Value::Bool(true))
    }

    pub fn is_false(&self, name: &str) -> bool {
        self.get(name) == Some(&Value::Bool(false))
    }

    /// An empty string counts as unset.
    pub fn text(&self, name: &str) -> Option<&str> {
        match self.get(name) {
            Some(Value::Text(text)) if !text.is_empty() => Some(text),
            _ => None,
        }
    }

    pub fn path(&self, name: &str) -> Option<PathBuf> {
        self.text(name).map(PathBuf::from)
    }

    /// The items of a comma-separated list. They may contain spaces, as common names do.
    pub fn list(&self, name: &str) -> Vec<String> {
        let items = self.text(name).unwrap_or_default().split(',').map(input::trim);
        items.filter(|item| !item.is_empty()).map(str::to_owned).collect()
    }

    pub fn duration(&self, name: &str) -> Option<Duration> {
        match self.get(name) {
            Some(Value::Duration(duration)) => Some(*duration),
            _ => None,
        }
    }

    pub fn number(&self, name: &str, range: std::ops::RangeInclusive<i64>) -> anyhow::Result<Option<i64>> {
        let Some(Value::Number(number)) = self.get(name) else { return Ok(None) };
        let checked = i64::try_from(*number).ok().filter(|number| range.contains(number));
        let (min, max) = range.into_inner();
        checked.map(Some).with_context(|| format!("--{name} {number} is out of range: use {min} to {max}"))
    }

    /// The tuning flags that were given.
    pub fn without_effect(&self) -> Vec<&'static str> {
        let tuning = catalog::all().filter(|flag| flag.group == Group::Tuning).map(|flag| flag.name);
        tuning.filter(|name| self.is_set(name) || self.is_false(name)).collect()
    }
}

impl Value {
    fn parse(kind: Kind, text: &str) -> anyhow::Result<Self> {
        Ok(match kind {
            Kind::Bool => Self::Bool(match text {
                "t" | "T" => true,
                "f" | "F" => false,
                _ => input::boolean(text).with_context(|| format!("{text:?} is not a boolean: use true or false"))?,
            }),
            Kind::Number => {
                // Template engines write large numbers as 8.589934592e+09.
                let number = text.parse().ok().or_else(|| values::integer(&text.into()).map(i128::from));
                Self::Number(number.with_context(|| format!("{text:?} is not a whole number: use digits only"))?)
            }
            Kind::Duration => Self::Duration(values::duration(text).map_err(|e| anyhow!(e))?),
            Kind::Text => Self::Text(text.to_owned()),
        })
    }
}
