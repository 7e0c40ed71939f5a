//! Creates card images that a single test needs: for a different board, or with a user's layer. They contain
//! the programs that `hack/image` has built before. Also creates container images for `rpi-3` from
//! Debian's busybox.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use tempfile::TempDir;

use crate::X86_BOARD;

/// Output of the container image that `bake_with_layer` adds to the card.
pub const GREETING: &str = "hello from a layer";
const GREETING_ARCHIVE: &str = "recipes/probe/files/greeting.tar";
const LAYER_TEST_BOARD: &str = "rpi-3";
const TARGET_TRIPLE: &str = "aarch64-unknown-linux-gnu";
const X86_TARGET_TRIPLE: &str = "x86_64-unknown-linux-gnu";

/// Creates an image of `rpi-3` with a copy of a layer of this package. The layer gets a container image made
/// of its package `busybox-static`. Returns a temporary directory and the path of the card image in it. If
/// `BRAMBLE_LAYER_IMAGE` is set, returns that image instead.
pub fn bake_with_layer(layer: &str) -> Result<(TempDir, PathBuf)> {
    let directory = create_bake_directory()?;
    if let Some(image) = std::env::var_os("BRAMBLE_LAYER_IMAGE") {
        return Ok((directory, image.into()));
    }
    let layer = copy_and_fetch_layer(layer, directory.path())?;
    write_greeting_archive(directory.path(), &layer.join(GREETING_ARCHIVE))?;
    let image = run_bake(LAYER_TEST_BOARD, &[&layer], directory.path())?;
    Ok((directory, image))
}

/// Copies a layer of this package to `directory`, locks its packages and downloads them to the cache.
fn copy_and_fetch_layer(layer: &str, directory: &Path) -> Result<PathBuf> {
    let source = Path::new(env!("CARGO_MANIFEST_DIR")).join(layer);
    let copy = directory.join("layer");
    run_command(Command::new("cp").arg("-r").arg(&source).arg(&copy))?;
    // `lock` needs every file that the layer names. This one can be created only from the packages that
    // `fetch` downloads, so it is empty for now.
    let placeholder = copy.join(GREETING_ARCHIVE);
    fs::create_dir_all(placeholder.parent().context("the archive has no parent directory")?)?;
    fs::write(&placeholder, [])?;
    for verb in ["lock", "fetch"] {
        run_command(image_builder_command(verb)?.arg(LAYER_TEST_BOARD).arg("--layer").arg(&copy))?;
    }
    Ok(copy)
}

/// Creates the image of a 64-bit board. Returns a temporary directory and the path of the image in it.
pub fn bake_for_board(board: &str) -> Result<(TempDir, PathBuf)> {
    let directory = create_bake_directory()?;
    run_command(image_builder_command("fetch")?.arg(board))?;
    let image = run_bake(board, &[], directory.path())?;
    Ok((directory, image))
}

/// Creates an image of `qemu-x86_64` with the project's layer `storage`. Returns a temporary directory and the path of the
/// image in it.
pub fn bake_x86_with_storage_layer() -> Result<(TempDir, PathBuf)> {
    let (directory, layer) = (create_bake_directory()?, Path::new("image-builder/layers/storage"));
    run_command(image_builder_command("fetch")?.arg(X86_BOARD).arg("--layer").arg(layer))?;
    let image = run_bake(X86_BOARD, &[layer], directory.path())?;
    Ok((directory, image))
}

fn create_bake_directory() -> Result<TempDir> {
    let parent = crate::output_directory().join("qemu");
    fs::create_dir_all(&parent)?;
    Ok(tempfile::Builder::new().prefix("bramble-bake-").tempdir_in(&parent)?)
}

fn run_bake(board: &str, layers: &[&Path], output_directory: &Path) -> Result<PathBuf> {
    let (target, built_board) =
        if board == X86_BOARD { (X86_TARGET_TRIPLE, X86_BOARD) } else { (TARGET_TRIPLE, LAYER_TEST_BOARD) };
    let programs = crate::output_directory().join("cross").join(target).join("release").canonicalize();
    let programs = programs
        .with_context(|| format!("there are no programs for the image, run hack/image {built_board}"))?;
    let mut command = image_builder_command("bake")?;
    command.arg(board);
    layers.iter().for_each(|layer| {
        command.arg("--layer").arg(layer);
    });
    command.arg("--agent").arg(programs.join("bramble")).arg("--init").arg(programs.join("bramble-init"));
    command.args(["--image-version", "0-test", "--out"]).arg(output_directory);
    run_command(&mut command)?;
    let image = output_directory.join(format!("bramble-{board}-0-test.img"));
    ensure!(image.exists(), "{} was not made", image.display());
    Ok(image)
}

/// Prepares a command of the `image-builder` that `hack/image` has built.
fn image_builder_command(subcommand: &str) -> Result<Command> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..").canonicalize()?;
    let target = std::env::var_os("CARGO_TARGET_DIR").map_or_else(|| root.join("target"), PathBuf::from);
    let mut command = Command::new(target.join("debug/image-builder"));
    command.current_dir(root).arg(subcommand);
    Ok(command)
}

