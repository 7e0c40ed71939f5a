//! `image-builder os-list`: writes the list from which Raspberry Pi Imager offers Bramble's images.
//!
//! The format is that of `doc/json-schema/os-list-schema.json` in Imager's repository. Imager 2 offers settings
//! only for images from such a list.

use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use clap::Args;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_encode};
use serde::Serialize;

use crate::schema::{BoardConfig, TomlDocument};

/// Bramble's icon in the repository.
const ICON_FILE: &str = "agent/admin/dashboard/assets/icon.svg";

/// The bytes that are escaped in the path of a URL.
const ESCAPED_IN_PATH: &AsciiSet =
    &NON_ALPHANUMERIC.remove(b'/').remove(b'-').remove(b'.').remove(b'_').remove(b'~');

#[derive(Debug, Args)]
pub struct OsListArgs {
    /// Boards with their compressed images, such as rpi-3=out/bramble-rpi-3-0.2.0.img.zst.
    #[arg(required = true, value_name = "BOARD=IMAGE", value_parser = parse_board_and_image)]
    images: Vec<(String, PathBuf)>,
    /// Address of the directory from which the images can be downloaded. The default is their directory on
    /// this computer.
    #[arg(long)]
    url: Option<String>,
    /// Address of the picture for the list. The default is Bramble's icon on this computer.
    #[arg(long)]
    icon: Option<String>,
    /// Add the boards for Imager's first page. A list needs them, unless it is a part of another list.
    #[arg(long)]
    devices: bool,
    /// Day of the release, such as 2026-11-24.
    #[arg(long, value_parser = parse_date)]
    date: String,
    /// Directory with board-configs/.
    #[arg(long, default_value = ".")]
    root: PathBuf,
    /// File to write. The default is standard output.
    #[arg(long, short)]
    output: Option<PathBuf>,
}

#[derive(Debug, Serialize)]
struct OsListFile {
    #[serde(skip_serializing_if = "Option::is_none")]
    imager: Option<ImagerSettings>,
    os_list: Vec<OsListImage>,
}

#[derive(Debug, Serialize)]
struct ImagerSettings {
    devices: Vec<ImagerDevice>,
}

/// An entry of Imager's first page. Imager then offers the images that have one of its tags in `devices`.
#[derive(Debug, Serialize)]
struct ImagerDevice {
    name: String,
    description: String,
    icon: String,
    tags: Vec<String>,
    matching_type: &'static str,
    capabilities: &'static [&'static str],
}

/// An image in the format of Raspberry Pi Imager.
#[derive(Debug, Serialize)]
struct OsListImage {
    name: String,
    description: String,
    icon: String,
    url: String,
    extract_size: u64,
    extract_sha256: String,
    image_download_size: u64,
    image_download_sha256: String,
    release_date: String,
    devices: Vec<String>,
    /// With `cloudinit-rpi`, Imager asks for the hostname, Wi-Fi and SSH key, and writes them to `user-data` and
    /// `network-config`, which the first boot reads.
    init_format: &'static str,
    capabilities: &'static [&'static str],
}

fn parse_board_and_image(text: &str) -> Result<(String, PathBuf), &'static str> {
    let (board, image) = text.split_once('=').ok_or("use the form BOARD=IMAGE")?;
    Ok((board.to_owned(), image.into()))
}

fn parse_date(text: &str) -> Result<String, &'static str> {
    let parts: Vec<&str> = text.split('-').collect();
    let digits = |part: &str, len| part.len() == len && part.bytes().all(|b| b.is_ascii_digit());
    let is_valid = matches!(parts.as_slice(), [y, m, d] if digits(y, 4) && digits(m, 2) && digits(d, 2));
    if is_valid { Ok(text.to_owned()) } else { Err("use the form YEAR-MONTH-DAY") }
}

/// Writes the list of images for Raspberry Pi Imager.
///
/// # Errors
/// If an image or board config cannot be read, or the list cannot be written.
pub fn write_os_list(args: &OsListArgs) -> Result<()> {
    let icon = args.icon.clone().map_or_else(|| file_url(&args.root.join(ICON_FILE)), Ok)?;
    let (mut os_list, mut devices) = (Vec::new(), Vec::new());
    for (name, image) in &args.images {
        let board: BoardConfig =
            TomlDocument::read(&args.root.join("board-configs").join(format!("{name}.toml")))?.parse()?;
        ensure!(!board.imager_devices.is_empty(), "{name}: its board config has no imager_devices");
        os_list.push(describe_image(args, &board, image, &icon)?);
        devices.push(ImagerDevice {
            capabilities: list_capabilities(&board),
            name: board.description,
            description: format!("Bramble's image {name}"),
            icon: icon.clone(),
            tags: board.imager_devices,
            matching_type: "exclusive",
        });
    }
    let imager = args.devices.then_some(ImagerSettings { devices });
    let text = serde_json::to_string_pretty(&OsListFile { imager, os_list })? + "\n";
    match &args.output {
        Some(path) => fs::write(path, text).with_context(|| path.display().to_string()),
        None => Ok(io::stdout().write_all(text.as_bytes())?),
    }
}

