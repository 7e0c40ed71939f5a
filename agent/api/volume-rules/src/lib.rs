//! Every decision about the data of local volumes, without I/O. The leader, the nodes and `kube-config volume` call it.
//!
//! Each directory and each copy has a [`DataHistory`], which tells which data continues which. A node changes its data
//! only through a [`VolumeKeeper`]. The leader takes the volumes of an application through a [`VolumeTransfer`], whose
//! state is an annotation of their PersistentVolumes. Each step can be repeated after a power cut.
//!
//! The module `simulation` runs this code with random faults.

mod deleted;
mod history;
#[cfg(test)]
mod injected_bugs;
mod keeper;
mod leader;
mod new_volumes;
mod recovery;
mod recovery_steps;
mod related_claims;
mod settings;
#[cfg(test)]
mod simulation;
mod stored;
mod transfer;
mod volume;

pub use deleted::{DeletedVolumeSpec, DeletionDetails, RETENTION_TICK, Retention};
pub use history::DataHistory;
pub use keeper::{DirectoryRecord, SnapshotCounter, VolumeKeeper, VolumeRefusal, VolumeStorage};
pub use leader::{LeaderAction, StepRequest, TransferCluster, VolumeChange, continue_transfer};
pub use new_volumes::{RecordsStart, VolumePriorUse, has_started_container};
pub use recovery::{AutomaticRecovery, DueVolume, RecoveryError, VolumeSurvey, new_recovery, new_undeletion};
pub use recovery_steps::{CopyState, MAX_NAMED_CLAIMS, StrandedClaim, plan_recovery};
pub use related_claims::add_related_claims;
pub use resources::rules::storage::{EPOCH_ANNOTATION, PROVISIONED_BY_ANNOTATION};
pub use settings::{
    CLASS_PARAMETERS, COPY_INTERVAL_ANNOTATION, COPY_NODE_ANNOTATION, DEFAULT_COPY_INTERVAL_ANNOTATION,
    ENFORCE_SIZE_ANNOTATION, KEEP_DELETED_ANNOTATION, RECOVER_AFTER_ANNOTATION, VolumeSettings,
    VolumeSettingsError, choose_copy_node, has_opted_out, is_ephemeral_claim, list_setting_annotations,
};
pub use stored::{
    CONFIRMATION_RECORD_INTERVAL, DataDetails, DataOrigin, NodeData, REPLACED_EPOCH_PREFIX, StoredVolume,
    StoredVolumeKind, find_newest_copy,
};
pub use transfer::{
    StepReport, TransferKind, TransferProgress, TransferStep, TransferredVolume, VolumePlacement,
    VolumeTransfer,
};
pub use volume::{
    BACKUP_ANNOTATION, BACKUP_TIME_ANNOTATION, CLAIM_DELETED_REASON, HOSTNAME_LABEL,
    INITIAL_REVISION_ANNOTATION, LocalVolume, MAX_BACKUP_AGE, TRANSFER_ANNOTATION, initial_revision,
    is_reclaimed, read_backup_time,
};
