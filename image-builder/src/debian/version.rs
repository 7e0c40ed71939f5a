//! Compares version numbers as Debian does: deb-version(7).
//!
//! The rules are short and stable, so the crate `debversion` is not needed.

use std::cmp::Ordering;

/// A version of a Debian package. It keeps its original spelling.
#[derive(Clone, Debug)]
pub struct DebianVersion(String);

impl DebianVersion {
    /// Accepts any text. Versions that Debian would refuse can be compared, too.
    pub fn new(text: impl Into<String>) -> Self {
        Self(text.into())
    }

    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Returns epoch, upstream version and revision. An invalid epoch counts as the greatest.
    fn split_parts(&self) -> (u64, &str, &str) {
        let (epoch, rest) = match self.0.split_once(':') {
            Some((epoch, rest)) => (epoch.parse().unwrap_or(u64::MAX), rest),
            None => (0, self.0.as_str()),
        };
        let (upstream, revision) = rest.rsplit_once('-').unwrap_or((rest, ""));
        (epoch, upstream, revision)
    }
}

impl Ord for DebianVersion {
    fn cmp(&self, other: &Self) -> Ordering {
        let ((epoch, upstream, revision), (their_epoch, their_upstream, their_revision)) =
            (self.split_parts(), other.split_parts());
        epoch
            .cmp(&their_epoch)
            .then_with(|| compare_part(upstream, their_upstream))
            .then_with(|| compare_part(revision, their_revision))
    }
}

impl PartialOrd for DebianVersion {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

// Two spellings of a version ("1.0" and "0:1.00") are equal.
impl PartialEq for DebianVersion {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other) == Ordering::Equal
    }
}

impl Eq for DebianVersion {}

impl std::fmt::Display for DebianVersion {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.0)
    }
}

/// Alternately compares a part without digits, by `character_weight`, and a number.
fn compare_part(a: &str, b: &str) -> Ordering {
    let (mut a, mut b) = (a.as_bytes(), b.as_bytes());
    while !a.is_empty() || !b.is_empty() {
        let (word, rest) = split_while(a, |c| !c.is_ascii_digit());
        let (their_word, their_rest) = split_while(b, |c| !c.is_ascii_digit());
        let (number, rest) = split_while(rest, u8::is_ascii_digit);
        let (their_number, their_rest) = split_while(their_rest, u8::is_ascii_digit);
        let order = compare_words(word, their_word).then_with(|| compare_numbers(number, their_number));
        if order.is_ne() {
            return order;
        }
        (a, b) = (rest, their_rest);
    }
    Ordering::Equal
}

fn split_while(text: &[u8], matches: impl Fn(&u8) -> bool) -> (&[u8], &[u8]) {
    text.split_at(text.iter().position(|c| !matches(c)).unwrap_or(text.len()))
}

fn compare_words(a: &[u8], b: &[u8]) -> Ordering {
    let weights = |word: &[u8], i: usize| word.get(i).map_or(0, |c| character_weight(*c));
    (0..a.len().max(b.len()))
        .map(|i| weights(a, i).cmp(&weights(b, i)))
        .find(|o| o.is_ne())
        .unwrap_or(Ordering::Equal)
}

/// The order is `~`, the end of the text, letters, other characters. The end has the weight 0.
fn character_weight(c: u8) -> i32 {
    match c {
        b'~' => -1,
        c if c.is_ascii_alphabetic() => i32::from(c),
        c => i32::from(c) + 256,
    }
}

/// Compares numbers of any length.
fn compare_numbers(a: &[u8], b: &[u8]) -> Ordering {
    let significant = |n: &'_ [u8]| n.iter().position(|c| *c != b'0').unwrap_or(n.len());
    let (a, b) = (&a[significant(a)..], &b[significant(b)..]);
    a.len().cmp(&b.len()).then_with(|| a.cmp(b))
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn versions_are_ordered_as_in_the_debian_manual() {
        let ascending = ["~~", "~~a", "~", "", "a"];
        for pair in ascending.windows(2) {
            assert!(DebianVersion::new(pair[0]) < DebianVersion::new(pair[1]), "{pair:?}");
        }
        for (less, more) in [
            ("1.0~rc1-1", "1.0-1"),
            ("1.0-1", "1.0-1+deb13u1"),
            ("1.9", "1.10"),
            ("9:0", "10:0"),
            ("2.0", "1:1.0"),
            ("1.0-1~bpo12+1", "1.0-1"),
            ("6.12.9-1", "6.12.48-1"),
            ("1.0a", "1.0+"),
            ("252.39-1~deb12u1", "257.8-1~deb13u2"),
        ] {
            assert!(DebianVersion::new(less) < DebianVersion::new(more), "{less} < {more}");
        }
        assert_eq!(DebianVersion::new("1.0"), DebianVersion::new("0:1.00"));
        assert_eq!(DebianVersion::new("1.0"), DebianVersion::new("1.0-0"));
    }

    fn arbitrary_version() -> impl Strategy<Value = DebianVersion> {
        "([0-9]{1,2}:)?[0-9a-z.~+]{0,6}(-[0-9a-z.~+]{1,4})?".prop_map(DebianVersion::new)
    }

    proptest! {
        #[test]
        fn order_of_versions_is_total(a in arbitrary_version(), b in arbitrary_version(), c in arbitrary_version()) {
            prop_assert_eq!(a.cmp(&b), b.cmp(&a).reverse());
            prop_assert_eq!(a.cmp(&a), Ordering::Equal);
            if a <= b && b <= c {
                prop_assert!(a <= c, "{} {} {}", a, b, c);
            }
        }

        #[test]
        fn tilde_sorts_before_and_plus_after_the_plain_version(base in "[0-9]{1,3}(\\.[0-9a-z]{1,3}){0,2}", tail in "[a-z0-9]{1,3}") {
            let plain = DebianVersion::new(base.clone());
            let (older, newer) = (DebianVersion::new(format!("{base}~{tail}")), DebianVersion::new(format!("{base}+{tail}")));
            prop_assert!(older < plain && plain < newer);
        }
    }
}
