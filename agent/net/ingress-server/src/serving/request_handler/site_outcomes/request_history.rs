//! Decides from the results of requests whether a route fails. Time is counted in rounds.

use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};

use serde::{Deserialize, Serialize};

pub(super) const ROUND_SECONDS: u32 = 10;
/// A pod without a readiness probe gets requests while its program starts.
pub(super) const MIN_AGE_ROUNDS: u32 = 9;
/// Two restarts of a container are two bursts of failures, and no lasting fault.
pub(super) const MIN_FAILED_ROUNDS: u32 = 4;
/// The failures among the last 16 requests. One broken replica of three reaches this number.
const MIN_RECENT_FAILURES: u32 = 5;
const RECOVERY_ROUNDS: u32 = 3;
/// Failures that are further apart than an hour do not add up.
pub(super) const SUSPECT_ROUNDS: u32 = 360;
/// Visitors may now arrive at another node. So a fault that no probe shows ends after a day without a failure.
pub(super) const FAILING_ROUNDS: u32 = 8640;
/// In its last hour, such a fault is marked, so that its end is not announced as a repair.
pub(super) const EXPIRING_ROUNDS: u32 = FAILING_ROUNDS - SUSPECT_ROUNDS;
const MAX_FAILED_PATHS: usize = 8;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum RequestResult {
    /// The application has sent this status.
    Answered(u16),
    /// The proxy has sent this status of a server error.
    Unanswered(u16),
    SignInFailed,
    /// The client has left before the response.
    Abandoned,
    /// The response says nothing about the application, as with a redirect to HTTPS.
    NotForwarded,
}

impl RequestResult {
    /// Any client can cause the statuses 501 and 505 with an unknown method or version.
    pub fn is_failure(self) -> bool {
        matches!(self, Self::Answered(500 | 502..=504 | 506..) | Self::Unanswered(_) | Self::SignInFailed)
    }
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct RequestHistory {
    pub is_failing: bool,
    pub last_failure: Option<RequestResult>,
    /// Only then does a successful probe show a recovery.
    pub has_probe_failed: bool,
    /// True if the machine behind an ExternalName has accepted or refused the last connection of the probe.
    pub is_machine_awake: bool,
    /// One bit for each of the last requests, which is set for a failure.
    recent_failures: u16,
    /// Hashes, because paths can be secret.
    pub failed_paths: Vec<u64>,
    /// True if a path that has not failed gives a page.
    has_working_path: bool,
    /// True if a failed path has worked since the last failure.
    has_recovered: bool,
    /// An application can fail only for the probe, which lacks the headers of a sign-in.
    is_probe_contradicted: bool,
    /// False while clients have only given up. Any answer to the probe then shows that the application does not hang.
    has_visit_failed: bool,
    needs_probe: bool,
    age_rounds: u32,
    failed_rounds: u32,
    pub rounds_since_failure: u32,
}

pub(super) fn hash_path(path: &str) -> u64 {
    BuildHasherDefault::<DefaultHasher>::default().hash_one(path)
}

impl RequestHistory {
    pub fn record_request(&mut self, path: &str, result: RequestResult) {
        if result.is_failure() {
            self.is_probe_contradicted &= path != "/" && self.has_working_path;
            self.has_visit_failed = true;
            self.record_failure(path, result);
        } else if let RequestResult::Answered(status) = result {
            let has_failed = self.failed_paths.contains(&hash_path(path));
            let is_recovery = has_failed || (!self.has_visit_failed && status < 400);
            self.is_probe_contradicted |= path == "/" || is_recovery;
            self.has_recovered |= is_recovery;
            self.has_working_path |= !has_failed && status < 300;
            // A broken application still redirects, and still answers scanners with 404.
            if has_failed || status < 300 {
                self.recent_failures <<= 1;
            }
        } else if result == RequestResult::Abandoned {
            // Clients of long polls leave all the time, so one successful probe is enough.
            self.needs_probe |= self.age_rounds == 0;
        }
    }

    pub fn record_probe(&mut self, result: RequestResult) {
        if !result.is_failure() {
            self.has_recovered |= self.has_probe_failed;
            self.has_working_path |= matches!(result, RequestResult::Answered(..300));
        } else if !self.is_probe_contradicted
            && (self.has_visit_failed || matches!(result, RequestResult::Unanswered(_)))
        {
            self.has_probe_failed = true;
            self.record_failure("/", result);
        }
    }

    fn record_failure(&mut self, path: &str, result: RequestResult) {
        if self.failed_paths.len() < MAX_FAILED_PATHS && !self.failed_paths.contains(&hash_path(path)) {
            self.failed_paths.push(hash_path(path));
        }
        self.recent_failures = (self.recent_failures << 1) | 1;
        self.last_failure = Some(result);
        self.has_recovered = false;
        self.needs_probe = true;
        self.rounds_since_failure = 0;
    }

    /// New pods get the time to start again. They are no evidence that a fault has ended.
    pub fn record_new_endpoints(&mut self) {
        (self.age_rounds, self.failed_rounds, self.needs_probe) = (0, 0, true);
    }

