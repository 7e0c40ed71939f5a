//! Parses block maps. They list the blocks of an image that have content, with checksums, in bmaptool's
//! format 2.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail, ensure};
use hex::FromHex;

use crate::host::hash::sha256;

/// Maximum size of a block map in bytes. Real block maps are much smaller.
const MAX_BLOCK_MAP_SIZE: u64 = 16 << 20;

/// A range of bytes in an image, with its checksum.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ImageExtent {
    pub(crate) start: u64,
    pub(crate) len: u64,
    pub(crate) sha256: [u8; 32],
}

/// The size of an image, and the parts of it that have to be written.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct BlockMap {
    pub(crate) image_size: u64,
    pub(crate) extents: Vec<ImageExtent>,
}

impl BlockMap {
    /// Reads the block map in the directory of the image, if there is one.
    pub(crate) fn find_for_image(image: &Path) -> Result<Option<Self>> {
        let Some(path) = block_map_paths(image).into_iter().find(|path| path.exists()) else {
            return Ok(None);
        };
        let read = || {
            ensure!(fs::metadata(&path)?.len() <= MAX_BLOCK_MAP_SIZE, "too large for a block map");
            Self::parse(&fs::read_to_string(&path)?)
        };
        read().with_context(|| path.display().to_string()).map(Some)
    }

    /// Returns how many bytes have to be written.
    pub(crate) fn mapped_size(&self) -> u64 {
        self.extents.iter().map(|extent| extent.len).sum()
    }

    pub(crate) fn parse(text: &str) -> Result<Self> {
        let document = roxmltree::Document::parse(text).context("not a block map")?;
        let root = document.root_element();
        ensure!(root.has_tag_name("bmap"), "not a block map");
        let field = |name: &str| {
            let node = root.children().find(|node| node.has_tag_name(name));
            node.and_then(|node| node.text()).map(str::trim).with_context(|| format!("it has no {name}"))
        };
        let number =
            |name: &str| field(name)?.parse::<u64>().with_context(|| format!("{name} is not a number"));
        ensure!(field("ChecksumType")? == "sha256", "its checksums are not sha256");
        let sum = field("BmapFileChecksum")?;
        ensure!(
            block_map_checksum(text, sum) == parse_sha256(sum),
            "it is damaged (its own checksum is wrong)"
        );
        let (image_size, block) = (number("ImageSize")?, number("BlockSize")?);
        ensure!((512..=1 << 20).contains(&block), "its block size is invalid");
        let ranges =
            root.children().find(|node| node.has_tag_name("BlockMap")).context("it has no BlockMap")?;
        let mut extents: Vec<ImageExtent> = Vec::new();
        for node in ranges.children().filter(|node| node.has_tag_name("Range")) {
            let text = node.text().unwrap_or_default().trim();
            let (first, last) = text.split_once('-').unwrap_or((text, text));
            let (first, last): (u64, u64) = (first.parse()?, last.parse()?);
            let sha256 = node
                .attribute("chksum")
                .and_then(parse_sha256)
                .with_context(|| format!("{text} has no checksum"))?;
            let extent = (|| {
                let start = first.checked_mul(block)?;
                let end = last.checked_add(1)?.checked_mul(block)?.min(image_size);
                let is_in_order =
                    extents.last().is_none_or(|previous| previous.start + previous.len <= start);
                (is_in_order && start < end).then_some(ImageExtent { start, len: end - start, sha256 })
            })();
            let Some(extent) = extent else { bail!("the range {text} does not fit") };
            extents.push(extent);
        }
        Ok(Self { image_size, extents })
    }
}

/// Returns the possible paths of the block map: `x.img.bmap` or `x.bmap` for `x.img` and `x.img.zst`.
fn block_map_paths(image: &Path) -> Vec<PathBuf> {
    let uncompressed_path = if image.extension().is_some_and(|e| e == "zst") {
        image.with_extension("")
    } else {
        image.to_owned()
    };
    let mut map_path = uncompressed_path.clone().into_os_string();
    map_path.push(".bmap");
    vec![map_path.into(), uncompressed_path.with_extension("bmap")]
}

/// Calculates the checksum of a block map. During the calculation, the field of the checksum has zeros.
fn block_map_checksum(text: &str, sum: &str) -> Option<[u8; 32]> {
    let zeros = "0".repeat(sum.len());
    Some(sha256(text.replacen(sum, &zeros, 1).as_bytes()))
}

fn parse_sha256(text: &str) -> Option<[u8; 32]> {
    <[u8; 32]>::from_hex(text).ok()
}
