//! Finds tasks that occupy a thread of the shared runtime for long. Other tasks have to wait for them, because there
//! are only two such threads.
//!
//! Each poll of a task enters the task's tracing span, so the time in a span shows which task it was. Tasks without
//! a span that run one after the other are measured together.

use std::cell::RefCell;
use std::fmt::{self, Debug, Write};
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::sync::Arc;
use std::time::Duration;

use nix::sys::resource::{UsageWho, getrusage};
use rustix::time::{ClockId, clock_gettime};
use tracing::field::{Field, Visit};
use tracing::span::{Attributes, Id};
use tracing_subscriber::filter::filter_fn;
use tracing_subscriber::layer::{Context, Layer};
use tracing_subscriber::registry::LookupSpan;

/// Used if `BRAMBLE_MAX_POLL_MS` is not a number.
const DEFAULT_LIMIT: Duration = Duration::from_millis(1);
const TASKS_WITHOUT_SPAN: &str = "tasks without a span";
/// Fields of spans that tell kinds of tasks apart. Others name single objects.
const KIND_FIELDS: [&str; 5] = ["future", "controller", "kind", "verb", "resource"];

/// What a thread did during a poll. This does not depend on other processes, because the time in which the thread
/// waited for a processor is not part of it.
#[derive(Clone, Copy, Debug, Default)]
struct PollTime {
    computing: Duration,
    /// How long the thread slept, for example until a file was on disk or another thread released a lock.
    blocked: Duration,
}

impl PollTime {
    fn exceeds(self, limit: PollTime) -> bool {
        self.computing > limit.computing || self.blocked > limit.blocked
    }

    fn add(&mut self, other: PollTime) {
        self.computing += other.computing;
        self.blocked += other.blocked;
    }

    fn without(self, part: PollTime) -> PollTime {
        PollTime {
            computing: self.computing.saturating_sub(part.computing),
            blocked: self.blocked.saturating_sub(part.blocked),
        }
    }
}

/// The clocks of the calling thread.
struct ThreadClocks {
    wall_time: Duration,
    cpu_time: Duration,
    /// How long the thread waited for a processor.
    run_queue_time: Duration,
    sleep_count: std::ffi::c_long,
}

impl ThreadClocks {
    fn read() -> Self {
        let read_clock = |id| clock_gettime(id).try_into().unwrap_or_default();
        Self {
            wall_time: read_clock(ClockId::Monotonic),
            cpu_time: read_clock(ClockId::ThreadCPUTime),
            run_queue_time: read_run_queue_time().unwrap_or_default(),
            sleep_count: getrusage(UsageWho::RUSAGE_THREAD)
                .map_or(0, |usage| usage.voluntary_context_switches()),
        }
    }

    /// What the thread did since these clocks were read.
    fn elapsed(&self) -> PollTime {
        let now = Self::read();
        let computing = now.cpu_time.saturating_sub(self.cpu_time);
        let run_queue_time = now.run_queue_time.saturating_sub(self.run_queue_time);
        let other_time = (now.wall_time - self.wall_time).saturating_sub(computing + run_queue_time);
        // If the thread did not sleep, a hypervisor or an interrupt has used the time.
        let blocked = if now.sleep_count == self.sleep_count { Duration::ZERO } else { other_time };
        PollTime { computing, blocked }
    }
}

/// Reads the second number of `/proc/thread-self/schedstat`.
fn read_run_queue_time() -> Option<Duration> {
    thread_local! {
        static SCHEDSTAT: Option<File> = File::open("/proc/thread-self/schedstat").ok();
    }
    let mut text = [0; 80];
    let length = SCHEDSTAT.with(|file| file.as_ref()?.read_at(&mut text, 0).ok())?;
    let nanoseconds = std::str::from_utf8(&text[..length]).ok()?.split(' ').nth(1)?;
    Some(Duration::from_nanos(nanoseconds.parse().ok()?))
}

/// A span that a thread has entered.
struct EnteredSpan {
    start: ThreadClocks,
    /// What was already reported for inner spans.
    reported: PollTime,
}

/// The current poll of a thread. Other threads than those of the shared runtime have neither spans nor a gap. Tasks
/// may block there.
#[derive(Default)]
struct ThreadState {
    spans: Vec<EnteredSpan>,
    /// Since when only tasks without a span have run.
    gap_start: Option<ThreadClocks>,
}

thread_local! {
    static THREAD_STATE: RefCell<ThreadState> = RefCell::default();
}

/// What a span tells about its task.
#[derive(Clone, Debug, Default)]
struct TaskDescription {
    /// The name of the span, and the fields that all tasks of the same kind share.
    kind: String,
    /// The other fields.
    details: String,
}

impl Visit for TaskDescription {
    fn record_debug(&mut self, field: &Field, value: &dyn Debug) {
        let text = if KIND_FIELDS.contains(&field.name()) { &mut self.kind } else { &mut self.details };
        let _: fmt::Result = write!(text, " {field}={value:?}");
    }
}

type ReportPoll = dyn Fn(&TaskDescription, PollTime) + Send + Sync;

/// Reports all polls that take longer than `limit`.
#[derive(Clone)]
pub struct PollMonitor {
    limit: PollTime,
    report: Arc<ReportPoll>,
}

