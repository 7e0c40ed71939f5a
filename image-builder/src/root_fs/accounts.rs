//! Creates the users and groups of the image: Debian's fixed ones and those of sysusers.d(5), which systemd
//! would otherwise create at every boot, because the root is read-only.

use crate::root_fs::file_tree::{FileNode, FileTree};
use anyhow::{Context, Result, bail};
use std::collections::BTreeMap;

/// IDs for accounts without a fixed one: above Debian's fixed IDs, and below those of human users.
const DYNAMIC_IDS: std::ops::Range<u32> = 300..900;
const NOLOGIN_SHELL: &str = "/usr/sbin/nologin";

/// The content of `/etc/passwd` and `/etc/group`.
#[derive(Debug, Default)]
pub struct Accounts {
    users: BTreeMap<String, PasswdEntry>,
    groups: BTreeMap<String, GroupEntry>,
}

#[derive(Clone, Debug)]
struct PasswdEntry {
    uid: u32,
    gid: u32,
    gecos: String,
    home: String,
    shell: String,
}

#[derive(Clone, Debug, Default)]
struct GroupEntry {
    gid: u32,
    members: Vec<String>,
}

impl Accounts {
    /// Reads the initial accounts from Debian's package base-passwd. Without it, only root exists.
    pub fn from_tree(tree: &FileTree) -> Result<Self> {
        let read = |path: &str, default: &'static str| {
            tree.read_file(path)
                .map_or(Ok(default), |bytes| std::str::from_utf8(bytes))
                .with_context(|| path.to_owned())
        };
        let passwd = read("usr/share/base-passwd/passwd.master", "root:*:0:0:root:/root:/bin/sh\n")?;
        let group = read("usr/share/base-passwd/group.master", "root:*:0:\n")?;
        let mut accounts = Self::default();
        for line in group.lines() {
            let fields: Vec<&str> = line.split(':').collect();
            let [name, _, gid, _] = fields[..] else { bail!("group.master: {line:?}") };
            accounts.groups.insert(
                name.to_owned(),
                GroupEntry { gid: gid.parse().context("gid")?, members: Vec::new() },
            );
        }
        for line in passwd.lines() {
            let fields: Vec<&str> = line.split(':').collect();
            let [name, _, uid, gid, gecos, home, shell] = fields[..] else {
                bail!("passwd.master: {line:?}")
            };
            let user = PasswdEntry {
                uid: uid.parse().context("uid")?,
                gid: gid.parse().context("gid")?,
                gecos: gecos.to_owned(),
                home: home.to_owned(),
                shell: shell.to_owned(),
            };
            accounts.users.insert(name.to_owned(), user);
        }
        Ok(accounts)
    }

    /// Applies all files in `/usr/lib/sysusers.d`, sorted by name.
    pub fn apply_sysusers(&mut self, tree: &FileTree) -> Result<()> {
        let files: Vec<(&str, &FileNode)> =
            tree.descendants("usr/lib/sysusers.d").filter(|(path, _)| path.ends_with(".conf")).collect();
        let mut lines = Vec::new();
        for (path, _) in files {
            let bytes = tree.read_file(path).with_context(|| path.to_owned())?;
            let text = std::str::from_utf8(bytes).with_context(|| path.to_owned())?;
            lines.extend(text.lines().map(|line| (path, line)));
        }
        // Groups first, because a user can refer to a group in a later file.
        for letter in ['g', 'u', 'm'] {
            for (path, line) in &lines {
                if line.starts_with(letter) {
                    self.apply_sysusers_line(line).with_context(|| format!("{path}: {line:?}"))?;
                }
            }
        }
        Ok(())
    }

    fn apply_sysusers_line(&mut self, line: &str) -> Result<()> {
        let fields = split_quoted_words(line);
        let field = |i: usize| fields.get(i).map(String::as_str).filter(|f| *f != "-");
        let name = field(1).context("the line has no name")?;
        validate_account_name(name)?;
        match fields[0].as_str() {
            "g" => {
                let gid = self.allocate_id(name, field(2), |a, n| a.groups.values().any(|g| g.gid == n))?;
                self.groups.entry(name.to_owned()).or_insert(GroupEntry { gid, members: Vec::new() });
            }
            "u" | "u!" => self.add_user(name, field(2), field(3), field(4), field(5))?,
            "m" => {
                let group = field(2).context("the line has no group")?;
                let members =
                    &mut self.groups.get_mut(group).with_context(|| format!("no group {group}"))?.members;
                if !members.iter().any(|m| m == name) {
                    members.push(name.to_owned());
                    members.sort();
                }
            }
            other => bail!("unsupported type {other:?}: use g, u or m"),
        }
        Ok(())
    }

    fn add_user(
        &mut self,
        name: &str,
        id: Option<&str>,
        gecos: Option<&str>,
        home: Option<&str>,
        shell: Option<&str>,
    ) -> Result<()> {
        if self.users.contains_key(name) {
            return Ok(());
        }
        let (uid, group) = match id.map(|id| id.split_once(':').unwrap_or((id, ""))) {
            Some((uid, group)) => (Some(uid).filter(|u| *u != "-"), Some(group).filter(|g| !g.is_empty())),
            None => (None, None),
        };
        let is_uid_taken = |a: &Self, n| a.users.values().any(|u| u.uid == n);
        let is_id_taken = |a: &Self, n| is_uid_taken(a, n) || a.groups.values().any(|g| g.gid == n);
        let own_group = self.groups.get(name).map(|g| g.gid);
        let uid = match (uid, own_group) {
            (None, Some(gid)) if !is_uid_taken(self, gid) => gid,
            (uid, _) => self.allocate_id(name, uid, is_id_taken)?,
        };
        let gid = match (group, own_group) {
            (Some(group), _) => {
                self.gid(group).or_else(|| group.parse().ok()).with_context(|| format!("no group {group}"))?
            }
            (None, Some(gid)) => gid,
            (None, None) => {
                self.groups.insert(name.to_owned(), GroupEntry { gid: uid, members: Vec::new() });
                uid
            }
        };
        let user = PasswdEntry {
            uid,
            gid,
            gecos: gecos.unwrap_or_default().replace(':', " "),
            home: home.unwrap_or("/").to_owned(),
            shell: shell.unwrap_or(NOLOGIN_SHELL).to_owned(),
        };
        self.users.insert(name.to_owned(), user);
        Ok(())
    }

    /// Returns the requested ID, or one that depends on the name. Therefore files on existing cards keep
    /// their owners when an update adds or removes other packages.
    fn allocate_id(
        &self,
        name: &str,
        requested_id: Option<&str>,
        is_taken: impl Fn(&Self, u32) -> bool,
    ) -> Result<u32> {
        if let Some(requested_id) = requested_id {
            // A path means the ID of that file's owner. Files of the image belong to root, so a new ID is
            // used instead.
            if !requested_id.starts_with('/') {
                return requested_id.parse().with_context(|| format!("{requested_id:?} is not a number"));
            }
        }
        let size = DYNAMIC_IDS.end - DYNAMIC_IDS.start;
        let first = crc32fast::hash(name.as_bytes()) % size;
        (0..size)
            .map(|step| DYNAMIC_IDS.start + (first + step) % size)
            .find(|number| !is_taken(self, *number))
            .context("all dynamic IDs are in use")
    }

    pub fn uid(&self, name: &str) -> Option<u32> {
        self.users.get(name).map(|u| u.uid)
    }

    pub fn gid(&self, name: &str) -> Option<u32> {
        self.groups.get(name).map(|g| g.gid)
    }

    /// Writes passwd, group, shadow and gshadow. No account has a password.
    pub fn write_account_files(&self, tree: &mut FileTree) -> Result<()> {
        let mut users: Vec<(&String, &PasswdEntry)> = self.users.iter().collect();
        users.sort_by_key(|(name, user)| (user.uid, *name));
        let mut groups: Vec<(&String, &GroupEntry)> = self.groups.iter().collect();
        groups.sort_by_key(|(name, group)| (group.gid, *name));
        let (mut passwd, mut shadow, mut group, mut gshadow) = Default::default();
        let append = |file: &mut String, line: String| *file += &(line + "\n");
        for (name, u) in users {
            append(&mut passwd, format!("{name}:x:{}:{}:{}:{}:{}", u.uid, u.gid, u.gecos, u.home, u.shell));
            append(&mut shadow, format!("{name}:!*::0:99999:7:::"));
        }
        for (name, g) in groups {
            append(&mut group, format!("{name}:x:{}:{}", g.gid, g.members.join(",")));
            append(&mut gshadow, format!("{name}:*::{}", g.members.join(",")));
        }
        let shadow_gid = self.gid("shadow").unwrap_or(0);
        for (path, text, mode, gid) in [
            ("etc/passwd", passwd, 0o644, 0),
            ("etc/group", group, 0o644, 0),
            ("etc/shadow", shadow, 0o640, shadow_gid),
            ("etc/gshadow", gshadow, 0o640, shadow_gid),
        ] {
            tree.insert(path, FileNode::file(text.into_bytes(), mode).with_owner(0, gid))?;
        }
        Ok(())
    }
}

