use compatibility::recorded_interfaces;

use super::*;

fn sample_backup(volumes: Option<IncludedVolumes>) -> StateBackup {
    StateBackup {
        manifest: Manifest {
            format: BACKUP_FORMAT,
            created: 1_800_000_000,
            version: "0.1.0".into(),
            cluster_id: "0badcafe".into(),
            revision: 42,
            incarnation: 7,
            volumes,
        },
        state: (0..2000u32).flat_map(u32::to_le_bytes).collect(),
        files: BTreeMap::from([("pki/storage-keys.json".to_owned(), b"{}".to_vec())]),
    }
}

fn backup_with_volumes() -> (StateBackup, Vec<u8>) {
    let volumes = IncludedVolumes { node: "node1".into(), names: vec!["pvc-1".into()] };
    let backup = sample_backup(Some(volumes));
    let mut bytes = backup.encode().unwrap();
    write_volumes(&b"the output of tar"[..], &mut bytes).unwrap();
    (backup, bytes)
}

/// Reads a whole backup, and returns it with the archive of its volumes.
fn read_backup(mut bytes: &[u8]) -> Result<(StateBackup, Vec<u8>), BackupError> {
    let backup = StateBackup::read(&mut bytes)?;
    let mut volumes = Vec::new();
    read_volumes(&backup.manifest, bytes, &mut volumes)?;
    Ok((backup, volumes))
}

#[test]
fn backup_is_unchanged_after_encoding_and_reading() {
    let backup = sample_backup(None);
    assert_eq!(read_backup(&backup.encode().unwrap()).unwrap(), (backup, Vec::new()));
    let (backup, bytes) = backup_with_volumes();
    assert_eq!(read_backup(&bytes).unwrap(), (backup, b"the output of tar".to_vec()));
}

#[test]
fn every_truncated_or_damaged_backup_is_refused() {
    let (backup, bytes) = backup_with_volumes();
    for length in 0..bytes.len() {
        let error = read_backup(&bytes[..length]).expect_err("a truncated backup");
        assert!(matches!(error, BackupError::Damaged(_)), "{length}: {error:?}");
    }
    for offset in 0..bytes.len() {
        let mut damaged_bytes = bytes.clone();
        damaged_bytes[offset] ^= 0x10;
        // The header of gzip contains a time and an operating system, which have no meaning here.
        if let Ok((damaged_backup, volumes)) = read_backup(&damaged_bytes) {
            assert_eq!(
                (damaged_backup, volumes),
                (backup.clone(), b"the output of tar".to_vec()),
                "{offset}"
            );
        }
    }
    let error = read_backup(&[&bytes[..], b"x"].concat()).unwrap_err();
    assert!(matches!(error, BackupError::Damaged(_)), "{error:?}");
}

#[test]
fn other_files_and_newer_formats_are_refused_with_the_reason() {
    assert!(matches!(read_backup(b"apiVersion: v1"), Err(BackupError::NotABackup)));
    let mut other_archive = Vec::new();
    write_volumes(&[0; 1024][..], &mut other_archive).unwrap();
    assert!(matches!(read_backup(&other_archive), Err(BackupError::NotABackup)));
    let mut newer_backup = sample_backup(None);
    newer_backup.manifest.format = BACKUP_FORMAT + 1;
    let error = read_backup(&newer_backup.encode().unwrap()).unwrap_err();
    assert!(error.to_string().contains("upgrade this node"), "{error}");
}

#[test]
fn backups_of_earlier_versions_can_be_read() {
    let fixtures = std::fs::read_dir(recorded_interfaces::fixture_path("backup")).unwrap();
    let paths: Vec<_> = fixtures.map(|entry| entry.unwrap().path()).collect();
    assert!(!paths.is_empty());
    for path in paths {
        let (backup, volumes) = read_backup(&std::fs::read(&path).unwrap()).unwrap_or_else(|error| {
            recorded_interfaces::fail_incompatible(format_args!("{}: {error}", path.display()))
        });
        if backup.state.is_empty() || backup.manifest.volumes.is_some() == volumes.is_empty() {
            recorded_interfaces::fail_incompatible(format_args!("{}: content is lost", path.display()));
        }
    }
}
