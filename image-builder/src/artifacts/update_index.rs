//! `image-builder update-index`: writes the list in which nodes find the newest update for their board.

use std::fs::File;
use std::io::{BufReader, Write};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use clap::Args;
use update_bundle::{INDEX_FILE_NAME, UpdateIndex, UpdateIndexEntry};

use crate::host::atomic_file::create_temporary_file;

#[derive(Debug, Args)]
pub struct UpdateIndexArgs {
    /// The update bundles. Nodes expect them in the directory of the index.
    #[arg(required = true)]
    bundles: Vec<PathBuf>,
    /// File to write.
    #[arg(long, short, default_value = INDEX_FILE_NAME)]
    output: PathBuf,
}

/// Writes the update index of some bundles.
///
/// # Errors
/// If a file is not an update bundle, or the index cannot be written.
pub fn write_update_index(args: &UpdateIndexArgs) -> Result<()> {
    let describe = |path: &PathBuf| describe_bundle(path).with_context(|| path.display().to_string());
    let index = UpdateIndex::new(args.bundles.iter().map(describe).collect::<Result<_>>()?)?;
    let mut file = create_temporary_file(&args.output, 0o644)?;
    file.write_all(index.to_json()?.as_ref())?;
    file.persist(&args.output).with_context(|| args.output.display().to_string())?;
    Ok(())
}

fn describe_bundle(path: &Path) -> Result<UpdateIndexEntry> {
    let manifest = update_bundle::read_unverified_manifest(BufReader::new(File::open(path)?))?;
    let name = path.file_name().and_then(|name| name.to_str()).context("its name is not UTF-8")?;
    Ok(UpdateIndexEntry { version: manifest.version, board: manifest.board, url: name.to_owned() })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::artifacts::bundle::{BundleInfo, write_bundle_of_image};

    #[test]
    fn index_has_board_and_version_of_each_manifest() {
        let directory = tempfile::tempdir().unwrap();
        let image = crate::disk::test_card::write_test_image(directory.path());
        let (key, _) = update_bundle::SigningKey::generate().unwrap();
        let (bundle, output) = (directory.path().join("x.update"), directory.path().join("index"));
        let info = BundleInfo { board: "rpi-3", arch: "arm64", version: "0.2.0", notices: &[] };
        write_bundle_of_image(&image, &info, &key, &bundle).unwrap();
        let args = UpdateIndexArgs { bundles: vec![bundle.clone(), image], output: output.clone() };
        assert!(write_update_index(&args).is_err() && !output.exists(), "an image is not a bundle");
        write_update_index(&UpdateIndexArgs { bundles: vec![bundle], ..args }).unwrap();
        let index = UpdateIndex::parse(&std::fs::read(output).unwrap()).unwrap();
        let [entry] = index.bundles() else { panic!("{index:?}") };
        assert_eq!((&*entry.board, &*entry.version, &*entry.url), ("rpi-3", "0.2.0", "x.update"));
    }
}
