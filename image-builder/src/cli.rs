//! The commands of `image-builder` and their flags.

use crate::artifacts::licenses::LicenseNotices;
use crate::artifacts::{bundle, deb_package, os_list, sbom, update_index};
use crate::bake::ImageBuild;
use crate::debian::archive_client::ArchiveClient;
use crate::debian::cache::{DownloadFallback, DownloadSummary, PackageCache};
use crate::debian::keyring::Keyring;
use crate::debian::lock::PackageLock;
use crate::debian::lock_builder::{self, LockInputs};
use crate::flash;
use crate::host::atomic_file::create_temporary_file;
use crate::host::tool_lock;
use crate::project::{LoadedBoard, Project};
use crate::root_fs::builder::BuildInputs;
use crate::schema::{Arch, DebianSuite};
use anyhow::{Context, Result, bail};
use clap::{Args, Parser, Subcommand};
use indicatif::{HumanBytes, MultiProgress};
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

/// Builds SD-card images for Raspberry Pis.
#[derive(Debug, Parser)]
#[command(name = "image-builder", version)]
pub struct Cli {
    #[command(subcommand)]
    verb: BuilderCommand,
}

#[derive(Debug, Subcommand)]
enum BuilderCommand {
    /// Checks the inputs of a board: its config and the recipes of all layers.
    Check(BoardArgs),
    /// Selects the Debian packages and writes their versions and hashes to the lock file. Needed when the
    /// packages of a recipe have changed.
    Lock(LockArgs),
    /// Downloads the locked packages into the cache.
    Fetch(FetchArgs),
    /// Makes the card image from the downloaded packages.
    Bake(BakeArgs),
    /// Writes the licence texts and the list of source packages of an image.
    Licenses(LicensesArgs),
    /// Explains how two images differ. Fails if they do.
    Diff { first: PathBuf, second: PathBuf },
    /// Downloads a pinned list of packages and unpacks them into a directory: tools that need no
    /// installation.
    Unpack(UnpackArgs),
    /// Writes today's versions and hashes to a list of `unpack`.
    LockTools(LockToolsArgs),
    /// Prints the crate patches of the recipes, one per line: crate, version, patch file.
    Patches(BoardArgs),
    /// Writes an image to a card, verifies it, and sets the card's hostname and role.
    Flash(flash::FlashArgs),
    /// Makes the signed update bundle of a finished image.
    Bundle(bundle::BundleArgs),
    /// Packs the agent for an existing Debian or Raspberry Pi OS.
    Deb(deb_package::DebArgs),
    /// Creates the key that signs update bundles.
    UpdateKey(bundle::UpdateKeyArgs),
    /// Writes the list from which Raspberry Pi Imager offers the images.
    OsList(os_list::OsListArgs),
    /// Writes the list in which nodes find the newest update.
    UpdateIndex(update_index::UpdateIndexArgs),
}

/// The arguments of every command that reads a board.
#[derive(Debug, Args)]
pub struct BoardArgs {
    /// Board name (rpi-3) or path to a board config.
    pub board: String,
    /// A layer of your own, over Bramble's. Can be repeated.
    #[arg(long = "layer", value_name = "DIRECTORY")]
    pub layers: Vec<PathBuf>,
    /// Directory with board-configs/ and image-builder/.
    #[arg(long, value_name = "DIRECTORY", default_value = ".")]
    pub root: PathBuf,
    /// Lock file. The default is image-builder/locks/SUITE-ARCH.toml, or locks/SUITE-ARCH.toml in the last
    /// layer.
    #[arg(long, value_name = "FILE")]
    pub lock: Option<PathBuf>,
    /// Directory of downloaded packages.
    #[arg(long, value_name = "DIRECTORY")]
    pub cache: Option<PathBuf>,
}

#[derive(Debug, Args)]
struct LockArgs {
    #[command(flatten)]
    inputs: BoardArgs,
    /// Select today's versions even if the lock fits the recipes.
    #[arg(long)]
    refresh: bool,
}

#[derive(Debug, Args)]
struct FetchArgs {
    #[command(flatten)]
    inputs: BoardArgs,
}

