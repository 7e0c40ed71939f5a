//! Enables and masks systemd units in a `FileTree`, as `systemctl --root` does: it creates symbolic links in
//! `/etc/systemd/system` according to a unit's `[Install]` section.

use crate::root_fs::file_tree::{FileNode, FileTree, TreeError};
use std::collections::BTreeSet;

const UNIT_DIRECTORIES: [&str; 2] = ["etc/systemd/system", "usr/lib/systemd/system"];

/// Why a unit cannot be enabled, masked or set as the default.
#[derive(Debug, thiserror::Error)]
pub enum UnitError {
    #[error("no unit {0} is in the image")]
    NotFound(String),
    #[error("{path} is not UTF-8 text")]
    NotText {
        path: String,
        #[source]
        source: std::str::Utf8Error,
    },
    #[error("{0} has no [Install] section: it cannot be enabled, only started by other units")]
    NoInstallSection(String),
    #[error("{0} is a template: name an instance")]
    TemplateWithoutInstance(String),
    #[error(transparent)]
    Symlink(#[from] TreeError),
}

/// The `[Install]` section of a unit file.
#[derive(Debug, Default, PartialEq, Eq)]
struct InstallSection {
    wanted_by: Vec<(&'static str, String)>,
    alias: Vec<String>,
    also: Vec<String>,
    default_instance: Option<String>,
}

/// Enables a unit and those in its `Also=`.
pub fn enable_unit(tree: &mut FileTree, unit: &str) -> Result<(), UnitError> {
    let mut enabled = BTreeSet::new();
    let mut pending = vec![unit.to_owned()];
    while let Some(unit) = pending.pop() {
        if enabled.insert(unit.clone()) {
            pending.extend(enable_without_dependencies(tree, &unit)?);
        }
    }
    Ok(())
}

fn enable_without_dependencies(tree: &mut FileTree, unit: &str) -> Result<Vec<String>, UnitError> {
    let (path, template) = find_unit_file(tree, unit)?;
    let text = std::str::from_utf8(tree.read_file(&path).unwrap_or_default());
    let text = text.map_err(|source| UnitError::NotText { path: path.clone(), source })?;
    let install = parse_install_section(text);
    if install == InstallSection::default() {
        return Err(UnitError::NoInstallSection(unit.to_owned()));
    }
    let name = match (&install.default_instance, template && is_bare_template(unit)) {
        (Some(instance), true) => unit.replacen("@.", &format!("@{instance}."), 1),
        (None, true) => return Err(UnitError::TemplateWithoutInstance(unit.to_owned())),
        _ => unit.to_owned(),
    };
    let target = format!("/{path}");
    for (suffix, wanted_by) in &install.wanted_by {
        create_symlink(
            tree,
            &format!("etc/systemd/system/{}.{suffix}/{name}", expand_specifiers(wanted_by, &name)),
            &target,
        )?;
    }
    for alias in &install.alias {
        create_symlink(tree, &format!("etc/systemd/system/{}", expand_specifiers(alias, &name)), &target)?;
    }
    Ok(install.also)
}

/// Masks a unit, which need not exist.
pub fn mask_unit(tree: &mut FileTree, unit: &str) -> Result<(), UnitError> {
    create_symlink(tree, &format!("etc/systemd/system/{unit}"), "/dev/null")
}

/// Sets the unit that the boot starts, as `systemctl set-default` does.
pub fn set_default_unit(tree: &mut FileTree, unit: &str) -> Result<(), UnitError> {
    let (path, _) = find_unit_file(tree, unit)?;
    create_symlink(tree, "etc/systemd/system/default.target", &format!("/{path}"))
}

fn create_symlink(tree: &mut FileTree, path: &str, target: &str) -> Result<(), UnitError> {
    Ok(tree.insert(path, FileNode::symlink(target))?)
}

/// Returns the path of a unit file, and whether it is a template.
fn find_unit_file(tree: &FileTree, unit: &str) -> Result<(String, bool), UnitError> {
    let existing_path = |name: &str| {
        UNIT_DIRECTORIES.iter().map(|dir| format!("{dir}/{name}")).find(|p| tree.read_file(p).is_some())
    };
    if let Some(path) = existing_path(unit) {
        return Ok((path, unit.contains("@.")));
    }
    let template_path = || {
        let (stem, instance) = unit.split_once('@')?;
        let (_, suffix) = instance.rsplit_once('.')?;
        existing_path(&format!("{stem}@.{suffix}"))
    };
    Ok((template_path().ok_or_else(|| UnitError::NotFound(unit.to_owned()))?, true))
}

fn is_bare_template(unit: &str) -> bool {
    unit.contains("@.")
}

/// Expands `%i`, `%p` and other specifiers in the values of `[Install]`.
fn expand_specifiers(text: &str, unit: &str) -> String {
    let stem = unit.rsplit_once('.').map_or(unit, |(stem, _)| stem);
    let (prefix, instance) = stem.split_once('@').unwrap_or((stem, ""));
    text.replace("%i", instance)
        .replace("%I", instance)
        .replace("%p", prefix)
        .replace("%N", stem)
        .replace("%n", unit)
}

fn parse_install_section(text: &str) -> InstallSection {
    let mut install = InstallSection::default();
    let mut is_install_section = false;
    for line in text.replace("\\\n", " ").lines().map(str::trim) {
        if line.starts_with('[') {
            is_install_section = line == "[Install]";
            continue;
        }
        let Some((key, value)) =
            line.split_once('=').filter(|_| is_install_section && !line.starts_with(['#', ';']))
        else {
            continue;
        };
        let mut words = value.split_whitespace().map(str::to_owned);
        match key.trim() {
            "WantedBy" => install.wanted_by.extend(words.map(|w| ("wants", w))),
            "RequiredBy" => install.wanted_by.extend(words.map(|w| ("requires", w))),
            "UpheldBy" => install.wanted_by.extend(words.map(|w| ("upholds", w))),
            "Alias" => install.alias.extend(words),
            "Also" => install.also.extend(words),
            "DefaultInstance" => install.default_instance = words.next_back(),
            _ => {}
        }
    }
    install
}

#[cfg(test)]
mod tests {
    use super::*;

