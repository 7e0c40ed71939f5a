//! Reports that many packets get lost between this node and another. The probes are TCP handshakes, which the two kernels
//! complete on their own, so a busy agent does not look like a bad link.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use problem_kinds::{ObjectFault, PhysicalTask, ProblemKind, Remedy, UpdateImpact};

/// The kernel would repeat a lost SYN after one second.
const PROBE_TIMEOUT: Duration = Duration::from_millis(900);
const PROBES_PER_ROUND: u32 = 16;
/// On a link without recent losses, a round ends after this many probes if all have arrived.
const PROBES_OF_HEALTHY_LINK: u32 = 3;
const MIN_LOST_PROBES: u32 = 2;
/// After this many losses in a row, the node is off or unreachable, which other rules report.
const MAX_LOSSES_IN_A_ROW: u32 = 8;
pub(crate) const FAULT_SCORE: u32 = 4;

fn is_probe_lost(address: SocketAddr) -> bool {
    TcpStream::connect_timeout(&address, PROBE_TIMEOUT)
        .is_err_and(|error| error.kind() != ErrorKind::ConnectionRefused)
}

/// Returns `None` if the node is silent.
fn count_losses(link: LinkHistory, mut is_lost: impl FnMut() -> bool) -> Option<u32> {
    let (mut losses, mut losses_in_a_row) = (0, 0);
    for sent in 0..PROBES_PER_ROUND {
        if sent == PROBES_OF_HEALTHY_LINK && losses == 0 && link.score == 0 {
            break;
        }
        (losses, losses_in_a_row) = if is_lost() { (losses + 1, losses_in_a_row + 1) } else { (losses, 0) };
        if losses_in_a_row == MAX_LOSSES_IN_A_ROW {
            return None;
        }
    }
    Some(losses)
}

#[derive(Clone, Copy, Default)]
pub(crate) struct LinkHistory {
    /// Rises with each bad round. The fault lasts until the score is zero again, so that a lucky round does not end it.
    score: u32,
    is_lossy: bool,
}

impl LinkHistory {
    pub(crate) fn is_suspect(self) -> bool {
        self.score > 0
    }

    pub(crate) async fn probe(mut self, address: SocketAddr) -> Self {
        self.add_round(sys::run_blocking(move || count_losses(self, || is_probe_lost(address))).await);
        self
    }

    fn add_round(&mut self, losses: Option<u32>) {
        match losses {
            Some(MIN_LOST_PROBES..) => self.score = FAULT_SCORE.min(self.score + 1),
            Some(1..) if self.is_lossy => {}
            _ => self.score = self.score.saturating_sub(1),
        }
        self.is_lossy = self.score == FAULT_SCORE || (self.is_lossy && self.score > 0);
    }
}

/// The fault belongs to the cluster, because both ends of a link report it.
pub(crate) fn describe_fault(node: &str, links: &BTreeMap<String, LinkHistory>) -> Option<ObjectFault> {
    let peers = Vec::from_iter(links.iter().filter(|(_, link)| link.is_lossy).map(|(peer, _)| peer.as_str()));
    let suspect = if peers.len() > 1 { node } else { *peers.first()? };
    let step = format!(
        "Check the cables, switch ports, Wi-Fi signal and firewalls of these nodes, first those of {suspect}"
    );
    let explanation = format!(
        "The network loses many packets between {node} and {}. Requests that take this path are slow or fail.",
        peers.join(", ")
    );
    Some(
        ObjectFault::of_cluster(ProblemKind::PacketLoss)
            .with_explanation(explanation)
            .with_remedy(Remedy::new().physical(step, PhysicalTask::CheckNetwork).on_node(suspect))
            .with_update_impact(UpdateImpact::Harmless),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each round repeats its pattern, in which `x` is a lost probe.
    fn is_lossy_after(rounds: &[&str]) -> bool {
        let mut link = LinkHistory::default();
        for pattern in rounds {
            let mut probes = pattern.chars().cycle();
            link.add_round(count_losses(link, || probes.next() == Some('x')));
        }
        link.is_lossy
    }

    #[test]
    fn lasting_loss_is_a_fault_until_several_rounds_are_clean() {
        assert!(!is_lossy_after(&["x.."; 3]));
        assert!(is_lossy_after(&["x..", "x..", "x..", "x..", ".", "."]));
        assert!(!is_lossy_after(&[["x.."; 4], ["."; 4]].concat()));
    }

    #[test]
    fn healthy_link_gets_few_probes() {
        let mut sent = 0;
        let is_lost = || {
            sent += 1;
            false
        };
        assert_eq!(count_losses(LinkHistory::default(), is_lost), Some(0));
        assert_eq!(sent, PROBES_OF_HEALTHY_LINK);
    }

    #[test]
    fn reboot_and_rare_losses_are_no_fault() {
        assert!(!is_lossy_after(&["............xxxx", "x", "x", "x", "x", "xxxx............"]));
        assert!(!is_lossy_after(&["x..............."; 20]));
    }
}
