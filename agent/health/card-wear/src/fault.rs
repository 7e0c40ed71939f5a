//! Describes the wear of a card for the list of problems.

use problem_kinds::{ObjectFault, OwnerInput, ProblemKind, Remedy, RemedyCommand, UpdateImpact};
use sys::format_size;

use crate::card::SdCard;
use crate::counters::{CardWriter, WritingWorkload};
use crate::record::DailyWrites;

pub fn describe_wear(node: &str, card: &SdCard, day: &DailyWrites) -> ObjectFault {
    let lifetime = match (card.endurance_bytes() / day.bytes.max(1)).div_ceil(30) {
        ..=1 => "a month".to_owned(),
        months => format!("{months} months"),
    };
    let (cause, remedy) = match day.largest_writer() {
        Some((writer, bytes)) => {
            let (name, remedy) = describe_writer(writer);
            // The counters of threads include pages that were deleted before they reached the card.
            (format!("{name}, with {}", format_size(day.bytes.min(*bytes))), remedy)
        }
        None => ("unknown".to_owned(), Remedy::new()),
    };
    let remedy = if matches!(day.largest_writer(), Some((CardWriter::SystemdUnit(_), _))) {
        remedy.advise("`kube-config data-disk` does not move the files of the system's programs")
    } else if card.has_data_directory {
        remedy.run(
            "If the writes are needed, move the node's data to a USB SSD, which this command erases. hostPath directories stay on the card",
            RemedyCommand::new("kube-config data-disk").input(OwnerInput::Disk),
        )
    } else {
        remedy.advise("The node's data is already on another disk. Replace hostPath directories on the card with claims")
    };
    ObjectFault::new(ProblemKind::CardWearsOut, "Node", "", node)
        .with_explanation(format!(
            "The node {node} writes {} a day to its card, which can wear out an ordinary card of this size within {lifetime}. \
             The largest writer is {cause}. The problem ends after a whole day with less than {}.",
            format_size(day.bytes),
            format_size(card.daily_limit_bytes()),
        ))
        .with_remedy(remedy.on_node(node))
        .with_update_impact(UpdateImpact::Harmless)
}

/// Returns the name of a writer, and the steps that reduce its writes.
fn describe_writer(writer: &CardWriter) -> (String, Remedy) {
    let remedy = Remedy::new();
    match writer {
        CardWriter::Workload(WritingWorkload { kind, namespace, name }) => {
            let text = format!(
                "Let the {kind} {name} write less, or keep its temporary files in an emptyDir in memory"
            );
            (format!("the {kind} {namespace}/{name}"), remedy.correct_object(text, kind, namespace, name))
        }
        CardWriter::Logs(WritingWorkload { kind, namespace, name }) => (
            format!("the log of the {kind} {namespace}/{name}"),
            remedy.correct_object(format!("Lower the log level of the {kind} {name}"), kind, namespace, name),
        ),
        CardWriter::ShortLivedPods => (
            "the group of Jobs and other short-lived pods".to_owned(),
            remedy.inspect("See which CronJobs can run less often", "kubectl get cronjobs -A"),
        ),
        CardWriter::VolumeCopies => (
            "the copying of volumes".to_owned(),
            remedy.inspect("See which volumes can be copied less often", "kube-config volume ls"),
        ),
        CardWriter::ClusterState => (
            "the cluster's state".to_owned(),
            remedy.inspect("Look for objects that keep changing", "kubectl get events -A"),
        ),
        CardWriter::Agent => (
            "the agent, which stores images, backups and the files of new containers".to_owned(),
            remedy.inspect("Look for repeated pulls and restarts", "kubectl get events -A"),
        ),
        CardWriter::SystemdUnit(unit) => (
            format!("the systemd unit {unit}"),
            remedy
                .inspect("See the programs of the unit", RemedyCommand::new("systemctl status").arg(unit))
                .advise("Stop these programs, or let them write to another disk"),
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn describe(writer: CardWriter, bytes: u64, has_data_directory: bool) -> String {
        let mut day = DailyWrites::default();
        (day.bytes, day.writers) = (10 << 30, vec![(writer, bytes)]);
        let card = SdCard { capacity_bytes: 30 << 30, has_data_directory, ..SdCard::default() };
        let fault = describe_wear("pi", &card, &day);
        format!("{} {}", fault.explanation, fault.remedy())
    }

    #[test]
    fn data_disk_is_advised_only_where_it_helps() {
        let is_advised = |writer, has_data| describe(writer, 5 << 30, has_data).contains("data-disk DEVICE");
        assert!(is_advised(CardWriter::ShortLivedPods, true));
        assert!(!is_advised(CardWriter::ShortLivedPods, false));
        assert!(!is_advised(CardWriter::SystemdUnit("cron.service".into()), true));
    }

    #[test]
    fn small_writer_is_not_named() {
        let text = describe(CardWriter::ClusterState, 1 << 20, true);
        assert!(text.contains("within 10 months. The largest writer is unknown."), "{text}");
    }
}