#[derive(Debug, Args)]
struct BakeArgs {
    #[command(flatten)]
    inputs: BoardArgs,
    /// The agent, compiled for the board.
    #[arg(long, value_name = "FILE")]
    agent: PathBuf,
    /// /init of the initramfs, compiled for the board and static.
    #[arg(long, value_name = "FILE")]
    init: PathBuf,
    /// The image's version.
    #[arg(long, value_name = "VERSION", default_value = env!("CARGO_PKG_VERSION"), value_parser = parse_image_version)]
    image_version: String,
    /// Time stamp of all files, in seconds since 1970. The default is the date of the locked Debian release.
    #[arg(long, value_name = "SECONDS", env = "SOURCE_DATE_EPOCH")]
    epoch: Option<u32>,
    /// Public key whose updates the card accepts (`image-builder update-key` creates it). Can be repeated.
    #[arg(long = "update-key", value_name = "FILE")]
    update_keys: Vec<PathBuf>,
    /// Address of the update index that the card checks once a day. It has to stay valid for later releases.
    #[arg(long, value_name = "URL", value_parser = parse_update_index)]
    update_index: Option<String>,
    /// Directory of the results.
    #[arg(long, value_name = "DIRECTORY", default_value = "out")]
    out: PathBuf,
}

#[derive(Debug, Args)]
struct LicensesArgs {
    #[command(flatten)]
    inputs: BoardArgs,
    /// The image's version.
    #[arg(long, value_name = "VERSION", default_value = env!("CARGO_PKG_VERSION"), value_parser = parse_image_version)]
    image_version: String,
    /// Directory of the results.
    #[arg(long, value_name = "DIRECTORY", default_value = "out")]
    out: PathBuf,
}

#[derive(Debug, Args)]
struct UnpackArgs {
    /// List of packages, such as image-builder/toolchain/rust.toml.
    list: PathBuf,
    /// Target directory. It is replaced if it was unpacked from another list.
    #[arg(long, value_name = "DIRECTORY")]
    into: PathBuf,
    /// Directory of downloaded packages.
    #[arg(long, value_name = "DIRECTORY")]
    cache: Option<PathBuf>,
}

#[derive(Debug, Args)]
struct LockToolsArgs {
    /// List of packages, such as image-builder/toolchain/rust.toml.
    list: PathBuf,
    /// The suite that has the packages: a name in image-builder/suites/.
    #[arg(long, default_value = "bookworm")]
    suite: String,
}

impl BoardArgs {
    pub fn open_project(&self) -> Result<(Project, LoadedBoard)> {
        Project::open_with_board(&self.board, &self.root, &self.layers)
    }

    pub fn lock_path(&self, project: &Project, board: &LoadedBoard) -> PathBuf {
        let (suite, arch) = (&board.board.suite, board.board.arch);
        let last_layer = self.layers.last().map(PathBuf::as_path);
        self.lock.clone().unwrap_or_else(|| project.lock_path(last_layer, suite, arch))
    }

    /// Reads the lock. Fails if the requested packages have changed since the lock was made.
    pub fn read_matching_lock(&self, project: &Project, board: &LoadedBoard) -> Result<PackageLock> {
        let path = self.lock_path(project, board);
        if !path.exists() {
            bail!("{}: does not exist: run `image-builder {}`", path.display(), self.lock_command());
        }
        let lock = PackageLock::read(&path)?;
        if !lock.matches_request(&board.name, &project.package_request(board)) {
            bail!(
                "{}: does not match the packages that the recipes of {} request now: run `image-builder {}`",
                path.display(),
                board.name,
                self.lock_command()
            );
        }
        Ok(lock)
    }

    /// Returns the `image-builder` command that creates this lock.
    fn lock_command(&self) -> String {
        let layers = self.layers.iter().map(|layer| format!(" --layer {}", layer.display()));
        let lock = self.lock.iter().map(|lock| format!(" --lock {}", lock.display()));
        format!("lock {}{}", self.board, layers.chain(lock).collect::<String>())
    }

    pub fn open_cache(&self) -> Result<PackageCache> {
        open_cache(self.cache.as_deref())
    }
}

fn open_cache(directory: Option<&Path>) -> Result<PackageCache> {
    PackageCache::open(&match directory {
        Some(dir) => dir.to_owned(),
        None => default_cache_directory()?.join("debs"),
    })
}

/// Returns `$XDG_CACHE_HOME/bramble`, or `~/.cache/bramble`.
fn default_cache_directory() -> Result<PathBuf> {
    let base = std::env::var_os("XDG_CACHE_HOME")
        .map(PathBuf::from)
        .or_else(|| std::env::var_os("HOME").map(|home| Path::new(&home).join(".cache")))
        .context("neither HOME nor XDG_CACHE_HOME is set: use --cache DIRECTORY")?;
    Ok(base.join("bramble"))
}