    pub fn take_probe_request(&mut self) -> bool {
        std::mem::take(&mut self.needs_probe)
    }

    /// The probe bypasses the sign-in, so its success says nothing about the sign-in of other paths.
    pub fn has_one_odd_path(&self) -> bool {
        self.has_working_path
            && self.last_failure != Some(RequestResult::SignInFailed)
            && matches!(self.failed_paths[..], [path] if path != hash_path("/"))
    }

    pub fn is_expiring(&self) -> bool {
        self.rounds_since_failure > EXPIRING_ROUNDS
    }

    /// Returns false if the route works, so that its history can be dropped.
    pub fn finish_round(&mut self) -> bool {
        let has_new_failure = self.rounds_since_failure == 0 && self.last_failure.is_some();
        self.age_rounds += 1;
        self.failed_rounds += u32::from(has_new_failure);
        self.rounds_since_failure += 1;
        self.is_failing |= has_new_failure
            && !self.has_one_odd_path()
            && self.age_rounds >= MIN_AGE_ROUNDS
            && self.failed_rounds >= MIN_FAILED_ROUNDS
            && self.recent_failures.count_ones() >= MIN_RECENT_FAILURES;
        let kept_rounds = match (self.has_recovered || self.recent_failures == 0, self.is_failing) {
            (true, _) => RECOVERY_ROUNDS,
            (false, false) => SUSPECT_ROUNDS,
            (false, true) => FAILING_ROUNDS,
        };
        self.rounds_since_failure <= kept_rounds
    }
}

#[cfg(test)]
mod tests {
    use super::RequestResult::{Abandoned, Answered, Unanswered};
    use super::*;

    /// Repeats the requests in each round, and returns whether the route fails afterwards.
    fn run(
        history: &mut RequestHistory,
        rounds: u32,
        requests: &[(&str, u16)],
        probe: RequestResult,
    ) -> bool {
        for _ in 0..rounds {
            if history.take_probe_request() {
                history.record_probe(probe);
            }
            requests.iter().for_each(|(path, status)| history.record_request(path, Answered(*status)));
            if !history.finish_round() {
                *history = RequestHistory::default();
            }
        }
        history.is_failing
    }

    #[test]
    fn one_visitor_is_enough_and_the_end_needs_none() {
        for (visit, probe) in [(Answered(500), Answered(500)), (Abandoned, Unanswered(504))] {
            let mut history = RequestHistory::default();
            history.record_request("/photos", visit);
            assert!(!run(&mut history, MIN_AGE_ROUNDS - 1, &[], probe));
            assert!(run(&mut history, 1, &[], probe));
            assert!(run(&mut history, 2 * FAILING_ROUNDS, &[], probe));
            assert!(!run(&mut history, RECOVERY_ROUNDS, &[], Answered(302)));
        }
    }

    #[test]
    fn only_failures_of_the_site_count() {
        for (requests, probe, expected) in [
            (&[("/odd", 500)][..], 200, false),
            (&[("/odd", 500), ("/", 200)], 500, false),
            (&[("/", 501), ("/a", 404)], 200, false),
            (&[("/", 302), ("/login", 500)], 302, true),
            (&[("/", 200), ("/api/a", 500), ("/api/b", 503)], 200, true),
            (&[("/", 500), ("/", 200)], 200, true),
        ] {
            assert_eq!(
                run(&mut RequestHistory::default(), 50, requests, Answered(probe)),
                expected,
                "{requests:?}"
            );
        }
    }

    #[test]
    fn start_page_that_never_failed_is_no_recovery() {
        let mut history = RequestHistory::default();
        assert!(run(&mut history, 20, &[("/a", 500), ("/b", 500)], Answered(200)));
        history.record_new_endpoints();
        assert!(run(&mut history, 1000, &[("/scan", 404)], Answered(200)));
        assert!(!history.is_expiring());
        assert!(run(&mut history, FAILING_ROUNDS - 1001, &[], Answered(200)) && history.is_expiring());
        assert!(!run(&mut history.clone(), 1, &[], Answered(200)));
        history.rounds_since_failure = 1000;
        assert!(!run(&mut history, 1, &[("/a", 200)], Answered(200)));
    }

    #[test]
    fn backend_without_a_start_page_is_judged_by_its_visitors() {
        for (visit, later_visits, probe) in [
            (Abandoned, &[][..], Answered(500)),
            (Abandoned, &[("/ws", 101)], Unanswered(502)),
            (Answered(500), &[("/api", 200)], Answered(500)),
        ] {
            let mut history = RequestHistory::default();
            history.record_request("/api", visit);
            run(&mut history, 1, later_visits, probe);
            assert!(!run(&mut history, 50, &[], probe), "{visit:?} {probe:?}");
        }
    }

    #[test]
    fn each_pod_of_a_rollout_has_time_to_start() {
        let mut history = RequestHistory::default();
        for _ in 0..5 {
            history.record_new_endpoints();
            assert!(!run(&mut history, 6, &[("/", 503)], Unanswered(502)));
        }
    }
}