fn validate_account_name(name: &str) -> Result<()> {
    let is_allowed = |b: u8| b.is_ascii_lowercase() || b.is_ascii_digit() || b"_-".contains(&b);
    if name.len() > 31
        || !name.bytes().all(is_allowed)
        || !name.starts_with(|c: char| c.is_ascii_lowercase() || c == '_')
    {
        bail!("{name:?} is not a valid user or group name");
    }
    Ok(())
}

/// Splits a line into words. A quoted part is one word.
fn split_quoted_words(line: &str) -> Vec<String> {
    let mut words = Vec::new();
    let mut rest = line.trim_start();
    while !rest.is_empty() {
        let (word, remaining) = match rest.strip_prefix('"') {
            Some(quoted_text) => quoted_text.split_once('"').unwrap_or((quoted_text, "")),
            None => rest.split_once(char::is_whitespace).unwrap_or((rest, "")),
        };
        words.push(word.to_owned());
        rest = remaining.trim_start();
    }
    words
}

#[cfg(test)]
mod tests {
    use super::*;

    fn accounts_from_sysusers(conf: &[(&str, &str)]) -> Result<Accounts> {
        let mut tree = FileTree::default();
        let masters = [
            ("usr/share/base-passwd/passwd.master", "root:*:0:0:root:/root:/bin/bash\n"),
            ("usr/share/base-passwd/group.master", "root:*:0:\nshadow:*:42:\nkvm:*:100:\n"),
        ];
        for (path, text) in masters {
            tree.insert(path, FileNode::file(text.as_bytes(), 0o644)).unwrap();
        }
        for (name, text) in conf {
            tree.insert(&format!("usr/lib/sysusers.d/{name}.conf"), FileNode::file(text.as_bytes(), 0o644))
                .unwrap();
        }
        let mut accounts = Accounts::from_tree(&tree)?;
        accounts.apply_sysusers(&tree)?;
        Ok(accounts)
    }

