//! The operations of `kube-config upgrade` on the card that this machine runs from.

use std::fs::{self, File};
use std::io::Read;
use std::path::{Path, PathBuf};

use boot_slots::{BootState, Slot};
use update_bundle::{BundleManifest, TrustedKeys};

use crate::annotations::BootStatus;
use crate::card::{CardError, MountedCard, card_io_error, require_boot_state};
use crate::host::{self, CardDevice, WritableCard};
use crate::install::{self, RunningSystem, UpgradeError};
use crate::releases::{AvailableUpdate, ReleaseCatalog};
use crate::source;

/// The directory of the public keys that verify update bundles.
pub const UPDATE_KEYS_DIRECTORY: &str = "/etc/bramble/update-keys";

/// Which update to install, and which updates the node accepts.
#[derive(Clone, Debug)]
pub struct UpdateOptions {
    /// The bundle: a file, or an http(s) address. `{board}` in it stands for this node's board.
    pub location: String,
    /// The directory of the public keys that verify the bundle.
    pub keys_directory: PathBuf,
    /// Accept an update that is older than the running system.
    pub allow_older: bool,
}

/// The card that this machine runs from.
#[derive(Clone, Debug)]
pub struct NodeCard {
    running_slot: Slot,
    device: CardDevice,
}

impl NodeCard {
    /// Finds the card.
    ///
    /// # Errors
    /// If this machine does not run from a Bramble card.
    pub fn find() -> Result<Self, CardError> {
        let running_slot = host::running_slot()?;
        let device = host::find_card_device(Path::new("/sys"), running_slot)?;
        Ok(Self { running_slot, device })
    }

    #[must_use]
    pub fn running_slot(&self) -> Slot {
        self.running_slot
    }

    /// # Errors
    /// If os-release cannot be read, or has no version.
    pub fn read_running_version(&self) -> Result<String, CardError> {
        Ok(host::running_system(self.running_slot, false)?.version)
    }

    /// Reads the boot state. This needs neither the lock, which an update holds for minutes, nor a writable
    /// boot partition.
    ///
    /// # Errors
    /// If the card cannot be read, or its boot state is lost.
    pub fn read_boot_state(&self) -> Result<BootState, CardError> {
        let disk = &self.device.disk;
        let state = File::open(disk).and_then(|disk| boot_slots::card::read_boot_state(&disk));
        require_boot_state(
            state.map_err(card_io_error(format!("read the boot state of {}", disk.display())))?,
        )
    }

    /// Makes the running system the one to keep. Returns false if it already is.
    ///
    /// # Errors
    /// If the card cannot be read or written.
    pub fn commit_running_slot(&self) -> Result<bool, UpgradeError> {
        self.with_writable_card(|card| install::commit_running_slot(card, self.running_slot))
    }

    /// Selects the other system for the next boot, and returns its slot.
    ///
    /// # Errors
    /// If the other slot has no complete system, or the card cannot be written.
    pub fn select_other_slot(&self) -> Result<Slot, UpgradeError> {
        self.with_writable_card(|card| install::select_other_slot(card, self.running_slot))
    }

    /// Writes an update to the slot that is not running, and selects it for the next boot. `progress` is
    /// called with the number of written bytes and of all bytes.
    ///
    /// # Errors
    /// If the update is not for this node, or cannot be read or written. The running system stays selected.
    pub async fn install_update(
        &self,
        update: &UpdateOptions,
        mut progress: impl FnMut(u64, u64) + Send + 'static,
    ) -> Result<BundleManifest, UpgradeError> {
        let (bundle, keys, system) = self.open_update(update).await?;
        let card = self.clone();
        // Writing and verifying an update takes minutes, and must not delay the agent.
        sys::run_at_low_priority("update", move || {
            card.with_writable_card(|card| {
                install::install_bundle(bundle, &keys, &system, card, &mut progress)
            })
        })
        .await
        .map_err(UpgradeError::InstallationThread)?
    }

    /// Reads only the manifest of an update.
    ///
    /// # Errors
    /// If this node would not accept the update.
    pub async fn read_manifest(&self, update: &UpdateOptions) -> Result<BundleManifest, UpgradeError> {
        let (bundle, keys, system) = self.open_update(update).await?;
        tokio::task::spawn_blocking(move || install::read_manifest(bundle, &keys, &system)).await?
    }

    /// Returns the newest release for this card in the update index at `index`, or `None` if the running
    /// system is up to date.
    ///
    /// # Errors
    /// If the index or the start of a bundle cannot be read, or no newer bundle has a trusted signature.
    pub async fn find_update(
        &self,
        index: &str,
        keys_directory: &Path,
    ) -> Result<Option<AvailableUpdate>, UpgradeError> {
        let (slot, keys_directory) = (self.running_slot, keys_directory.to_owned());
        let system = sys::run_blocking(move || host::running_system(slot, false)).await?;
        let keys = sys::run_blocking(move || TrustedKeys::load_directory(&keys_directory)).await?;
        let catalog = ReleaseCatalog::load(index).await?;
        Ok(catalog.find_update(&system.board, &system.version, &keys).await?)
    }

    async fn open_update(
        &self,
        update: &UpdateOptions,
    ) -> Result<(Box<dyn Read + Send>, TrustedKeys, RunningSystem), UpgradeError> {
        let system = host::running_system(self.running_slot, update.allow_older)?;
        let keys = TrustedKeys::load_directory(&update.keys_directory)?;
        let bundle =
            source::open_bundle(&source::location_for_board(&update.location, &system.board)).await?;
        Ok((bundle, keys, system))
    }

    fn with_writable_card<T>(
        &self,
        operation: impl FnOnce(&mut MountedCard) -> Result<T, UpgradeError>,
    ) -> Result<T, UpgradeError> {
        let mut writable_card = WritableCard::new(&self.device)?;
        let result = operation(&mut writable_card.card);
        writable_card.close();
        result
    }
}

/// Whether this machine runs from a Bramble card. Only a card has a second slot for an update.
#[must_use]
pub fn runs_from_card() -> bool {
    host::running_slot().is_ok()
}

/// Returns the running slot and the boot state of the card.
///
/// # Errors
/// If this machine does not run from a Bramble card, or the card cannot be read.
pub fn read_boot_status() -> Result<BootStatus, CardError> {
    const BOOT_ID_FILE: &str = "/proc/sys/kernel/random/boot_id";
    let card = NodeCard::find()?;
    let state = card.read_boot_state()?;
    let boot_id = fs::read_to_string(BOOT_ID_FILE).map_err(card_io_error(format!("read {BOOT_ID_FILE}")))?;
    Ok(BootStatus { boot_id: boot_id.trim().to_owned(), running_slot: card.running_slot, state })
}

/// Waits while the running system is on trial after an upgrade. Returns at once on machines that do not use
/// card images.
pub async fn wait_until_trial_ends() {
    const CHECK_INTERVAL: std::time::Duration = std::time::Duration::from_secs(5);
    while sys::run_blocking(read_boot_status)
        .await
        .is_ok_and(|status| status.state.good != status.running_slot)
    {
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
}
