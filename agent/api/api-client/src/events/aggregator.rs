//! Decides which events are written, and when, like client-go's `EventCorrelator`: a repeated event increases the
//! count of the first one, events that differ only in their messages are combined, and a rate limit applies to all
//! writes about an object.

use std::time::Duration;

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::Event;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, Time};
use sys::Backoff;
use tokio::time::Instant;

use crate::ApiEvent;
use crate::events::rate_limiter::{EventRateLimiter, REFILL_INTERVAL, SpamKey};

/// Maximum number of events whose repetitions are counted. If there are more, the event whose last repetition
/// is the oldest is forgotten.
const MAX_REMEMBERED_EVENTS: usize = 512;
/// Repetitions within this time after a write are written together. A waiting claim, for example, repeats its
/// event whenever a volume changes. The interval doubles with each write, up to the maximum.
const MIN_REPEAT_INTERVAL: Duration = Duration::from_secs(10);
const MAX_REPEAT_INTERVAL: Duration = REFILL_INTERVAL;
/// An object can have this many events with one reason and different messages. Further ones are combined. The
/// message of `FailedCreate`, for example, contains a new pod name each time.
const MAX_SIMILAR_EVENTS: usize = 9;
/// Events are not similar if the last one was longer ago.
const SIMILARITY_WINDOW: SignedDuration = SignedDuration::from_mins(10);
const COMBINED_MESSAGE_PREFIX: &str = "(combined from similar events): ";

