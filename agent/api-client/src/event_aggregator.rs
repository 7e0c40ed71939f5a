//! Decides which events are written, and when: a repeated event increases the count of the first one, and a
//! rate limit applies to each object.

use std::collections::HashMap;
use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Event, ObjectReference};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, Time};
use tokio::time::Instant;

use crate::ApiEvent;

/// Maximum number of events whose repetitions are counted. If there are more, the event whose last repetition
/// is the oldest is forgotten.
const MAX_REMEMBERED_EVENTS: usize = 512;
/// Repetitions within this time after a write are written together. A waiting claim, for example, repeats its
/// event whenever a volume changes. The interval doubles with each write, up to the maximum.
const MIN_REPEAT_INTERVAL: Duration = Duration::from_secs(10);
const MAX_REPEAT_INTERVAL: Duration = Duration::from_secs(60);
/// An object can have this many different events at once, and one more after each refill interval.
const EVENT_BURST_PER_OBJECT: f64 = 25.0;
const EVENT_REFILL_INTERVAL: Duration = Duration::from_secs(60);
const MAX_REMEMBERED_OBJECTS: usize = 1024;

/// A write that is due.
#[derive(Debug)]
pub(crate) enum EventWrite {
    Create(Event),
    /// Writes `count` and `lastTimestamp` of an event that exists.
    UpdateCount(Event),
}

/// The latest events and how often each has happened.
#[derive(Default)]
pub(crate) struct EventAggregator {
    series: Vec<EventSeries>,
    rate_limiter: EventRateLimiter,
}

impl EventAggregator {
    /// Counts an event that happened at `time`. Ignores it if its object has too many events.
    pub(crate) fn add(&mut self, event: ApiEvent, time: Timestamp, now: Instant) {
        if let Some(series) = self.series.iter_mut().find(|series| series.is_repeated_by(&event)) {
            series.count = series.count.saturating_add(1);
            series.last_time = time;
            series.has_unwritten_count = true;
            return;
        }
        if !self.rate_limiter.take_token(&event.involved_object, now) {
            return;
        }
        if self.series.len() >= MAX_REMEMBERED_EVENTS {
            let oldest = self.series.iter().enumerate().min_by_key(|(_, series)| series.last_time);
            if let Some((index, _)) = oldest {
                self.series.swap_remove(index);
            }
        }
        self.series.push(EventSeries::new(event, time, now));
    }

    /// Returns when the next write is due. `None` if everything is written.
    pub(crate) fn next_write_at(&self) -> Option<Instant> {
        let unwritten = self.series.iter().filter(|series| series.has_unwritten_count);
        unwritten.map(|series| series.next_write_at).min()
    }

    pub(crate) fn take_due_write(&mut self, now: Instant) -> Option<EventWrite> {
        let is_due = |series: &&mut EventSeries| series.has_unwritten_count && series.next_write_at <= now;
        let series = self.series.iter_mut().find(is_due)?;
        let event = series.to_event();
        let write =
            if series.is_created { EventWrite::UpdateCount(event) } else { EventWrite::Create(event) };
        series.is_created = true;
        series.has_unwritten_count = false;
        series.next_write_at = now + series.repeat_interval;
        series.repeat_interval = (series.repeat_interval * 2).min(MAX_REPEAT_INTERVAL);
        Some(write)
    }

    /// Forgets an event that could not be created.
    pub(crate) fn forget(&mut self, name: &str) {
        self.series.retain(|series| series.name != name);
    }

    /// Restarts the count of an event at one, in a new API object, because the old object has expired.
    pub(crate) fn restart(&mut self, name: &str, now: Instant) {
        if let Some(series) = self.series.iter_mut().find(|series| series.name == name) {
            *series = EventSeries::new(series.event.clone(), series.last_time, now);
        }
    }
}

/// Returns the API object of an event that has happened once, at `time`.
pub(crate) fn single_event(event: ApiEvent, time: Timestamp) -> Event {
    EventSeries::new(event, time, Instant::now()).to_event()
}

/// An event with its repetitions, which are one object in the API.
struct EventSeries {
    event: ApiEvent,
    /// The name of the API object.
    name: String,
    count: i32,
    first_time: Timestamp,
    last_time: Timestamp,
    is_created: bool,
    has_unwritten_count: bool,
    next_write_at: Instant,
    /// The time between the next write and the one after it.
    repeat_interval: Duration,
}

impl EventSeries {
    fn new(event: ApiEvent, time: Timestamp, now: Instant) -> Self {
        let object = event.involved_object.name.as_deref().unwrap_or("unknown");
        Self {
            // The name ends with the time, so that a list sorted by name shows the events of an object in
            // chronological order.
            name: format!("{object}.{:x}", time.as_nanosecond()),
            event,
            count: 1,
            first_time: time,
            last_time: time,
            is_created: false,
            has_unwritten_count: true,
            next_write_at: now,
            repeat_interval: MIN_REPEAT_INTERVAL,
        }
    }

    /// Whether `event` equals the first event of this series. The object may have changed since then.
    fn is_repeated_by(&self, event: &ApiEvent) -> bool {
        let (object, other_object) = (&self.event.involved_object, &event.involved_object);
        self.event.message == event.message
            && self.event.reason == event.reason
            && self.event.source == event.source
            && (&object.uid, &object.field_path) == (&other_object.uid, &other_object.field_path)
            && (&object.namespace, &object.name) == (&other_object.namespace, &other_object.name)
    }