    fn tree_with_units(units: &[(&str, &str)]) -> FileTree {
        let mut tree = FileTree::default();
        for (name, text) in units {
            let path = format!("usr/lib/systemd/system/{name}");
            tree.insert(&path, FileNode::file(text.as_bytes(), 0o644)).unwrap();
        }
        tree
    }

    fn list_symlinks(tree: &FileTree) -> Vec<String> {
        use crate::root_fs::file_tree::FileKind;
        let link = |(path, node): (&str, &FileNode)| match &node.kind {
            FileKind::Symlink(target) => Some(format!("{path} -> {target}")),
            _ => None,
        };
        tree.descendants("etc/systemd/system").filter_map(link).collect()
    }

    #[test]
    fn units_are_enabled_as_their_install_section_says() {
        let mut tree = tree_with_units(&[
            (
                "a.service",
                "[Unit]\nWantedBy=no.target\n[Install]\n# WantedBy=old.target\nWantedBy=multi-user.target \\\n x.target\nAlias=dbus-a.service\nAlso=a.socket\n",
            ),
            ("a.socket", "[Install]\nWantedBy=sockets.target\nAlso=a.service\n"),
            ("getty@.service", "[Install]\nWantedBy=getty.target\nDefaultInstance=tty1\n"),
        ]);
        enable_unit(&mut tree, "a.service").unwrap();
        enable_unit(&mut tree, "getty@.service").unwrap();
        enable_unit(&mut tree, "getty@ttyS1.service").unwrap();
        mask_unit(&mut tree, "ldconfig.service").unwrap();
        assert_eq!(
            list_symlinks(&tree),
            [
                "etc/systemd/system/dbus-a.service -> /usr/lib/systemd/system/a.service",
                "etc/systemd/system/getty.target.wants/getty@tty1.service -> /usr/lib/systemd/system/getty@.service",
                "etc/systemd/system/getty.target.wants/getty@ttyS1.service -> /usr/lib/systemd/system/getty@.service",
                "etc/systemd/system/ldconfig.service -> /dev/null",
                "etc/systemd/system/multi-user.target.wants/a.service -> /usr/lib/systemd/system/a.service",
                "etc/systemd/system/sockets.target.wants/a.socket -> /usr/lib/systemd/system/a.socket",
                "etc/systemd/system/x.target.wants/a.service -> /usr/lib/systemd/system/a.service",
            ]
        );
    }

    #[test]
    fn units_that_cannot_be_enabled_are_errors() {
        let mut tree =
            tree_with_units(&[("static.service", "[Service]\n"), ("t@.service", "[Install]\nWantedBy=x\n")]);
        let mut error = |unit: &str| enable_unit(&mut tree, unit).unwrap_err().to_string();
        assert!(error("gone.service").contains("no unit gone.service"));
        assert!(error("static.service").contains("no [Install]"));
        assert!(error("t@.service").contains("name an instance"));
        assert!(set_default_unit(&mut tree, "gone.target").is_err());
    }
}
