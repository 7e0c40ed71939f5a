//! One drill while it runs: the means to cause a fault, and the checks of what the cluster makes of the fault.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use agent_socket::ListedProblem;
use problem_kinds::{OwnerInput, PhysicalTask, ProblemKind, ProblemSeverity};
use rand::rngs::StdRng;

use super::application::Application;
use super::cluster::{CLOCK_SPEED, DrillCluster};
use super::owner::Owner;
use super::receiver::SentTransition;
use super::verdict::{are_expected_messages, is_resolved_early, names_namespace};

/// The owner gives a step this long to end its problem, and then takes the next step.
const STEP_TIMEOUT: Duration = Duration::from_secs(75);
/// A restart causes short problems, such as a missing leader. The owner leaves an unexpected problem alone for this time.
const SETTLING_TIME: Duration = Duration::from_secs(20);
/// On the cluster's clock. It is longer than any delay between the absence of a problem and the message about its end.
const OBSERVATION_TIME: Duration = Duration::from_secs(20 * 60);

/// The lab has no internet, and its nodes share the hardware and kernel of this machine. No owner in a drill can change
/// that. Most drills also have no target for backups.
pub const PROBLEMS_OF_THE_LAB: [ProblemKind; 5] = [
    ProblemKind::VolumesUnprotected,
    ProblemKind::NoTimeServer,
    ProblemKind::OutsideNamesFail,
    ProblemKind::DiskFillsUp,
    ProblemKind::TooHot,
];

type Probe<'a> = Box<dyn Fn(&DrillCluster) -> bool + 'a>;

/// A problem whose beginning the receiver has got.
struct AnnouncedProblem {
    /// The number of transitions with this id up to the beginning. A slow start before the fault can have caused some.
    earlier_transitions: usize,
    explains_outage: bool,
}

pub struct DrillRun<'a> {
    pub cluster: &'a DrillCluster,
    pub namespace: String,
    kinds: &'a [ProblemKind],
    /// True if no other drill runs, so that the problems of the nodes and of the cluster belong to this drill.
    has_whole_cluster: bool,
    has_application: bool,
    expects_messages: bool,
    owner: Owner<'a>,
    probes: Vec<Probe<'a>>,
    /// The problems of this drill that have been listed, by their ids.
    seen_problems: BTreeMap<String, ListedProblem>,
    /// The problems that have been listed with a severity below `Down`.
    ids_of_risks: BTreeSet<String>,
    announced: BTreeMap<String, AnnouncedProblem>,
}

impl<'a> DrillRun<'a> {
    pub fn new(cluster: &'a DrillCluster, name: &str, kinds: &'a [ProblemKind]) -> Self {
        let namespace = name.replace('_', "-");
        let owner = Owner::new(cluster, &namespace);
        owner.run_script(cluster.owner_node(), &format!("kubectl create namespace {namespace}"));
        Self {
            cluster,
            namespace,
            kinds,
            has_whole_cluster: false,
            has_application: false,
            expects_messages: true,
            owner,
            probes: Vec::new(),
            seen_problems: BTreeMap::new(),
            ids_of_risks: BTreeSet::new(),
            announced: BTreeMap::new(),
        }
    }

    pub fn with_whole_cluster(self) -> Self {
        Self { has_whole_cluster: true, ..self }
    }

    /// Runs a shell script on the owner's node. kubectl uses the drill's namespace.
    #[track_caller]
    pub fn run(&self, script: &str) -> String {
        self.run_on(self.cluster.owner_node(), script)
    }

    #[track_caller]
    pub fn run_on(&self, node: usize, script: &str) -> String {
        self.owner.run_script(node, script)
    }

    #[track_caller]
    pub fn apply(&self, manifest: &str) {
        self.run(&format!("kubectl apply --validate=false -f - <<'MANIFEST'\n{manifest}\nMANIFEST"));
    }

    #[track_caller]
    pub fn node_actions(&self, node: usize, actions: &str) {
        self.cluster.node_actions(node, actions);
    }

    /// Cuts the power of a node, which then starts only with a new card.
    pub fn destroy_node(&mut self, node: usize) {
        self.node_actions(node, "--kill");
        self.owner.destroyed_nodes.insert(node);
    }

