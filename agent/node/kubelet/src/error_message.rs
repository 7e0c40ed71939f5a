//! The text of an error, as users see it in events, statuses and HTTP responses.

use std::error::Error;
use std::fmt;
use std::iter::successors;

use api_client::ApiError;

/// The text of an error and of its sources. The kubelet's errors do not repeat the text of their source,
/// because `ErrorMessage` appends it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ErrorMessage(String);

impl ErrorMessage {
    pub fn new(error: &(dyn Error + 'static)) -> ErrorMessage {
        let errors = successors(Some(error), |&error| error.source().filter(|_| !is_self_contained(error)));
        // An error that adds nothing has the text of its source.
        ErrorMessage(sys::join_error_messages(errors, |message, cause| message.ends_with(cause)))
    }
}

/// Whether the text of an error is sufficient without the texts of its sources. API errors already contain
/// those, and for errors of HTTP clients they are only details.
fn is_self_contained(error: &(dyn Error + 'static)) -> bool {
    error.is::<ApiError>() || error.is::<hyper::Error>()
}

impl fmt::Display for ErrorMessage {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(formatter)
    }
}

impl From<&str> for ErrorMessage {
    fn from(text: &str) -> ErrorMessage {
        ErrorMessage(text.to_owned())
    }
}

#[cfg(test)]
mod tests {
    use std::io;

    use super::*;

    #[derive(Debug, thiserror::Error)]
    enum TestError {
        #[error("read config")]
        Read(#[source] io::Error),
        #[error("{0}")]
        Plain(#[from] io::Error),
        #[error("list pods")]
        List(#[source] ApiError),
    }

    #[test]
    fn message_has_the_text_of_each_source_once() {
        let message = |error: TestError| ErrorMessage::new(&error).to_string();
        assert_eq!(message(TestError::Read(io::Error::other("no disk"))), "read config: no disk");
        assert_eq!(message(TestError::Plain(io::Error::other("no disk"))), "no disk");
        let api_error = ApiError::Service(Box::new(TestError::Read(io::Error::other("refused"))));
        assert_eq!(message(TestError::List(api_error)), "list pods: ServiceError: read config");
    }
}
