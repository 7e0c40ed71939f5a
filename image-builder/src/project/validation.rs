//! Checks of the values in input files that their types cannot express.

use crate::schema::{
    BoardConfig, CardLayout, InvalidValueError, LayerConfig, PartitionRole, SchemaError, TomlDocument,
    parse_image_path, validate_relative_path,
};
use std::collections::BTreeSet;
use toml::Spanned;

/// Validates a path in the image. Fails if files there are hidden on a node, because `/init` mounts a
/// directory of the data partition over them.
pub(super) fn parse_visible_image_path(path: &str) -> Result<&str, InvalidValueError> {
    let relative_path = parse_image_path(path)?;
    if card_settings::FIRST_BOOT_FILES.contains(&relative_path) {
        return Err(InvalidValueError::OverwrittenAtFirstBoot(relative_path.to_owned()));
    }
    let top_directory = relative_path.split_once('/').map(|(top, _)| top);
    match boot_slots::DATA_DIRECTORIES.iter().find(|(name, _)| Some(*name) == top_directory) {
        Some((name, _)) => Err(InvalidValueError::HiddenByDataPartition(name)),
        None => Ok(relative_path),
    }
}

/// Compiles a glob for the paths of a `FileTree`, which have no leading `/`.
pub fn compile_glob(glob: &str) -> Result<globset::GlobMatcher, InvalidValueError> {
    let relative = glob.strip_prefix('/').ok_or_else(|| InvalidValueError::NotAbsolute(glob.to_owned()))?;
    Ok(globset::GlobBuilder::new(relative).literal_separator(true).build()?.compile_matcher())
}

pub(super) fn validate_single_line(text: &str) -> Result<&str, InvalidValueError> {
    if text.chars().any(char::is_control) || text.trim().is_empty() {
        return Err(InvalidValueError::NotSingleLine(text.to_owned()));
    }
    Ok(text)
}

/// Refuses lines of config.txt that select the slot. Only the builder and updates do that.
pub(super) fn validate_config_txt_line(line: &str) -> Result<&str, InvalidValueError> {
    let name = validate_single_line(line)?.trim_start().split(['=', ' ']).next().unwrap_or_default();
    if ["os_prefix", "kernel", "initramfs"].contains(&name) {
        return Err(InvalidValueError::SelectsSlot(name.to_owned()));
    }
    if name == "dtparam" {
        return Err(InvalidValueError::IgnoredByFirmware);
    }
    Ok(line)
}

/// Validates a path on the boot partition. FAT is not case-sensitive, and the builder creates some files
/// itself.
pub(super) fn validate_boot_partition_path(path: &str) -> Result<&str, InvalidValueError> {
    let top = validate_relative_path(path)?.split('/').next().unwrap_or_default().to_ascii_lowercase();
    if ["config.txt", "slot-a", "slot-b"].contains(&top.as_str()) {
        return Err(InvalidValueError::ReservedBootFile(top));
    }
    if path.contains(['"', '*', ':', '<', '>', '?', '\\', '|']) {
        return Err(InvalidValueError::InvalidFatName(path.to_owned()));
    }
    Ok(path)
}

/// `kind` is what the names stand for, such as `board`.
pub(super) fn require_known_names<'a>(
    document: &TomlDocument,
    names: impl IntoIterator<Item = &'a Spanned<String>>,
    known_names: &BTreeSet<&str>,
    kind: &str,
) -> Result<(), SchemaError> {
    let Some(name) = names.into_iter().find(|name| !known_names.contains(name.get_ref().as_str())) else {
        return Ok(());
    };
    let known_names = known_names.iter().copied().collect::<Vec<_>>().join(", ");
    let message = format!("{:?} is not a known {kind}: use one of {known_names}", name.get_ref());
    Err(document.error(name.span(), message))
}

