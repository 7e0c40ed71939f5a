//! Checks that the manual lists exactly the environment variables that the programs' source code reads.

use std::collections::BTreeSet;

use regex::Regex;

use crate::configuration_docs::{PAGES, settings_in_section};
use crate::source_files::list_source_files;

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
    let read_call = Regex::new(r#"env::vars?(?:_os)?\(|try_from_env\(|\benv = ""#).unwrap();
    let variable_name = Regex::new(r#"^\s*"?([A-Z][A-Z0-9_]*)""#).unwrap();
    let mut read_variables = BTreeSet::new();
    let rows = settings_in_section("Environment variables");
    let mut unused_defaults: BTreeSet<&str> = rows.iter().filter_map(|row| row.default_value()).collect();
    for file in list_source_files() {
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
