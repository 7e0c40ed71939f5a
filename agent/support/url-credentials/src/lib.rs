//! Keeps the password of a URL out of messages, also if the user has not escaped it.
//!
//! A parser ends the host at the first `/`, `?` or `#`. In `https://me:p@ss#1@nas/`, it takes `ss` for the host, and errors
//! would print that part of the password. So this crate parses no URL: the credentials end at the last `@`.

use percent_encoding::percent_decode_str;

const HOST_TERMINATORS: [char; 4] = ['/', '?', '#', '\\'];

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "it is unclear where the host of the URL begins. In a password, write %2F for /, %3F for ?, %23 for # and %5C for \\. \
     After the host, write %40 for @"
)]
pub struct AmbiguousUrlError;

/// The decoded user and password of a URL.
pub struct UrlCredentials {
    pub user: String,
    pub password: String,
}

/// Returns the text between the scheme and the last `@`, if it can have a password. The scheme is optional.
fn find_credentials(url: &str) -> Option<&str> {
    let (before_host, _) = url.rsplit_once('@')?;
    let credentials = before_host.split_once("://").map_or(before_host, |(_, rest)| rest);
    // A Windows user such as `HOME\me` has a backslash before the password.
    credentials.split(['/', '?', '#']).next()?.contains(':').then_some(credentials)
}

/// Returns the URL without its user and password. A text without a password stays as it is.
pub fn hide_credentials(url: &str) -> String {
    find_credentials(url).map_or_else(|| url.to_owned(), |text| url.replacen(&format!("{text}@"), "", 1))
}

pub fn read_credentials(url: &str) -> Option<UrlCredentials> {
    let (user, password) = find_credentials(url)?.split_once(':')?;
    let [user, password] =
        [user, password].map(|text| percent_decode_str(text).decode_utf8_lossy().into_owned());
    Some(UrlCredentials { user, password })
}

/// # Errors
/// If a parser could take a part of the password for the host, the port or the path.
pub fn check_unambiguous(url: &str) -> Result<(), AmbiguousUrlError> {
    match find_credentials(url).and_then(|credentials| credentials.split_once(':')) {
        Some((_, password)) if password.contains(HOST_TERMINATORS) => Err(AmbiguousUrlError),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_part_of_a_password_is_shown() {
        for (password, is_ambiguous) in [
            ("pw", false),
            ("p@ss", false),
            ("p%23", false),
            ("p@ss#1", true),
            ("12/a", true),
            ("a?b@c", true),
        ] {
            for scheme in ["https://", "rest:http://", ""] {
                let url = format!("{scheme}me:{password}@nas:8000/a");
                assert_eq!(hide_credentials(&url), format!("{scheme}nas:8000/a"));
                assert_eq!(check_unambiguous(&url).is_err(), is_ambiguous, "{url}");
            }
        }
    }

    #[test]
    fn other_texts_with_an_at_sign_stay() {
        for text in
            ["me@example.org", "/media/a:b@c", "smb://me@nas/a", "https://t.example/bot1:a/send?chat=@b"]
        {
            assert_eq!((hide_credentials(text).as_str(), check_unambiguous(text)), (text, Ok(())));
        }
    }
}