/// Creates a docker-save archive whose container prints `GREETING`.
fn write_greeting_archive(directory: &Path, archive: &Path) -> Result<()> {
    let image_files = create_busybox_image(directory, &["/bin/busybox", "echo", GREETING])?;
    let manifest =
        r#"[{"Config":"config.json","RepoTags":["example.org/greeting:1"],"Layers":["layer.tar"]}]"#;
    fs::write(image_files.join("manifest.json"), manifest)?;
    let names = ["config.json", "layer.tar", "manifest.json"];
    run_command(Command::new("tar").arg("-C").arg(&image_files).arg("-cf").arg(archive).args(names))
}

/// Creates the image of a web server in the format of `tests/images/build.py`, which can then push it as
/// `name`.
pub fn write_web_server_image(directory: &Path, name: &str) -> Result<()> {
    copy_and_fetch_layer("layer", directory)?;
    let start_server = "echo 'Welcome to nginx on ARM!' > /index.html; exec /bin/busybox httpd -f -p 80 -h /";
    let image_files = create_busybox_image(directory, &["/bin/busybox", "sh", "-c", start_server])?;
    let blobs = directory.join("layout/blobs/sha256");
    fs::create_dir_all(&blobs)?;
    let add_blob = |file: &str, kind: &str| -> Result<String> {
        let (path, sum) = (image_files.join(file), sha256_hex(&image_files.join(file))?);
        fs::copy(&path, blobs.join(&sum))?;
        let (kind, size) = (format!("application/vnd.oci.image.{kind}"), path.metadata()?.len());
        Ok(format!(r#"{{"mediaType":"{kind}","digest":"sha256:{sum}","size":{size}}}"#))
    };
    let (config, layer) =
        (add_blob("config.json", "config.v1+json")?, add_blob("layer.tar", "layer.v1.tar")?);
    let kind = "application/vnd.oci.image.manifest.v1+json";
    let manifest =
        format!(r#"{{"schemaVersion":2,"mediaType":"{kind}","config":{config},"layers":[{layer}]}}"#);
    fs::write(image_files.join("manifest"), manifest)?;
    let images = format!(r#"{{"images":{{"{name}":{}}}}}"#, add_blob("manifest", "manifest.v1+json")?);
    Ok(fs::write(directory.join("images.json"), images)?)
}

/// Creates a container image with busybox from the downloaded layer, and with this command. Returns the
/// directory with its `config.json` and `layer.tar`.
fn create_busybox_image(directory: &Path, command: &[&str]) -> Result<PathBuf> {
    let (package_files, root, image_files) =
        (directory.join("deb"), directory.join("root"), directory.join("saved"));
    for path in [&package_files, &root.join("bin"), &image_files] {
        fs::create_dir_all(path)?;
    }
    run_command(
        Command::new("dpkg-deb").arg("-x").arg(newest_cached_package("busybox-static_")?).arg(&package_files),
    )?;
    fs::copy(package_files.join("usr/bin/busybox"), root.join("bin/busybox"))
        .context("cannot copy busybox from its package")?;
    run_command(
        Command::new("tar").arg("-C").arg(&root).arg("-cf").arg(image_files.join("layer.tar")).arg("bin"),
    )?;
    let sum = sha256_hex(&image_files.join("layer.tar"))?;
    let config = format!(
        r#"{{"architecture":"arm64","os":"linux","config":{{"Cmd":{command:?}}},"rootfs":{{"type":"layers","diff_ids":["sha256:{sum}"]}}}}"#
    );
    fs::write(image_files.join("config.json"), config)?;
    Ok(image_files)
}

fn sha256_hex(path: &Path) -> Result<String> {
    let output = Command::new("sha256sum").arg(path).output()?.stdout;
    Ok(String::from_utf8(output)?
        .split_whitespace()
        .next()
        .context("sha256sum has printed nothing")?
        .to_owned())
}

/// Returns the newest downloaded package whose file name starts with `prefix`.
fn newest_cached_package(prefix: &str) -> Result<PathBuf> {
    let base = match std::env::var_os("XDG_CACHE_HOME") {
        Some(path) => PathBuf::from(path),
        None => Path::new(&std::env::var_os("HOME").context("HOME is not set")?).join(".cache"),
    };
    let debs = base.join("bramble/debs");
    let entries = fs::read_dir(&debs).with_context(|| debs.display().to_string())?.flatten();
    let packages = entries.map(|entry| entry.path()).filter(|path| {
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        name.starts_with(prefix) && name.ends_with("_arm64.deb")
    });
    packages
        .max_by_key(|path| fs::metadata(path).and_then(|data| data.modified()).ok())
        .with_context(|| format!("no {prefix}*_arm64.deb in {}", debs.display()))
}

pub(crate) fn run_command(command: &mut Command) -> Result<()> {
    let output = command.output().with_context(|| format!("{command:?}"))?;
    ensure!(
        output.status.success(),
        "{command:?}: {}{}",
        String::from_utf8_lossy(&output.stdout),
        String::from_utf8_lossy(&output.stderr)
    );
    Ok(())
}