impl Cli {
    pub fn run(self) -> Result<()> {
        match self.verb {
            BuilderCommand::Check(inputs) => check_board(&inputs),
            BuilderCommand::Lock(args) => create_or_update_lock(&args),
            BuilderCommand::Fetch(args) => fetch_packages(&args),
            BuilderCommand::Bake(args) => bake_image(&args),
            BuilderCommand::Licenses(args) => write_licenses(&args),
            BuilderCommand::Diff { first, second } => diff_images(&first, &second),
            BuilderCommand::Unpack(args) => unpack_tools(&args),
            BuilderCommand::LockTools(args) => lock_tools(&args),
            BuilderCommand::Patches(inputs) => print_crate_patches(&inputs),
            BuilderCommand::Flash(args) => flash::flash_card(&args),
            BuilderCommand::Bundle(args) => bundle::create_bundle_file(&args),
            BuilderCommand::Deb(args) => deb_package::create_deb_package(&args),
            BuilderCommand::UpdateKey(args) => bundle::create_update_key(&args),
            BuilderCommand::OsList(args) => os_list::write_os_list(&args),
            BuilderCommand::UpdateIndex(args) => update_index::write_update_index(&args),
        }
    }
}

fn check_board(inputs: &BoardArgs) -> Result<()> {
    let (project, board) = inputs.open_project()?;
    project.load_layout(&board.board.layout)?;
    let (suite, _) = project.load_suite(&board.board.suite)?;
    let path = inputs.lock_path(&project, &board);
    if path.exists() {
        warn_about_missing_sources(&PackageLock::read(&path)?, &suite, &board.name);
    }
    for recipe in project.recipes_for(&board) {
        // An invalid archive would otherwise fail the build only at its end.
        recipe
            .recipe
            .images
            .iter()
            .try_for_each(|image| recipe.read_image_archive(image, board.board.arch).map(drop))?;
    }
    let recipes: Vec<&str> = project.recipes_for(&board).map(|r| r.name.as_str()).collect();
    println!("{}: {}", board.name, board.board.description);
    println!("recipes: {}", recipes.join(", "));
    Ok(())
}

fn create_or_update_lock(args: &LockArgs) -> Result<()> {
    let inputs = &args.inputs;
    let (project, board) = inputs.open_project()?;
    let (suite_name, arch) = (board.board.suite.as_str(), board.board.arch);
    let path = inputs.lock_path(&project, &board);
    let mut requests = project.package_requests(suite_name, arch)?;
    requests.insert(board.name.clone(), project.package_request(&board));
    let old_lock = match path.exists() {
        // A damaged lock is replaced, too.
        true => PackageLock::read(&path).inspect_err(|e| eprintln!("{e:#}")).ok(),
        false => None,
    };
    let matches_requests = |lock: &PackageLock| {
        let boards: BTreeSet<&str> = lock.board.iter().map(|b| b.name.as_str()).collect();
        boards.len() == requests.len()
            && requests.iter().all(|(name, request)| lock.matches_request(name, request))
    };
    if !args.refresh && old_lock.as_ref().is_some_and(matches_requests) {
        println!("{}: fits the recipes (--refresh takes today's versions)", path.display());
        return Ok(());
    }
    let (suite, keyring) = project.load_suite(suite_name)?;
    let keyring = Keyring::read(&keyring)?;
    let now = jiff::Timestamp::now();
    // The first lock of a layer is compared with Bramble's own, to print what the layer adds.
    let old_lock = old_lock.or_else(|| PackageLock::read(&project.lock_path(None, suite_name, arch)).ok());
    let previous = old_lock.as_ref();
    let lock_inputs =
        LockInputs { suite_name, suite: &suite, keyring: &keyring, arch, requests: &requests, previous, now };
    let lock = lock_builder::create_lock(&ArchiveClient::default(), &lock_inputs, &mut |note| {
        eprintln!("note: {note}")
    })
    .map_err(|error| project.add_recipe_location(error))?;
    write_lock(&path, &lock.to_text()?)?;
    print_lock_changes(&path, &lock, previous, arch);
    warn_about_missing_sources(&lock, &suite, &board.name);
    Ok(())
}

/// Warns if a source of the suite, such as the security updates, is missing in the lock.
fn warn_about_missing_sources(lock: &PackageLock, suite: &DebianSuite, board: &str) {
    for source in lock.missing_sources(suite) {
        eprintln!(
            "warning: no package of {} {} is in the {} lock, because its index for {} did not match its signature. To try \
             again, run `image-builder lock {board} --refresh`",
            source.uri.get_ref(),
            source.codename,
            lock.suite,
            lock.arch
        );
    }
}

