//! Lets other tasks run while a request processes many objects.

/// How many bytes of stored objects a task may process at once. The number of objects is no measure of the
/// work, because they can have up to a megabyte each.
pub(crate) const MAX_BYTES_WITHOUT_YIELD: usize = 128 << 10;

/// Counts the bytes that a task has processed since it last let other tasks run.
#[derive(Debug, Default)]
pub(crate) struct ProcessingBudget {
    used_bytes: usize,
}

impl ProcessingBudget {
    /// Called before an object of this size is processed. Lets other tasks run if the budget is used up.
    pub async fn consume(&mut self, bytes: usize) {
        if self.used_bytes >= MAX_BYTES_WITHOUT_YIELD {
            self.used_bytes = 0;
            tokio::task::yield_now().await;
        }
        self.used_bytes += bytes;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt;

    #[test]
    fn other_tasks_run_after_many_bytes() {
        let mut budget = ProcessingBudget::default();
        let large_object = MAX_BYTES_WITHOUT_YIELD;
        assert!((0..1000).all(|_| budget.consume(100).now_or_never().is_some()));
        assert!(budget.consume(large_object).now_or_never().is_some(), "the budget was not used up");
        assert!(budget.consume(1).now_or_never().is_none());
        assert!(budget.consume(1).now_or_never().is_some(), "a new budget");
    }
}
