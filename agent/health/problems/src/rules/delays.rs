//! How long something may not work before it is a problem.

use jiff::SignedDuration;
use problem_kinds::scale_problem_delay;

const ERROR_DELAY: SignedDuration = SignedDuration::from_secs(30);

/// For an error in the status of an object. The objects of one manifest arrive in any order, so a first error is normal.
pub(super) fn error_delay() -> SignedDuration {
    scaled(ERROR_DELAY)
}

/// For a start that shows no error. The lower limit is for tests, whose pods do not start faster with a faster clock.
pub(super) fn start_delay() -> SignedDuration {
    scaled(SignedDuration::from_mins(3)).max(ERROR_DELAY)
}

/// Until then, a program that runs and is not ready may still be starting. Deployments have this deadline by default.
pub(super) fn plausible_start_time() -> SignedDuration {
    scaled(SignedDuration::from_mins(10))
}

/// For a start that is known to be in progress. A Raspberry Pi needs this long to pull and unpack a large image.
pub(super) fn slow_start_delay() -> SignedDuration {
    scaled(SignedDuration::from_mins(30)).max(start_delay())
}

/// How long a workload has to run after it has repeatedly exhausted memory or disk space. Leaks take time to show again.
pub(super) fn exhaustion_quiet_time() -> SignedDuration {
    scaled(SignedDuration::from_mins(15))
}

fn scaled(delay: SignedDuration) -> SignedDuration {
    scale_problem_delay(delay.unsigned_abs()).try_into().unwrap_or(delay)
}