/// Replaces the lock file atomically.
fn write_lock(path: &Path, text: &str) -> Result<()> {
    let directory = path.parent().unwrap_or(Path::new("."));
    std::fs::create_dir_all(directory).with_context(|| directory.display().to_string())?;
    let mut file = create_temporary_file(path, 0o644)?;
    std::io::Write::write_all(&mut file, text.as_bytes())?;
    file.persist(path).with_context(|| path.display().to_string())?;
    Ok(())
}

fn print_lock_changes(path: &Path, lock: &PackageLock, old_lock: Option<&PackageLock>, arch: Arch) {
    for release in &lock.release {
        println!("{} {} {} of {}", release.uri, release.suite, release.version, release.date);
    }
    let changes = lock.changes_since(old_lock);
    for line in &changes {
        println!("{line}");
    }
    let count = lock.deb.len();
    println!(
        "{}: {count} packages for {arch}, {}, {} changed",
        path.display(),
        HumanBytes(lock.total_package_size()),
        changes.len()
    );
}

fn fetch_packages(args: &FetchArgs) -> Result<()> {
    let (project, board) = args.inputs.open_project()?;
    let lock = args.inputs.read_matching_lock(&project, &board)?;
    let cache = args.inputs.open_cache()?;
    let summary =
        download_missing_packages(&args.inputs, &project, &board, &lock, &cache, &MultiProgress::new())?;
    println!(
        "{}: {} packages, {} fetched",
        board.name,
        lock.packages_of_board(&board.name).count(),
        summary.count
    );
    Ok(())
}

/// Downloads the packages of the board that are not in the cache.
fn download_missing_packages(
    inputs: &BoardArgs,
    project: &Project,
    board: &LoadedBoard,
    lock: &PackageLock,
    cache: &PackageCache,
    progress: &MultiProgress,
) -> Result<DownloadSummary> {
    let (suite, _) = project.load_suite(&board.board.suite)?;
    warn_about_missing_sources(lock, &suite, &board.name);
    let debs: Vec<_> = lock.packages_of_board(&board.name).collect();
    let fallback = DownloadFallback {
        alternative_url: &|deb| lock.fallback_url(&suite, deb),
        advice: &format!("run `image-builder {} --refresh` for today's versions", inputs.lock_command()),
    };
    let summary = cache.download_missing(&ArchiveClient::default(), &debs, &fallback, progress)?;
    if summary.from_fallback > 0 {
        eprintln!(
            "note: {} packages are no longer in their archive and were downloaded from {}; {}",
            summary.from_fallback,
            suite.fallback.as_ref().map_or("elsewhere", |f| f.get_ref()),
            fallback.advice
        );
    }
    Ok(summary)
}

/// Accepts a version that can be in a file name, and in `os-release` without quotes.
fn parse_image_version(text: &str) -> Result<String, &'static str> {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b".+~_-".contains(&byte);
    if text.bytes().next().is_some_and(|byte| byte.is_ascii_alphanumeric()) && text.bytes().all(is_allowed) {
        return Ok(text.to_owned());
    }
    Err("use only letters, digits and . + ~ _ -, and begin with a letter or digit")
}

fn parse_update_index(text: &str) -> Result<String, update_bundle::UpdateIndexError> {
    update_bundle::validate_index_location(text).map(|()| text.to_owned())
}

fn bake_image(args: &BakeArgs) -> Result<()> {
    let (project, board) = args.inputs.open_project()?;
    let lock = args.inputs.read_matching_lock(&project, &board)?;
    let cache = args.inputs.open_cache()?;
    let progress = MultiProgress::new();
    download_missing_packages(&args.inputs, &project, &board, &lock, &cache, &progress)?;
    let version = args.image_version.clone();
    let epoch = args.epoch.map_or_else(|| newest_release_time(&lock), Ok)?;
    let build_inputs = BuildInputs {
        version,
        epoch,
        agent: Some(args.agent.clone()),
        update_keys: args.update_keys.clone(),
        update_index: args.update_index.clone(),
    };
    let crates = match args.inputs.root.join("Cargo.lock").exists() {
        true => sbom::list_crates(&args.inputs.root, sbom::CARD_PROGRAMS, &board.board.target)?,
        false => Vec::new(),
    };
    let build = ImageBuild {
        project: &project,
        board: &board,
        lock: &lock,
        cache: &cache,
        build_inputs: &build_inputs,
        init: &args.init,
        crates: &crates,
        output_directory: &args.out,
        progress: &progress,
    };
    for (path, size) in build.run()?.files {
        println!("{:>12}  {}", HumanBytes(size).to_string(), path.display());
    }
    Ok(())
}