    /// Starts the application, and adds its probe.
    #[track_caller]
    pub fn deploy(&mut self, application: Application) {
        let namespace = self.namespace.clone();
        self.apply(&application.manifest(&namespace).to_string());
        self.run("kubectl rollout status deployment/app --timeout=180s");
        application.write_data(self.cluster, &namespace);
        self.wait_until("the application serves its data, and has no problem", |drill, problems| {
            !problems
                .iter()
                .any(|problem| drill.is_named_by(problem) && problem.severity == ProblemSeverity::Down)
                && application.is_serving(drill.cluster, &namespace)
        });
        // A problem during a slow start does not show that the drill's fault is found.
        self.seen_problems.retain(|_, problem| problem.key.namespace != namespace);
        self.has_application = true;
        self.probe(move |cluster| application.is_serving(cluster, &namespace));
    }

    /// Adds a test of whether something works. It must not read the list of problems.
    pub fn probe(&mut self, is_working: impl Fn(&DrillCluster) -> bool + 'a) {
        self.probes.push(Box::new(is_working));
    }

    /// The owner runs the script if a step names this object.
    pub fn can_correct(&mut self, kind: &str, name: &str, script: &str) {
        self.can_correct_file(&format!("{kind}/{name}"), script);
    }

    /// The owner runs the script if a step names this file, on the node of that step.
    pub fn can_correct_file(&mut self, path: &str, script: &str) {
        self.owner.corrections.insert(path.to_owned(), script.to_owned());
    }

    /// Defines what a physical step means in this drill. The owner knows the steps for power, network and card.
    pub fn can_do(&mut self, task: PhysicalTask, work: impl Fn(&DrillCluster) + 'a) {
        self.owner.physical_work.insert(task, Box::new(work));
    }

    pub fn knows(&mut self, input: OwnerInput, value: &str) {
        self.owner.inputs.insert(input, value.to_owned());
    }

    /// The owner leaves out the commands with this word, so that the drill reaches later steps.
    pub fn skips(&mut self, word: &str) {
        self.owner.skipped_words.push(word.to_owned());
    }

    pub fn shuffle_steps(&mut self, random: StdRng) {
        self.owner.random_order = Some(random);
    }

    /// For a problem that is muted or stops the notifications.
    pub fn expect_no_message(&mut self) {
        self.expects_messages = false;
    }

    #[track_caller]
    pub fn wait_for_problem(&mut self, kind: ProblemKind) -> ListedProblem {
        let has_kind = |problem: &ListedProblem| problem.key.reason == kind.reason();
        let problems =
            self.wait_until(&format!("{kind:?} is listed"), |_, problems| problems.iter().any(has_kind));
        problems.into_iter().find(has_kind).expect("the wait has found it")
    }

    /// Waits until a probe fails, a problem names the application, and the owner has got its message.
    #[track_caller]
    pub fn wait_for_outage(&mut self) -> Vec<ListedProblem> {
        assert!(!self.probes.is_empty(), "a drill without a probe uses repair_risk");
        self.wait_for_announcement(
            "a probe fails, and a problem that names the application is sent",
            |drill, problems| {
                !drill.is_working() && problems.iter().any(|problem| drill.explains_outage(problem))
            },
        )
    }

    /// Leaves the fault as it is, and checks that no announced problem is resolved or sent again.
    #[track_caller]
    pub fn assert_problems_stay(&mut self) {
        let end = Instant::now() + OBSERVATION_TIME / CLOCK_SPEED;
        self.wait_until("the problems are still listed", |drill, problems| {
            // If the owner cordons a lost node, the lack of a spare voter is sent as no longer urgent.
            let is_lessened = |problem: &&ListedProblem| {
                problem.key.reason == ProblemKind::NoSpareVoter.reason()
                    && problem.severity == ProblemSeverity::Advice
            };
            let all_problems = drill.cluster.read_problems().unwrap_or_default().problems;
            for problem in all_problems.iter().filter(is_lessened) {
                drill.announced.remove(&problem.id);
            }
            drill.assert_sent_after_beginning(&[]);
            Instant::now() > end && !problems.is_empty()
        });
    }

    /// Lets the owner end an outage. Returns the problems that were listed before the first step.
    #[track_caller]
    pub fn repair(&mut self) -> Vec<ListedProblem> {
        let problems = self.wait_for_outage();
        self.follow_remedies();
        problems
    }

