//! `image-builder bundle`: creates the update bundle of a finished image.
//!
//! A bundle contains the system of slot A, so updated and newly written cards run the same files.

use std::fs::File;
use std::io::{self, BufWriter, Read, Write};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail, ensure};
use boot_slots::{ByteRange, Slot};
use clap::Args;
use fatfs::Dir;
use update_bundle::{BundleFile, BundleManifest, MANIFEST_FORMAT, ROOT_FILE_NAME, ReleaseNotice, SigningKey};

use crate::disk::boot_partition::{BootPartition, FileWindow, read_partition_table};
use crate::host::atomic_file::create_temporary_file;

/// Maximum depth of subdirectories in a slot's boot directory.
const MAX_DIRECTORY_DEPTH: usize = 3;

#[derive(Debug, Args)]
pub struct BundleArgs {
    /// The finished image (.img).
    image: PathBuf,
    /// Name of the image's board, such as rpi-3.
    #[arg(long)]
    board: String,
    /// Debian's name of the board's architecture.
    #[arg(long)]
    arch: String,
    /// Version of the system.
    #[arg(long, default_value = env!("CARGO_PKG_VERSION"))]
    version: String,
    /// The private key to sign with. `image-builder update-key` creates one.
    #[arg(long)]
    key: PathBuf,
    /// A text that owners have to accept before an automatic update. Its name, such as 1.2.0.txt, is the release that made the
    /// change. Can be repeated.
    #[arg(long = "notice", value_name = "FILE")]
    notices: Vec<PathBuf>,
    /// File to write. The default is the image's name with .update instead of .img.
    #[arg(long, short)]
    output: Option<PathBuf>,
}

#[derive(Debug, Args)]
pub struct UpdateKeyArgs {
    /// File of the private key. The public key is written beside it, with the ending .pub.pem. Images need
    /// the public key in `/etc/bramble/update-keys`.
    file: PathBuf,
}

/// Creates the update bundle of an image.
///
/// # Errors
/// If the image is not a Bramble card, or a file cannot be read or written. Then no bundle is created.
pub fn create_bundle_file(args: &BundleArgs) -> Result<()> {
    let key = read_signing_key(&args.key)?;
    let output = args.output.clone().unwrap_or_else(|| args.image.with_extension("update"));
    let notices = args.notices.iter().map(|path| read_notice(path)).collect::<Result<Vec<_>>>()?;
    let info = BundleInfo { board: &args.board, arch: &args.arch, version: &args.version, notices: &notices };
    let manifest = write_bundle_of_image(&args.image, &info, &key, &output)?;
    println!(
        "{}: version {} for {}, {} files",
        output.display(),
        args.version,
        args.board,
        manifest.files.len()
    );
    Ok(())
}

fn read_notice(path: &Path) -> Result<ReleaseNotice> {
    let display_path = || path.display().to_string();
    let text = text_file::read_text(path).with_context(display_path)?;
    ensure!(!text.trim().is_empty(), "{}: the notice has no text", path.display());
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    let version = name
        .strip_suffix(".txt")
        .context("the name of a notice ends with .txt")
        .with_context(display_path)?;
    Ok(ReleaseNotice { version: version.to_owned(), text: text.replace("\r\n", "\n") })
}

fn read_signing_key(path: &Path) -> Result<SigningKey> {
    let display_path = path.display().to_string();
    let text = text_file::read_pem_text(path).with_context(|| display_path.clone())?;
    Ok(SigningKey::from_pem(&display_path, &text)?)
}

/// Creates a key for updates. If the file exists, only writes the public key again, because cards do not
/// accept updates with a new key.
///
/// # Errors
/// If a file cannot be written, or the existing file is not a private key.
pub fn create_update_key(args: &UpdateKeyArgs) -> Result<()> {
    let public_key_path = args.file.with_extension("pub.pem");
    let key = if args.file.exists() {
        read_signing_key(&args.file)?
    } else {
        let (key, text) = SigningKey::generate()?;
        let result = write_temporary_key_file(&args.file, &text, 0o600)?.persist_noclobber(&args.file);
        result.with_context(|| args.file.display().to_string())?;
        println!("{}: keep this file secret and make a backup", args.file.display());
        key
    };
    let result =
        write_temporary_key_file(&public_key_path, &key.public_key_pem(), 0o644)?.persist(&public_key_path);
    result.with_context(|| public_key_path.display().to_string())?;
    println!("{}: images need this file in /etc/bramble/update-keys", public_key_path.display());
    Ok(())
}

/// Writes a key to a temporary file, which the caller renames.
fn write_temporary_key_file(path: &Path, text: &str, mode: u32) -> Result<tempfile::NamedTempFile> {
    let mut file = create_temporary_file(path, mode)?;
    let result = file.write_all(text.as_bytes()).and_then(|()| file.as_file().sync_all());
    result.with_context(|| path.display().to_string())?;
    Ok(file)
}

