//! Builds a card image from locked packages and recipes.

use crate::artifacts::sbom::{self, CrateInfo};
use crate::debian::cache::{PackageCache, progress_style};
use crate::debian::lock::{LockedDeb, PackageLock};
use crate::device_tree::drivers::ImageDrivers;
use crate::device_tree::overlays::{self, CompiledOverlay};
use crate::disk::{boot_files, card_image, ext4, fat, initramfs, slot_size, squashfs};
use crate::host::hash;
use crate::project::{LoadedBoard, LoadedRecipe, Project};
use crate::root_fs::builder::{self, BuildInputs};
use crate::root_fs::built_modules;
use crate::root_fs::file_tree::FileTree;
use crate::root_fs::kernel_modules::KernelModules;
use crate::root_fs::module_selection::ModuleSelection;
use crate::root_fs::packages::UnpackedPackages;
use crate::schema::{CardLayout, PartitionRole};
use anyhow::{Context, Result};
use boot_slots::Slot;
use indicatif::{MultiProgress, ProgressBar};
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// Level of the `.img.zst` file. The image's content is already compressed: higher levels take minutes and
/// save one percent.
const IMAGE_COMPRESSION_LEVEL: i32 = 9;
/// The zstd level of everything in the images of a `test_only` board.
const TEST_COMPRESSION_LEVEL: u8 = 1;

/// The inputs of an image build.
#[derive(Debug)]
pub struct ImageBuild<'a> {
    pub project: &'a Project,
    pub board: &'a LoadedBoard,
    pub lock: &'a PackageLock,
    pub cache: &'a PackageCache,
    /// Version, time stamp, agent and update keys.
    pub build_inputs: &'a BuildInputs,
    /// Path of the program that becomes `/init` of the initramfs.
    pub init: &'a Path,
    /// Crates of the agent and of `/init`, for the bill of materials.
    pub crates: &'a [CrateInfo],
    /// Directory of the results.
    pub output_directory: &'a Path,
    pub progress: &'a MultiProgress,
}

/// The files that a build has created.
#[derive(Clone, Debug)]
pub struct BuiltImage {
    /// Path of the uncompressed card image.
    pub image: PathBuf,
    /// All created files with their sizes in bytes.
    pub files: Vec<(PathBuf, u64)>,
}

