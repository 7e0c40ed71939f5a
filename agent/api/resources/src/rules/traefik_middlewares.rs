//! Finds the Middlewares of Traefik that an Ingress uses. The ingress applies them, and the Node authorizer lets nodes
//! read their Secrets.

use serde::Deserialize;
use serde_json::Value;

pub const MIDDLEWARES_ANNOTATION: &str = "traefik.ingress.kubernetes.io/router.middlewares";
/// Traefik 3 has only the first group. If both have a Middleware with the same name, that one counts.
pub const MIDDLEWARE_GROUPS: [&str; 2] = ["traefik.io", "traefik.containo.us"];
/// Limits the Middlewares of an Ingress with those of its chains.
const MAX_MIDDLEWARES: usize = 100;

#[derive(Clone, Copy, Debug)]
pub struct TraefikMiddleware<'a> {
    pub namespace: &'a str,
    pub name: &'a str,
    pub spec: &'a Value,
}

impl<'a> TraefikMiddleware<'a> {
    /// Returns the kind and its settings. `None` unless there is exactly one.
    pub fn kind(&self) -> Option<(&'a str, &'a Value)> {
        let mut kinds = self.spec.as_object()?.iter().filter(|(_, settings)| !settings.is_null());
        let (kind, settings) = kinds.next()?;
        kinds.next().is_none().then_some((kind.as_str(), settings))
    }

    fn path(&self) -> String {
        format!("{}/{}", self.namespace, self.name)
    }
}

/// Why a reference leads to no Middleware. The first field is the reference.
#[derive(Debug, thiserror::Error)]
pub enum MiddlewareReferenceError {
    #[error(
        "the Middleware {0} does not exist: create it, after `kube-config enable-addon traefik` if its kind is \
         missing. In the annotation, its name is NAMESPACE-NAME@kubernetescrd"
    )]
    NotFound(String),
    #[error(
        "the Middleware {0} is not an object of the cluster: create a Middleware, and name it as \
         NAMESPACE-NAME@kubernetescrd"
    )]
    OtherProvider(String),
    #[error("the Middleware {0} can be {1} or {2}: rename one of them")]
    Ambiguous(String, String, String),
    #[error("the Middleware {0} is a chain that includes itself")]
    Cycle(String),
    #[error("the Middleware {0} has a field that is invalid or not supported: {1}")]
    InvalidChain(String, serde_json::Error),
    /// All further references were skipped.
    #[error("the Middleware {0} exceeds the limit of {MAX_MIDDLEWARES} for one Ingress")]
    TooMany(String),
}

pub type ResolvedMiddleware<'a> = Result<TraefikMiddleware<'a>, MiddlewareReferenceError>;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct ChainSpec {
    middlewares: Vec<ChainMember>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct ChainMember {
    name: String,
    namespace: Option<String>,
}

/// Returns the Middlewares in the value of [`MIDDLEWARES_ANNOTATION`] in their order, with the members of chains in
/// their place. `objects` are sorted by [`MIDDLEWARE_GROUPS`].
pub fn resolve_middlewares<'a>(
    annotation: &str,
    ingress_namespace: &str,
    objects: &[TraefikMiddleware<'a>],
) -> Vec<ResolvedMiddleware<'a>> {
    let mut resolution = ChainResolution { objects, open_chains: Vec::new(), count: 0, resolved: Vec::new() };
    for id in annotation.split(',').map(str::trim).filter(|id| !id.is_empty()) {
        resolution.add(find_by_id(objects, id, ingress_namespace));
    }
    resolution.resolved
}

struct ChainResolution<'a, 'b> {
    objects: &'b [TraefikMiddleware<'a>],
    open_chains: Vec<String>,
    count: usize,
    resolved: Vec<ResolvedMiddleware<'a>>,
}

impl<'a> ChainResolution<'a, '_> {
    fn add(&mut self, found: ResolvedMiddleware<'a>) {
        if self.count > MAX_MIDDLEWARES {
            return;
        }
        if let Err(error) = found.and_then(|middleware| self.add_middleware(middleware)) {
            self.resolved.push(Err(error));
        }
    }

    fn add_middleware(&mut self, middleware: TraefikMiddleware<'a>) -> Result<(), MiddlewareReferenceError> {
        let path = middleware.path();
        self.count += 1;
        if self.count > MAX_MIDDLEWARES {
            return Err(MiddlewareReferenceError::TooMany(path));
        }
        let Some(("chain", settings)) = middleware.kind() else {
            self.resolved.push(Ok(middleware));
            return Ok(());
        };
        if self.open_chains.contains(&path) {
            return Err(MiddlewareReferenceError::Cycle(path));
        }
        let chain = ChainSpec::deserialize(settings)
            .map_err(|error| MiddlewareReferenceError::InvalidChain(path.clone(), error))?;
        self.open_chains.push(path);
        for ChainMember { name, namespace } in &chain.middlewares {
            let namespace = namespace.as_deref().filter(|namespace| !namespace.is_empty());
            self.add(if name.contains('@') {
                find_by_id(self.objects, name, middleware.namespace)
            } else {
                find_by_name(self.objects, namespace.unwrap_or(middleware.namespace), name)
            });
        }
        self.open_chains.pop();
        Ok(())
    }
}

fn find_by_name<'a>(
    objects: &[TraefikMiddleware<'a>],
    namespace: &str,
    name: &str,
) -> ResolvedMiddleware<'a> {
    let found = objects.iter().find(|object| object.namespace == namespace && object.name == name);
    found.copied().ok_or_else(|| MiddlewareReferenceError::NotFound(format!("{namespace}/{name}")))
}

/// Finds a name such as `default-redirect@kubernetescrd`. Both of its parts can have hyphens, so it can stand for several
/// objects.
fn find_by_id<'a>(
    objects: &[TraefikMiddleware<'a>],
    id: &str,
    own_namespace: &str,
) -> ResolvedMiddleware<'a> {
    let Some(wanted) = id.strip_suffix("@kubernetescrd").map(|name| name.replace('.', "-")) else {
        return Err(MiddlewareReferenceError::OtherProvider(id.to_owned()));
    };
    let has_id = |object: &&TraefikMiddleware<'a>| {
        format!("{}-{}", object.namespace, object.name.replace('.', "-")) == wanted
    };
    let mut found: Vec<_> = objects.iter().filter(has_id).collect();
    if found.iter().any(|object| object.namespace == own_namespace) {
        found.retain(|object| object.namespace == own_namespace);
    }
    let first = found.first().ok_or_else(|| MiddlewareReferenceError::NotFound(id.to_owned()))?;
    match found.iter().find(|other| other.path() != first.path()) {
        Some(second) => Err(MiddlewareReferenceError::Ambiguous(id.to_owned(), first.path(), second.path())),
        None => Ok(**first),
    }
}
