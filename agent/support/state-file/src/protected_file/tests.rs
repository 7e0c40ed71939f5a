use std::os::unix::fs::{MetadataExt, PermissionsExt};

use super::*;

/// A new value has nothing in memory, like an agent after its start.
fn open(directory: &Path) -> ProtectedFile {
    ProtectedFile::new(directory.join("node.json"), "node.new", &directory.join("pki"), 0o600)
}

fn is_json(content: &[u8]) -> Result<(), InvalidContent> {
    Ok(serde_json::from_slice::<serde_json::Value>(content).map(drop)?)
}

fn read(file: &ProtectedFile) -> Option<String> {
    file.read(&is_json).unwrap().map(|content| String::from_utf8(content).unwrap())
}

fn directory_with(content: &str) -> tempfile::TempDir {
    let directory = tempfile::tempdir().unwrap();
    open(directory.path()).write(content.as_bytes()).unwrap();
    directory
}

/// Earlier versions write the file with this function.
fn write_as_earlier_version(file: &ProtectedFile, content: &str) {
    crate::write_atomically(&file.path, content.as_bytes(), 0o600).unwrap();
}

#[test]
fn any_damage_of_one_file_is_repaired() {
    let directory = directory_with("[1234]");
    let ProtectedFile { path, copy_path, checksum_path, .. } = open(directory.path());
    for damaged_path in [&path, &copy_path, &checksum_path] {
        let original = fs::read(damaged_path).unwrap();
        let flips = (0..original.len() * 8).map(|bit| {
            let mut content = original.clone();
            content[bit / 8] ^= 1 << (bit % 8);
            Some(content)
        });
        for damage in flips.chain([None, Some(Vec::new()), Some(b"[]".to_vec())]) {
            match &damage {
                Some(content) => fs::write(damaged_path, content).unwrap(),
                None => fs::remove_file(damaged_path).unwrap(),
            }
            let file = open(directory.path());
            assert_eq!(read(&file).as_deref(), Some("[1234]"), "{damaged_path:?} {damage:?}");
            assert_eq!(file.repair(&is_json).unwrap(), *damaged_path == path);
            assert_eq!(fs::read(damaged_path).unwrap(), original);
            assert_eq!(fs::metadata(damaged_path).unwrap().permissions().mode() & 0o777, 0o600);
        }
    }
    assert_eq!(fs::read(directory.path().join("pki/damaged/node.json")).unwrap(), b"[]");
}

#[test]
fn intact_files_are_not_written() {
    let directory = directory_with("1");
    let file = open(directory.path());
    let paths = [&file.path, &file.copy_path, &file.checksum_path];
    for path in paths {
        fs::File::open(path).unwrap().set_modified(std::time::UNIX_EPOCH).unwrap();
    }
    assert!(!file.repair(&is_json).unwrap());
    assert_eq!(paths.map(|path| fs::metadata(path).unwrap().mtime()), [0; 3]);
}

#[test]
fn damage_of_both_copies_is_detected_and_repaired_from_memory() {
    let directory = tempfile::tempdir().unwrap();
    let file = open(directory.path());
    file.write(b"1").unwrap();
    for path in [&file.path, &file.copy_path] {
        fs::write(path, "3").unwrap();
    }
    let error = open(directory.path()).read(&is_json).unwrap_err();
    assert!(error.to_string().contains("node.json is damaged"), "{error}");
    for path in [&file.path, &file.copy_path] {
        fs::remove_file(path).unwrap();
    }
    assert!(matches!(open(directory.path()).read(&is_json), Err(ProtectedFileError::Unreadable { .. })));
    assert!(file.repair(&is_json).unwrap());
    assert_eq!(read(&open(directory.path())).as_deref(), Some("1"));
}

#[test]
fn copy_is_not_used_after_an_earlier_version_has_written_the_file() {
    let directory = directory_with("1");
    let file = open(directory.path());
    write_as_earlier_version(&file, "2");
    assert_eq!(read(&file).as_deref(), Some("2"));
    // The power fails during the next write of the earlier version.
    fs::write(&file.checksum_path, "3").unwrap();
    assert_eq!(read(&file).as_deref(), Some("2"));
    fs::write(&file.path, "{").unwrap();
    assert!(file.read(&is_json).is_err());
    fs::remove_file(&file.path).unwrap();
    assert!(file.read(&is_json).is_err());
    write_as_earlier_version(&file, "4");
    assert!(!file.repair(&is_json).unwrap());
    fs::write(&file.path, "5").unwrap();
    assert_eq!(read(&open(directory.path())).as_deref(), Some("4"));
}

#[test]
fn removed_file_does_not_come_back() {
    let directory = directory_with("1");
    let file = open(directory.path());
    file.repair(&is_json).unwrap();
    file.remove().unwrap();
    assert_eq!((read(&file), read(&open(directory.path()))), (None, None));
    // An earlier version leaves its cluster.
    file.write(b"2").unwrap();
    fs::remove_file(&file.path).unwrap();
    fs::remove_dir_all(directory.path().join("pki")).unwrap();
    assert_eq!(read(&open(directory.path())), None);
}

#[test]
fn power_cut_during_a_write_leaves_the_old_or_the_new_content() {
    let new_checksum = fs::read_to_string(open(directory_with("22").path()).checksum_path).unwrap();
    // The temporary file is incomplete or not renamed yet.
    let before_rename = ["", "2", "22"].map(|temporary| ("11", "11", Some(temporary)));
    // The copy and the checksum reach the disk in any order.
    let checksums = [None, Some(""), Some(&new_checksum[..70]), Some(&*new_checksum)];
    let after_rename =
        ["11", "", "2", "22"].into_iter().flat_map(|copy| checksums.map(|sum| ("22", copy, sum)));
    for (content, copy, checksum) in before_rename.into_iter().chain(after_rename) {
        let directory = directory_with("11");
        let file = open(directory.path());
        fs::write(&file.path, content).unwrap();
        fs::write(&file.copy_path, copy).unwrap();
        match checksum {
            Some(checksum) => fs::write(&file.checksum_path, checksum).unwrap(),
            None => fs::remove_file(&file.checksum_path).unwrap(),
        }
        assert!(!file.repair(&is_json).unwrap(), "{content} {copy} {checksum:?}");
        fs::write(&file.path, "33").unwrap();
        assert_eq!(read(&open(directory.path())).as_deref(), Some(content), "{copy} {checksum:?}");
    }
}

#[test]
fn file_is_written_and_read_although_its_copy_cannot_be_written() {
    let directory = directory_with("1");
    let file = open(directory.path());
    fs::remove_file(&file.copy_path).unwrap();
    fs::create_dir(&file.copy_path).unwrap();
    file.write(b"2").unwrap();
    assert!(matches!(file.repair(&is_json), Err(ProtectedFileError::RepairFailed(_))));
    assert_eq!(read(&open(directory.path())).as_deref(), Some("2"));
}

#[test]
fn edit_of_a_user_is_kept_but_damage_is_not() {
    for (new_content, expected) in
        [("[1234]", "[1234]"), ("4321", "4321"), ("1235", "1234"), ("12", "1234"), ("[12345", "1234")]
    {
        let directory = directory_with("1234");
        let file = open(directory.path()).editable();
        fs::write(&file.path, new_content).unwrap();
        file.repair(&is_json).unwrap();
        assert_eq!(
            [&file.path, &file.copy_path].map(|path| fs::read_to_string(path).unwrap()),
            [expected; 2]
        );
    }
}