/// Returns a monitor that logs long polls if `BRAMBLE_MAX_POLL_MS` is set.
pub fn from_environment() -> Option<PollMonitor> {
    let limit =
        std::env::var("BRAMBLE_MAX_POLL_MS").ok()?.parse().map_or(DEFAULT_LIMIT, Duration::from_millis);
    let log_poll = move |task: &TaskDescription, PollTime { computing, blocked }| {
        let (task, details) = (&task.kind, task.details.trim_start());
        let (computing, blocked_time) = (format_args!("{computing:.1?}"), format_args!("{blocked:.1?}"));
        if blocked > limit {
            tracing::warn!(blocked = blocked_time, computing, task, details, "task blocked a shared thread");
        } else {
            tracing::warn!(computing, task, details, "task occupied a shared thread");
        }
    };
    Some(PollMonitor { limit: PollTime { computing: limit, blocked: limit }, report: Arc::new(log_poll) })
}

impl PollMonitor {
    /// Measures the threads of a runtime.
    pub fn watch_threads(&self, runtime: &mut tokio::runtime::Builder) {
        let monitor = self.clone();
        runtime.on_thread_unpark(|| {
            THREAD_STATE.with_borrow_mut(|thread| thread.gap_start = Some(ThreadClocks::read()));
        });
        runtime.on_thread_park(move || {
            monitor.end_gap();
        });
    }

    /// Returns the layer that finds out which task runs.
    pub fn layer<S: tracing::Subscriber + for<'a> LookupSpan<'a>>(&self) -> impl Layer<S> + use<S> {
        // The HTTP/2 library enters many spans in each poll.
        let is_task = filter_fn(|metadata| metadata.is_span() && !metadata.target().starts_with("h2::"));
        SpanLayer(self.clone()).with_filter(is_task)
    }

    /// Reports tasks without a span if they blocked. Their number is unknown, so together they may compute for long.
    /// Returns false if there was no gap.
    fn end_gap(&self) -> bool {
        let Some(start) = THREAD_STATE.with_borrow_mut(|thread| thread.gap_start.take()) else {
            return false;
        };
        let time = start.elapsed();
        if time.blocked > self.limit.blocked {
            let tasks = TaskDescription { kind: TASKS_WITHOUT_SPAN.to_owned(), details: String::new() };
            (self.report)(&tasks, time);
        }
        true
    }

    fn enter_span(&self) {
        if self.end_gap() || THREAD_STATE.with_borrow(|thread| !thread.spans.is_empty()) {
            let span = EnteredSpan { start: ThreadClocks::read(), reported: PollTime::default() };
            THREAD_STATE.with_borrow_mut(|thread| thread.spans.push(span));
        }
    }

    /// Returns the time in the span, without what was reported for inner spans, if it exceeds the limit.
    fn exit_span(&self) -> Option<PollTime> {
        THREAD_STATE.with_borrow_mut(|thread| {
            let span = thread.spans.pop()?;
            let total = span.start.elapsed();
            let unreported = total.without(span.reported);
            let is_long = unreported.exceeds(self.limit);
            match thread.spans.last_mut() {
                Some(outer_span) => outer_span.reported.add(if is_long { total } else { span.reported }),
                None => thread.gap_start = Some(ThreadClocks::read()),
            }
            is_long.then_some(unreported)
        })
    }
}

struct SpanLayer(PollMonitor);

impl<S: tracing::Subscriber + for<'a> LookupSpan<'a>> Layer<S> for SpanLayer {
    fn on_new_span(&self, attributes: &Attributes<'_>, id: &Id, context: Context<'_, S>) {
        let kind = attributes.metadata().name().to_owned();
        let mut description = TaskDescription { kind, details: String::new() };
        attributes.record(&mut description);
        if let Some(span) = context.span(id) {
            span.extensions_mut().insert(description);
        }
    }

    fn on_enter(&self, _: &Id, _: Context<'_, S>) {
        self.0.enter_span();
    }

    fn on_exit(&self, id: &Id, context: Context<'_, S>) {
        if let Some(time) = self.0.exit_span()
            && let Some(span) = context.span(id)
            && let Some(description) = span.extensions().get()
        {
            (self.0.report)(description, time);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use tracing_subscriber::layer::SubscriberExt;

    use super::*;

    /// Runs one poll in a span, and returns the tasks with a span that were reported.
    fn reported_tasks(limit: Duration) -> Vec<(String, String)> {
        let (sender, reports) = mpsc::channel();
        let report =
            move |task: &TaskDescription, _| drop(sender.send((task.kind.clone(), task.details.clone())));
        let monitor =
            PollMonitor { limit: PollTime { computing: limit, blocked: limit }, report: Arc::new(report) };
        let _guard = tracing::subscriber::set_default(tracing_subscriber::registry().with(monitor.layer()));
        let mut builder = tokio::runtime::Builder::new_current_thread();
        monitor.watch_threads(builder.enable_time());
        builder.build().unwrap().block_on(async {
            // A thread is measured after it has slept once.
            while THREAD_STATE.with_borrow(|thread| thread.gap_start.is_none()) {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
            tracing::trace_span!("task", verb = "get", number = 7)
                .in_scope(|| std::thread::sleep(Duration::from_millis(1)));
        });
        reports.try_iter().filter(|(kind, _)| kind != TASKS_WITHOUT_SPAN).collect()
    }

    #[test]
    fn poll_above_the_limit_is_reported_with_its_task() {
        assert_eq!(
            reported_tasks(Duration::ZERO),
            [("task verb=\"get\"".to_owned(), " number=7".to_owned())]
        );
        assert_eq!(reported_tasks(Duration::MAX), []);
    }
}
