//! An error with its causes as one line of text.

use std::error::Error;
use std::fmt::Display;

/// Formats an error with all its causes, outermost first. Omits a cause whose text is already in the message.
pub fn format_error_chain(error: &dyn Error) -> String {
    join_error_messages(error_chain(error), |message, cause| message.contains(cause))
}

/// Lists an error and its causes, outermost first.
pub fn error_chain(error: &dyn Error) -> impl Iterator<Item = &dyn Error> {
    std::iter::successors(Some(error), |&error| Some(error.source()? as &dyn Error))
}

/// Joins the text of an error and those of its causes with colons. `is_repeated` gets the message so far and the
/// text of the next cause, and returns true to omit that cause.
pub fn join_error_messages(
    errors: impl Iterator<Item = impl Display>,
    is_repeated: fn(&str, &str) -> bool,
) -> String {
    let mut texts = errors.map(|error| error.to_string());
    let mut message = texts.next().unwrap_or_default();
    for cause in texts {
        if !is_repeated(&message, &cause) {
            message.push_str(": ");
            message.push_str(&cause);
        }
    }
    message
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug, thiserror::Error)]
    #[error("{0}")]
    struct TestError(&'static str, #[source] Option<Box<TestError>>);

    #[test]
    fn causes_follow_in_order_and_only_repeated_ones_are_omitted() {
        let cause = TestError("timeout", Some(Box::new(TestError("no route", None))));
        let error = TestError("pull (timeout)", Some(Box::new(cause)));
        assert_eq!(format_error_chain(&error), "pull (timeout): no route");
        let complete_message = join_error_messages(error_chain(&error), |_, _| false);
        assert_eq!(complete_message, "pull (timeout): timeout: no route");
    }
}