    fn to_event(&self) -> Event {
        let ApiEvent { source, involved_object, is_warning, reason, message, annotations } = &self.event;
        let namespace = involved_object.namespace.clone().unwrap_or_else(|| "default".to_owned());
        Event {
            metadata: ObjectMeta {
                name: Some(self.name.clone()),
                namespace: Some(namespace),
                annotations: (!annotations.is_empty()).then(|| annotations.clone()),
                ..ObjectMeta::default()
            },
            involved_object: (**involved_object).clone(),
            type_: Some(if *is_warning { "Warning" } else { "Normal" }.to_owned()),
            reason: Some(reason.to_string()),
            message: Some(message.clone()),
            count: Some(self.count),
            first_timestamp: Some(Time(self.first_time)),
            last_timestamp: Some(Time(self.last_time)),
            reporting_component: source.component.clone(),
            reporting_instance: Some(source.host.clone().unwrap_or_default()),
            source: Some(source.clone()),
            ..Event::default()
        }
    }
}

/// Kind, namespace and name of an object.
type ObjectKey = (Option<String>, Option<String>, Option<String>);

/// A token bucket for each object with events.
#[derive(Default)]
struct EventRateLimiter {
    /// The remaining tokens of each object, and when they were counted.
    buckets: HashMap<ObjectKey, (f64, Instant)>,
}

impl EventRateLimiter {
    /// Returns whether the object can have another event now.
    fn take_token(&mut self, object: &ObjectReference, now: Instant) -> bool {
        let key = (object.kind.clone(), object.namespace.clone(), object.name.clone());
        if self.buckets.len() >= MAX_REMEMBERED_OBJECTS && !self.buckets.contains_key(&key) {
            self.buckets.clear();
        }
        let (tokens, counted_at) = self.buckets.entry(key).or_insert((EVENT_BURST_PER_OBJECT, now));
        let new_tokens = now.duration_since(*counted_at).as_secs_f64() / EVENT_REFILL_INTERVAL.as_secs_f64();
        (*tokens, *counted_at) = ((*tokens + new_tokens).min(EVENT_BURST_PER_OBJECT), now);
        let has_token = *tokens >= 1.0;
        if has_token {
            *tokens -= 1.0;
        }
        has_token
    }
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::core::v1::Pod;

    use super::*;

    const START: Timestamp = Timestamp::UNIX_EPOCH;

    fn pod_event(pod: &str, message: &str) -> ApiEvent {
        let metadata = ObjectMeta { name: Some(pod.to_owned()), ..ObjectMeta::default() };
        ApiEvent::normal("c", &Pod { metadata, ..Pod::default() }, "Waiting", message.to_owned())
    }

    /// Returns `None` for an event that is created, and the count for one that is updated.
    fn due_writes(aggregator: &mut EventAggregator, now: Instant) -> Vec<Option<i32>> {
        let writes = std::iter::from_fn(|| aggregator.take_due_write(now));
        let count = |write| match write {
            EventWrite::Create(_) => None,
            EventWrite::UpdateCount(event) => event.count,
        };
        writes.map(count).collect()
    }

    #[test]
    fn repeated_event_is_counted_and_written_after_interval() {
        let (mut aggregator, start) = (EventAggregator::default(), Instant::now());
        let after_seconds = |seconds| start + Duration::from_secs(seconds);
        let event = pod_event("p", "still");
        aggregator.add(event.clone(), START, start);
        assert_eq!(due_writes(&mut aggregator, start), [None]);
        assert_eq!(aggregator.next_write_at(), None);
        aggregator.add(event.clone(), START, after_seconds(1));
        assert_eq!(due_writes(&mut aggregator, after_seconds(1)), []);
        aggregator.add(event.clone(), START, after_seconds(2));
        assert_eq!(aggregator.next_write_at(), Some(after_seconds(10)));
        assert_eq!(due_writes(&mut aggregator, after_seconds(10)), [Some(3)]);
        aggregator.add(event, START, after_seconds(11));
        assert_eq!(aggregator.next_write_at(), Some(after_seconds(30)));
    }

    #[test]
    fn expired_event_is_counted_from_one_again() {
        let (mut aggregator, now) = (EventAggregator::default(), Instant::now());
        aggregator.add(pod_event("p", "still"), START, now);
        let Some(EventWrite::Create(first)) = aggregator.take_due_write(now) else { panic!("no write") };
        let later = START + Duration::from_secs(9);
        aggregator.add(pod_event("p", "still"), later, now);
        aggregator.restart(first.metadata.name.as_deref().unwrap(), now);
        let Some(EventWrite::Create(second)) = aggregator.take_due_write(now) else { panic!("no write") };
        assert_ne!(first.metadata.name, second.metadata.name);
        assert_eq!((second.count, second.first_timestamp), (Some(1), Some(Time(later))));
    }

    #[test]
    fn events_of_an_object_are_limited() {
        let (mut aggregator, start) = (EventAggregator::default(), Instant::now());
        let mut created_events = |pod: &str, now| {
            (0..30)
                .for_each(|number| aggregator.add(pod_event(pod, &format!("{now:?} {number}")), START, now));
            due_writes(&mut aggregator, now).len()
        };
        assert_eq!(created_events("p", start), 25);
        assert_eq!(created_events("q", start), 25);
        assert_eq!(created_events("p", start + 2 * EVENT_REFILL_INTERVAL), 2);
    }

    #[test]
    fn memory_is_bounded() {
        let (mut aggregator, now) = (EventAggregator::default(), Instant::now());
        for number in 0..2000 {
            let time = START + Duration::from_secs(number);
            aggregator.add(pod_event(&format!("p{number}"), "m"), time, now);
        }
        assert_eq!(aggregator.series.len(), MAX_REMEMBERED_EVENTS);
        assert!(aggregator.series.iter().all(|series| series.first_time.as_second() >= 1488));
        assert!(aggregator.rate_limiter.buckets.len() <= MAX_REMEMBERED_OBJECTS);
    }
}
