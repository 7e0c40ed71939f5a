//! Selects today's versions for a list in `image-builder/toolchain`. People choose the packages of such a list,
//! because the build machine already has most of their dependencies.

use crate::debian::control::DebianPackage;
use crate::debian::version::DebianVersion;
use crate::schema::Arch;
use anyhow::{Context, Result, bail};
use jiff::Timestamp;
use toml_edit::{DocumentMut, Table, value};

/// A package with the address of its archive.
type AvailablePackage = (DebianPackage, String);

/// A list with today's versions.
#[derive(Debug)]
pub struct RefreshedToolList {
    pub text: String,
    /// One line for each package that has changed.
    pub changes: Vec<String>,
}

/// Refreshes the text of a list, and keeps its comments. `read_packages` returns the verified packages of an
/// architecture.
pub fn refresh_tool_list(
    text: &str,
    read_packages: &dyn Fn(Arch) -> Result<Vec<AvailablePackage>>,
    now: Timestamp,
) -> Result<RefreshedToolList> {
    let mut list: DocumentMut = text.parse()?;
    let debs =
        list.get_mut("deb").and_then(|debs| debs.as_array_of_tables_mut()).context("has no [[deb]]")?;
    let (mut unvisited_count, mut changes) = (debs.len(), Vec::new());
    for arch in [Arch::Amd64, Arch::Arm64, Arch::Armhf] {
        let entries: Vec<&mut Table> =
            debs.iter_mut().filter(|deb| string_field(deb, "arch") == arch.debian_name()).collect();
        if entries.is_empty() {
            continue;
        }
        unvisited_count -= entries.len();
        let available = read_packages(arch)?;
        let names = entries.iter().map(|deb| string_field(deb, "name").to_owned()).collect();
        for (deb, name) in entries.into_iter().zip(follow_renamed_packages(names, &available)) {
            let newest = find_newest(&available, &name)
                .with_context(|| format!("Debian has no {name} for {arch}: edit the list"))?;
            changes.extend(update_entry(deb, newest)?);
        }
    }
    if unvisited_count > 0 {
        bail!("has a package whose arch is not amd64, arm64 or armhf");
    }
    // The address ends with a time at which Debian's archives had all listed versions.
    let fallback = list.get("fallback").and_then(|fallback| fallback.as_str()?.rsplit_once('/'));
    if let Some((archive, _time)) = fallback.filter(|_| !changes.is_empty()) {
        let fallback = format!("{archive}/{}", now.strftime("%Y%m%dT235959Z"));
        list["fallback"] = value(fallback);
    }
    Ok(RefreshedToolList { text: list.to_string(), changes })
}

fn string_field<'a>(deb: &'a Table, key: &str) -> &'a str {
    deb.get(key).and_then(|item| item.as_str()).unwrap_or_default()
}

fn find_newest<'a>(available: &'a [AvailablePackage], name: &str) -> Option<&'a AvailablePackage> {
    available.iter().filter(|(package, _)| package.name == name).max_by(|a, b| a.0.version.cmp(&b.0.version))
}

/// Replaces names that contain a version: if a listed package now depends on `libllvm23`, that replaces `libllvm22`.
fn follow_renamed_packages(mut names: Vec<String>, available: &[AvailablePackage]) -> Vec<String> {
    fn stem(name: &str) -> &str {
        name.trim_end_matches(|c: char| c.is_ascii_digit() || c == '.' || c == '-')
    }
    // A renamed package can rename one of its own dependencies in the next round.
    for _ in 0..names.len() {
        let packages = names.iter().filter_map(|name| find_newest(available, name));
        let dependencies: Vec<&str> = packages
            .flat_map(|(package, _)| package.depends.iter().filter_map(|alternatives| alternatives.first()))
            .map(|relation| relation.name.as_str())
            .collect();
        for name in names.iter_mut().filter(|name| !dependencies.contains(&name.as_str())) {
            if let Some(successor) = dependencies.iter().find(|dependency| stem(dependency) == stem(name)) {
                (*successor).clone_into(name);
            }
        }
    }
    names
}