    #[test]
    fn sysusers_lines_can_refer_to_other_files() {
        let accounts = accounts_from_sysusers(&[
            ("a", "# comment\nu! systemd-network 192 \"Network: Management\" / -\nm sshd kvm\n"),
            ("b", "g kvm -\nu sshd -:nogroup \"sshd user\" /run/sshd\ng nogroup 65534\n"),
        ])
        .unwrap();
        assert_eq!(
            (accounts.uid("systemd-network"), accounts.gid("systemd-network")),
            (Some(192), Some(192))
        );
        assert_eq!(accounts.gid("kvm"), Some(100));
        assert_eq!(accounts.users["sshd"].gid, 65534);
        let mut tree = FileTree::default();
        accounts.write_account_files(&mut tree).unwrap();
        let read = |path| std::str::from_utf8(tree.read_file(path).unwrap()).unwrap();
        assert!(read("etc/passwd").starts_with("root:x:0:0:root:/root:/bin/bash\nsystemd-network:x:192:192:Network  Management:/:/usr/sbin/nologin\n"));
        assert!(read("etc/group").contains("kvm:x:100:sshd\n"));
        assert!(read("etc/shadow").lines().all(|l| l.split(':').nth(1) == Some("!*")));
        assert_eq!(tree.get("etc/shadow").map(|n| (n.mode, n.gid)), Some((0o640, 42)));
    }

    #[test]
    fn dynamic_id_depends_on_the_name_only() {
        let (one_user, two_users) = (
            accounts_from_sysusers(&[("a", "u dns -\n")]).unwrap(),
            accounts_from_sysusers(&[("a", "u aaa -\nu dns -\n")]).unwrap(),
        );
        assert_eq!(one_user.uid("dns"), two_users.uid("dns"));
        assert!(one_user.uid("dns").is_some_and(|uid| DYNAMIC_IDS.contains(&uid)));
        assert_eq!(one_user.uid("dns"), one_user.gid("dns"));
    }

    #[test]
    fn invalid_sysusers_lines_are_refused_with_file_and_line() {
        for (line, reason) in [
            ("u evil:0 0\n", "not a valid user"),
            ("m x nobody\n", "no group"),
            ("u x many\n", "not a number"),
        ] {
            let error = format!("{:#}", accounts_from_sysusers(&[("bad", line)]).unwrap_err());
            assert!(error.contains("usr/lib/sysusers.d/bad.conf") && error.contains(reason), "{error}");
        }
    }
}