/// Returns the interfaces for which Imager shows a switch. Bramble has their overlays only for these boards.
fn list_capabilities(board: &BoardConfig) -> &'static [&'static str] {
    let has_overlays = |tag: &String| ["pi2-", "pi3-", "pi4-"].iter().any(|model| tag.starts_with(model));
    if board.imager_devices.iter().all(has_overlays) { &["spi", "onewire"] } else { &[] }
}

fn file_url(path: &Path) -> Result<String> {
    let path = path.canonicalize().with_context(|| path.display().to_string())?;
    Ok(format!("file://{}", percent_encode(path.as_os_str().as_bytes(), ESCAPED_IN_PATH)))
}

fn describe_image(args: &OsListArgs, board: &BoardConfig, image: &Path, icon: &str) -> Result<OsListImage> {
    let image_name = || image.display().to_string();
    let file = percent_encode(image.file_name().with_context(image_name)?.as_bytes(), ESCAPED_IN_PATH);
    let url = match &args.url {
        Some(directory) => format!("{}/{file}", directory.trim_end_matches('/')),
        None => file_url(image)?,
    };
    let (image_download_size, image_download_sha256) =
        size_and_sha256(File::open(image).with_context(image_name)?).with_context(image_name)?;
    let uncompressed_image = zstd::stream::read::Decoder::new(File::open(image)?).with_context(image_name)?;
    let (extract_size, extract_sha256) = size_and_sha256(uncompressed_image)
        .with_context(|| format!("{}: the .img.zst file is incomplete or invalid", image.display()))?;
    Ok(OsListImage {
        name: format!("Bramble ({})", board.description),
        description: "Raspberry Pis as one Kubernetes cluster".to_owned(),
        icon: icon.to_owned(),
        url,
        extract_size,
        extract_sha256,
        image_download_size,
        image_download_sha256,
        release_date: args.date.clone(),
        devices: board.imager_devices.clone(),
        init_format: "cloudinit-rpi",
        capabilities: list_capabilities(board),
    })
}

fn size_and_sha256(reader: impl Read) -> io::Result<(u64, String)> {
    let entry = update_bundle::describe_file("", reader)?;
    Ok((entry.size, entry.sha256))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn list_has_sizes_and_checksums_of_compressed_and_uncompressed_image() {
        let directory = tempfile::tempdir().unwrap();
        let image = directory.path().join("x.img.zst");
        fs::write(&image, zstd::encode_all(&[7_u8; 10_000][..], 3).unwrap()).unwrap();
        let root = Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap();
        let output = directory.path().join("list.json");
        let args = OsListArgs {
            images: vec![("rpi-3".to_owned(), image.clone())],
            url: Some("https://example.org/r/".to_owned()),
            icon: Some("https://example.org/i.png".to_owned()),
            devices: false,
            date: "2026-11-24".to_owned(),
            root: root.to_owned(),
            output: Some(output.clone()),
        };
        write_os_list(&args).unwrap();
        let list: serde_json::Value = serde_json::from_slice(&fs::read(output).unwrap()).unwrap();
        let entry = &list["os_list"][0];
        assert_eq!(entry["url"], "https://example.org/r/x.img.zst");
        assert_eq!(entry["extract_size"], 10_000);
        assert_eq!(entry["extract_sha256"], size_and_sha256(&[7_u8; 10_000][..]).unwrap().1);
        assert_eq!(entry["image_download_size"], fs::metadata(image).unwrap().len());
        assert_eq!(entry["devices"][0], "pi3-64bit");
        assert_eq!(entry["init_format"], "cloudinit-rpi");
        assert!(parse_date("24.11.2026").is_err());
        assert!(list.get("imager").is_none(), "a part of another list must not have it");
    }

    #[test]
    fn manifest_names_local_files_and_offers_one_image_for_each_device() {
        let directory = tempfile::tempdir().unwrap();
        let image = directory.path().join("my card #1.img.zst");
        fs::write(&image, zstd::encode_all(&[7_u8; 10][..], 3).unwrap()).unwrap();
        let output = directory.path().join("x.rpi-imager-manifest");
        let args = OsListArgs {
            images: ["rpi-2", "rpi-3", "rpi-4"].map(|board| (board.to_owned(), image.clone())).to_vec(),
            url: None,
            icon: None,
            devices: true,
            date: "2026-11-24".to_owned(),
            root: Path::new(env!("CARGO_MANIFEST_DIR")).join(".."),
            output: Some(output.clone()),
        };
        write_os_list(&args).unwrap();
        let list: serde_json::Value = serde_json::from_slice(&fs::read(output).unwrap()).unwrap();
        let (devices, images) =
            (list["imager"]["devices"].as_array().unwrap(), list["os_list"].as_array().unwrap());
        let url = images[0]["url"].as_str().unwrap();
        assert!(url.starts_with("file:///") && url.ends_with("/my%20card%20%231.img.zst"), "{url}");
        assert_eq!(devices.len(), 3);
        for device in devices {
            assert_eq!(
                images.iter().filter(|image| image["devices"] == device["tags"]).count(),
                1,
                "{device}"
            );
        }
    }
}
