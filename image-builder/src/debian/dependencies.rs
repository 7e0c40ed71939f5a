//! Selects the packages that a request needs with their dependencies. There is no search for alternatives:
//! the first one that exists is selected. That is enough within one Debian release, and a recipe can name a
//! different alternative.
//!
//! This rule is too simple to need a library for resolving dependencies.

use crate::debian::control::{DebianPackage, PackageRelation};
use std::collections::{BTreeMap, BTreeSet};

/// The packages that a board's recipes request and exclude.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PackageRequest {
    pub packages: BTreeSet<String>,
    /// Packages that are never selected. Others are selected even if they depend on these.
    pub exclude: BTreeSet<String>,
    /// One line for each source that a layer adds, so that a lock is outdated when they change.
    pub layer_sources: Vec<String>,
}

/// Start of the names of the packages with a kernel's headers.
pub const KERNEL_HEADERS_PREFIX: &str = "linux-headers-";

/// Why no set of packages satisfies a request.
#[derive(Debug, thiserror::Error, PartialEq, Eq)]
pub enum ResolveError {
    #[error("there is no package {0:?}")]
    UnknownPackage(String),
    #[error("package {0:?} is both requested and excluded")]
    RequestedAndExcluded(String),
    #[error("{package} depends on {relation}, which no package provides")]
    UnmetDependency {
        package: String,
        /// All alternatives of the dependency, as in `a | b`.
        relation: String,
    },
    #[error("{package} and {other} cannot be installed together: {package} conflicts with {relation}")]
    Conflict {
        package: String,
        other: String,
        /// The `Conflicts` or `Breaks` relation of `package`.
        relation: String,
    },
}

/// The highest version of each package in all indexes.
#[derive(Debug, Default)]
pub struct PackagePool {
    packages: BTreeMap<String, DebianPackage>,
    providers: BTreeMap<String, BTreeSet<String>>,
}

impl PackagePool {
    /// Adds the packages of an index. Of several versions the highest is kept, of equal ones the first.
    pub fn add(&mut self, packages: impl IntoIterator<Item = DebianPackage>) {
        for package in packages {
            match self.packages.get(&package.name) {
                Some(existing_package) if existing_package.version >= package.version => {}
                _ => {
                    self.packages.insert(package.name.clone(), package);
                }
            }
        }
        self.providers.clear();
        for package in self.packages.values() {
            for (virtual_name, _) in &package.provides {
                self.providers.entry(virtual_name.clone()).or_default().insert(package.name.clone());
            }
        }
    }

    /// Like `add`, but the packages replace those in the pool, also if their versions are lower.
    pub fn replace(&mut self, packages: Vec<DebianPackage>) {
        for package in &packages {
            self.packages.remove(&package.name);
        }
        self.add(packages);
    }

    /// Returns the requested packages and their dependencies, by name.
    pub fn resolve(&self, request: &PackageRequest) -> Result<BTreeMap<&str, &DebianPackage>, ResolveError> {
        if let Some(name) = request.packages.intersection(&request.exclude).next() {
            return Err(ResolveError::RequestedAndExcluded(name.clone()));
        }
        let mut selection: BTreeMap<&str, &DebianPackage> = BTreeMap::new();
        for name in &request.packages {
            let package =
                self.packages.get(name).ok_or_else(|| ResolveError::UnknownPackage(name.clone()))?;
            selection.insert(&package.name, package);
        }
        let mut unvisited: Vec<&DebianPackage> = selection.values().rev().copied().collect();
        while let Some(package) = unvisited.pop() {
            // Headers depend on a compiler, but modules are compiled with that of the build machine.
            let is_headers = |name: &str| name.starts_with(KERNEL_HEADERS_PREFIX);
            for group in &package.depends {
                if is_headers(&package.name) && !group.iter().any(|relation| is_headers(&relation.name)) {
                    continue;
                }
                if let Some(dependency) =
                    self.select_dependency(package, group, &selection, &request.exclude)?
                {
                    selection.insert(&dependency.name, dependency);
                    unvisited.push(dependency);
                }
            }
        }
        check_conflicts(&selection)?;
        Ok(selection)
    }

