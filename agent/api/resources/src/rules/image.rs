//! The message of a failed image pull. It names the cause with a word that the scheduler and the list of problems read.

use std::fmt;

const PREFIX: &str = "Failed to pull image \"";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PullFailureCause {
    NotFound,
    /// The image has no variant for the platform of the node.
    WrongPlatform,
    /// The registry does not give the image to this client.
    Refused,
    Unreachable,
    Other,
}

impl PullFailureCause {
    const ALL: [Self; 5] =
        [Self::NotFound, Self::WrongPlatform, Self::Refused, Self::Unreachable, Self::Other];

    fn name(self) -> &'static str {
        match self {
            Self::NotFound => "NotFound",
            Self::WrongPlatform => "WrongPlatform",
            Self::Refused => "Refused",
            Self::Unreachable => "Unreachable",
            Self::Other => "Error",
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PullFailure<'a> {
    pub image: &'a str,
    pub cause: PullFailureCause,
    /// The errors of the runtime.
    pub detail: &'a str,
}

impl<'a> PullFailure<'a> {
    /// Finds the failure in the message of an event or of a waiting container.
    pub fn parse(message: &'a str) -> Option<Self> {
        let (image, rest) = message.split_once(PREFIX)?.1.split_once("\": ")?;
        let (name, detail) = rest.split_once(": ").unwrap_or_default();
        let cause = PullFailureCause::ALL.into_iter().find(|cause| cause.name() == name);
        Some(Self { image, cause: cause.unwrap_or(PullFailureCause::Other), detail })
    }
}

impl fmt::Display for PullFailure<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{PREFIX}{}\": {}: {}", self.image.escape_debug(), self.cause.name(), self.detail)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cause_is_read_back_whatever_the_image_and_the_errors_say() {
        for cause in PullFailureCause::ALL {
            let failure = PullFailure { image: "connect.lan/NotFound:1", cause, detail: "a: Refused: \": b" };
            assert_eq!(
                PullFailure::parse(&format!("Back-off pulling image \"i\": ErrImagePull: {failure}")),
                Some(failure)
            );
        }
    }
}
