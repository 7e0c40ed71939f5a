//! Warns if paths of files in one volume overlap, so that one file hides the other or cannot be written.

use serde_json::Value;

use crate::encoding::json::{array_at, str_at};
use crate::kinds::field_warnings::is_non_null;

/// A file in a volume. `source` names the Secret, ConfigMap or other source in warnings.
struct VolumeFile {
    path: String,
    source: String,
}

impl VolumeFile {
    fn new(path: &str, source: &str) -> Self {
        Self { path: path.trim_end_matches('/').to_owned(), source: source.to_owned() }
    }

    fn describe(&self) -> String {
        if self.source.is_empty() {
            format!("{:?}", self.path)
        } else {
            format!("{:?} ({})", self.path, self.source)
        }
    }

    /// Whether the paths are equal, or one is inside the other.
    fn overlaps(&self, other: &Self) -> bool {
        let (a, b) = (format!("{}/", self.path), format!("{}/", other.path));
        !self.path.is_empty() && !other.path.is_empty() && (a.starts_with(&b) || b.starts_with(&a))
    }
}

pub fn warn_overlapping_paths(volume: &Value, warnings: &mut Vec<String>) {
    let name = str_at(volume, "/name");
    for (kind, title, name_pointer) in [
        ("configMap", "ConfigMap", "/name"),
        ("secret", "Secret", "/secretName"),
        ("downwardAPI", "DownwardAPI", ""),
    ] {
        let source = &volume[kind];
        let title = if name_pointer.is_empty() {
            title.to_owned()
        } else {
            format!("{title} {:?}", str_at(source, name_pointer))
        };
        warn_overlapping_files(&format!("volume {name:?} ({title})"), source_files(source, ""), warnings);
    }
    let mut files = Vec::new();
    for source in array_at(volume, "/projected/sources") {
        if source.as_object().is_none_or(|kinds| !kinds.values().any(is_non_null)) {
            warnings.push(format!("volume {name:?} (Projected) has no sources provided"));
        }
        files.extend(projected_source_files(source));
    }
    warn_overlapping_files(&format!("volume {name:?} (Projected)"), files, warnings);
}

fn warn_overlapping_files(volume: &str, files: Vec<VolumeFile>, warnings: &mut Vec<String>) {
    for (i, file) in files.iter().enumerate() {
        for other in files[..i].iter().filter(|other| file.overlaps(other)) {
            warnings.push(format!(
                "{volume}: overlapping paths: {} with {}",
                file.describe(),
                other.describe()
            ));
        }
    }
}

fn source_files(source: &Value, title: &str) -> Vec<VolumeFile> {
    array_at(source, "/items").iter().map(|item| VolumeFile::new(str_at(item, "/path"), title)).collect()
}

fn projected_source_files(source: &Value) -> Vec<VolumeFile> {
    let files_of_kind = |kind: &str, title: &str| {
        source_files(&source[kind], &format!("{title} {:?}", str_at(source, &format!("/{kind}/name"))))
    };
    let mut files = files_of_kind("configMap", "ConfigMap");
    files.extend(files_of_kind("secret", "Secret"));
    files.extend(source_files(&source["downwardAPI"], "DownwardAPI"));
    let bundle = &source["clusterTrustBundle"];
    let bundle_name = [str_at(bundle, "/name"), str_at(bundle, "/signerName")];
    let bundle_name = bundle_name.iter().find(|name| !name.is_empty()).copied().unwrap_or_default();
    let certificate = &source["podCertificate"];
    for (path, title) in [
        (str_at(source, "/serviceAccountToken/path"), "ServiceAccountToken".to_owned()),
        (str_at(bundle, "/path"), format!("ClusterTrustBundle {bundle_name:?}")),
        (str_at(certificate, "/certificateChainPath"), "PodCertificate chain".to_owned()),
        (str_at(certificate, "/keyPath"), "PodCertificate key".to_owned()),
        (str_at(certificate, "/credentialBundlePath"), "PodCertificate credential bundle".to_owned()),
    ] {
        if !path.is_empty() {
            files.push(VolumeFile::new(path, &title));
        }
    }
    files
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn overlapping_volume_paths_are_reported() {
        let warnings_about = |volume: Value| {
            let mut warnings = Vec::new();
            warn_overlapping_paths(&volume, &mut warnings);
            warnings
        };
        let item = |path: &str| json!({"path": path});
        let secret = json!({"name": "v", "secret": {"secretName": "s", "items": [item("a"), item("a/b/"), item("ab")]}});
        assert_eq!(warnings_about(secret), [r#"volume "v" (Secret "s"): overlapping paths: "a/b" with "a""#]);
        let projected = json!({"name": "v", "projected": {"sources": [{},
            {"serviceAccountToken": {"path": "token"}}, {"secret": {"name": "s", "items": [item("token")]}}]}});
        assert_eq!(
            warnings_about(projected),
            [
                r#"volume "v" (Projected) has no sources provided"#,
                r#"volume "v" (Projected): overlapping paths: "token" (Secret "s") with "token" (ServiceAccountToken)"#,
            ]
        );
    }
}