    /// Returns the package to add for a dependency. `None` if the dependency is satisfied or excluded.
    fn select_dependency<'a>(
        &'a self,
        package: &DebianPackage,
        alternatives: &'a [PackageRelation],
        selection: &BTreeMap<&str, &DebianPackage>,
        exclude: &BTreeSet<String>,
    ) -> Result<Option<&'a DebianPackage>, ResolveError> {
        if alternatives.iter().any(|relation| {
            self.satisfying_packages(relation).any(|c| selection.contains_key(c.name.as_str()))
        }) {
            return Ok(None);
        }
        let mut candidates =
            alternatives.iter().flat_map(|relation| self.satisfying_packages(relation)).peekable();
        let exists = candidates.peek().is_some();
        match candidates.find(|candidate| !exclude.contains(&candidate.name)) {
            Some(candidate) => Ok(Some(candidate)),
            None if exists || alternatives.iter().any(|r| exclude.contains(&r.name)) => Ok(None),
            None => Err(ResolveError::UnmetDependency {
                package: package.name.clone(),
                relation: format_alternatives(alternatives),
            }),
        }
    }

    /// Returns the packages that satisfy a relation. A package with that name comes before those that provide
    /// it.
    fn satisfying_packages<'a>(
        &'a self,
        relation: &'a PackageRelation,
    ) -> impl Iterator<Item = &'a DebianPackage> {
        let providers = self.providers.get(&relation.name).into_iter().flatten();
        let real = self.packages.get(&relation.name);
        real.into_iter()
            .chain(providers.filter_map(|name| self.packages.get(name)))
            .filter(move |package| relation.is_satisfied_by(package))
    }
}

fn format_alternatives(group: &[PackageRelation]) -> String {
    group.iter().map(ToString::to_string).collect::<Vec<_>>().join(" | ")
}

