//! Creates the software bill of materials: a CycloneDX file with all Debian packages and crates of the image.

use crate::debian::lock::PackageLock;
use crate::project::LoadedBoard;
use crate::root_fs::builder::BuildInputs;
use anyhow::{Context, Result};
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::process::Command;

/// A crate that is compiled into a program on the card.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct CrateInfo {
    pub name: String,
    pub version: String,
    /// SPDX expression, if the crate has one.
    pub license: Option<String>,
    /// Hash of the crate's archive. Crates of the workspace have none.
    pub sha256: Option<String>,
    /// Where cargo has unpacked the source.
    pub directory: PathBuf,
}

/// The Rust programs on the card, by the names of their crates.
pub const CARD_PROGRAMS: &[&str] = &["bramble", "bramble-init"];

/// Lists the crates of programs for one target, with `cargo metadata` and Cargo.lock.
pub fn list_crates(root: &Path, programs: &[&str], target: &str) -> Result<Vec<CrateInfo>> {
    let mut cargo = Command::new(std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
    cargo.args(["metadata", "--locked", "--offline", "--format-version", "1", "--filter-platform", target]);
    cargo.current_dir(root);
    let metadata: Value = serde_json::from_slice(&crate::host::programs::run_program(&mut cargo, "cargo")?)?;
    let lock = std::fs::read_to_string(root.join("Cargo.lock")).context("Cargo.lock")?;
    Ok(find_linked_crates(&metadata, programs, &parse_checksums(&lock)?))
}

/// Returns the checksums in Cargo.lock by name and version.
fn parse_checksums(lock: &str) -> Result<BTreeMap<(String, String), String>> {
    let lock: toml::Table = toml::from_str(lock).context("Cargo.lock")?;
    let packages =
        lock.get("package").and_then(toml::Value::as_array).context("Cargo.lock has no packages")?;
    let text = |package: &toml::Value, key: &str| Some(package.get(key)?.as_str()?.to_owned());
    let entry = |p: &toml::Value| Some(((text(p, "name")?, text(p, "version")?), text(p, "checksum")?));
    Ok(packages.iter().filter_map(entry).collect())
}

/// Returns the crates that the programs are linked with, without build and test dependencies.
fn find_linked_crates(
    metadata: &Value,
    programs: &[&str],
    checksums: &BTreeMap<(String, String), String>,
) -> Vec<CrateInfo> {
    let list = |value: &'_ Value| value.as_array().cloned().unwrap_or_default();
    let packages: BTreeMap<String, Value> = list(&metadata["packages"])
        .into_iter()
        .filter_map(|p| Some((p["id"].as_str()?.to_owned(), p)))
        .collect();
    let nodes: BTreeMap<String, Value> = list(&metadata["resolve"]["nodes"])
        .into_iter()
        .filter_map(|n| Some((n["id"].as_str()?.to_owned(), n)))
        .collect();
    let is_program = |p: &&Value| programs.iter().any(|name| p["name"] == *name) && p["source"].is_null();
    let mut pending_ids: Vec<String> =
        packages.values().filter(is_program).filter_map(|p| Some(p["id"].as_str()?.to_owned())).collect();
    let mut visited: BTreeSet<String> = BTreeSet::new();
    while let Some(id) = pending_ids.pop() {
        if !visited.insert(id.clone()) {
            continue;
        }
        let dependencies = nodes.get(&id).map(|n| list(&n["deps"])).unwrap_or_default();
        let is_normal = |d: &Value| list(&d["dep_kinds"]).iter().any(|k| k["kind"].is_null());
        pending_ids.extend(
            dependencies.iter().filter(|d| is_normal(d)).filter_map(|d| Some(d["pkg"].as_str()?.to_owned())),
        );
    }
    let to_crate = |id: &String| {
        let package = packages.get(id)?;
        let (name, version) = (package["name"].as_str()?.to_owned(), package["version"].as_str()?.to_owned());
        let license = package["license"].as_str().map(str::to_owned);
        let sha256 = checksums.get(&(name.clone(), version.clone())).cloned();
        let manifest = Path::new(package["manifest_path"].as_str().unwrap_or_default());
        let directory = manifest.parent().unwrap_or(manifest).to_owned();
        Some(CrateInfo { name, version, license, sha256, directory })
    };
    let mut crates: Vec<CrateInfo> = visited.iter().filter_map(to_crate).collect();
    crates.sort();
    crates
}

/// What a bill of materials is about.
#[derive(Clone, Copy, Debug)]
pub struct SbomSubject<'a> {
    /// CycloneDX's type of the component, such as `application`.
    pub kind: &'a str,
    pub name: &'a str,
    pub version: &'a str,
    /// Time stamp in seconds since 1970.
    pub epoch: u32,
    /// Path of the agent's binary, which names its compiler.
    pub agent: Option<&'a Path>,
}

fn hashes(sha256: &str) -> Value {
    json!([{ "alg": "SHA-256", "content": sha256 }])
}

