//! Finds what a test cluster leaves behind on the host, by comparing the host's state before and after.

use std::collections::BTreeSet;
use std::process::Command;

/// Prints one line for everything on the host that a cluster might add, remove or change.
const LIST_HOST_STATE: &str = r#"
ls /run/netns 2>/dev/null | sed 's/^/namespace /'
ip -o link | sed -E 's/^[0-9]+: ([^ ]+) <([^>]*)>.*/link \1 \2/'
ip -o addr | awk '{print "address", $2, $3, $4}'
{ ip route show table all; ip -6 route show table all; ip rule; ip -6 rule; } | sed 's/^/route /'
nft list ruleset | sed 's/^/nft /'
awk '{print "mount", $5, $4}' /proc/self/mountinfo
awk '$3 ~ /^cgroup2?$/ {print $2}' /proc/self/mounts | sort -u |
  while read -r mount; do
    # Other programs create nested cgroups at any time: of theirs, only the top level is listed.
    find "$mount" -type d \( -path '*bramble*' -o ! -path "$mount/*/*" \) -printf 'cgroup %p\n'
  done
find /run /var/lib -xdev -printf 'file %y %p\n'
find /etc -xdev -printf 'file %y %p %s %T@\n'
find /tmp /var/tmp -maxdepth 1 -iname '*bramble*' -printf 'file %y %p\n'
grep -H . /proc/sys/net/ipv4/ip_forward /proc/sys/net/ipv4/conf/all/* /proc/sys/net/netfilter/* /proc/sys/kernel/hostname \
  2>/dev/null | sed 's/^/setting /'
true
"#;

const CLUSTERS_DIRECTORY: &str = "/var/lib/bramble-lab";

/// State of the host at one moment, to find what a cluster leaves behind.
pub struct HostSnapshot {
    own_cluster: String,
    lines: BTreeSet<String>,
    other_clusters: Vec<String>,
}

impl HostSnapshot {
    /// Records the current state. Comparisons ignore what belongs to clusters other than `own_cluster`.
    pub fn take(own_cluster: &str) -> Self {
        // Other tests may start or delete clusters while the script runs, so the names are read before and
        // after it.
        let mut other_clusters = cluster_names();
        let output = Command::new("bash").args(["-c", LIST_HOST_STATE]).output().expect("bash starts");
        let text = String::from_utf8_lossy(&output.stdout);
        assert!(output.status.success() && text.contains("link lo"), "{text}");
        other_clusters.extend(cluster_names());
        other_clusters.retain(|name| name != own_cluster && name != "run-netns-is-ours");
        Self {
            own_cluster: own_cluster.to_owned(),
            lines: text.lines().map(str::to_owned).collect(),
            other_clusters,
        }
    }

    /// Lists what has been added since `earlier` (`new: ...`) and what has disappeared (`gone: ...`).
    pub fn changes_since(&self, earlier: &Self) -> Vec<String> {
        let other_clusters: Vec<&String> =
            self.other_clusters.iter().chain(&earlier.other_clusters).collect();
        let belongs_to_others = |line: &str| {
            let belongs_to = |name: &str| {
                ["netns/", "namespace ", "bramble-lab/", "bramble-lab/.", "bramble-lab."]
                    .iter()
                    .any(|prefix| line.contains(&format!("{prefix}{name}")))
            };
            // The last cluster to be deleted also removes the directories that all clusters share.
            let is_shared =
                ["bramble-lab", "/run/netns", "/run/netns /netns", "bramble-lab/.run-netns-is-ours"]
                    .iter()
                    .any(|end| line.ends_with(end));
            !belongs_to(&self.own_cluster)
                && (other_clusters.iter().any(|name| belongs_to(name))
                    || (is_shared && !other_clusters.is_empty()))
        };
        let new_lines = self.lines.difference(&earlier.lines).map(|line| format!("new: {line}"));
        let gone_lines = earlier.lines.difference(&self.lines).map(|line| format!("gone: {line}"));
        new_lines.chain(gone_lines).filter(|line| !belongs_to_others(line)).collect()
    }
}

fn cluster_names() -> Vec<String> {
    let entries = std::fs::read_dir(CLUSTERS_DIRECTORY).into_iter().flatten().flatten();
    entries.map(|f| f.file_name().to_string_lossy().trim_matches('.').replace(".lock", "")).collect()
}

/// The host's IPv4 networks, each as an address and a prefix length.
pub fn host_networks() -> Vec<(u32, u32)> {
    let line = "ip -4 -o addr | awk '{print $4}'; ip -4 route | awk '$1 ~ /^[0-9]/ {print $1}'";
    let output = Command::new("bash").args(["-c", line]).output().expect("bash starts");
    String::from_utf8_lossy(&output.stdout).lines().map(parse_network).collect()
}

/// Parses a network such as `192.168.1.0/24` into its address and prefix length.
pub fn parse_network(text: &str) -> (u32, u32) {
    let (address, length) = text.trim().split_once('/').unwrap_or((text.trim(), "32"));
    let address: std::net::Ipv4Addr = address.parse().unwrap_or_else(|e| panic!("{text}: {e}"));
    (address.into(), length.parse().unwrap_or_else(|e| panic!("{text}: {e}")))
}

pub fn networks_overlap(a: (u32, u32), b: (u32, u32)) -> bool {
    let prefix_length = a.1.min(b.1);
    let mask = u32::MAX.checked_shl(32 - prefix_length).unwrap_or(0);
    a.0 & mask == b.0 & mask
}