/// What the bundle's manifest says about the system.
#[derive(Clone, Copy, Debug)]
pub struct BundleInfo<'a> {
    /// Name of the board config, such as `rpi-3`.
    pub board: &'a str,
    /// Debian's name of the architecture.
    pub arch: &'a str,
    pub version: &'a str,
    pub notices: &'a [ReleaseNotice],
}

/// Writes the bundle of an image to `output`. The file appears when it is complete.
///
/// # Errors
/// If the image is not a Bramble card, or a file cannot be read or written.
pub fn write_bundle_of_image(
    image: &Path,
    info: &BundleInfo<'_>,
    key: &SigningKey,
    output: &Path,
) -> Result<BundleManifest> {
    let display_path = || image.display().to_string();
    let card = File::open(image).with_context(display_path)?;
    let root = find_squashfs(&card).with_context(display_path)?;
    let boot = BootPartition::open(&card).with_context(display_path)?;
    let boot_directory = boot
        .root_directory()
        .open_dir(Slot::A.boot_directory())
        .with_context(|| format!("{}: no slot-a/", display_path()))?;
    let mut paths = Vec::new();
    collect_file_paths(&boot_directory, "", 0, &mut paths)?;
    paths.sort();
    let mut files = Vec::new();
    for notice in info.notices {
        files.push(update_bundle::describe_file(&notice.file_name(), notice.text.as_bytes())?);
    }
    for path in &paths {
        files.push(update_bundle::describe_file(&format!("boot/{path}"), boot_directory.open_file(path)?)?);
    }
    files.push(update_bundle::describe_file(ROOT_FILE_NAME, CardRangeReader { card: &card, range: root })?);
    let manifest = BundleManifest {
        format: MANIFEST_FORMAT.to_owned(),
        version: info.version.to_owned(),
        board: info.board.to_owned(),
        arch: info.arch.to_owned(),
        files,
    };
    let output_file = create_temporary_file(output, 0o644)?;
    update_bundle::write_bundle(
        BufWriter::new(output_file.as_file()),
        &manifest,
        key,
        |entry: &BundleFile| -> io::Result<Box<dyn Read + '_>> {
            if let Some(notice) = info.notices.iter().find(|notice| notice.file_name() == entry.name) {
                return Ok(Box::new(notice.text.as_bytes()));
            }
            Ok(match entry.boot_path() {
                Some(path) => Box::new(boot_directory.open_file(path)?),
                None => Box::new(CardRangeReader { card: &card, range: root }),
            })
        },
    )?;
    output_file.as_file().sync_all()?;
    output_file.persist(output).with_context(|| output.display().to_string())?;
    Ok(manifest)
}

/// Adds the paths of all files in a directory and its subdirectories to `paths`.
fn collect_file_paths(
    directory: &Dir<'_, FileWindow<'_>>,
    prefix: &str,
    depth: usize,
    paths: &mut Vec<String>,
) -> Result<()> {
    ensure!(depth <= MAX_DIRECTORY_DEPTH, "the image's slot-a/ is too deep: {prefix}");
    for entry in directory.iter() {
        let entry = entry?;
        let name = entry.file_name();
        if name == "." || name == ".." {
            continue;
        }
        let path = format!("{prefix}{name}");
        if entry.is_dir() {
            collect_file_paths(&entry.to_dir(), &format!("{path}/"), depth + 1, paths)?;
        } else {
            paths.push(path);
        }
    }
    Ok(())
}

/// Returns the range of the squashfs in slot A. Its superblock has the size.
fn find_squashfs(card: &File) -> Result<ByteRange> {
    let range = read_partition_table(card)?.root_partition(Slot::A);
    let mut superblock = [0; 48];
    card.read_exact_at(&mut superblock, range.start)?;
    let squashfs_size = superblock[40..].try_into().map(u64::from_le_bytes)?;
    if &superblock[..4] != b"hsqs" || squashfs_size > range.len {
        bail!("its slot A has no squashfs");
    }
    // The kernel always reads whole blocks, also at the end.
    Ok(ByteRange { start: range.start, len: squashfs_size.next_multiple_of(4096).min(range.len) })
}

/// Reads a range of a card image.
struct CardRangeReader<'a> {
    card: &'a File,
    range: ByteRange,
}

