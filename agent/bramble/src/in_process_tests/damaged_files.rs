//! Damages each file in a data directory in turn, and starts the API with it.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use bramble_control_plane::recovery::offline_replica::export_offline_replica;
use cluster::node_files::NodeFiles;
use compatibility::recorded_interfaces;
use store::{KeyspaceSnapshot, Kv};

use crate::standalone_control_plane::tests::{copy_directory, read_config_maps};

const ALL_VALUES: [&str; 2] = ["after the snapshot", "before the snapshot"];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Damage {
    /// The lowest bit of a digit in the middle. JSON and PEM stay well-formed.
    FlippedBit,
    Empty,
    Missing,
}

impl Damage {
    const ALL: [Self; 3] = [Self::FlippedBit, Self::Empty, Self::Missing];

    fn apply(self, path: &Path) {
        let mut content = fs::read(path).unwrap();
        let is_inner_digit =
            |i: &usize| content[*i].is_ascii_digit() && content[i - 1].is_ascii_alphanumeric();
        match (self, (content.len() / 2..content.len()).find(is_inner_digit)) {
            (Self::Missing, _) => return fs::remove_file(path).unwrap(),
            (Self::Empty, _) => content.clear(),
            (Self::FlippedBit, Some(position)) => content[position] ^= 1,
            (Self::FlippedBit, None) => content.iter_mut().take(1).for_each(|byte| *byte ^= 1),
        }
        fs::write(path, content).unwrap();
    }
}

/// The content of all files below a directory, by their relative paths.
fn read_tree(directory: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let mut files = BTreeMap::new();
    for entry in fs::read_dir(directory).unwrap().map(Result::unwrap) {
        let name = PathBuf::from(entry.file_name());
        if entry.path().is_dir() {
            files.extend(
                read_tree(&entry.path()).into_iter().map(|(path, content)| (name.join(path), content)),
            );
        } else {
            files.insert(name, fs::read(entry.path()).unwrap());
        }
    }
    files
}

fn clone_directory(source: &Path) -> tempfile::TempDir {
    let directory = tempfile::tempdir().unwrap();
    copy_directory(source, directory.path());
    directory
}

/// A data directory of a version that wrote neither checksums nor second copies.
fn directory_of_earlier_version() -> tempfile::TempDir {
    clone_directory(&recorded_interfaces::fixture_path("data").join("encrypted"))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_damaged_file_is_repaired_or_named() {
    let original = directory_of_earlier_version();
    assert_eq!(read_config_maps(original.path()).await.unwrap(), ALL_VALUES);
    let original_files = read_tree(original.path());
    for (name, damage) in original_files.keys().flat_map(|name| Damage::ALL.map(|damage| (name, damage))) {
        let directory = clone_directory(original.path());
        let (path, files) = (directory.path().join(name), NodeFiles::new(directory.path()));
        damage.apply(&path);
        if name.starts_with("raft") {
            // The only replica cannot be repaired. The node says what is lost, or does not start.
            let report = match read_config_maps(directory.path()).await {
                Ok(values) if values == ALL_VALUES => continue,
                Ok(_) => String::new(),
                Err(error) => format!("{error:#}"),
            };
            let report = report
                + &bramble_control_plane::recovery::damaged_replica::describe_recovery(&files)
                    .unwrap_or_default();
            assert!(
                report.contains(&*files.raft_directory().to_string_lossy()),
                "{name:?} {damage:?}: {report}"
            );
            continue;
        }
        files.repair_for_start().unwrap_or_else(|error| panic!("{name:?} {damage:?}: {error:#}"));
        let mut repaired_files = read_tree(directory.path());
        repaired_files.retain(|name, _| !name.starts_with("pki/damaged"));
        assert!(repaired_files == original_files, "{name:?} {damage:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lost_identity_is_named_with_a_remedy_that_keeps_the_replica() {
    for (name, damage) in [
        ("node.json", Damage::Empty),
        ("pki/node.key", Damage::FlippedBit),
        ("pki/node.key", Damage::Missing),
        ("pki/node.crt", Damage::FlippedBit),
        ("pki/ca.crt", Damage::FlippedBit),
        ("pki/ca.crt", Damage::Empty),
    ] {
        let directory = directory_of_earlier_version();
        damage.apply(&directory.path().join(name));
        let error = format!("{:#}", read_config_maps(directory.path()).await.unwrap_err());
        assert!(error.contains(name) && !error.contains("kube-config"), "{name} {damage:?}: {error}");
        let files = NodeFiles::new(directory.path());
        let error = format!("{:#}", files.repair_for_start().unwrap_err());
        assert!(error.contains(name) && error.contains("--from-copy"), "{name} {damage:?}: {error}");
        assert!(!error.contains("disable-node"), "{error}");
        let backup =
            export_offline_replica(&files, files.load_state().ok().flatten().as_ref()).await.unwrap().backup;
        let config_maps = KeyspaceSnapshot::decode(&backup.state).unwrap().into_kv();
        let records = config_maps.list("/registry/core/configmaps/", None, 0).records;
        for value in ALL_VALUES {
            assert!(
                records.iter().any(|record| String::from_utf8_lossy(&record.value).contains(value)),
                "{value}"
            );
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn storage_keys_without_a_second_copy_are_repaired_from_an_automatic_copy() {
    for damage in Damage::ALL {
        let directory = directory_of_earlier_version();
        let files = NodeFiles::new(directory.path());
        let keys = files.load_storage_keys().unwrap();
        let copy = export_offline_replica(&files, files.load_state().unwrap().as_ref()).await.unwrap().backup;
        fs::create_dir(files.state_copies_directory()).unwrap();
        fs::write(files.state_copies_directory().join("copy.tar.gz"), copy.encode().unwrap()).unwrap();
        damage.apply(files.storage_keys_path());
        assert_ne!(files.load_storage_keys().unwrap_or_default(), keys);
        assert_eq!(read_config_maps(directory.path()).await.unwrap(), ALL_VALUES, "{damage:?}");
        assert_eq!(files.load_storage_keys().unwrap(), keys, "{damage:?}");
    }
}
