//! Finds the names of repositories in the paths of requests, and derives the names of their Kubernetes objects.

/// Longer names of Kubernetes objects would exceed their limit together with the hash.
const MAX_PLAIN_OBJECT_NAME_LENGTH: usize = 200;

/// The name of the Kubernetes object of a repository. It is the repository's name, or similar to it if that
/// contains characters which Kubernetes does not allow.
pub fn repository_object_name(repository: &str) -> String {
    if !repository.contains(['/', '_']) && repository.len() <= MAX_PLAIN_OBJECT_NAME_LENGTH {
        return repository.to_owned();
    }
    let readable_part: String = repository
        .chars()
        .take(MAX_PLAIN_OBJECT_NAME_LENGTH)
        .map(|c| if matches!(c, '/' | '_' | '.') { '-' } else { c })
        .collect();
    let digest = runtime::sha256_digest(repository.as_bytes());
    format!("{readable_part}-{}", &digest["sha256:".len()..][..10])
}

/// What a request to the registry is about.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum RegistryResource<'a> {
    /// `/v2/`, with which clients test the registry and their credentials.
    Version,
    /// The list of all repositories.
    Catalog,
    TagList(&'a str),
    /// A repository, and a tag or digest.
    Manifest(&'a str, &'a str),
    /// A repository and a digest.
    Blob(&'a str, &'a str),
    NewUpload(&'a str),
    /// A repository and the id of the upload.
    Upload(&'a str, &'a str),
    /// The manifests that refer to the one with this digest.
    Referrers(&'a str, &'a str),
}

impl<'a> RegistryResource<'a> {
    /// Parses the path of a request. The name of a repository can contain any of the words that follow it, so
    /// the last one counts.
    pub(crate) fn from_path(path: &'a str) -> Option<Self> {
        let rest = path.strip_prefix("/v2")?;
        let rest = match rest {
            "" | "/" => return Some(Self::Version),
            "/_catalog" => return Some(Self::Catalog),
            _ => rest.strip_prefix('/')?,
        };
        if let Some(repository) = rest.strip_suffix("/tags/list") {
            return Some(Self::TagList(repository));
        }
        if let Some(repository) =
            rest.strip_suffix("/blobs/uploads/").or_else(|| rest.strip_suffix("/blobs/uploads"))
        {
            return Some(Self::NewUpload(repository));
        }
        let (parent, last) = rest.rsplit_once('/')?;
        let (repository, kind) = match parent.strip_suffix("/blobs/uploads") {
            Some(repository) => (repository, "uploads"),
            None => parent.rsplit_once('/')?,
        };
        match kind {
            "uploads" => Some(Self::Upload(repository, last)),
            "manifests" => Some(Self::Manifest(repository, last)),
            "blobs" => Some(Self::Blob(repository, last)),
            "referrers" => Some(Self::Referrers(repository, last)),
            _ => None,
        }
    }

    pub(crate) fn repository(&self) -> Option<&'a str> {
        match self {
            Self::Version | Self::Catalog => None,
            Self::TagList(repository)
            | Self::Manifest(repository, _)
            | Self::Blob(repository, _)
            | Self::NewUpload(repository)
            | Self::Upload(repository, _)
            | Self::Referrers(repository, _) => Some(repository),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repositories_have_unique_valid_object_names() {
        assert_eq!(repository_object_name("my-app.x"), "my-app.x");
        let names = ["team/app_1", "team-app/1", "team/app/1"].map(repository_object_name);
        assert!(names.iter().all(|name| name.starts_with("team-app-1-")), "{names:?}");
        assert!(names[0] != names[1] && names[1] != names[2]);
        assert!(repository_object_name(&"a/".repeat(127)).len() < 253);
    }

    #[test]
    fn paths_are_parsed_from_their_end() {
        use RegistryResource as R;
        for (path, expected) in [
            ("/v2/", Some(R::Version)),
            ("/v2", Some(R::Version)),
            ("/v2/_catalog", Some(R::Catalog)),
            ("/v2/a/b/tags/list", Some(R::TagList("a/b"))),
            ("/v2/a/manifests/latest", Some(R::Manifest("a", "latest"))),
            ("/v2/a/manifests/manifests/1", Some(R::Manifest("a/manifests", "1"))),
            ("/v2/a/blobs/sha256:0", Some(R::Blob("a", "sha256:0"))),
            ("/v2/a/b/blobs/uploads/", Some(R::NewUpload("a/b"))),
            ("/v2/a/blobs/uploads", Some(R::NewUpload("a"))),
            ("/v2/a/blobs/uploads/7f", Some(R::Upload("a", "7f"))),
            ("/v2/a/referrers/sha256:0", Some(R::Referrers("a", "sha256:0"))),
            ("/v2/a/other/1", None),
            ("/v2/a", None),
            ("/v1/a/tags/list", None),
        ] {
            assert_eq!(R::from_path(path), expected, "{path}");
        }
    }
}