/// Writes a package to its entry. Returns a description if that changes the entry.
fn update_entry(deb: &mut Table, (package, uri): &AvailablePackage) -> Result<Option<String>> {
    if string_field(deb, "sha256") == package.sha256 {
        return Ok(None);
    }
    let old_version = string_field(deb, "version");
    let change = format!("{} for {}: {old_version} -> {}", package.name, package.arch, package.version);
    // An outdated mirror could otherwise bring back fixed vulnerabilities.
    if package.version < DebianVersion::new(old_version) {
        bail!("the mirror's version is older than the list's ({change}): try again later");
    }
    deb["name"] = value(&package.name);
    deb["version"] = value(package.version.to_string());
    deb["size"] = value(i64::try_from(package.size)?);
    deb["sha256"] = value(&package.sha256);
    deb["uri"] = value(uri);
    deb["path"] = value(&package.path);
    Ok(Some(format!("  {change}")))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::debian::control::parse_package_index;
    use crate::host::hash::sha256_hex;

    /// Returns a list with these names, all of one version.
    fn list_text(time: &str, names: &[&str], version: &str) -> String {
        let entries = names.iter().map(|name| {
            format!(
                "\n[[deb]]\nname = \"{name}\"\nversion = \"{version}\"\narch = \"amd64\"\nsize = 1\nsha256 = \"{}\"\n\
                 uri = \"http://mirror\"\npath = \"pool/{name}.deb\"\n",
                sha256_hex(version.as_bytes())
            )
        });
        format!(
            "# A comment.\nfallback = \"https://old/@ARCHIVE@/{time}\"\n{}",
            entries.collect::<Vec<_>>().concat()
        )
    }

    /// Each package is its name, version and dependencies.
    fn refresh(text: &str, packages: &[[&str; 3]]) -> Result<RefreshedToolList> {
        let paragraphs = packages.iter().map(|[name, version, depends]| {
            format!(
                "Package: {name}\nVersion: {version}\nArchitecture: amd64\nDepends: {depends}\n\
                 Filename: pool/{name}.deb\nSize: 1\nSHA256: {}\n\n",
                sha256_hex(version.as_bytes())
            )
        });
        let index = parse_package_index(&paragraphs.collect::<Vec<_>>().concat())?;
        let available: Vec<_> =
            index.into_iter().map(|package| (package, "http://mirror".to_owned())).collect();
        refresh_tool_list(text, &|_| Ok(available.clone()), "2027-02-03T04:05:06Z".parse()?)
    }

    #[test]
    fn newest_versions_and_renamed_dependencies_are_selected() {
        let packages = [
            ["rustc", "1", "libstd-1.96"],
            ["libstd-1.96", "1", "libllvm22"],
            ["libllvm22", "1", ""],
            ["rustc", "2", "libc6, libstd-1.97"],
            ["libstd-1.97", "2", "libllvm23"],
            ["libllvm23", "2", ""],
        ];
        let old = list_text("then", &["libllvm22", "libstd-1.96", "rustc"], "1");
        let new = refresh(&old, &packages).unwrap();
        assert_eq!(new.text, list_text("20270203T235959Z", &["libllvm23", "libstd-1.97", "rustc"], "2"));
        assert_eq!(new.changes[2], "  rustc for amd64: 1 -> 2");
        assert_eq!(refresh(&old, &packages[..3]).unwrap().text, old);
    }

    #[test]
    fn older_and_missing_packages_are_refused() {
        let old = list_text("then", &["rustc"], "2");
        let error = |text: &str, package| refresh(text, &[package]).unwrap_err().to_string();
        assert!(error(&old, ["rustc", "1", ""]).contains("older"));
        assert!(error(&old, ["gcc", "2", ""]).contains("no rustc for amd64"));
        assert!(error(&old.replace("amd64", "all"), ["rustc", "2", ""]).contains("arch"));
    }
}
