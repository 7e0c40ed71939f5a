//! Known bugs that a test can switch on in its thread, to show that the simulation detects them.

use std::cell::Cell;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum InjectedBug {
    /// A volume that returns to a directory gets that directory's epoch, and a recovery prefers the highest epoch.
    UndoLowersEpoch,
    /// A node trusts the PersistentVolume of a restored backup.
    NoCheckAfterRestore,
    /// A card compares the revisions of two clusters.
    RevisionOfAnotherCluster,
    /// A copy is overwritten by data that does not continue it.
    CopyIsAlwaysReplaced,
    /// An automatic recovery does not ask whether the pods can run on the new node.
    RecoveryIgnoresPods,
    /// Each volume of an application moves alone.
    VolumesMoveAlone,
    /// A move continues although the new directory lacks damaged files.
    MoveIgnoresDamage,
    /// The deletion of a claim erases its directory at once.
    DeletionErasesDirectory,
    /// A deleted directory takes the place of the new claim's files.
    UndeletionOverwritesDirectory,
    /// A node erases deleted data for which the user has just asked.
    HoldIsIgnored,
    /// A full node deletes a default copy without asking whether the volume's node still has the data.
    CopyYieldsUnchecked,
    /// A recovery does not say that it continues with a copy.
    RecoveryHidesLoss,
}

thread_local! {
    static ACTIVE_BUG: Cell<Option<InjectedBug>> = const { Cell::new(None) };
}

impl InjectedBug {
    pub(crate) fn is_active(self) -> bool {
        ACTIVE_BUG.get() == Some(self)
    }

    pub(crate) fn inject<T>(self, run: impl FnOnce() -> T) -> T {
        ACTIVE_BUG.set(Some(self));
        let result = run();
        ACTIVE_BUG.set(None);
        result
    }
}
