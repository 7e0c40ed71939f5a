//! Finds the user that a container's process runs as, in the container's own `/etc/passwd` and `/etc/group`.
//! Does no I/O.

/// Maximum size of a container's `/etc/passwd` and `/etc/group`, in bytes each.
pub(crate) const MAX_PASSWD_FILE_SIZE: u64 = 1 << 20;

/// User, groups and home directory of a container's process. runc uses the same name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ExecUser {
    pub(crate) uid: u32,
    pub(crate) gid: u32,
    /// Groups in `/etc/group` that have the user as a member.
    pub(crate) supplementary_groups: Vec<u32>,
    pub(crate) home: Option<String>,
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum ExecUserError {
    #[error("unable to find user {0:?}: no matching entry in /etc/passwd")]
    UnknownUser(String),
    #[error("unable to find group {0:?}: no matching entry in /etc/group")]
    UnknownGroup(String),
}

struct PasswdEntry<'a> {
    name: &'a str,
    uid: u32,
    gid: u32,
    home: &'a str,
}

fn parse_passwd(text: &str) -> impl Iterator<Item = PasswdEntry<'_>> {
    text.lines().filter_map(|line| {
        let mut fields = line.split(':');
        let name = fields.next()?;
        let uid = fields.nth(1)?.parse().ok()?;
        let gid = fields.next()?.parse().ok()?;
        let home = fields.nth(1).unwrap_or("");
        Some(PasswdEntry { name, uid, gid, home })
    })
}

/// Returns name, GID and members of each group.
fn parse_groups(text: &str) -> impl Iterator<Item = (&str, u32, &str)> {
    text.lines().filter_map(|line| {
        let mut fields = line.split(':');
        let name = fields.next()?;
        let gid = fields.nth(1)?.parse().ok()?;
        Some((name, gid, fields.next().unwrap_or("")))
    })
}

/// Finds the user for `user`, `uid`, `user:group`, `uid:gid`, or an empty string, which means root.
pub(crate) fn find_exec_user(
    user_and_group: &str,
    passwd_text: &str,
    group_text: &str,
) -> Result<ExecUser, ExecUserError> {
    let (user, group) = match user_and_group.split_once(':') {
        Some((user, group)) => (user, Some(group)),
        None => (user_and_group, None),
    };
    let user = if user.is_empty() { "0" } else { user };
    let entry = parse_passwd(passwd_text)
        .find(|p| p.name == user)
        .or_else(|| user.parse().ok().and_then(|uid: u32| parse_passwd(passwd_text).find(|p| p.uid == uid)));
    let mut exec_user = match (&entry, user.parse::<u32>()) {
        (Some(p), _) => ExecUser {
            uid: p.uid,
            gid: p.gid,
            supplementary_groups: Vec::new(),
            home: Some(p.home.to_owned()),
        },
        (None, Ok(uid)) => ExecUser { uid, gid: 0, supplementary_groups: Vec::new(), home: None },
        (None, Err(_)) => {
            return Err(ExecUserError::UnknownUser(user.to_owned()));
        }
    };
    match group.filter(|g| !g.is_empty()) {
        Some(group) => {
            let group_gid = parse_groups(group_text).find(|(name, ..)| *name == group).map(|(_, gid, _)| gid);
            exec_user.gid = group_gid
                .or_else(|| group.parse().ok())
                .ok_or_else(|| ExecUserError::UnknownGroup(group.to_owned()))?;
        }
        // Supplementary groups are only used if no group is given explicitly.
        None => {
            if let Some(p) = &entry {
                let is_member = |members: &str| members.split(',').any(|m| m == p.name);
                exec_user.supplementary_groups = parse_groups(group_text)
                    .filter(|(_, gid, m)| *gid != p.gid && is_member(m))
                    .map(|(_, gid, _)| gid)
                    .collect();
            }
        }
    }
    Ok(exec_user)
}

#[cfg(test)]
mod tests {
    use super::*;

    const PASSWD: &str =
        "root:x:0:0:root:/root:/bin/sh\nbroken\nweb:x:33:34::/var/www:/bin/false\n12:x:99:99::/odd:\n";
    const GROUP: &str = "root:x:0:\nweb:x:34:\nmedia:x:44:web,other\naudio:x:45:other\n";

    #[test]
    fn users_and_groups_are_found_by_name_and_number() {
        for (user_and_group, expected) in [
            ("", (0, 0, vec![])),
            ("root", (0, 0, vec![])),
            ("web", (33, 34, vec![44])),
            ("33", (33, 34, vec![44])),
            ("web:audio", (33, 45, vec![])),
            ("web:7", (33, 7, vec![])),
            ("1000", (1000, 0, vec![])),
            ("1000:2000", (1000, 2000, vec![])),
            ("12", (99, 99, vec![])),
        ] {
            let user = find_exec_user(user_and_group, PASSWD, GROUP).unwrap();
            assert_eq!((user.uid, user.gid, user.supplementary_groups), expected, "{user_and_group}");
        }
        assert!(find_exec_user("nobody", PASSWD, GROUP).unwrap_err().to_string().contains("nobody"));
        assert!(find_exec_user("web:nogroup", PASSWD, GROUP).is_err());
        assert_eq!(find_exec_user("1000", "", "").unwrap().home, None);
        assert_eq!(find_exec_user("web", PASSWD, GROUP).unwrap().home.as_deref(), Some("/var/www"));
    }
}
