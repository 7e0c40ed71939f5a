//! A work queue. Each key is queued at most once, is never processed twice at the same time, and waits longer
//! after each failure. The current time is passed as an argument; only the metrics read the clock.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap, HashSet, VecDeque},
    hash::Hash,
    sync::Arc,
    time::Duration,
};

use tokio::time::Instant;

use crate::framework::queue_metrics::WorkQueueMetrics;

const INITIAL_RETRY_BACKOFF: Duration = Duration::from_millis(25);
const MAX_RETRY_BACKOFF: Duration = Duration::from_secs(60);

/// A queue of keys without duplicates, with delays and backoff, similar to client-go's workqueue.
#[derive(Debug)]
pub(crate) struct WorkQueue<K> {
    /// Keys with the time at which they were queued.
    ready: VecDeque<(K, Instant)>,
    queued: HashSet<K>,
    processing: HashSet<K>,
    changed_while_processing: HashSet<K>,
    delayed: BTreeSet<(Instant, K)>,
    due_times: BTreeMap<K, Instant>,
    failure_counts: HashMap<K, u32>,
    metrics: Arc<WorkQueueMetrics>,
    /// Returns the name under which a key appears in the metrics.
    queue_name: fn(&K) -> &'static str,
}

impl<K: Clone + Eq + Hash + Ord> WorkQueue<K> {
    pub(crate) fn new(metrics: Arc<WorkQueueMetrics>, queue_name: fn(&K) -> &'static str) -> Self {
        Self {
            ready: VecDeque::new(),
            queued: HashSet::new(),
            processing: HashSet::new(),
            changed_while_processing: HashSet::new(),
            delayed: BTreeSet::new(),
            due_times: BTreeMap::new(),
            failure_counts: HashMap::new(),
            metrics,
            queue_name,
        }
    }

    /// Queues a key because something changed. A key that has failed keeps its backoff.
    pub(crate) fn add(&mut self, key: K) {
        if self.processing.contains(&key) {
            self.changed_while_processing.insert(key);
        } else if !self.failure_counts.contains_key(&key) || !self.due_times.contains_key(&key) {
            self.push_unless_queued(key);
        }
    }

    /// Queues a key because its specification changed. Resets the backoff of the key, because the next
    /// attempt may succeed.
    pub(crate) fn add_without_backoff(&mut self, key: K) {
        if self.failure_counts.remove(&key).is_some() {
            self.cancel_timer(&key);
        }
        self.add(key);
    }

    /// Queues a key because its object was deleted. The timer of a Job can be weeks ahead, so the deleted Jobs of a
    /// CronJob would fill the memory with timers.
    pub(crate) fn add_after_deletion(&mut self, key: K) {
        self.cancel_timer(&key);
        self.add_without_backoff(key);
    }

    /// Queues a key at `due_time` or earlier.
    pub(crate) fn add_at(&mut self, key: K, due_time: Instant) {
        match self.due_times.get(&key) {
            Some(old_due_time) if *old_due_time <= due_time => return,
            Some(old_due_time) => {
                self.delayed.remove(&(*old_due_time, key.clone()));
            }
            None => {}
        }
        self.due_times.insert(key.clone(), due_time);
        self.delayed.insert((due_time, key));
    }

    /// Returns when the next delayed key is due.
    pub(crate) fn next_due(&self) -> Option<Instant> {
        self.delayed.first().map(|(time, _)| *time)
    }

    /// Queues all delayed keys that are due.
    pub(crate) fn queue_due_keys(&mut self, now: Instant) {
        while let Some((due_time, key)) = self.delayed.first().cloned() {
            if due_time > now {
                break;
            }
            self.delayed.remove(&(due_time, key.clone()));
            self.due_times.remove(&key);
            if self.processing.contains(&key) {
                self.changed_while_processing.insert(key);
            } else {
                self.push_unless_queued(key);
            }
        }
    }

    /// Returns the next key to process.
    pub(crate) fn pop(&mut self) -> Option<K> {
        let (key, queued_at) = self.ready.pop_front()?;
        self.metrics.record_pop((self.queue_name)(&key), queued_at.elapsed());
        self.queued.remove(&key);
        self.processing.insert(key.clone());
        Some(key)
    }

    /// Ends the processing of a key after a success.
    pub(crate) fn done(&mut self, key: &K) {
        self.processing.remove(key);
        self.failure_counts.remove(key);
        if self.changed_while_processing.remove(key) {
            self.push_unless_queued(key.clone());
        }
    }

