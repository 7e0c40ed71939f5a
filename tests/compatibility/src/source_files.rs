//! Finds the source code of the programs, and checks the commands that it prints.

use std::path::{Path, PathBuf};

use regex::Regex;

pub(crate) fn list_source_files() -> Vec<PathBuf> {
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
    files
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

/// A user who pastes a remedy has to see what it loses. Only the refusal that names the loss says "add --yes".
#[test]
fn no_printed_command_skips_its_question() {
    let yes_flag = Regex::new(r"(add )?--yes\b").unwrap();
    for file in list_source_files() {
        let text = std::fs::read_to_string(&file).unwrap();
        let code = text.split("#[cfg(test)]\nmod tests {").next().unwrap();
        for line in code.lines().filter(|line| !line.trim_start().starts_with("//")) {
            let has_flag = yes_flag.captures_iter(line).any(|found| found.get(1).is_none());
            assert!(!has_flag, "{}: {line}", file.display());
        }
    }
}
