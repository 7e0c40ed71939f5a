//! `kube-config image` and `load`: list, remove, pin and load the container images of this node.

use std::io::{self, IsTerminal};
use std::os::fd::AsRawFd;
use std::path::Path;
use std::time::Duration;

use agent_socket::{ImageCommand, ImageQuery, LoadImagesRequest, NodeImage, describe_age};
use anyhow::{Context, Result, anyhow, ensure};
use clap::Subcommand;
use serde_json::json;

use crate::agent_request::post_to_agent;
use crate::output::confirmation::{Confirmation, confirm_destruction};
use crate::output::json::print_json;
use crate::output::table::align_columns;

/// Number of hex digits of a digest that the table shows, as in the output of `docker images`.
const SHOWN_DIGEST_LENGTH: usize = 12;

#[derive(Debug, Subcommand)]
pub(crate) enum ImageSubcommand {
    /// List the images, with the pods that use them.
    Ls,
    /// Remove images that no pod uses.
    Rm {
        /// Names, or the first digits of a digest.
        #[arg(required = true)]
        images: Vec<String>,
    },
    /// Remove all images that no pod uses, except pinned and loaded ones.
    Prune,
    /// Keep images although no pod uses them and the disk fills up.
    Pin {
        /// Names, or the first digits of a digest.
        #[arg(required = true)]
        images: Vec<String>,
    },
    /// Undo pin, so that unused images can be removed automatically.
    Unpin {
        /// Names, or the first digits of a digest.
        #[arg(required = true)]
        images: Vec<String>,
    },
}

pub(crate) async fn run(
    command: &ImageSubcommand,
    socket: &Path,
    json: bool,
    confirmation: Confirmation,
) -> Result<()> {
    let request = match command {
        ImageSubcommand::Ls => return list_images(socket, json).await,
        ImageSubcommand::Rm { images } => {
            let loss = format!(
                "This removes {} from this node. An image from `load` cannot be pulled again.",
                images.join(", ")
            );
            confirm_destruction(confirmation, &loss)?;
            ImageCommand::Remove { images: images.clone() }
        }
        ImageSubcommand::Prune => {
            let loss =
                "This removes all images that no pod on this node uses, except pinned and loaded images.";
            confirm_destruction(confirmation, loss)?;
            ImageCommand::Prune
        }
        ImageSubcommand::Pin { images } => ImageCommand::Pin { images: images.clone() },
        ImageSubcommand::Unpin { images } => ImageCommand::Unpin { images: images.clone() },
    };
    post_to_agent(socket, &request).await?;
    Ok(())
}

/// Loads an archive, or standard input if its name is `-`. Returns the agent's result.
pub(crate) async fn load_archive(archive: &Path, socket: &Path) -> Result<Vec<String>> {
    if archive == Path::new("-") {
        return load_standard_input(socket).await;
    }
    let path = std::fs::canonicalize(archive).with_context(|| archive.display().to_string())?;
    Ok(post_to_agent(socket, &LoadImagesRequest { path }).await?)
}

/// Lets the agent read from a pipe of this process, because a temporary file would fill the memory or wear the card.
/// Standard input itself may be a socket, which the agent cannot open through `/proc`.
async fn load_standard_input(socket: &Path) -> Result<Vec<String>> {
    ensure!(
        !io::stdin().is_terminal(),
        "standard input is a terminal: try `docker save IMAGE | kube-config load -`"
    );
    let (mut reader, mut writer) = io::pipe().context("cannot create a pipe")?;
    let path = format!("/proc/{}/fd/{}", std::process::id(), reader.as_raw_fd());
    // After a failed read, the agent reports the incomplete archive.
    std::thread::spawn(move || io::copy(&mut io::stdin(), &mut writer));
    let result = post_to_agent(socket, &LoadImagesRequest { path: path.clone().into() }).await;
    let loaded_images =
        result.map_err(|error| anyhow!(sys::format_error_chain(&error).replace(&path, "standard input")))?;
    // The agent does not read the padding after an archive. The program that writes it would fail with SIGPIPE.
    io::copy(&mut reader, &mut io::sink()).context("cannot read standard input")?;
    Ok(loaded_images)
}

async fn list_images(socket: &Path, as_json: bool) -> Result<()> {
    let images = post_to_agent(socket, &ImageQuery::List).await?;
    if as_json {
        print_json(&json!({ "images": images }))?;
    } else {
        format_table(&images).iter().for_each(|line| println!("{line}"));
    }
    Ok(())
}

/// Returns a header, and a line for each name of each image.
fn format_table(images: &[NodeImage]) -> Vec<String> {
    let header = ["NAME", "DIGEST", "SIZE", "AGE", "PINNED", "PODS"].map(str::to_owned);
    align_columns([header].into_iter().chain(images.iter().flat_map(image_rows)))
}

fn image_rows(image: &NodeImage) -> Vec<[String; 6]> {
    let digest = image.digests.first().unwrap_or(&image.id);
    let hex_digits = digest.rsplit(':').next().unwrap_or_default();
    let names = if image.tags.is_empty() { vec![untagged_name(image)] } else { image.tags.clone() };
    let new_row = |name: String| {
        [
            name,
            hex_digits.chars().take(SHOWN_DIGEST_LENGTH).collect(),
            format!("{} MB", image.size_bytes.div_ceil(1_000_000)),
            image.age_seconds.map_or_else(String::new, |age| describe_age(Duration::from_secs(age))),
            if image.pinned { "yes" } else { "no" }.to_owned(),
            image.pods.join(", "),
        ]
    };
    names.into_iter().map(new_row).collect()
}

/// The repository of an image whose tag refers to another image now.
fn untagged_name(image: &NodeImage) -> String {
    let repository = image.digests.first().and_then(|name| name.split('@').next());
    format!("{}:<none>", repository.unwrap_or("<none>"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn table_has_a_line_for_each_name() {
        let image = |tags: &[&str], digests: &[&str]| NodeImage {
            id: format!("sha256:{}", "0".repeat(64)),
            tags: tags.iter().map(ToString::to_string).collect(),
            digests: digests.iter().map(|digest| format!("{digest}{}", "a".repeat(64))).collect(),
            size_bytes: 4_200_001,
            age_seconds: Some(7200),
            pinned: tags.len() > 1,
            pods: tags.iter().map(|tag| format!("default/{tag}")).collect(),
        };
        let images =
            [image(&["app:1", "app:2"], &["app@sha256:"]), image(&[], &["old@sha256:"]), image(&[], &[])];
        assert_eq!(
            format_table(&images),
            [
                "NAME            DIGEST         SIZE   AGE       PINNED   PODS",
                "app:1           aaaaaaaaaaaa   5 MB   2 hours   yes      default/app:1, default/app:2",
                "app:2           aaaaaaaaaaaa   5 MB   2 hours   yes      default/app:1, default/app:2",
                "old:<none>      aaaaaaaaaaaa   5 MB   2 hours   no",
                "<none>:<none>   000000000000   5 MB   2 hours   no",
            ]
        );
    }
}
