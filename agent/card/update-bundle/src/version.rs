//! The order of the versions of card systems.
//!
//! Semantic Versioning does not fit: `hack/image` accepts `1.2`, appends a commit whose digits have no order,
//! and appends the names of layers, which do not make a pre-release.

/// The labels of pre-releases, the earliest first.
const PRE_RELEASE_LABELS: [&str; 5] = ["dev", "alpha", "beta", "pre", "rc"];
/// Git abbreviates a commit to at least this many digits.
const MIN_COMMIT_LENGTH: usize = 7;

/// A version as `NUMBERS[-PRERELEASE][-gCOMMIT][-debDATE.HASH][-OTHER]`, such as
/// `0.2.0-rc1-gdf7a876912-deb20261224.1f3a9c-dirty`.
///
/// A pre-release and a development build (`-gCOMMIT`) are older than the release that they name. The date of
/// the Debian packages orders versions that are otherwise equal. Other suffixes have no effect.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SystemVersion {
    numbers: Vec<u64>,
    stage: ReleaseStage,
    is_development_build: bool,
    /// The day of the Debian locks as YYYYMMDD. A release has none, and is older than its rebuilds.
    package_date: Option<u32>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum ReleaseStage {
    PreRelease { label_index: usize, number: u64 },
    Final,
}

impl SystemVersion {
    /// Parses any text. One that does not begin with a number is older than all that do.
    #[must_use]
    pub fn parse(text: &str) -> Self {
        let text = text.strip_prefix('v').unwrap_or(text);
        let text = text.split_once('+').map_or(text, |(version, _build_metadata)| version);
        let end = text.find(|c: char| !c.is_ascii_digit() && c != '.').unwrap_or(text.len());
        let (numbers, suffix) = text.split_at(end);
        let mut numbers: Vec<u64> = numbers.split('.').map_while(|number| number.parse().ok()).collect();
        while numbers.len() > 1 && numbers.last() == Some(&0) {
            numbers.pop();
        }
        let mut parts = suffix.split(['-', '~']).filter(|part| !part.is_empty());
        let stage = parts.clone().next().and_then(parse_pre_release).unwrap_or(ReleaseStage::Final);
        let package_date = parts.clone().find_map(parse_package_date);
        Self { numbers, stage, is_development_build: parts.any(is_commit), package_date }
    }

    /// Whether this version is known to be older. A development build of a release has no order with the
    /// pre-releases of that release. Two development builds of one version are ordered only if both have a
    /// package date.
    #[must_use]
    pub fn is_older_than(&self, other: &Self) -> bool {
        let is_unordered = self.numbers == other.numbers
            && other.is_development_build
            && if self.stage == other.stage {
                self.package_date.is_none()
            } else {
                other.stage == ReleaseStage::Final
            };
        !is_unordered && self.sort_key() < other.sort_key()
    }

    /// Whether this is neither a pre-release nor a development build.
    #[must_use]
    pub fn is_final(&self) -> bool {
        self.stage == ReleaseStage::Final && !self.is_development_build
    }

    pub(crate) fn is_numbered(&self) -> bool {
        !self.numbers.is_empty()
    }

    /// Returns a key whose total order agrees with [`Self::is_older_than`].
    #[must_use]
    pub fn sort_key(&self) -> impl Ord + use<> {
        (self.numbers.clone(), self.stage, !self.is_development_build, self.package_date)
    }
}

/// Parses `rc`, `rc2` or `rc.2`.
fn parse_pre_release(part: &str) -> Option<ReleaseStage> {
    PRE_RELEASE_LABELS.iter().enumerate().find_map(|(label_index, label)| {
        let digits = part.strip_prefix(label)?.trim_start_matches('.');
        let number = if digits.is_empty() { 0 } else { digits.parse().ok()? };
        Some(ReleaseStage::PreRelease { label_index, number })
    })
}

/// Parses `deb20261224.1f3a9c`. The hash tells locks of the same day apart, and has no order.
fn parse_package_date(part: &str) -> Option<u32> {
    let (date, _hash) = part.strip_prefix("deb")?.split_once('.')?;
    date.parse().ok().filter(|_| date.len() == "YYYYMMDD".len())
}

fn is_commit(part: &str) -> bool {
    part.strip_prefix('g').is_some_and(|hash| {
        hash.len() >= MIN_COMMIT_LENGTH && hash.bytes().all(|byte| byte.is_ascii_hexdigit())
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is_older(first: &str, second: &str) -> bool {
        SystemVersion::parse(first).is_older_than(&SystemVersion::parse(second))
    }

    #[test]
    fn versions_are_ordered() {
        let ascending = [
            "nightly",
            "0.1.0-gdf7a876912-dirty",
            "0.1.0",
            "0.1.0-deb20261224.ffffff-storage",
            "0.1.0-deb20270103.000000-dirty",
            "0.1.1-gffffffffff-deb20261224.ffffff",
            "0.1.1-g0000000000-deb20270103.000000-quick",
            "0.1.1",
            "0.9.1",
            "0.10-alpha",
            "0.10.0-beta.2",
            "0.10.0-rc2-g0123456789",
            "0.10.0-rc2",
            "0.10.0~rc.3",
            "0.10.0-rc10",
            "0.10",
            "v0.10.1",
            "1.0.0-g0123456789",
            "1",
        ];
        for (index, older) in ascending.iter().enumerate() {
            for newer in &ascending[index + 1..] {
                assert!(is_older(older, newer) && !is_older(newer, older), "{older} {newer}");
            }
        }
    }

    #[test]
    fn commits_and_layers_have_no_order() {
        for (first, second) in [
            ("0.1.0-g0000000000", "0.1.0-gffffffffff"),
            ("0.1.0-g0000000000", "0.1.0-g0000000000-dirty-quick"),
            ("0.1.0-g0000000000", "0.1.0-rc1"),
            ("0.1.0-g0000000000", "0.1.0-g0000000000-deb20261224.000000"),
            ("0.1.0-g0000000000-deb20261224.000000", "0.1.0-rc1"),
            ("1.2.0-deb20261224.000000", "1.2.0-deb20261224.ffffff"),
            ("1.2.0", "1.2.0-deb13.1"),
            ("1.2", "1.2.0"),
            ("1.2.0", "1.2.0-garden"),
            ("1.2.0", "1.2.0-presence"),
            ("1.2.0", "1.2.0+build-rc1"),
        ] {
            assert!(!is_older(first, second) && !is_older(second, first), "{first} {second}");
        }
    }
}