impl Read for CardRangeReader<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = usize::try_from(self.range.len).unwrap_or(usize::MAX).min(buffer.len());
        let read_count = self.card.read_at(&mut buffer[..count], self.range.start)?;
        self.range.start += read_count as u64;
        self.range.len -= read_count as u64;
        Ok(read_count)
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use crate::disk::test_card::{self, TEST_CMDLINE, fake_squashfs};

    #[derive(Default)]
    struct FileCollector(Vec<(String, Vec<u8>)>);

    impl update_bundle::BundleSink for FileCollector {
        type Error = anyhow::Error;
        fn accept_manifest(&mut self, _: &BundleManifest) -> Result<()> {
            Ok(())
        }
        fn write_chunk(&mut self, file: &BundleFile, _: u64, bytes: &[u8]) -> Result<()> {
            match self.0.last_mut().filter(|(name, _)| *name == file.name) {
                Some((_, content)) => content.extend_from_slice(bytes),
                None => self.0.push((file.name.clone(), bytes.to_vec())),
            }
            Ok(())
        }
        fn finish_file(&mut self, _: &BundleFile) -> Result<()> {
            Ok(())
        }
    }

    #[test]
    fn notice_is_a_signed_file_that_every_reader_accepts() {
        let directory = tempfile::tempdir().unwrap();
        let (image, output) =
            (test_card::write_test_image(directory.path()), directory.path().join("x.update"));
        let (key, _) = SigningKey::generate().unwrap();
        let mut keys = update_bundle::TrustedKeys::default();
        keys.add_pem("test", &key.public_key_pem()).unwrap();
        let write = |name: &str, text: &str| {
            fs::write(directory.path().join(name), text).unwrap();
            let notices = [read_notice(&directory.path().join(name))?];
            let info = BundleInfo { board: "rpi-3", arch: "arm64", version: "0.3.0", notices: &notices };
            write_bundle_of_image(&image, &info, &key, &output)
        };
        for (name, text) in
            [("0.2.0.md", "a"), ("notes.txt", "a"), ("0.2.0.txt", " \n"), ("0.2.0.txt", &"a".repeat(40_000))]
        {
            assert!(write(name, text).is_err(), "{name}");
        }
        write("0.2.0.txt", "\u{feff}a\r\nb\r\n").unwrap();
        let bundle = fs::read(&output).unwrap();
        let (_, notices) = update_bundle::read_signed_head(bundle.as_slice(), &keys).unwrap();
        assert_eq!(notices, [ReleaseNotice { version: "0.2.0".into(), text: "a\nb\n".into() }]);
        update_bundle::read_bundle(bundle.as_slice(), &keys, &mut FileCollector::default()).unwrap();
    }

    #[test]
    fn bundle_has_the_files_of_slot_a() {
        let directory = tempfile::tempdir().unwrap();
        let image = test_card::write_test_image(directory.path());
        let (key, _) = SigningKey::generate().unwrap();
        let info = BundleInfo { board: "rpi-3", arch: "arm64", version: "0.2.0", notices: &[] };
        let output = directory.path().join("x.update");
        write_bundle_of_image(&image, &info, &key, &output).unwrap();
        let first_bundle = fs::read(&output).unwrap();
        write_bundle_of_image(&image, &info, &key, &output).unwrap();
        assert!(fs::read(&output).unwrap() == first_bundle, "reproducible");

        let mut keys = update_bundle::TrustedKeys::default();
        keys.add_pem("test", &key.public_key_pem()).unwrap();
        let mut collector = FileCollector::default();
        let manifest = update_bundle::read_bundle(first_bundle.as_slice(), &keys, &mut collector).unwrap();
        assert_eq!((manifest.board.as_str(), manifest.version.as_str()), ("rpi-3", "0.2.0"));
        let file_names: Vec<&str> = collector.0.iter().map(|(name, _)| name.as_str()).collect();
        assert_eq!(file_names, ["boot/cmdline.txt", "boot/overlays/a.dtbo", "boot/vmlinuz", "root.squashfs"]);
        assert_eq!(collector.0[0].1, TEST_CMDLINE);
        assert_eq!(collector.0[3].1, fake_squashfs());
    }

    #[test]
    fn file_without_partition_table_is_refused() {
        let directory = tempfile::tempdir().unwrap();
        let image = directory.path().join("x.img");
        fs::write(&image, [0; 1024]).unwrap();
        let (key, _) = SigningKey::generate().unwrap();
        let info = BundleInfo { board: "rpi-3", arch: "arm64", version: "0.2.0", notices: &[] };
        let error = write_bundle_of_image(&image, &info, &key, &directory.path().join("y")).unwrap_err();
        assert!(format!("{error:#}").contains("partition table"), "{error:#}");
        assert!(!directory.path().join("y").exists());
    }

    #[test]
    fn existing_update_key_is_not_overwritten() {
        let directory = tempfile::tempdir().unwrap();
        let args = UpdateKeyArgs { file: directory.path().join("update.pem") };
        create_update_key(&args).unwrap();
        let text = fs::read_to_string(&args.file).unwrap();
        SigningKey::from_pem("x", &text).unwrap();
        // If the public key is missing, it is created again from the private key.
        let public_key_path = directory.path().join("update.pub.pem");
        let public_key = fs::read_to_string(&public_key_path).unwrap();
        fs::remove_file(&public_key_path).unwrap();
        create_update_key(&args).unwrap();
        assert_eq!(fs::read_to_string(&args.file).unwrap(), text);
        assert_eq!(fs::read_to_string(&public_key_path).unwrap(), public_key);
        let mode = std::os::unix::fs::PermissionsExt::mode(&fs::metadata(&args.file).unwrap().permissions());
        assert_eq!(mode & 0o777, 0o600);
        fs::write(&args.file, "half a ke").unwrap();
        assert!(create_update_key(&args).is_err());
        assert_eq!(fs::read_to_string(&args.file).unwrap(), "half a ke");
    }
}
