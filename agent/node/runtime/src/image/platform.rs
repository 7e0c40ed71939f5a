//! Decides which platform of an image fits this node. Names and order of preference are the same as in
//! containerd's `platforms` package.

use serde::Deserialize;

use crate::api::RuntimeError;
use crate::image::nullable_json::{null_as_default, null_items_as_default};

/// The platform of an image, as an index or the image's config states it.
#[derive(Clone, Debug, Default, Deserialize, PartialEq, Eq)]
#[serde(default)]
pub(crate) struct Platform {
    #[serde(deserialize_with = "null_as_default")]
    pub(crate) os: String,
    #[serde(deserialize_with = "null_as_default")]
    pub(crate) architecture: String,
    #[serde(deserialize_with = "null_as_default")]
    pub(crate) variant: String,
    #[serde(rename = "os.features", deserialize_with = "null_items_as_default")]
    pub(crate) os_features: Vec<String>,
}

impl Platform {
    /// Formats the platform like `linux/arm/v7`.
    pub(crate) fn display_name(&self) -> String {
        let parts = [&self.os, &self.architecture, &self.variant];
        parts.into_iter().filter(|part| !part.is_empty()).cloned().collect::<Vec<_>>().join("/")
    }

    /// `unknown/unknown` is the platform of attestations, which builders store in an index beside the images.
    pub(crate) fn is_unknown(&self) -> bool {
        self.os == "unknown" || self.architecture == "unknown"
    }

    /// Returns architecture and variant in the spelling of [`NodePlatform`]. `None` if the image is not for
    /// Linux or needs special features of the operating system.
    fn normalize_architecture(&self) -> Option<(String, String)> {
        if !matches!(self.os.to_lowercase().as_str(), "" | "linux") || !self.os_features.is_empty() {
            return None;
        }
        let architecture = self.architecture.to_lowercase();
        let variant = self.variant.to_lowercase();
        let (architecture, variant) = match (architecture.as_str(), variant.as_str()) {
            ("i386", _) => ("386", ""),
            ("x86_64" | "x86-64" | "amd64", "" | "v1") => ("amd64", ""),
            ("x86_64" | "x86-64" | "amd64", other) => ("amd64", other),
            ("aarch64" | "arm64", "" | "8" | "v8" | "v8.0") => ("arm64", ""),
            ("aarch64" | "arm64", other) => ("arm64", other),
            ("armhf", _) => ("arm", "v7"),
            ("armel", _) => ("arm", "v6"),
            ("arm", "" | "7") => ("arm", "v7"),
            ("arm", "8") => ("arm", "v8"),
            ("arm", "6") => ("arm", "v6"),
            ("arm", "5") => ("arm", "v5"),
            (architecture, variant) => (architecture, variant),
        };
        Some((architecture.to_owned(), variant.to_owned()))
    }
}

/// The architectures and variants that this node can run, best first.
#[derive(Clone, Debug)]
pub(crate) struct NodePlatform(Vec<(&'static str, &'static str)>);

const ARM_VARIANTS: [(&str, &str); 4] = [("arm", "v8"), ("arm", "v7"), ("arm", "v6"), ("arm", "v5")];

impl NodePlatform {
    pub(crate) fn current() -> Self {
        Self::from_architectures(std::env::consts::ARCH, &rustix::system::uname().machine().to_string_lossy())
    }

    /// `build_arch` is the architecture that this program was built for, `kernel_machine` the one that the
    /// kernel reports. They differ if a 32-bit program runs on a 64-bit kernel.
    fn from_architectures(build_arch: &'static str, kernel_machine: &str) -> Self {
        match build_arch {
            "x86_64" => Self(vec![("amd64", ""), ("386", "")]),
            "aarch64" => Self([("arm64", "")].into_iter().chain(ARM_VARIANTS).collect()),
            "arm" => {
                // The first Raspberry Pi and the Zero have an ARMv6 processor, which cannot run programs for
                // ARMv7.
                let first_variant = match kernel_machine {
                    m if m.starts_with("armv5") => 3,
                    m if m.starts_with("armv6") => 2,
                    m if m.starts_with("armv7") => 1,
                    _ => 0,
                };
                Self(ARM_VARIANTS[first_variant..].to_vec())
            }
            "x86" => Self(vec![("386", "")]),
            other => Self(vec![(other, "")]),
        }
    }

    /// Formats the preferred platform like `linux/arm64`.
    pub(crate) fn display_name(&self) -> String {
        let (architecture, variant) = self.0.first().copied().unwrap_or_default();
        let platform = Platform {
            os: "linux".into(),
            architecture: architecture.into(),
            variant: variant.into(),
            os_features: Vec::new(),
        };
        platform.display_name()
    }

    /// Creates the error for an image that exists only for other platforms.
    pub(crate) fn wrong_architecture_error(&self, reference: &str, platforms: &[String]) -> RuntimeError {
        let offered = if platforms.is_empty() { "nothing".to_owned() } else { platforms.join(", ") };
        RuntimeError::WrongArchitecture {
            reference: reference.to_owned(),
            wanted: self.display_name(),
            offered,
        }
    }

    /// Returns the platform's position in this node's order of preference; 0 is the best. `None` if the node
    /// cannot run it.
    pub(crate) fn preference_rank(&self, platform: &Platform) -> Option<usize> {
        let (architecture, variant) = platform.normalize_architecture()?;
        self.0.iter().position(|(a, v)| *a == architecture && *v == variant)
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    pub(crate) fn arm64_node() -> NodePlatform {
        NodePlatform::from_architectures("aarch64", "aarch64")
    }

    pub(crate) fn parse_platform(name: &str) -> Platform {
        let mut parts = name.split('/').map(str::to_owned);
        let mut next = || parts.next().unwrap_or_default();
        Platform { os: next(), architecture: next(), variant: next(), os_features: Vec::new() }
    }

    #[test]
    fn platform_order_matches_containerd() {
        let assert_preference = |node: NodePlatform, best_first: &[&str], unsupported: &[&str]| {
            let ranks: Vec<_> =
                best_first.iter().map(|name| node.preference_rank(&parse_platform(name))).collect();
            assert!(ranks.iter().all(Option::is_some) && ranks.is_sorted(), "{best_first:?}: {ranks:?}");
            for name in unsupported {
                assert_eq!(node.preference_rank(&parse_platform(name)), None, "{name}");
            }
        };
        let arm = ["linux/arm/v8", "linux/arm/v7", "linux/arm", "linux/arm/v6", "linux/arm/v5"];
        let all_variants =
            ["linux/arm64/v8", "linux/aarch64", "linux/arm64"].into_iter().chain(arm).collect::<Vec<_>>();
        assert_preference(
            arm64_node(),
            &all_variants,
            &["linux/amd64", "windows/arm64", "linux/arm64/v9", "unknown/unknown", "linux"],
        );
        assert_preference(
            NodePlatform::from_architectures("arm", "armv7l"),
            &arm[1..],
            &["linux/arm/v8", "linux/arm64"],
        );
        assert_preference(
            NodePlatform::from_architectures("arm", "armv6l"),
            &arm[3..],
            &["linux/arm/v7", "linux/arm", "linux/armhf"],
        );
        assert_preference(NodePlatform::from_architectures("arm", "aarch64"), &arm, &["linux/arm64"]);
        assert_preference(
            NodePlatform::from_architectures("x86_64", "x86_64"),
            &["linux/amd64/v1", "linux/amd64", "Linux/x86_64", "linux/386"],
            &["linux/amd64/v3", "linux/arm64"],
        );
    }
}
