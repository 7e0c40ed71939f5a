//! Checks that the manual lists exactly the environment variables that the programs' source code reads.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use regex::Regex;

use crate::configuration_docs::{PAGES, settings_in_section};

/// Environment variables that libraries read, with a text in the source code that shows that a program uses
/// the library.
const VARIABLES_OF_LIBRARIES: [(&str, &[&str]); 4] = [
    ("sd_notify::", &["NOTIFY_SOCKET", "WATCHDOG_PID", "WATCHDOG_USEC"]),
    ("reqwest::Client::", &["ALL_PROXY", "HTTPS_PROXY", "HTTP_PROXY", "NO_PROXY"]),
    ("ureq::Agent::", &["ALL_PROXY", "HTTPS_PROXY", "HTTP_PROXY", "NO_PROXY"]),
    ("load_native_certs()", &["SSL_CERT_DIR", "SSL_CERT_FILE"]),
];

#[test]
fn every_environment_variable_is_documented() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
    let entries = |directory| std::fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path());
    let groups = entries(root.join("agent")).filter(|directory| !directory.join("Cargo.toml").exists());
    let crates = groups.flat_map(entries);
    let other_crates = ["agent/bramble", "image-builder", "image-builder/initramfs"];
    let mut files = Vec::new();
    for program in crates.chain(other_crates.map(|name| root.join(name))) {
        collect_source_files(&program.join("src"), &mut files);
    }
    assert!(files.len() > 200, "only {} source files were found", files.len());
    let read_call = Regex::new(r#"env::vars?(?:_os)?\(|try_from_env\(|\benv = ""#).unwrap();
    let variable_name = Regex::new(r#"^\s*"?([A-Z][A-Z0-9_]*)""#).unwrap();
    let mut read_variables = BTreeSet::new();
    let rows = settings_in_section("Environment variables");
    let mut unused_defaults: BTreeSet<&str> = rows.iter().filter_map(|row| row.default_value()).collect();
    for file in files {
        let text = std::fs::read_to_string(&file).unwrap();
        unused_defaults.retain(|default| !text.contains(&format!("\"{default}\"")));
        for call in read_call.find_iter(&text) {
            let variable = variable_name.captures(&text[call.end()..]);
            let captures = variable.unwrap_or_else(|| {
                panic!("{}: pass the name of the environment variable as a literal", file.display())
            });
            read_variables.insert(captures[1].to_owned());
        }
        let libraries = VARIABLES_OF_LIBRARIES.iter().filter(|(call, _)| text.contains(call));
        read_variables.extend(libraries.flat_map(|(_, names)| names.iter().map(|name| (*name).to_owned())));
    }
    assert!(
        unused_defaults.is_empty(),
        "{PAGES:?}: the programs' source code lacks the defaults {unused_defaults:?}"
    );
    let documented_variables: BTreeSet<String> = rows.iter().map(|row| row.name.clone()).collect();
    let difference: Vec<&String> = read_variables.symmetric_difference(&documented_variables).collect();
    assert!(
        difference.is_empty(),
        "{PAGES:?}, Environment variables: these are either undocumented, or not read by any program: {difference:?}"
    );
}

fn collect_source_files(directory: &Path, files: &mut Vec<PathBuf>) {
    for entry in std::fs::read_dir(directory).unwrap() {
        let path = entry.unwrap().path();
        let is_test =
            path.file_stem().is_some_and(|stem| stem == "tests" || stem == "testing" || stem == "simulation");
        if is_test {
            continue;
        }
        if path.is_dir() {
            collect_source_files(&path, files);
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            files.push(path);
        }
    }
}