    /// Ends the processing of a key after a failure. The key is queued again after its backoff, but not
    /// before `min_wait` has passed.
    pub(crate) fn retry_with_backoff(&mut self, key: &K, now: Instant, min_wait: Duration) {
        self.processing.remove(key);
        self.changed_while_processing.remove(key);
        self.metrics.record_retry((self.queue_name)(key));
        let failures = self.failure_counts.entry(key.clone()).or_insert(0);
        let backoff = sys::doubled_delay(INITIAL_RETRY_BACKOFF, *failures, MAX_RETRY_BACKOFF).max(min_wait);
        *failures += 1;
        self.cancel_timer(key);
        self.add_at(key.clone(), now + backoff);
    }

    fn cancel_timer(&mut self, key: &K) {
        if let Some(due_time) = self.due_times.remove(key) {
            self.delayed.remove(&(due_time, key.clone()));
        }
    }

    fn push_unless_queued(&mut self, key: K) {
        if self.queued.insert(key.clone()) {
            self.metrics.record_add((self.queue_name)(&key));
            self.ready.push_back((key, Instant::now()));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn new_queue() -> WorkQueue<&'static str> {
        WorkQueue::new(Arc::default(), |key| key)
    }

    #[tokio::test(start_paused = true)]
    async fn metrics_show_each_queue_and_are_documented() {
        let mut queue = new_queue();
        for key in ["a", "a", "b"] {
            queue.add(key);
        }
        tokio::time::advance(Duration::from_secs(2)).await;
        assert_eq!(queue.pop(), Some("a"));
        queue.retry_with_backoff(&"a", Instant::now(), Duration::ZERO);
        let mut text = prometheus_text::MetricsText::default();
        queue.metrics.append_to(&mut text);
        let text = text.into_string();
        for line in [
            r#"workqueue_adds_total{name="a"} 1"#,
            r#"workqueue_depth{name="a"} 0"#,
            r#"workqueue_depth{name="b"} 1"#,
            r#"workqueue_retries_total{name="a"} 1"#,
            r#"workqueue_queue_duration_seconds_sum{name="a"} 2"#,
        ] {
            assert!(text.lines().any(|sample| sample == line), "{line} is not in\n{text}");
        }
        compatibility::metrics_docs::assert_documented("Controllers", &text);
    }

    #[test]
    fn key_is_queued_once_and_not_processed_concurrently() {
        let mut queue = new_queue();
        queue.add("a");
        queue.add("a");
        assert_eq!(queue.pop(), Some("a"));
        assert_eq!(queue.pop(), None);
        queue.add("a");
        assert_eq!(queue.pop(), None, "still being worked on");
        queue.done(&"a");
        assert_eq!(queue.pop(), Some("a"), "changed meanwhile");
        queue.done(&"a");
        assert_eq!(queue.pop(), None);
    }

    #[test]
    fn backoff_grows_with_each_failure_and_success_resets_it() {
        let mut queue = new_queue();
        let mut now = Instant::now();
        let mut waits = Vec::new();
        queue.add("a");
        for _ in 0..14 {
            assert_eq!(queue.pop(), Some("a"));
            queue.retry_with_backoff(&"a", now, Duration::ZERO);
            queue.add("a");
            assert_eq!(queue.pop(), None, "a change does not shorten the backoff");
            let due_time = queue.next_due().unwrap();
            waits.push(due_time - now);
            now = due_time;
            queue.queue_due_keys(now);
        }
        assert!(waits.windows(2).all(|w| w[0] < w[1] || w[1] == MAX_RETRY_BACKOFF));
        assert_eq!(waits.last(), Some(&MAX_RETRY_BACKOFF));
        queue.add_without_backoff("a");
        assert_eq!(queue.pop(), Some("a"), "a changed specification resets the backoff");
        queue.done(&"a");
        queue.add("a");
        queue.pop();
        queue.retry_with_backoff(&"a", now, Duration::ZERO);
        assert_eq!(queue.next_due(), Some(now + INITIAL_RETRY_BACKOFF));
    }

    #[test]
    fn earliest_requested_time_wins() {
        let mut queue = new_queue();
        let now = Instant::now();
        queue.add_at("a", now + Duration::from_secs(5));
        queue.add_at("a", now + Duration::from_secs(1));
        queue.add_at("a", now + Duration::from_secs(9));
        assert_eq!(queue.next_due(), Some(now + Duration::from_secs(1)));
        queue.queue_due_keys(now + Duration::from_secs(1));
        assert_eq!(queue.pop(), Some("a"));
        assert_eq!(queue.next_due(), None);
    }
}