/// `supported_boards` is `boards` of a `layer.toml`.
pub(super) fn require_supported_board(
    document: &TomlDocument,
    supported_boards: &Spanned<Vec<Spanned<String>>>,
    board: &str,
) -> Result<(), SchemaError> {
    let names: Vec<&str> = supported_boards.get_ref().iter().map(|name| name.get_ref().as_str()).collect();
    if names.contains(&board) {
        return Ok(());
    }
    let names = names.join(", ");
    let message = format!("the layer supports only {names}: build {board} without this layer");
    Err(document.error(supported_boards.span(), message))
}

fn validate_file_name(document: &TomlDocument, name: &Spanned<String>) -> Result<(), SchemaError> {
    validate_relative_path(name.get_ref())
        .and_then(|path| {
            if path.contains('/') { Err(InvalidValueError::NotFileName(path.to_owned())) } else { Ok(()) }
        })
        .map_err(|m| document.error(name.span(), m))
}

/// Accepts names that are valid in an update bundle and in a line of config.txt.
pub(super) fn validate_overlay_name(name: &str) -> Result<&str, InvalidValueError> {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_".contains(&byte);
    if !(1..=60).contains(&name.len()) || !name.bytes().all(is_allowed) {
        return Err(InvalidValueError::InvalidOverlayName(name.to_owned()));
    }
    Ok(name)
}

pub(super) fn validate_layer(document: &TomlDocument, layer: &LayerConfig) -> Result<(), SchemaError> {
    // A source without a list of packages could replace every package of the image.
    if let Some(source) = layer.sources.iter().find(|source| source.packages.is_empty()) {
        let message = "a layer's source needs `packages`, the list of the packages that may come from it";
        return Err(document.error(source.uri.span(), message));
    }
    if let Some(source) = layer.sources.iter().find(|source| source.keyring.is_some() && source.key.is_some())
    {
        return Err(document.error(source.uri.span(), "set only one of `keyring` and `key`"));
    }
    let mut dtbs = layer.kernels.iter().flat_map(|kernel| &kernel.dtbs);
    dtbs.try_for_each(|dtb| validate_file_name(document, &dtb.file))
}

pub(super) fn validate_board(document: &TomlDocument, board: &BoardConfig) -> Result<(), SchemaError> {
    board.dtbs.iter().try_for_each(|dtb| validate_file_name(document, &dtb.file))?;
    let mut firmware_files = board.firmware.iter().flat_map(|firmware| &firmware.files);
    firmware_files.try_for_each(|name| validate_file_name(document, name))?;
    let lines = board.cmdline.iter().chain(&board.config_txt);
    lines
        .map(|l| validate_single_line(l.get_ref()).map_err(|m| document.error(l.span(), m)))
        .collect::<Result<Vec<_>, _>>()?;
    Ok(())
}

pub(super) fn validate_layout(document: &TomlDocument, layout: &CardLayout) -> Result<(), SchemaError> {
    let sectors = boot_slots::BOOT_STATE_OFFSETS.map(|offset| offset / 512);
    if layout.boot_state_sectors.get_ref().map(u64::from) != sectors {
        let message = format!("must be [{}, {}], where /init expects the boot state", sectors[0], sectors[1]);
        return Err(document.error(layout.boot_state_sectors.span(), message));
    }
    let mut end = 1;
    let mut roles = Vec::new();
    for partition in &layout.partitions {
        let (start, size) = (*partition.start_mib.get_ref(), *partition.size_mib.get_ref());
        if start < end {
            let message =
                format!("the partition starts at {start} MiB, but the space before {end} MiB is in use");
            return Err(document.error(partition.start_mib.span(), message));
        }
        if size == 0 || start.checked_add(size).is_none_or(|end| end > 1 << 20) {
            return Err(document.error(
                partition.size_mib.span(),
                "must be greater than 0, and the end of the partition at most 1 TiB",
            ));
        }
        end = start + size;
        roles.push(*partition.role.get_ref());
    }
    if roles != [PartitionRole::Boot, PartitionRole::RootA, PartitionRole::RootB, PartitionRole::Data] {
        return Err(
            document.error(0..0, "the partitions must be boot, root-a, root-b and data, in this order")
        );
    }
    Ok(())
}
