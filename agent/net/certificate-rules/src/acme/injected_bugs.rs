//! Known bugs that a test can switch on in its thread, to show that the simulation detects them.

use std::cell::Cell;

use crate::certificate::UnixSeconds;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum InjectedBug {
    BudgetsAreIgnored,
    RenewalsHaveNoReserve,
    DateIsIgnored,
    FailingHostBlocksRenewal,
    FailingHostIsRemovedAtOnce,
    RecordIsSavedAfterOrder,
    RestoreForgetsBudgets,
    RetryAfterIsIgnored,
    RenewalInfoIsIgnored,
    FinalizedOrderIsDropped,
}

thread_local! {
    static ACTIVE_BUG: Cell<Option<InjectedBug>> = const { Cell::new(None) };
}

impl InjectedBug {
    pub fn is_active(self) -> bool {
        ACTIVE_BUG.get() == Some(self)
    }

    pub fn inject<T>(self, run: impl FnOnce() -> T) -> T {
        ACTIVE_BUG.set(Some(self));
        let result = run();
        ACTIVE_BUG.set(None);
        result
    }

    /// Changes the time at which a failing host is removed from its certificate.
    pub fn distort_host_removal(time: UnixSeconds) -> UnixSeconds {
        match ACTIVE_BUG.get() {
            Some(Self::FailingHostBlocksRenewal) => UnixSeconds::MAX,
            Some(Self::FailingHostIsRemovedAtOnce) => 0,
            _ => time,
        }
    }
}
