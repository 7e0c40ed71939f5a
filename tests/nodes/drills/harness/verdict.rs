//! The checks of a drill as pure functions, so that tests can show that each check can fail.

use agent_socket::ListedProblem;

use super::receiver::SentTransition::{self, Began};

/// A probe that fails once can have timed out on a busy machine.
const PROBE_ATTEMPTS: usize = 3;

pub(super) fn names_namespace(problem: &ListedProblem, namespace: &str) -> bool {
    let mut objects = problem.affected_objects.iter().cloned().chain([problem.key.to_object()]);
    objects.any(|object| {
        object.namespace == namespace || (object.kind == "Namespace" && object.name == namespace)
    })
}

/// Takes the messages of each problem that explains an outage. After two faults, one of these problems may end early.
pub(super) fn is_resolved_early(messages: &[Vec<SentTransition>], is_working: impl Fn() -> bool) -> bool {
    messages.iter().all(|sent| sent.last() != Some(&Began)) && !(0..PROBE_ATTEMPTS).any(|_| is_working())
}

/// Takes the messages after the beginning of a problem. A risk that becomes an outage is sent a second time.
pub(super) fn are_expected_messages(
    sent: &[SentTransition],
    was_risk: bool,
    expected: &[SentTransition],
) -> bool {
    sent.strip_prefix(&[Began]).filter(|_| was_risk).unwrap_or(sent) == expected
}

mod tests {
    use agent_socket::ProblemObject;

    use super::SentTransition::{BeganAndEnded, Ended};
    use super::*;

    #[test]
    fn problem_of_another_object_does_not_name_the_application() {
        for (kind, namespace, name, expected) in [
            ("Deployment", "shop", "app", true),
            ("Namespace", "", "shop", true),
            ("Deployment", "blog", "shop", false),
            ("Node", "", "node1", false),
        ] {
            let object = ProblemObject { kind: kind.into(), namespace: namespace.into(), name: name.into() };
            let problem = ListedProblem { affected_objects: vec![object], ..ListedProblem::default() };
            assert_eq!(names_namespace(&problem, "shop"), expected, "{kind} {name}");
        }
    }

    #[test]
    fn end_of_the_last_problem_needs_a_working_probe() {
        assert!(is_resolved_early(&[vec![Began, Ended], vec![]], || false));
        assert!(!is_resolved_early(&[vec![Began, Ended]], || true));
        assert!(!is_resolved_early(&[vec![Began, Ended], vec![Began]], || false));
    }

    #[test]
    fn problem_ends_exactly_once() {
        assert!(are_expected_messages(&[Ended], false, &[Ended]));
        assert!(are_expected_messages(&[Began, Ended], true, &[Ended]));
        assert!(!are_expected_messages(&[Began, Ended], false, &[Ended]));
        for sent in [&[][..], &[Ended, Ended], &[Ended, Began, Ended], &[Ended, BeganAndEnded]] {
            assert!(!are_expected_messages(sent, true, &[Ended]), "{sent:?}");
        }
    }
}
