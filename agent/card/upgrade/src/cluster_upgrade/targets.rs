//! Selects the bundle for each node of a cluster, before the first node is changed.

use std::collections::BTreeMap;

use agent_socket::ProgressReporter;
use k8s_openapi::api::core::v1::Node;
use kube_core::ResourceExt;
use update_bundle::{BundleManifest, ReleaseNotice, SystemVersion, TrustedKeys};

use crate::releases::{ReleaseCatalog, ReleaseLookupError, fetch_head};
use crate::source::{is_web_address, location_for_board};

/// Where the bundles for a cluster come from.
#[derive(Clone, Debug)]
pub enum ClusterUpdateSource {
    /// A file or an http(s) address, in which `{board}` stands for the board of each node.
    Bundle {
        location: String,
        /// The [`bundle_id`] of the local node's bundle, which identifies the upgrade on all boards.
        id: String,
    },
    /// The file or address of an update index. Each node gets the newest release for its board.
    Index(String),
}

/// Why no bundle was selected for a node.
#[derive(Debug, thiserror::Error)]
pub enum BundleSelectionError {
    #[error(transparent)]
    Lookup(#[from] ReleaseLookupError),
    #[error(
        "{} is for {bundle_board}, but {node} has the board {board}; copy the bundle of each board to \
         this node, and write {{board}} in place of the board's name",
        url_credentials::hide_credentials(location)
    )]
    WrongBoard { node: String, board: String, location: String, bundle_board: String },
    #[error(
        "{} is older than {version}, which {node} runs; --allow-older installs it all the same",
        url_credentials::hide_credentials(location)
    )]
    OlderVersion { node: String, version: String, location: String },
}

/// What the upgrade of a cluster does with one node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum NodeTarget {
    Install {
        /// A file of the local node, or an http(s) address.
        location: String,
        bundle_id: String,
        /// Only a release from an index has notices, because the owner has not chosen it.
        notices: Vec<ReleaseNotice>,
    },
    /// The index has no newer release for the node.
    UpToDate,
    /// The node does not report the system of a Bramble card, so its board is not known.
    NoCard,
}

/// Identifies a bundle by its version and the checksum of its root file system.
#[must_use]
pub fn bundle_id(update: &BundleManifest) -> String {
    let checksum = update.root_file().map_or("", |file| &file.sha256[..12]);
    format!("{}-{checksum}", update.version)
}

/// Returns the version in a [`bundle_id`], or in the ID of an attempt to install that bundle.
pub(crate) fn version_in_id(id: &str) -> &str {
    id.rsplit_once('-').map_or(id, |(version, _)| version)
}

/// Returns the version of a node's card, or `None` if the node has no card.
#[must_use]
pub fn card_version(node: &Node) -> Option<&str> {
    ReportedSystem::of_node(node).map(|system| system.version)
}

/// The system that a node's card runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct ReportedSystem<'a> {
    version: &'a str,
    board: &'a str,
}

impl<'a> ReportedSystem<'a> {
    /// Parses `osImage`. Cards of all versions report `Bramble VERSION (BOARD)`, their `PRETTY_NAME`.
    fn of_node(node: &'a Node) -> Option<Self> {
        let os_image = &node.status.as_ref()?.node_info.as_ref()?.os_image;
        let (version, board) = os_image.strip_prefix("Bramble ")?.strip_suffix(')')?.split_once(" (")?;
        // The board's name becomes part of a path, so a node must not be able to select another directory with it.
        let is_name = |text: &str| text.bytes().all(|byte| byte.is_ascii_graphic() && byte != b'/');
        (is_name(version) && is_name(board) && !board.starts_with('.')).then_some(Self { version, board })
    }
}

/// Returns the target of each node by its name.
pub(crate) async fn select_targets(
    nodes: &[Node],
    source: &ClusterUpdateSource,
    keys: &TrustedKeys,
    allow_older: bool,
    progress: &ProgressReporter,
) -> Result<BTreeMap<String, NodeTarget>, BundleSelectionError> {
    let (location, id) = match source {
        ClusterUpdateSource::Index(location) => {
            return select_from_index(nodes, location, keys, progress).await;
        }
        ClusterUpdateSource::Bundle { location, id } => (location, id),
    };
    let mut targets = BTreeMap::new();
    for node in nodes {
        let name = node.name_any();
        let target = if is_web_address(location) {
            // The node replaces `{board}` and checks the bundle, or reports that it has no card.
            NodeTarget::Install { location: location.clone(), bundle_id: id.clone(), notices: Vec::new() }
        } else if let Some(system) = ReportedSystem::of_node(node) {
            let location = location_for_board(location, system.board);
            validate_local_bundle(&location, &name, system, keys, allow_older).await?;
            NodeTarget::Install { location, bundle_id: id.clone(), notices: Vec::new() }
        } else {
            NodeTarget::NoCard
        };
        targets.insert(name, target);
    }
    Ok(targets)
}

/// Checks that a file is a signed bundle that the node accepts. No other file may be served.
async fn validate_local_bundle(
    location: &str,
    node: &str,
    system: ReportedSystem<'_>,
    keys: &TrustedKeys,
    allow_older: bool,
) -> Result<(), BundleSelectionError> {
    let (manifest, _) = fetch_head(location, keys).await?;
    let (node, location) = (node.to_owned(), location.to_owned());
    if manifest.board != system.board {
        let board = system.board.to_owned();
        return Err(BundleSelectionError::WrongBoard { node, board, location, bundle_board: manifest.board });
    }
    if !allow_older
        && SystemVersion::parse(&manifest.version).is_older_than(&SystemVersion::parse(system.version))
    {
        return Err(BundleSelectionError::OlderVersion {
            node,
            version: system.version.to_owned(),
            location,
        });
    }
    Ok(())
}

async fn select_from_index(
    nodes: &[Node],
    index_location: &str,
    keys: &TrustedKeys,
    progress: &ProgressReporter,
) -> Result<BTreeMap<String, NodeTarget>, BundleSelectionError> {
    let catalog = ReleaseCatalog::load(index_location).await?;
    let mut targets = BTreeMap::new();
    let mut names_by_system = BTreeMap::<_, Vec<String>>::new();
    for node in nodes {
        if let Some(system) = ReportedSystem::of_node(node) {
            names_by_system.entry(system).or_default().push(node.name_any());
        } else {
            targets.insert(node.name_any(), NodeTarget::NoCard);
        }
    }
    for (ReportedSystem { version, board }, names) in names_by_system {
        let subject = format!("{} ({board})", names.join(", "));
        let target = if let Some(update) = catalog.find_update(board, version, keys).await? {
            progress.report(format!("{subject}: from {version} to {}", update.manifest.version));
            update.describe_skipped_version().into_iter().for_each(|line| progress.report(line));
            NodeTarget::Install {
                bundle_id: bundle_id(&update.manifest),
                location: update.location,
                notices: update.notices,
            }
        } else {
            progress.report(format!("{subject}: {version} is up to date"));
            NodeTarget::UpToDate
        };
        targets.extend(names.into_iter().map(|name| (name, target.clone())));
    }
    Ok(targets)
}