/// Creates the content of an image's `.sbom.json` file.
pub fn build_sbom(
    board: &LoadedBoard,
    lock: &PackageLock,
    build_inputs: &BuildInputs,
    crates: &[CrateInfo],
) -> Result<String> {
    let debs = lock.packages_of_board(&board.name).map(|deb| {
        let purl = format!(
            "pkg:deb/debian/{}@{}?arch={}&distro={}",
            deb.name,
            deb.version.replace(':', "%3A").replace('+', "%2B"),
            deb.arch,
            lock.suite
        );
        json!({
            "type": "library", "bom-ref": purl, "name": deb.name, "version": deb.version, "purl": purl,
            "hashes": hashes(&deb.sha256)
        })
    });
    let subject = SbomSubject {
        kind: "operating-system",
        name: &format!("bramble-{}", board.name),
        version: &build_inputs.version,
        epoch: build_inputs.epoch,
        agent: build_inputs.agent.as_deref(),
    };
    build_document(subject, debs, crates)
}

/// Creates a CycloneDX document with these components and crates.
pub fn build_document(
    subject: SbomSubject<'_>,
    debs: impl Iterator<Item = Value>,
    crates: &[CrateInfo],
) -> Result<String> {
    let SbomSubject { kind, name, version, epoch, agent } = subject;
    let crates = crates.iter().map(|c| {
        let purl = format!("pkg:cargo/{}@{}", c.name, c.version.replace('+', "%2B"));
        let mut component =
            json!({ "type": "library", "bom-ref": purl, "name": c.name, "version": c.version, "purl": purl });
        if let Some(license) = &c.license {
            component["licenses"] = json!([{ "expression": license.replace('/', " OR ") }]);
        }
        if let Some(sum) = &c.sha256 {
            component["hashes"] = hashes(sum);
        }
        component
    });
    // The compiler is listed because a different version creates different binaries from the same sources.
    let compiler = agent.and_then(|agent| find_rustc_version(&std::fs::read(agent).ok()?));
    let compiler = compiler.map(|version| json!({ "name": "bramble:rustc", "value": version }));
    let time = jiff::Timestamp::from_second(epoch.into())?.to_string();
    let document = json!({
        "bomFormat": "CycloneDX",
        "specVersion": "1.5",
        "serialNumber": format!("urn:uuid:{}", crate::host::hash::uuid_from_text(&format!("sbom {name} {version} {time}"))),
        "version": 1,
        "metadata": {
            "timestamp": time,
            "component": {
                "type": kind, "name": name, "version": version,
                "properties": compiler.into_iter().collect::<Vec<_>>()
            }
        },
        "components": debs.chain(crates).collect::<Vec<_>>(),
    });
    Ok(serde_json::to_string_pretty(&document)? + "\n")
}

/// Returns the version that rustc writes into each program.
fn find_rustc_version(program: &[u8]) -> Option<String> {
    const PREFIX: &[u8] = b"rustc version ";
    let rest = program.get(memchr::memmem::find(program, PREFIX)? + PREFIX.len()..)?;
    let end = memchr::memchr(0, rest).filter(|end| *end < 200)?;
    std::str::from_utf8(&rest[..end]).ok().map(str::to_owned)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rustc_version_is_found_in_a_program() {
        let program = b"\x7fELF...GCC: 12\0rustc version 1.96.0 (ac68faa20 2026-05-25)\0\0";
        assert_eq!(find_rustc_version(program).as_deref(), Some("1.96.0 (ac68faa20 2026-05-25)"));
        assert_eq!(find_rustc_version(b"rustc version 1"), None);
    }

    #[test]
    fn only_linked_crates_of_card_programs_are_listed() {
        let package = |id: &str, name: &str, source: Value| json!({ "id": id, "name": name, "version": "1.0.0", "license": "MIT", "source": source });
        let registry = json!("registry+https://github.com/rust-lang/crates.io-index");
        let dep = |id: &str, kind: Value| json!({ "pkg": id, "dep_kinds": [{ "kind": kind }] });
        let metadata = json!({
            "packages": [
                package("b", "bramble", Value::Null),
                package("t", "tokio", registry.clone()),
                package("c", "cc", registry.clone()),
                package("p", "proptest", registry.clone()),
                package("i", "image-builder", Value::Null),
                package("z", "zstd", registry),
            ],
            "resolve": { "nodes": [
                { "id": "b", "deps": [dep("t", Value::Null), dep("c", json!("build")), dep("p", json!("dev"))] },
                { "id": "i", "deps": [dep("z", Value::Null)] },
                { "id": "t", "deps": [dep("b", Value::Null)] },
            ] }
        });
        let sums = parse_checksums("[[package]]\nname = \"tokio\"\nversion = \"1.0.0\"\nchecksum = \"aa\"\n")
            .unwrap();
        let crates = find_linked_crates(&metadata, CARD_PROGRAMS, &sums);
        let names: Vec<(&str, Option<&str>)> =
            crates.iter().map(|c| (c.name.as_str(), c.sha256.as_deref())).collect();
        assert_eq!(names, [("bramble", None), ("tokio", Some("aa"))]);
    }
}