    /// Like [`Self::repair`], for a fault that stops no application.
    #[track_caller]
    pub fn repair_risk(&mut self) -> Vec<ListedProblem> {
        let problems = self.wait_for_announcement("a problem of the drill's kinds is sent", |drill, _| {
            // Some faults show only in the requests of a probe.
            drill.is_working();
            true
        });
        self.announced.values_mut().for_each(|problem| problem.explains_outage = false);
        self.follow_remedies();
        problems
    }

    pub(super) fn finish(self) {
        for kind in self.kinds {
            let was_listed = self.seen_problems.values().any(|problem| problem.key.reason == kind.reason());
            assert!(
                was_listed,
                "{}: {kind:?} was never listed, only {:?}",
                self.namespace,
                self.seen_problems.keys()
            );
        }
        self.run(&format!("kubectl delete namespace {} --ignore-not-found --wait=false", self.namespace));
        println!("{}: passed", self.namespace);
    }

    fn is_working(&self) -> bool {
        self.probes.iter().all(|probe| probe(self.cluster))
    }

    fn is_named_by(&self, problem: &ListedProblem) -> bool {
        names_namespace(problem, &self.namespace)
    }

    /// A problem of the whole cluster, such as a missing leader, need not name each application.
    fn explains_outage(&self, problem: &ListedProblem) -> bool {
        self.is_named_by(problem)
            || (self.is_expected(problem) && (!self.has_application || problem.key.kind.is_empty()))
    }

    fn is_expected(&self, problem: &ListedProblem) -> bool {
        self.kinds.iter().any(|kind| kind.reason() == problem.key.reason)
    }

    fn owns(&self, problem: &ListedProblem) -> bool {
        let is_of_cluster = matches!(problem.key.namespace.as_str(), "" | "kube-system");
        if self.is_expected(problem) {
            return self.is_named_by(problem) || is_of_cluster;
        }
        problem.severity != ProblemSeverity::Advice
            && !PROBLEMS_OF_THE_LAB.iter().any(|kind| kind.reason() == problem.key.reason)
            && (self.is_named_by(problem) || (is_of_cluster && self.has_whole_cluster))
    }

    /// Waits until the problems of this drill meet a condition, and returns them.
    #[track_caller]
    fn wait_until(
        &mut self,
        condition: &str,
        mut is_met: impl FnMut(&mut Self, &[ListedProblem]) -> bool,
    ) -> Vec<ListedProblem> {
        let cluster = self.cluster;
        cluster.wait_until_ok(&format!("{}: {condition}", self.namespace), |_| {
            let mut problems = cluster.read_problems()?.problems;
            let descriptions: Vec<String> = problems.iter().map(|problem| self.describe(problem)).collect();
            problems.retain(|problem| self.owns(problem));
            problems.iter().for_each(|problem| self.record_problem(problem));
            is_met(self, &problems)
                .then_some(problems)
                .ok_or_else(|| format!("listed problems: {descriptions:#?}"))
        })
    }

    fn describe(&self, problem: &ListedProblem) -> String {
        let ListedProblem { id, severity, headline, explanation, next_step, is_unconfirmed, .. } = problem;
        let sent = self.cluster.receiver.transitions(id);
        format!(
            "{id} {severity:?} unconfirmed={is_unconfirmed} sent={sent:?} {headline}: {explanation} {next_step}"
        )
    }

    fn record_problem(&mut self, problem: &ListedProblem) {
        let earlier = self.seen_problems.insert(problem.id.clone(), problem.clone());
        if earlier.is_none_or(|earlier| earlier.remedy.steps.len() != problem.remedy.steps.len()) {
            println!("{}: listed {}", self.namespace, self.describe(problem));
        }
        if problem.severity != ProblemSeverity::Down {
            self.ids_of_risks.insert(problem.id.clone());
        }
        assert!(
            problem.remedy.is_declared_for(&problem.key.reason),
            "ProblemKind declares no command for {}",
            self.describe(problem)
        );
    }

    #[track_caller]
    fn wait_for_announcement(
        &mut self,
        condition: &str,
        is_met: impl Fn(&Self, &[ListedProblem]) -> bool,
    ) -> Vec<ListedProblem> {
        let receiver = &self.cluster.receiver;
        let problems = self.wait_until(condition, |drill, problems| {
            let is_told = |problem: &ListedProblem| {
                !drill.expects_messages
                    || problem.severity == ProblemSeverity::Advice
                    || receiver.is_open(&problem.id)
            };
            let mut expected = problems
                .iter()
                .filter(|problem| drill.kinds.is_empty() || drill.is_expected(problem))
                .peekable();
            is_met(drill, problems) && expected.peek().is_some() && expected.all(is_told)
        });
        for problem in problems.iter().filter(|problem| receiver.is_open(&problem.id)) {
            let announced = AnnouncedProblem {
                earlier_transitions: receiver.transitions(&problem.id).len(),
                explains_outage: self.explains_outage(problem),
            };
            if self.expects_messages && (self.kinds.is_empty() || self.is_expected(problem)) {
                self.announced.entry(problem.id.clone()).or_insert(announced);
            }
        }
        problems
    }