fn check_conflicts(selection: &BTreeMap<&str, &DebianPackage>) -> Result<(), ResolveError> {
    for package in selection.values() {
        for relation in &package.conflicts {
            // A package can conflict with a virtual package that it provides itself. Then only one provider
            // can be installed.
            let other = selection
                .values()
                .find(|other| other.name != package.name && relation.is_satisfied_by(other));
            if let Some(other) = other {
                return Err(ResolveError::Conflict {
                    package: package.name.clone(),
                    other: other.name.clone(),
                    relation: relation.to_string(),
                });
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::debian::control::parse_relations;
    use crate::debian::version::DebianVersion;
    use proptest::prelude::*;

    fn test_package(name: &str, version: &str, depends: &str, other: &str) -> DebianPackage {
        let (provides, conflicts) = other.split_once(';').unwrap_or((other, ""));
        DebianPackage {
            name: name.into(),
            version: DebianVersion::new(version),
            arch: "all".into(),
            depends: parse_relations(depends).unwrap(),
            conflicts: parse_relations(conflicts).unwrap().concat(),
            provides: parse_relations(provides)
                .unwrap()
                .concat()
                .into_iter()
                .map(|r| (r.name, None))
                .collect(),
            path: name.into(),
            size: 1,
            sha256: String::new(),
        }
    }

    fn test_pool(packages: &[DebianPackage]) -> PackagePool {
        let mut pool = PackagePool::default();
        pool.add(packages.iter().cloned());
        pool
    }

    fn test_request(packages: &[&str], exclude: &[&str]) -> PackageRequest {
        let set = |names: &[&str]| names.iter().map(|n| (*n).to_owned()).collect();
        PackageRequest { packages: set(packages), exclude: set(exclude), ..Default::default() }
    }

    fn resolve_names(
        pool: &PackagePool,
        packages: &[&str],
        exclude: &[&str],
    ) -> Result<String, ResolveError> {
        Ok(pool.resolve(&test_request(packages, exclude))?.into_keys().collect::<Vec<_>>().join(" "))
    }

    #[test]
    fn dependencies_use_the_first_existing_alternative() {
        let pool = test_pool(&[
            test_package("web", "1", "libc (>= 2), gone | mail-agent, shell", ""),
            test_package("libc", "2.1", "", ""),
            test_package("dash", "1", "", "shell"),
            test_package("bash", "1", "", "shell"),
            test_package("exim", "1", "web", "mail-agent"),
        ]);
        assert_eq!(resolve_names(&pool, &["web"], &[]).unwrap(), "bash exim libc web");
        assert_eq!(resolve_names(&pool, &["web", "dash"], &[]).unwrap(), "dash exim libc web");
        assert_eq!(resolve_names(&pool, &["web"], &["exim", "bash"]).unwrap(), "dash libc web");
        assert_eq!(resolve_names(&pool, &["web"], &["libc", "exim"]).unwrap(), "bash web");
    }

    #[test]
    fn unsatisfiable_requests_have_specific_errors() {
        let pool = test_pool(&[
            test_package("web", "1", "libc (>= 3)", ""),
            test_package("libc", "2.1", "", ""),
            test_package("exim", "1", "", "mta;mta"),
            test_package("postfix", "1", "", "mta;mta"),
        ]);
        assert_eq!(
            resolve_names(&pool, &["nginx"], &[]).unwrap_err(),
            ResolveError::UnknownPackage("nginx".into())
        );
        assert_eq!(
            resolve_names(&pool, &["libc"], &["libc"]).unwrap_err(),
            ResolveError::RequestedAndExcluded("libc".into())
        );
        assert_eq!(
            resolve_names(&pool, &["web"], &[]).unwrap_err().to_string(),
            "web depends on libc (>= 3), which no package provides"
        );
        assert_eq!(resolve_names(&pool, &["exim"], &[]).unwrap(), "exim");
        assert!(matches!(
            resolve_names(&pool, &["exim", "postfix"], &[]),
            Err(ResolveError::Conflict { .. })
        ));
    }

    #[test]
    fn highest_version_is_selected_in_any_order() {
        for versions in [["1", "2"], ["2", "1"]] {
            let pool = test_pool(&versions.map(|v| test_package("a", v, "", "")));
            assert_eq!(pool.resolve(&test_request(&["a"], &[])).unwrap()["a"].version.as_str(), "2");
        }
    }

    #[test]
    fn kernel_headers_are_selected_without_a_compiler() {
        let pool = test_pool(&[
            test_package("linux-headers-arm64", "1", "linux-headers-common, gcc", ""),
            test_package("linux-headers-common", "1", "", ""),
            test_package("gcc", "1", "", ""),
        ]);
        let names = resolve_names(&pool, &["linux-headers-arm64"], &[]).unwrap();
        assert_eq!(names, "linux-headers-arm64 linux-headers-common");
    }

    proptest! {
        /// The result contains the requested packages, their dependencies, and no excluded package.
        #[test]
        fn resolved_packages_are_complete(
            edges in proptest::collection::vec((0usize..12, 0usize..12, 0usize..12), 0..30),
            requested_numbers in proptest::collection::btree_set(0usize..12, 1..4),
            excluded_numbers in proptest::collection::btree_set(0usize..12, 0..3),
        ) {
            let packages: Vec<DebianPackage> = (0..12).map(|i| {
                let depends: Vec<String> =
                    edges.iter().filter(|e| e.0 == i).map(|e| format!("p{} | p{}", e.1, e.2)).collect();
                test_package(&format!("p{i}"), "1", &depends.join(", "), "")
            }).collect();
            let pool = test_pool(&packages);
            let name = |i: &usize| format!("p{i}");
            let request = PackageRequest {
                packages: requested_numbers.iter().map(name).collect(),
                exclude: excluded_numbers.iter().map(name).collect(),
                ..Default::default()
            };
            match pool.resolve(&request) {
                Err(error) => prop_assert!(matches!(error, ResolveError::RequestedAndExcluded(_)), "{}", error),
                Ok(selection) => {
                    prop_assert!(request.packages.iter().all(|p| selection.contains_key(p.as_str())));
                    prop_assert!(!request.exclude.iter().any(|p| selection.contains_key(p.as_str())));
                    for package in selection.values() {
                        for group in &package.depends {
                            prop_assert!(group.iter().any(|r| selection.contains_key(r.name.as_str()))
                                || group.iter().all(|r| request.exclude.contains(&r.name)));
                        }
                    }
                }
            }
        }
    }
}
