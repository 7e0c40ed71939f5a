//! The compatibility promise: later versions accept everything that a released version accepts.
//!
//! `fixtures/settings/` has an example for each released setting, taken from the manual. If
//! `BRAMBLE_WRITE_DOCS` is set, the tests add examples of new settings. They never remove one.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use clap::Command;
use serde_json::Value;

use crate::configuration_docs;

const COMPATIBILITY_HINT: &str = "This breaks the compatibility promise. CONTRIBUTING.md, section \"Compatibility promise\", says \
                           what later versions have to accept and how a format can change.";

/// Fails a test because the current version does not accept something that an earlier one did.
#[track_caller]
pub fn fail_incompatible(problem: impl std::fmt::Display) -> ! {
    panic!("{problem}\n{COMPATIBILITY_HINT}")
}

/// Path of a file or directory in `tests/compatibility/fixtures`.
#[must_use]
pub fn fixture_path(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("fixtures").join(name)
}

/// Reads the recorded examples of a configuration file or program. If `BRAMBLE_WRITE_DOCS` is set, it first
/// adds examples of new settings to the record.
#[must_use]
pub fn recorded_examples(section_title: &str) -> String {
    let path = fixture_path("settings").join(section_title.trim_matches('`'));
    let mut record = std::fs::read_to_string(&path).unwrap_or_default();
    if std::env::var_os("BRAMBLE_WRITE_DOCS").is_some() {
        // In a TOML file the key identifies a setting. A command line is compared as a whole.
        let setting_key = |line: &str| line.split(" = ").next().unwrap_or(line).to_owned();
        for row in configuration_docs::settings_in_section(section_title) {
            if !record.lines().any(|line| setting_key(line) == setting_key(&row.example)) {
                record += &format!("{}\n", row.example);
            }
        }
        std::fs::write(&path, &record).expect("the record can be written");
    }
    assert!(!record.is_empty(), "{} is missing", path.display());
    record
}

/// Checks that a program accepts every recorded command line, and every example in the manual.
pub fn assert_command_lines_are_accepted(program: &Command) {
    let title = format!("`{}`", program.get_name());
    let parse = |line: &str| {
        let arguments = shlex::split(line).ok_or_else(|| "quotes do not match".to_owned())?;
        program.clone().try_get_matches_from(arguments).map(drop).map_err(|error| error.to_string())
    };
    for row in configuration_docs::settings_in_section(&title) {
        let flag = row.name.split(' ').rfind(|word| word.starts_with("--")).unwrap_or_default();
        assert!(row.example.contains(flag), "command-lines.md: the example lacks {flag}: {}", row.example);
        parse(&row.example).unwrap_or_else(|error| panic!("command-lines.md: {}: {error}", row.example));
    }
    for line in recorded_examples(&title).lines() {
        if let Err(error) = parse(line) {
            fail_incompatible(format_args!("`{line}` worked in an earlier version: {error}"));
        }
    }
}

/// Reads the recorded routes of a server: each path with its methods.
#[must_use]
pub fn recorded_routes(server: &str) -> Vec<(String, Vec<String>)> {
    let path = fixture_path("routes").join(server);
    let record = std::fs::read_to_string(&path).unwrap_or_else(|error| panic!("{}: {error}", path.display()));
    let routes = record.lines().filter_map(|line| line.split_once(' '));
    routes.map(|(path, methods)| (path.to_owned(), methods.split(' ').map(str::to_owned).collect())).collect()
}

/// Checks that a server still has every recorded route. `current_routes` contains its current paths with
/// their methods or verbs.
pub fn assert_recorded_routes_exist(server: &str, current_routes: &BTreeMap<String, BTreeSet<String>>) {
    if std::env::var_os("BRAMBLE_WRITE_DOCS").is_some() {
        let mut record = current_routes.clone();
        for (path, methods) in recorded_routes(server) {
            record.entry(path).or_default().extend(methods);
        }
        let line = |(path, methods): (String, BTreeSet<String>)| {
            format!("{path} {}\n", methods.into_iter().collect::<Vec<_>>().join(" "))
        };
        let text: String = record.into_iter().map(line).collect();
        std::fs::write(fixture_path("routes").join(server), text).expect("the record can be written");
    }
    for (path, methods) in recorded_routes(server) {
        let current_methods = current_routes.get(&path);
        if let Some(missing_method) =
            methods.iter().find(|method| !current_methods.is_some_and(|current| current.contains(*method)))
        {
            fail_incompatible(format_args!("the {server} no longer serves {missing_method} {path}"));
        }
    }
}

/// Checks that each recorded value is still read in the same way. `current_value` may contain additional
/// values.
pub fn assert_recorded_values(recorded_value: &Value, current_value: &Value) {
    assert_recorded_values_at("", recorded_value, current_value);
}

fn assert_recorded_values_at(path: &str, recorded_value: &Value, current_value: &Value) {
    match (recorded_value, current_value) {
        (Value::Object(recorded_fields), Value::Object(current_fields)) => {
            for (key, value) in recorded_fields {
                assert_recorded_values_at(
                    &format!("{path}{key}."),
                    value,
                    current_fields.get(key).unwrap_or(&Value::Null),
                );
            }
        }
        _ if recorded_value == current_value => {}
        _ => fail_incompatible(format_args!(
            "{} = {recorded_value} is now read as {current_value}",
            path.trim_end_matches('.')
        )),
    }
}
