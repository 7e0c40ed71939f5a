//! `image-builder os-list`: writes the list from which Raspberry Pi Imager offers Bramble's images.

use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use clap::Args;
use serde::Serialize;

use crate::schema::{BoardConfig, TomlDocument};

#[derive(Debug, Args)]
pub struct OsListArgs {
    /// Boards with their compressed images, such as rpi-3=out/bramble-rpi-3-0.2.0.img.zst.
    #[arg(required = true, value_name = "BOARD=IMAGE", value_parser = parse_board_and_image)]
    images: Vec<(String, PathBuf)>,
    /// Address of the directory from which the images can be downloaded.
    #[arg(long)]
    url: String,
    /// Address of the picture for the list.
    #[arg(long)]
    icon: String,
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
    os_list: Vec<OsListImage>,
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
    /// With `systemd`, Imager asks for the hostname, Wi-Fi and SSH key, and writes them to `firstrun.sh`,
    /// which the first boot reads.
    init_format: &'static str,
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
    let os_list =
        args.images.iter().map(|(board, image)| describe_image(args, board, image)).collect::<Result<_>>()?;
    let text = serde_json::to_string_pretty(&OsListFile { os_list })? + "\n";
    match &args.output {
        Some(path) => fs::write(path, text).with_context(|| path.display().to_string()),
        None => Ok(io::stdout().write_all(text.as_bytes())?),
    }
}

fn describe_image(args: &OsListArgs, name: &str, image: &Path) -> Result<OsListImage> {
    let board: BoardConfig =
        TomlDocument::read(&args.root.join("board-configs").join(format!("{name}.toml")))?.parse()?;
    ensure!(!board.imager_devices.is_empty(), "{name}: its board config has no imager_devices");
    let image_name = || image.display().to_string();
    let file = image.file_name().and_then(|n| n.to_str()).with_context(image_name)?;
    let (image_download_size, image_download_sha256) =
        size_and_sha256(File::open(image).with_context(image_name)?).with_context(image_name)?;
    let uncompressed_image = zstd::stream::read::Decoder::new(File::open(image)?).with_context(image_name)?;
    let (extract_size, extract_sha256) = size_and_sha256(uncompressed_image)
        .with_context(|| format!("{}: the .img.zst file is incomplete or invalid", image.display()))?;
    Ok(OsListImage {
        name: format!("Bramble ({})", board.description),
        description: "Raspberry Pis as one Kubernetes cluster".to_owned(),
        icon: args.icon.clone(),
        url: format!("{}/{file}", args.url.trim_end_matches('/')),
        extract_size,
        extract_sha256,
        image_download_size,
        image_download_sha256,
        release_date: args.date.clone(),
        devices: board.imager_devices,
        init_format: "systemd",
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
            url: "https://example.org/r/".to_owned(),
            icon: "https://example.org/i.png".to_owned(),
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
        assert_eq!(entry["init_format"], "systemd");
        assert!(parse_date("24.11.2026").is_err());
    }
}