/// A write that is due.
#[derive(Debug)]
pub(crate) enum EventWrite {
    Create(Event),
    /// Writes `count`, `lastTimestamp` and `message` of an event that exists.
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
        let key = SpamKey::of(&event);
        if let Some(series) = self.series.iter_mut().find(|series| series.is_repeated_by(&key, &event)) {
            return series.count_repetition(time);
        }
        let mut similar_events = 0;
        for series in self.series.iter_mut().filter(|series| series.is_similar_to(&key, &event, time)) {
            if series.is_combined {
                series.event = event;
                return series.count_repetition(time);
            }
            similar_events += 1;
        }
        if !self.rate_limiter.allows_new_event(&key, now) {
            return;
        }
        self.rate_limiter.take_token(&key, now);
        if self.series.len() >= MAX_REMEMBERED_EVENTS {
            let oldest = self.series.iter().enumerate().min_by_key(|(_, series)| series.last_time);
            if let Some((index, _)) = oldest {
                self.series.swap_remove(index);
            }
        }
        let is_combined = similar_events >= MAX_SIMILAR_EVENTS;
        self.series.push(EventSeries { is_combined, ..EventSeries::new(event, time, now) });
    }

    /// Returns when the next write is due. `None` if everything is written.
    pub(crate) fn next_write_at(&self) -> Option<Instant> {
        self.series.iter().filter_map(|series| series.write_due_at(&self.rate_limiter)).min()
    }

    pub(crate) fn take_due_write(&mut self, now: Instant) -> Option<EventWrite> {
        // The series that has waited longest is first, so that the events of an object share its tokens.
        let series = self
            .series
            .iter_mut()
            .filter(|series| series.write_due_at(&self.rate_limiter).is_some_and(|due_at| due_at <= now))
            .min_by_key(|series| series.next_write_at)?;
        if series.is_created {
            self.rate_limiter.take_token(&series.key, now);
        }
        let event = series.to_event();
        let write =
            if series.is_created { EventWrite::UpdateCount(event) } else { EventWrite::Create(event) };
        series.is_created = true;
        series.has_unwritten_count = false;
        series.next_write_at = now + series.repeat_interval.next_delay();
        Some(write)
    }

    /// Forgets an event that could not be created.
    pub(crate) fn forget(&mut self, name: &str) {
        self.series.retain(|series| series.name != name);
    }

    /// Restarts the count of an event at one, in a new API object, because the old object has expired.
    pub(crate) fn restart(&mut self, name: &str, now: Instant) {
        if let Some(series) = self.series.iter_mut().find(|series| series.name == name) {
            let restarted = EventSeries::new(series.event.clone(), series.last_time, now);
            *series = EventSeries { is_combined: series.is_combined, ..restarted };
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
    key: SpamKey,
    /// True if the series counts events with different messages. `event` is the latest of them.
    is_combined: bool,
    /// The name of the API object.
    name: String,
    count: i32,
    first_time: Timestamp,
    last_time: Timestamp,
    is_created: bool,
    has_unwritten_count: bool,
    next_write_at: Instant,
    /// The time between the next write and the one after it.
    repeat_interval: Backoff,
}

impl EventSeries {
    fn new(event: ApiEvent, time: Timestamp, now: Instant) -> Self {
        let object = event.involved_object.name.as_deref().unwrap_or("unknown");
        Self {
            // The name ends with the time, so that a list sorted by name shows the events of an object in
            // chronological order.
            name: format!("{object}.{:x}", time.as_nanosecond()),
            key: SpamKey::of(&event),
            event,
            is_combined: false,
            count: 1,
            first_time: time,
            last_time: time,
            is_created: false,
            has_unwritten_count: true,
            next_write_at: now,
            repeat_interval: Backoff::new(MIN_REPEAT_INTERVAL, MAX_REPEAT_INTERVAL),
        }
    }

    /// Whether `event`, which has the key `key`, equals the event of this series. The object may have changed.
    fn is_repeated_by(&self, key: &SpamKey, event: &ApiEvent) -> bool {
        self.event.message == event.message
            && self.event.reason == event.reason
            && self.key == *key
            && self.event.involved_object.field_path == event.involved_object.field_path
    }

    /// Whether `event` differs at most in its message. Each container of a pod has its own events.
    fn is_similar_to(&self, key: &SpamKey, event: &ApiEvent, time: Timestamp) -> bool {
        self.event.reason == event.reason
            && self.key == *key
            && self.event.involved_object.field_path == event.involved_object.field_path
            && time.duration_since(self.last_time) < SIMILARITY_WINDOW
    }

    fn count_repetition(&mut self, time: Timestamp) {
        self.count = self.count.saturating_add(1);
        self.last_time = time;
        self.has_unwritten_count = true;
    }

    /// Returns `None` if everything is written. The first write has taken its token when the series began.
    fn write_due_at(&self, rate_limiter: &EventRateLimiter) -> Option<Instant> {
        self.has_unwritten_count.then(|| match self.is_created {
            true => rate_limiter.next_repetition_at(&self.key, self.next_write_at),
            false => self.next_write_at,
        })
    }

    fn to_event(&self) -> Event {
        let ApiEvent { source, involved_object, is_warning, reason, message, annotations } = &self.event;
        let namespace = involved_object.namespace.clone().unwrap_or_else(|| "default".to_owned());
        let prefix = if self.is_combined { COMBINED_MESSAGE_PREFIX } else { "" };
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
            message: Some(format!("{prefix}{message}")),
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

    /// Adds `event(n)` every `period` seconds for some hours. Returns the writes of each hour.
    fn writes_by_hour(
        aggregator: &mut EventAggregator,
        start: Instant,
        hours: u64,
        period: u64,
        event: impl Fn(u64) -> ApiEvent,
    ) -> Vec<Vec<EventWrite>> {
        let writes_of_hour = |hour: u64| {
            let mut writes = Vec::new();
            for second in (hour * 3600..(hour + 1) * 3600).step_by(5) {
                let elapsed = Duration::from_secs(second);
                if second % period == 0 {
                    aggregator.add(event(second / period), START + elapsed, start + elapsed);
                }
                writes.extend(std::iter::from_fn(|| aggregator.take_due_write(start + elapsed)));
            }
            writes
        };
        (0..hours).map(writes_of_hour).collect()
    }

    #[test]
    fn error_with_a_new_message_each_time_becomes_one_event() {
        for period in [5, 60, 1000] {
            let event = |number| pod_event("p", &format!("pods \"web-{number}\" is forbidden"));
            let hours = writes_by_hour(&mut EventAggregator::default(), Instant::now(), 4, period, event);
            let counts: Vec<usize> = hours.iter().map(Vec::len).collect();
            assert!(counts[0] <= 27 && counts[1..].iter().all(|count| *count <= 12), "{period}: {counts:?}");
            if period == 1000 {
                // Too rare to be combined: at most four events exist at a time.
                continue;
            }
            let writes: Vec<&EventWrite> = hours.iter().flatten().collect();
            assert_eq!(writes.iter().filter(|write| matches!(write, EventWrite::Create(_))).count(), 10);
            let Some(EventWrite::UpdateCount(last)) = writes.last() else { panic!("no update") };
            // The first nine events have their own objects, and the numbers begin at zero.
            let expected = format!(
                "(combined from similar events): pods \"web-{}\" is forbidden",
                last.count.unwrap() + 8
            );
            assert_eq!(last.message, Some(expected));
        }
    }

    #[test]
    fn repetitions_share_the_limit_and_do_not_hide_a_new_event() {
        let (mut aggregator, start) = (EventAggregator::default(), Instant::now());
        let event = |number| pod_event("p", &format!("error {}", number % 4));
        let hours = writes_by_hour(&mut aggregator, start, 2, 5, event);
        for number in 0..4 {
            let is_update = |write: &&EventWrite| matches!(write, EventWrite::UpdateCount(update) if update.message == Some(event(number).message));
            assert_eq!(hours[1].iter().filter(is_update).count(), 3);
        }
        let (elapsed, new_event) = (Duration::from_secs(7199), pod_event("p", "another error"));
        aggregator.add(new_event, START + elapsed, start + elapsed);
        assert_eq!(due_writes(&mut aggregator, start + elapsed), [None]);
    }

    #[test]
    fn events_of_an_object_are_limited() {
        let (mut aggregator, start) = (EventAggregator::default(), Instant::now());
        let mut created_events = |event: &ApiEvent, now| {
            for number in 0..30 {
                let reason = format!("{now:?} {number}").into();
                aggregator.add(ApiEvent { reason, ..event.clone() }, START, now);
            }
            due_writes(&mut aggregator, now).len()
        };
        let event = pod_event("p", "m");
        let mut of_recreated_pod = event.clone();
        of_recreated_pod.involved_object.uid = Some("new".to_owned());
        for event in
            [&event, &pod_event("q", "m"), &of_recreated_pod, &ApiEvent { is_warning: true, ..event.clone() }]
        {
            assert_eq!(created_events(event, start), 25);
        }
        assert_eq!(created_events(&event, start + 2 * REFILL_INTERVAL), 2);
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
    }
}
