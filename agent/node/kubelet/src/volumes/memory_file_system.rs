//! Chooses the file system of volumes that are not on the node's disk.

use std::ffi::CString;
use std::io;

use k8s_openapi::api::core::v1::{EmptyDirVolumeSource, PodSpec};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;

use crate::container::resource_limits::{self, HUGE_PAGES_PREFIX, quantity_integer_value};

const HUGE_PAGES_MEDIUM: &str = "HugePages";

/// A file system in memory that is mounted for a volume.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MemoryFileSystem {
    pub kind: &'static str,
    pub options: CString,
}

impl MemoryFileSystem {
    /// A tmpfs for the files of Secrets, which must not be written to the disk.
    pub fn for_secrets() -> MemoryFileSystem {
        MemoryFileSystem { kind: "tmpfs", options: CString::default() }
    }

    /// Returns the file system of an emptyDir volume, or `None` for a directory on the node's disk. `node_memory` is the memory that pods can use.
    pub fn for_empty_dir(
        source: &EmptyDirVolumeSource,
        spec: &PodSpec,
        node_memory: i64,
    ) -> io::Result<Option<MemoryFileSystem>> {
        let size_limit = source.size_limit.as_ref().and_then(quantity_integer_value).filter(|size| *size > 0);
        let (kind, options) = match source.medium.as_deref().unwrap_or_default() {
            "" => return Ok(None),
            "Memory" => {
                // As upstream: the files cannot use more memory than the pod or the node has.
                let limits = [size_limit, resource_limits::pod_memory_limit(spec), Some(node_memory)];
                let size = limits.into_iter().flatten().filter(|size| *size > 0).min();
                ("tmpfs", size.map_or_else(String::new, |size| format!("size={size}")))
            }
            medium => {
                let page_size = huge_page_size(medium, spec).map_err(io::Error::other)?;
                let size = size_limit.map_or_else(String::new, |size| format!(",size={size}"));
                ("hugetlbfs", format!("pagesize={page_size}{size}"))
            }
        };
        Ok(Some(MemoryFileSystem { kind, options: CString::new(options)? }))
    }
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
enum MediumError {
    #[error("medium HugePages: the pod requests no huge pages")]
    NoHugePages,
    #[error("medium HugePages: the pod requests several page sizes, use HugePages-SIZE")]
    SeveralSizes,
    #[error("unknown storage medium {medium:?}")]
    Unknown { medium: String },
    #[error("medium {medium}: {size:?} is not a page size")]
    InvalidSize { medium: String, size: String },
}

/// Returns the page size in bytes for the medium `HugePages-SIZE`, or for `HugePages` if the pod requests pages of one
/// size.
fn huge_page_size(medium: &str, spec: &PodSpec) -> Result<i64, MediumError> {
    let requested_sizes = || {
        let containers = spec.init_containers.iter().flatten().chain(&spec.containers);
        let resources = containers.filter_map(|container| container.resources.as_ref());
        let names =
            resources.flat_map(|resources| resources.limits.iter().chain(&resources.requests).flatten());
        let mut sizes: Vec<&str> =
            names.filter_map(|(name, _)| name.strip_prefix(HUGE_PAGES_PREFIX)).collect();
        sizes.sort_unstable();
        sizes.dedup();
        sizes
    };
    let size = match medium.strip_prefix(HUGE_PAGES_MEDIUM) {
        Some("") => match requested_sizes()[..] {
            [size] => size,
            [] => return Err(MediumError::NoHugePages),
            _ => {
                return Err(MediumError::SeveralSizes);
            }
        },
        Some(suffix) if suffix.starts_with('-') => &suffix[1..],
        _ => return Err(MediumError::Unknown { medium: medium.to_string() }),
    };
    let bytes = quantity_integer_value(&Quantity(size.to_owned())).filter(|bytes| *bytes > 0);
    bytes.ok_or_else(|| MediumError::InvalidSize { medium: medium.to_string(), size: size.to_string() })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn mount(
        source: serde_json::Value,
        limits: serde_json::Value,
    ) -> Result<Option<(&'static str, String)>, String> {
        let source = serde_json::from_value(source).unwrap();
        let containers = serde_json::json!([{"name": "a", "resources": {"limits": limits}}]);
        let spec = serde_json::from_value(serde_json::json!({"containers": containers})).unwrap();
        let mount =
            MemoryFileSystem::for_empty_dir(&source, &spec, 1000).map_err(|error| error.to_string())?;
        Ok(mount.map(|mount| (mount.kind, mount.options.into_string().unwrap())))
    }

    #[test]
    fn size_in_memory_is_the_smallest_limit() {
        let check = |source, limits, expected: &str| {
            assert_eq!(mount(source, limits).unwrap(), Some(("tmpfs", expected.to_owned())));
        };
        check(serde_json::json!({"medium": "Memory"}), serde_json::json!({}), "size=1000");
        check(serde_json::json!({"medium": "Memory"}), serde_json::json!({"memory": "500"}), "size=500");
        check(serde_json::json!({"medium": "Memory"}), serde_json::json!({"memory": "5000"}), "size=1000");
        let with_size_limit = serde_json::json!({"medium": "Memory", "sizeLimit": "200"});
        check(with_size_limit, serde_json::json!({"memory": "500"}), "size=200");
        assert_eq!(mount(serde_json::json!({"sizeLimit": "200"}), serde_json::json!({})).unwrap(), None);
    }

    #[test]
    fn huge_pages_have_the_requested_size() {
        let options =
            |medium: &str, limits| mount(serde_json::json!({"medium": medium, "sizeLimit": "4Mi"}), limits);
        let expected = Some(("hugetlbfs", "pagesize=2097152,size=4194304".to_owned()));
        assert_eq!(options("HugePages", serde_json::json!({"hugepages-2Mi": "4Mi"})).unwrap(), expected);
        assert_eq!(options("HugePages-2Mi", serde_json::json!({})).unwrap(), expected);
        assert!(options("HugePages", serde_json::json!({})).unwrap_err().contains("requests no huge pages"));
        let two_sizes = serde_json::json!({"hugepages-2Mi": "4Mi", "hugepages-1Gi": "1Gi"});
        assert!(options("HugePages", two_sizes).unwrap_err().contains("use HugePages-SIZE"));
        assert!(options("Disk", serde_json::json!({})).unwrap_err().contains("unknown storage medium"));
    }
}