impl ImageBuild<'_> {
    /// Builds the image. Existing files in the output directory are only replaced after all steps have
    /// succeeded.
    pub fn run(&self) -> Result<BuiltImage> {
        let layout = self.project.load_layout(&self.board.board.layout)?;
        fs::create_dir_all(self.output_directory)
            .with_context(|| self.output_directory.display().to_string())?;
        // In the output directory, so that moving the results cannot fail because the disk is full.
        let scratch = tempfile::Builder::new().prefix(".bake-").tempdir_in(self.output_directory)?;
        let recipes: Vec<&LoadedRecipe> = self.project.recipes_for(self.board).collect();
        let mut packages = self.unpack_packages()?;
        let spinner = self.add_spinner("kernel modules, device trees and initramfs");
        let kernel_recipes: Vec<&LoadedRecipe> =
            recipes.iter().copied().filter(|recipe| self.board.has_kernel_of_recipe(recipe)).collect();
        built_modules::build_modules(self.board, &kernel_recipes, &mut packages)?;
        let modules = KernelModules::from_tree(&packages.root)?;
        let selection =
            modules.as_ref().map(|m| ModuleSelection::new(m, self.board, &recipes)).transpose()?;
        self.warn_about_skipped_modules(selection.as_ref());
        let overlays = overlays::compile_overlays(&kernel_recipes)?;
        let overlays = overlays::merge_into_device_trees(self.board, &mut packages.kernel, overlays)?;
        self.check_device_trees(&packages, selection.as_ref(), &overlays)?;
        let boot = self.build_boot_files(&recipes, &packages, selection.as_ref(), &overlays)?;
        spinner.finish_and_clear();
        builder::apply_recipes(self.project, self.board, self.build_inputs, &mut packages.root)?;
        if let Some(selection) = &selection {
            selection.modules.keep_only(&mut packages.root, &selection.root)?;
        }
        let bar = self.add_progress_bar("packing the root file system", packages.root.total_file_size());
        let root = scratch.path().join("root.squashfs");
        let level = self.compression_level(squashfs::COMPRESSION_LEVEL);
        squashfs::write_squashfs(&packages.root, self.build_inputs.epoch, level, &root, &bar)?;
        bar.finish_and_clear();
        slot_size::check_slot_size(&layout, &boot, fs::metadata(&root)?.len())?;
        let spinner = self.add_spinner("boot and data partitions");
        self.write_file_systems(&layout, &recipes, &boot, scratch.path())?;
        spinner.finish_and_clear();
        self.assemble_card_image(&layout, scratch.path())?;
        self.move_results(scratch.path())
    }

    fn unpack_packages(&self) -> Result<UnpackedPackages> {
        let debs: Vec<&LockedDeb> = self.lock.packages_of_board(&self.board.name).collect();
        let bar = self.add_progress_bar("", debs.iter().map(|d| d.size).sum());
        let mut packages = UnpackedPackages::new()?;
        for deb in debs {
            bar.set_message(format!("unpacking {}", deb.name));
            let bytes = self.cache.read(deb)?;
            packages.unpack_package(self.board, &deb.name, &bytes).with_context(|| deb.file_name())?;
            bar.inc(deb.size);
        }
        bar.finish_and_clear();
        Ok(packages)
    }

    fn warn_about_skipped_modules(&self, selection: Option<&ModuleSelection<'_>>) {
        let names: Vec<&str> = selection.iter().flat_map(|s| &s.skipped_names).copied().collect();
        if !names.is_empty() {
            let kernel = self.board.board.kernel.get_ref();
            self.progress
                .suspend(|| eprintln!("warning: {kernel} lacks these modules: {}", names.join(", ")));
        }
    }

    fn check_device_trees(
        &self,
        packages: &UnpackedPackages,
        selection: Option<&ModuleSelection<'_>>,
        overlays: &[CompiledOverlay<'_>],
    ) -> Result<()> {
        let drivers = match self.board.board.driver_check {
            Some(_) => Some(ImageDrivers::new(
                boot_files::find_kernel(&packages.kernel)?,
                &packages.root,
                selection,
            )?),
            None => None,
        };
        overlays::check_device_trees(self.board, &packages.kernel, overlays, drivers.as_ref())
    }

    /// Returns the files of the boot partition.
    fn build_boot_files(
        &self,
        recipes: &[&LoadedRecipe],
        packages: &UnpackedPackages,
        selection: Option<&ModuleSelection<'_>>,
        overlays: &[CompiledOverlay<'_>],
    ) -> Result<FileTree> {
        let Self { board, build_inputs, .. } = *self;
        let init = fs::read(self.init).with_context(|| self.init.display().to_string())?;
        let level = self.compression_level(initramfs::COMPRESSION_LEVEL);
        let archive =
            initramfs::build_initramfs(&packages.root, selection, &init, build_inputs.epoch, level)?;
        let mut slot = boot_files::build_slot_files(board, recipes, packages, archive, Slot::A)?;
        boot_files::add_slot_overlays(&mut slot, board, recipes, build_inputs, &packages.kernel, overlays)?;
        let lines = boot_files::config_txt_lines(board, recipes, overlays);
        if let Some(warning) = boot_files::describe_lines_outside_updates(&lines) {
            self.progress.suspend(|| eprintln!("warning: {warning}"));
        }
        boot_files::build_boot_partition(board, recipes, build_inputs, &packages.firmware, &slot, overlays)
    }

    fn compression_level<T: From<u8>>(&self, usual_level: T) -> T {
        if self.board.board.test_only { TEST_COMPRESSION_LEVEL.into() } else { usual_level }
    }

    fn add_progress_bar(&self, message: &'static str, size: u64) -> ProgressBar {
        let bar = self.progress.add(ProgressBar::new(size));
        bar.set_style(progress_style("{bar:30} {bytes}/{total_bytes} {bytes_per_sec} {msg}"));
        bar.set_message(message);
        bar
    }

    fn add_spinner(&self, message: &'static str) -> ProgressBar {
        let bar = self.progress.add(ProgressBar::new_spinner());
        bar.set_style(progress_style("{spinner} {elapsed} {msg}"));
        bar.set_message(message);
        bar.enable_steady_tick(Duration::from_millis(200));
        bar
    }

    fn write_file_systems(
        &self,
        layout: &CardLayout,
        recipes: &[&LoadedRecipe],
        firmware: &FileTree,
        scratch: &Path,
    ) -> Result<()> {
        let epoch = self.build_inputs.epoch;
        for partition in &layout.partitions {
            let size = u64::from(*partition.size_mib.get_ref()) * 1024 * 1024;
            match partition.role.get_ref() {
                PartitionRole::Boot => {
                    let path = scratch.join("boot.fat");
                    fat::write_fat(firmware, &partition.label, size, self.stable_id("boot"), epoch, &path)?;
                }
                PartitionRole::Data => {
                    let path = scratch.join("data.ext4");
                    ext4::write_ext4(
                        &data_directories(recipes),
                        &partition.label,
                        size,
                        &self.stable_uuid("data"),
                        epoch,
                        &path,
                    )?;
                }
                PartitionRole::RootA | PartitionRole::RootB => {}
            }
        }
        Ok(())
    }

    fn assemble_card_image(&self, layout: &CardLayout, scratch: &Path) -> Result<()> {
        let (boot, root, data) =
            (scratch.join("boot.fat"), scratch.join("root.squashfs"), scratch.join("data.ext4"));
        let parts = card_image::PartitionFiles { boot: &boot, root: &root, data: &data };
        let image = scratch.join("img");
        let spinner = self.add_spinner("card image and block map");
        let ranges = card_image::write_card_image(layout, self.stable_id("disk"), &parts, &image)?;
        fs::write(scratch.join("bmap"), card_image::build_block_map(&image, &ranges)?)?;
        spinner.finish_and_clear();
        let bar = self.add_progress_bar("compressing the card image", fs::metadata(&image)?.len());
        let level = self.compression_level(IMAGE_COMPRESSION_LEVEL);
        card_image::compress_file(&image, &scratch.join("img.zst"), level, &bar)?;
        bar.finish_and_clear();
        let bom = sbom::build_sbom(self.board, self.lock, self.build_inputs, self.crates)?;
        fs::write(scratch.join("sbom.json"), bom)?;
        fs::remove_file(boot)?;
        Ok(fs::remove_file(data)?)
    }

    /// Moves the results from the scratch directory to the output directory.
    fn move_results(&self, scratch: &Path) -> Result<BuiltImage> {
        let stem = format!("bramble-{}-{}", self.board.name, self.build_inputs.version);
        let target_path = |ending: &str| self.output_directory.join(format!("{stem}.{ending}"));
        let mut sums = String::new();
        for ending in ["img", "img.zst", "bmap", "sbom.json"] {
            let (sum, _) = hash::hash_reader(fs::File::open(scratch.join(ending))?)?;
            sums += &format!("{sum}  {stem}.{ending}\n");
        }
        fs::write(scratch.join("sha256"), sums)?;
        let mut files = Vec::new();
        for (source_name, ending) in [
            ("img", "img"),
            ("img.zst", "img.zst"),
            ("bmap", "bmap"),
            ("sbom.json", "sbom.json"),
            ("sha256", "sha256"),
        ] {
            let target = target_path(ending);
            fs::rename(scratch.join(source_name), &target).with_context(|| target.display().to_string())?;
            files.push((target.clone(), fs::metadata(&target)?.len()));
        }
        Ok(BuiltImage { image: target_path("img"), files })
    }

    /// Returns an ID that only depends on the board and the purpose, for reproducible builds.
    fn stable_id(&self, purpose: &str) -> u32 {
        crc32fast::hash(format!("bramble {} {purpose}", self.board.name).as_bytes())
    }

    fn stable_uuid(&self, purpose: &str) -> String {
        hash::uuid_from_text(&format!("bramble {} {purpose}", self.board.name))
    }
}

fn data_directories(recipes: &[&LoadedRecipe]) -> Vec<ext4::DataDirectory> {
    let entries = recipes.iter().flat_map(|r| &r.recipe.data_directories);
    let to_data_directory = |entry: &crate::schema::DirectoryEntry| ext4::DataDirectory {
        path: entry.path.get_ref().clone(),
        mode: entry
            .mode
            .as_ref()
            .and_then(|m| crate::schema::parse_octal_mode(m.get_ref()).ok())
            .unwrap_or(0o755),
        uid: 0,
        gid: 0,
    };
    entries.map(to_data_directory).collect()
}

#[cfg(test)]
mod tests;
