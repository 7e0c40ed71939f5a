//! Compares the tables of settings and flags in the manual with the code. The tables have to list every setting with its
//! default, and no others.

use std::collections::BTreeMap;

use clap::{Arg, ArgAction, Command};
use serde_json::Value;

const REPOSITORY: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../..");
pub(crate) const PAGES: [&str; 2] =
    ["docs/reference/configuration.md", "tests/compatibility/command-lines.md"];

/// The default of a setting, according to the code.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DefaultValue {
    Value(String),
    /// There is no default: the setting must be given.
    Required,
    /// The setting is a switch, and off by default.
    Off,
    /// There is no fixed value. The page describes the default in words, as in "the hostname".
    Unset,
    /// This is a command, which has no default.
    Command,
}

/// Settings by their names on the page, such as `audit.log` and `bake --agent FILE`.
pub type DocumentedSettings = BTreeMap<String, DefaultValue>;

/// A setting in a table of the manual.
#[derive(Debug)]
pub struct SettingRow {
    pub name: String,
    /// A value in backticks, or a description in words.
    pub default: String,
    meaning: String,
    /// A line of the configuration file, or a command line.
    pub example: String,
}

impl SettingRow {
    /// Returns the default if it is a value and not a description in words.
    #[must_use]
    pub fn default_value(&self) -> Option<&str> {
        let value = self.default.strip_prefix('`')?.strip_suffix('`')?;
        (!value.contains('`')).then_some(value)
    }
}

/// Reads the settings in the sections with this title, on both pages. The title includes its backticks.
#[must_use]
pub fn settings_in_section(title: &str) -> Vec<SettingRow> {
    let rows: Vec<SettingRow> = PAGES.iter().flat_map(|path| settings_on_page(path, title)).collect();
    assert!(!rows.is_empty(), "{PAGES:?}: no table in a section {title}");
    rows
}

fn settings_on_page(path: &str, title: &str) -> Vec<SettingRow> {
    let page = std::fs::read_to_string(format!("{REPOSITORY}/{path}")).expect(path);
    let heading = format!("\n## {title}\n");
    let Some((_, after_heading)) = page.split_once(&heading) else { return Vec::new() };
    let section = after_heading.split_once("\n## ").map_or(after_heading, |(section, _)| section);
    let mut commands = Vec::new();
    let mut rows = Vec::new();
    for line in section.lines().filter(|line| line.starts_with("| ") && !line.starts_with("| ---")) {
        let cells: Vec<&str> = line.trim_matches('|').split('|').map(str::trim).collect();
        let [name, default, meaning, example] = cells[..] else {
            panic!("{path}: this row does not have four cells: {line}")
        };
        if default == "Default" {
            // After a header such as "Flag of `check` and `lock`", each row applies to all of these commands.
            commands = name.split('`').skip(1).step_by(2).map(|command| format!("{command} ")).collect();
            continue;
        }
        let prefixes = if commands.is_empty() { vec![String::new()] } else { commands.clone() };
        rows.extend(prefixes.iter().map(|prefix| SettingRow {
            name: prefix.clone() + name.trim_matches('`'),
            default: default.to_owned(),
            meaning: meaning.to_owned(),
            example: example.trim_matches('`').to_owned(),
        }));
    }
    rows
}