    #[track_caller]
    fn follow_remedies(&mut self) {
        // A command can name a pod that has just been replaced, so the owner reads the list again.
        self.wait_until("the commands that tell more succeed", |drill, problems| {
            drill
                .owner
                .inspect(problems)
                .inspect_err(|error| println!("{}: {error}", drill.namespace))
                .is_ok()
        });
        let mut step_times = BTreeMap::<String, Instant>::new();
        let mut listing_times = BTreeMap::<String, Instant>::new();
        let mut is_repaired = false;
        // Each step gets a wait with a deadline of its own.
        while !is_repaired {
            self.wait_until(
                "the probes succeed and the problems end, or the owner finds another step",
                |drill, problems| {
                    drill.assert_outage_is_not_resolved_early();
                    is_repaired = drill.is_working() && problems.is_empty();
                    let is_hasty = drill.owner.random_order.is_some();
                    let mut due_problems = problems.to_vec();
                    listing_times.retain(|id, _| problems.iter().any(|problem| problem.id == *id));
                    due_problems.retain(|problem| {
                        let age =
                            listing_times.entry(problem.id.clone()).or_insert_with(Instant::now).elapsed();
                        !problem.is_unconfirmed
                            && (is_hasty || drill.is_expected(problem) || age > SETTLING_TIME)
                    });
                    let is_waiting = due_problems.iter().any(|problem| {
                        step_times.get(&problem.id).is_some_and(|time| time.elapsed() < STEP_TIMEOUT)
                    });
                    if (is_hasty || !is_waiting)
                        && let Some(id) = drill.owner.take_next_step(&due_problems)
                    {
                        step_times.insert(id, Instant::now());
                        drill.cluster.forget_problems();
                        return true;
                    }
                    is_repaired
                },
            );
        }
        self.wait_for_resolution();
        self.announced.clear();
        self.owner.done_actions.clear();
    }

    #[track_caller]
    fn wait_for_resolution(&mut self) {
        if self.expects_messages {
            let receiver = &self.cluster.receiver;
            self.cluster.wait_until_ok(
                &format!("{}: the end of each problem is sent", self.namespace),
                |_| {
                    let open_ids: BTreeSet<_> = self
                        .seen_problems
                        .iter()
                        .filter(|(id, problem)| !problem.is_expiring && receiver.is_open(id))
                        .map(|(id, _)| id)
                        .collect();
                    (self.is_working() && open_ids.is_empty())
                        .then_some(())
                        .ok_or_else(|| format!("open: {open_ids:?}"))
                },
            );
            self.announced.retain(|id, _| !self.seen_problems[id].is_expiring);
            self.assert_sent_after_beginning(&[SentTransition::Ended]);
        }
    }

    fn assert_outage_is_not_resolved_early(&self) {
        let announced =
            self.announced.iter().filter(|(_, problem)| problem.explains_outage).map(|(id, _)| id);
        let named =
            self.seen_problems.iter().filter(|(_, problem)| self.is_named_by(problem)).map(|(id, _)| id);
        let messages =
            Vec::from_iter(announced.clone().chain(named).map(|id| self.cluster.receiver.transitions(id)));
        assert!(
            announced.count() == 0 || !is_resolved_early(&messages, || self.is_working()),
            "{}: the end of {:?} was sent, but a probe fails",
            self.namespace,
            self.announced.keys()
        );
    }

    #[track_caller]
    fn assert_sent_after_beginning(&self, expected: &[SentTransition]) {
        for (id, problem) in &self.announced {
            let transitions = self.cluster.receiver.transitions(id);
            let sent = &transitions[problem.earlier_transitions..];
            let is_expected = are_expected_messages(sent, self.ids_of_risks.contains(id), expected);
            assert!(
                is_expected,
                "the messages after the beginning of {id} are {sent:?} instead of {expected:?}"
            );
        }
    }
}
