//! Reads the TOML config file, which has one table per role. Every error names the file and the line.

use std::path::PathBuf;

use anyhow::{Result, anyhow, bail};
use magnetar_common::text::{self, did_you_mean};
use toml::de::DeTable;

use super::ROLES;

/// A parsed config file. The default value is empty and is used when no file is configured.
#[derive(Default)]
pub struct File {
    path: PathBuf,
    text: String,
    pub tables: toml::Table,
}

pub(super) struct Setting {
    /// The clap id of the flag that this setting corresponds to.
    pub(super) id: String,
    /// The value, in the form in which it would follow the flag on the command line.
    pub(super) value: String,
    pub(super) place: String,
}

impl File {
    pub fn load(path: PathBuf) -> Result<File> {
        let name = format!("config file {}", path.display());
        let bytes = std::fs::read(&path)
            .map_err(|error| anyhow!("{name}: {error}; set --config to a readable TOML file"))?;
        let Some(text) = text::decode(&bytes).filter(|text| !text.contains('\0')).map(String::from) else {
            let line = line_at(&bytes, str::from_utf8(&bytes).err().map_or(0, |error| error.valid_up_to()));
            bail!("{name}, line {line}: unsupported text encoding; save the file as UTF-8");
        };
        let tables = text.parse().map_err(|error: toml::de::Error| {
            let offset = error.span().map_or(0, |span| span.start);
            let line = line_at(text.as_bytes(), offset);
            let hint = "the file must be TOML: a table header such as [standalone], followed by lines such as \
                 name = \"text\" or name = 1";
            let hint = crate::text_file::invisible_cause(&text, offset).unwrap_or_else(|| hint.to_owned());
            anyhow!("{name}, line {line}: {}; {hint}", error.message())
        })?;
        Ok(File { path, text, tables })
    }

    /// Returns the settings of one role, whose flags have the ids in `known`. The file may also contain
    /// tables of other roles.
    pub(super) fn values(&self, role: &str, known: &[String]) -> Result<Vec<Setting>> {
        for (key, value) in &self.tables {
            if !ROLES.contains(&key.as_str()) && value.is_table() {
                let hint =
                    did_you_mean(key, ROLES).unwrap_or_else(|| format!("use [{}]", ROLES.join("], [")));
                bail!("{}: unknown table '{key}'; {hint}", self.place(key, None));
            }
            if !value.is_table() && (key == role || !ROLES.contains(&key.as_str())) {
                bail!(
                    "{}: '{key}' is outside a table; add the line [{role}] above it",
                    self.place(key, None)
                );
            }
        }
        let names: Vec<_> =
            known.iter().filter(|id| *id != "config").map(|id| id.replace('_', "-")).collect();
        let mut settings = Vec::new();
        for (key, value) in self.tables.get(role).and_then(toml::Value::as_table).into_iter().flatten() {
            let name = key.replace('_', "-");
            let place = self.place(role, Some(key));
            if !names.contains(&name) {
                let hint = did_you_mean(&name, names.iter().map(String::as_str));
                bail!(
                    "{place}: unknown setting '{role}.{key}'; {}",
                    hint.unwrap_or(format!("`magnetar {role} --help` lists the settings"))
                );
            }
            let Some(value) = as_flag_value(value) else {
                bail!("{place}: '{role}.{key}' must be a string, a number, a bool or a list of them")
            };
            settings.extend((!value.is_empty()).then(|| Setting { id: key.replace('-', "_"), value, place }));
        }
        Ok(settings)
    }

    /// Returns one setting of a role, by the id of its flag.
    pub fn value(&self, role: &str, id: &str) -> Option<String> {
        as_flag_value(self.raw_value(role, id)?).filter(|value| !value.is_empty())
    }

    /// Returns one setting of a role as it is written, even if it is empty.
    pub(super) fn raw_value(&self, role: &str, id: &str) -> Option<&toml::Value> {
        let (_, value) =
            self.tables.get(role)?.as_table()?.iter().find(|(key, _)| key.replace('-', "_") == id)?;
        Some(value)
    }

    /// Returns whether a file is configured, and has neither a table nor a setting.
    pub(super) fn is_blank(&self) -> bool {
        self.path != PathBuf::new() && self.tables.is_empty()
    }

    pub(super) fn name(&self) -> String {
        format!("config file {}", self.path.display())
    }

    fn place(&self, outer: &str, inner: Option<&str>) -> String {
        let offset = DeTable::parse(&self.text).ok().and_then(|root| {
            let (key, table) = root.get_ref().get_key_value(outer)?;
            Some(
                inner
                    .and_then(|inner| table.get_ref().get(inner))
                    .map_or(key.span(), |value| value.span())
                    .start,
            )
        });
        format!(
            "config file {}, line {}",
            self.path.display(),
            line_at(self.text.as_bytes(), offset.unwrap_or(0))
        )
    }
}

fn line_at(text: &[u8], offset: usize) -> usize {
    text[..offset].split(|byte| *byte == b'\n').count()
}

/// Converts a TOML value to its command-line form, joining lists with commas. Returns `None` for tables and
/// dates.
pub fn as_flag_value(value: &toml::Value) -> Option<String> {
    match value {
        toml::Value::String(text) => Some(text.clone()),
        toml::Value::Integer(number) => Some(number.to_string()),
        toml::Value::Float(number) => Some(number.to_string()),
        toml::Value::Boolean(flag) => Some(flag.to_string()),
        toml::Value::Array(items) => {
            items.iter().map(as_flag_value).collect::<Option<Vec<_>>>().map(|list| list.join(","))
        }
        toml::Value::Datetime(_) | toml::Value::Table(_) => None,
    }
}