/// Compares a section of the manual with the settings that the code accepts.
pub fn assert_documented(title: &str, accepted_settings: &DocumentedSettings) {
    let rows = settings_in_section(title);
    let mut mistakes: Vec<String> = accepted_settings
        .keys()
        .filter(|name| !rows.iter().any(|row| row.name == **name))
        .map(|name| format!("`{name}` is missing"))
        .collect();
    for row in &rows {
        let name = &row.name;
        let Some(default) = accepted_settings.get(name) else {
            mistakes.push(format!("`{name}` does not exist in the code"));
            continue;
        };
        let is_correct = match default {
            DefaultValue::Value(value) => row.default_value() == Some(value),
            DefaultValue::Required => row.default == "required",
            DefaultValue::Off => row.default == "off",
            DefaultValue::Unset => !row.default.is_empty() && row.default_value().is_none(),
            DefaultValue::Command => row.default_value().is_none(),
        };
        if !is_correct {
            mistakes.push(format!("`{name}`: the default is {default:?}, not {}", row.default));
        }
        if row.meaning.is_empty() || row.example.is_empty() {
            mistakes.push(format!("`{name}` needs a meaning and an example"));
        }
        if rows.iter().filter(|other| other.name == *name).count() > 1 {
            mistakes.push(format!("`{name}` is listed twice"));
        }
    }
    assert!(mistakes.is_empty(), "{PAGES:?}, {title}, is wrong:\n  {}", mistakes.join("\n  "));
}

/// Returns the settings of a configuration file. `defaults` is the serialized default of the type that reads
/// the file.
#[must_use]
pub fn settings_of_file(defaults: &Value) -> DocumentedSettings {
    let mut settings = DocumentedSettings::new();
    collect_file_settings("", defaults, &mut settings);
    settings
}

fn collect_file_settings(path: &str, value: &Value, settings: &mut DocumentedSettings) {
    let default = match value {
        Value::Object(table) => {
            for (key, value) in table {
                let name = if path.is_empty() { key.clone() } else { format!("{path}.{key}") };
                collect_file_settings(&name, value, settings);
            }
            return;
        }
        Value::Null => DefaultValue::Unset,
        Value::String(text) if text.is_empty() => DefaultValue::Unset,
        Value::Array(items) if items.is_empty() => DefaultValue::Unset,
        other => DefaultValue::Value(other.to_string()),
    };
    settings.insert(path.to_owned(), default);
}

#[must_use]
pub fn settings_of_program(program: &Command) -> DocumentedSettings {
    let mut settings = DocumentedSettings::new();
    collect_program_settings("", program, &mut settings);
    settings
}

fn collect_program_settings(parent_command: &str, command: &Command, settings: &mut DocumentedSettings) {
    for argument in command.get_arguments().filter(|argument| !argument.is_positional()) {
        settings
            .insert(format!("{parent_command}{}", format_argument(argument)), default_of_argument(argument));
    }
    for subcommand in command.get_subcommands() {
        let path = format!("{parent_command}{}", subcommand.get_name());
        let positionals =
            subcommand.get_positionals().map(|argument| format!(" {}", format_argument(argument)));
        settings.insert(format!("{path}{}", positionals.collect::<String>()), DefaultValue::Command);
        collect_program_settings(&format!("{path} "), subcommand, settings);
    }
}

/// Formats an argument as in a usage line: `-o, --output FILE`, `ARCHIVES...`, `[TARGET]`.
pub(crate) fn format_argument(argument: &Arg) -> String {
    let values = argument.get_value_names().unwrap_or_default().join(" ");
    if argument.is_positional() {
        let dots = if matches!(argument.get_action(), ArgAction::Append) { "..." } else { "" };
        return match argument.is_required_set() {
            true => format!("{values}{dots}"),
            false => format!("[{values}{dots}]"),
        };
    }
    let short = argument.get_short().map(|short| format!("-{short}, ")).unwrap_or_default();
    let long = argument.get_long().unwrap_or_default();
    match argument.get_action() {
        ArgAction::SetTrue => format!("{short}--{long}"),
        _ => format!("{short}--{long} {values}"),
    }
}

fn default_of_argument(argument: &Arg) -> DefaultValue {
    let values: Vec<_> = argument.get_default_values().iter().map(|value| value.to_string_lossy()).collect();
    match argument.get_action() {
        ArgAction::SetTrue => DefaultValue::Off,
        _ if argument.is_required_set() => DefaultValue::Required,
        // The page says "the version of `image-builder`", which is still correct after the next release.
        _ if values.is_empty() || values == [env!("CARGO_PKG_VERSION")] => DefaultValue::Unset,
        _ => DefaultValue::Value(values.join(",")),
    }
}