fn write_licenses(args: &LicensesArgs) -> Result<()> {
    let (project, board) = args.inputs.open_project()?;
    let lock = args.inputs.read_matching_lock(&project, &board)?;
    let cache = args.inputs.open_cache()?;
    download_missing_packages(&args.inputs, &project, &board, &lock, &cache, &MultiProgress::new())?;
    let crates = sbom::list_crates(&args.inputs.root, sbom::CARD_PROGRAMS, &board.board.target)?;
    let mut notices = LicenseNotices::of_programs(&args.inputs.root, &crates)?;
    for deb in lock.packages_of_board(&board.name) {
        notices.add_debian_package(&cache.read(deb)?).with_context(|| deb.file_name())?;
    }
    std::fs::create_dir_all(&args.out).with_context(|| args.out.display().to_string())?;
    for (ending, text) in [("licenses.txt", notices.licenses_text()), ("sources.txt", notices.sources_text())]
    {
        let path = args.out.join(format!("bramble-{}-{}.{ending}", board.name, args.image_version));
        std::fs::write(&path, &text).with_context(|| path.display().to_string())?;
        println!("{:>12}  {}", HumanBytes(text.len() as u64).to_string(), path.display());
    }
    Ok(())
}

/// Returns the date of the newest locked release, in seconds since 1970.
fn newest_release_time(lock: &PackageLock) -> Result<u32> {
    let dates = lock.release.iter().map(|r| r.date.parse::<jiff::Timestamp>());
    let newest =
        dates.collect::<Result<Vec<_>, _>>()?.into_iter().max().context("the lock has no release")?;
    Ok(u32::try_from(newest.as_second())?)
}

fn diff_images(first: &Path, second: &Path) -> Result<()> {
    let lines = crate::inspect::describe_differences(first, second)?;
    for line in &lines {
        println!("{line}");
    }
    if !lines.is_empty() {
        bail!("the images differ");
    }
    println!("the same, byte for byte");
    Ok(())
}

fn unpack_tools(args: &UnpackArgs) -> Result<()> {
    let cache = open_cache(args.cache.as_deref())?;
    if crate::host::toolchain::unpack_toolchain(&args.list, &args.into, &cache, &MultiProgress::new())? {
        println!("{}: unpacked", args.into.display());
    }
    Ok(())
}

fn lock_tools(args: &LockToolsArgs) -> Result<()> {
    let (suite, keyring) = Project::open(Path::new("."), &[])?.load_suite(&args.suite)?;
    let (keyring, now) = (Keyring::read(&keyring)?, jiff::Timestamp::now());
    let read_packages = |arch: Arch| -> Result<Vec<_>> {
        let (suite_name, requests) = (args.suite.as_str(), &BTreeMap::new());
        let inputs =
            LockInputs { suite_name, suite: &suite, keyring: &keyring, arch, requests, previous: None, now };
        let mut packages = Vec::new();
        for source in &suite.sources {
            let mut note = |note: String| eprintln!("note: {note}");
            let (release, listed) =
                lock_builder::read_package_source(&ArchiveClient::default(), &inputs, source, &mut note)?;
            packages.extend(listed.into_iter().map(|package| (package, release.uri.clone())));
        }
        Ok(packages)
    };
    let name = || args.list.display().to_string();
    let text = std::fs::read_to_string(&args.list).with_context(name)?;
    let list = tool_lock::refresh_tool_list(&text, &read_packages, now).with_context(name)?;
    write_lock(&args.list, &list.text)?;
    list.changes.iter().for_each(|line| println!("{line}"));
    println!("{}: {} changed", name(), list.changes.len());
    Ok(())
}

fn print_crate_patches(inputs: &BoardArgs) -> Result<()> {
    let (project, board) = inputs.open_project()?;
    for recipe in project.recipes_for(&board) {
        for patch in &recipe.recipe.patches {
            println!(
                "{} {} {}",
                patch.crate_name,
                patch.version,
                recipe.source_path(&patch.source)?.display()
            );
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::CommandFactory;
    use compatibility::{configuration_docs, recorded_interfaces};

    #[test]
    fn command_line_is_documented_and_stays_compatible() {
        configuration_docs::assert_documented(
            "`image-builder`",
            &configuration_docs::settings_of_program(&Cli::command()),
        );
        recorded_interfaces::assert_command_lines_are_accepted(&Cli::command());
    }
}
