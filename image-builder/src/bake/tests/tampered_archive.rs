//! Builds and locks from an archive whose files were changed.

use super::*;

/// Flips one bit in the middle of a file.
fn flip_bit(path: &Path) {
    let mut bytes = fs::read(path).unwrap();
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    fs::write(path, bytes).unwrap();
}

#[test]
fn tampered_package_is_named_and_stops_the_build() {
    let project = TestProject::new();
    let lock = project.create_lock().unwrap();
    project.build_image(&lock, "cache", "out").unwrap();
    let package_path = project.path("cache/base-lib_1.0_arm64.deb");
    flip_bit(&package_path);
    let error = format!("{:#}", project.build_image(&lock, "cache", "again").unwrap_err());
    assert!(error.contains("base-lib_1.0_arm64.deb: is not the package base-lib 1.0"), "{error}");
    assert!(fs::read_dir(project.path("again")).unwrap().next().is_none(), "something was left");
    // A package that was changed on the mirror is refused after its download, and not stored.
    flip_bit(&project.path("mirror/pool/base.deb"));
    let error = format!("{:#}", project.build_image(&lock, "fresh", "again").unwrap_err());
    assert!(error.contains("mirror/pool/base.deb: is not the package base 1.0"), "{error}");
    assert!(!project.path("fresh/base_1.0_arm64.deb").exists());
}

#[test]
fn tampered_index_or_release_is_named() {
    let project = TestProject::new();
    flip_bit(&project.path("mirror/dists/test/main/binary-arm64/Packages.xz"));
    let error = format!("{:#}", project.create_lock().unwrap_err());
    assert!(error.contains("suite test, architecture arm64") && error.contains("Packages.xz"), "{error}");
    let project = TestProject::new();
    let inrelease = project.path("mirror/dists/test/InRelease");
    let text = fs::read_to_string(&inrelease).unwrap().replace("Version: 1.0", "Version: 1.1");
    fs::write(&inrelease, text).unwrap();
    let error = format!("{:#}", project.create_lock().unwrap_err());
    assert!(error.contains("InRelease") && error.contains("no signature is valid"), "{error}");
}

#[test]
fn older_release_is_refused_under_all_suite_names() {
    let project = TestProject::new();
    let (mut suite, mut lock) = (project.mirror_suite(), project.create_lock().unwrap());
    project.create_lock_after(Some(&lock), &suite).unwrap();
    suite.sources[0].suites = vec!["stable".to_owned(), "test".to_owned()];
    (lock.release[0].suite, lock.release[0].date) = ("stable".to_owned(), "2026-09-13T00:00:00Z".to_owned());
    let error = format!("{:#}", project.create_lock_after(Some(&lock), &suite).unwrap_err());
    assert!(error.contains("older than the lock's"), "{error}");
}

#[test]
fn attacker_cannot_remove_a_source_from_a_lock() {
    let project = TestProject::new();
    let mut suite = project.mirror_suite();
    let lock = project.create_lock().unwrap();
    suite.sources[0].optional = true;
    flip_bit(&project.path("mirror/dists/test/main/binary-arm64/Packages.xz"));
    let lock_error = |previous: Option<&PackageLock>| {
        let error = project.create_lock_after(previous, &suite).unwrap_err();
        (error.is::<IndexMismatch>(), format!("{error:#}"))
    };
    assert!(lock_error(Some(&lock)).0, "the previous lock has this source");
    // Without a previous lock the source is skipped, so the package `base` does not exist.
    let (is_index_mismatch, error) = lock_error(None);
    assert!(!is_index_mismatch && error.contains("there is no package"), "{error}");
    // An invalid signature of the release is always an error, also without a previous lock.
    flip_bit(&project.path("mirror/dists/test/InRelease"));
    let (_, error) = lock_error(None);
    assert!(error.contains("InRelease"), "{error}");
}

#[test]
fn index_is_downloaded_by_hash_while_the_mirror_is_updated() {
    let project = TestProject::new();
    let lock = project.create_lock().unwrap();
    let directory = "mirror/dists/test/main/binary-arm64";
    let index = project.path(&format!("{directory}/Packages.xz"));
    let bytes = fs::read(&index).unwrap();
    let hash_path = format!("{directory}/by-hash/SHA256/{}", hash::sha256_hex(&bytes));
    project.write_file(&hash_path, &bytes);
    // The mirror already has the index of the next release, but not its signed InRelease.
    flip_bit(&index);
    assert_eq!(project.create_lock().unwrap(), lock);
    flip_bit(&project.path(&hash_path));
    assert!(project.create_lock().unwrap_err().is::<IndexMismatch>());
}
