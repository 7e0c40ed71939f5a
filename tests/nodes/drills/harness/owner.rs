//! An owner who knows nothing about Bramble, and does what the list of problems says.

use std::collections::{BTreeMap, BTreeSet};

use agent_socket::ListedProblem;
use problem_kinds::{CommandArgument, OwnerInput, PhysicalTask, RemedyAction, RemedyCommand};
use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use tests::in_terminal;

use super::cluster::DrillCluster;

type PhysicalWork<'a> = Box<dyn Fn(&DrillCluster) + 'a>;

pub(super) struct Owner<'a> {
    cluster: &'a DrillCluster,
    namespace: String,
    pub inputs: BTreeMap<OwnerInput, String>,
    /// Shell scripts by `KIND/NAME` or by the path of a file. The owner runs a script only if a step names its key.
    pub corrections: BTreeMap<String, String>,
    pub physical_work: BTreeMap<PhysicalTask, PhysicalWork<'a>>,
    /// These nodes start only with a new card.
    pub destroyed_nodes: BTreeSet<usize>,
    /// The owner does not type commands that contain one of these words.
    pub skipped_words: Vec<String>,
    /// If set, the owner takes the steps in a random order, and a command may refuse to run.
    pub random_order: Option<StdRng>,
    /// Each action with the id of its problem.
    pub done_actions: BTreeSet<(String, RemedyAction)>,
}

fn node_number(name: &str) -> Option<usize> {
    name.strip_prefix("node")?.parse().ok()
}

impl<'a> Owner<'a> {
    pub fn new(cluster: &'a DrillCluster, namespace: &str) -> Self {
        Self {
            cluster,
            namespace: namespace.to_owned(),
            inputs: BTreeMap::new(),
            corrections: BTreeMap::new(),
            physical_work: BTreeMap::new(),
            destroyed_nodes: BTreeSet::new(),
            skipped_words: Vec::new(),
            random_order: None,
            done_actions: BTreeSet::new(),
        }
    }

    /// Runs a script that must succeed, with the drill's namespace as the default of kubectl.
    #[track_caller]
    pub fn run_script(&self, node: usize, script: &str) -> String {
        let prelude = format!(r#"kubectl() {{ command kubectl -n {} "$@"; }}"#, self.namespace);
        let output = self.cluster.run_as_owner(node, &format!("{prelude}\n{script}"));
        assert_eq!(output.code, 0, "on node {node}: {script}\n{}{}", output.stdout, output.stderr);
        output.stdout
    }

    /// Runs the commands that tell more. Fails if one of them fails.
    pub fn inspect(&self, problems: &[ListedProblem]) -> Result<(), String> {
        for step in problems.iter().flat_map(|problem| &problem.remedy.steps) {
            if let Some(RemedyAction::Inspect(command)) = &step.action {
                self.type_command(command)?;
            }
        }
        Ok(())
    }

    /// Takes the first possible step that is not done yet, with its continuations. Returns the id of its problem.
    pub fn take_next_step(&mut self, problems: &[ListedProblem]) -> Option<String> {
        let mut choices = Vec::new();
        for problem in problems {
            let groups = problem.remedy.steps.chunk_by(|_, next| next.is_continuation);
            choices.extend(groups.map(|steps| (&problem.id, steps)));
        }
        if let Some(random) = &mut self.random_order {
            choices.shuffle(random);
        }
        for (id, steps) in choices {
            let mut actions = steps
                .iter()
                .filter_map(|step| step.action.as_ref())
                .filter(|action| !matches!(action, RemedyAction::Inspect(_)));
            let Some(first_action) = actions.next() else { continue };
            let record = (id.clone(), first_action.clone());
            if !self.done_actions.contains(&record) && self.act(first_action) {
                self.done_actions.insert(record);
                for action in actions {
                    self.act(action);
                }
                return Some(id.clone());
            }
        }
        None
    }

    /// Returns false if the owner cannot do this, or if there is nothing to do.
    fn act(&mut self, action: &RemedyAction) -> bool {
        match action {
            RemedyAction::Run(command) => self.type_command(command).unwrap_or_else(|error| {
                assert!(self.random_order.is_some(), "the command of a remedy fails: {error}");
                println!("{}: {error}", self.namespace);
                false
            }),
            RemedyAction::CorrectObject { kind, name, .. } => self.correct(&format!("{kind}/{name}"), ""),
            RemedyAction::CorrectFile { path, node } => self.correct(path, node),
            RemedyAction::Physical { task, node } => self.do_physical_task(*task, node),
            RemedyAction::Inspect(_) | RemedyAction::Unknown => false,
        }
    }

    fn choose_node(&self, name: &str) -> usize {
        node_number(name).unwrap_or_else(|| self.cluster.owner_node())
    }

    fn correct(&mut self, key: &str, node: &str) -> bool {
        let Some(script) = self.corrections.remove(key) else { return false };
        println!("{}: the owner corrects {key}", self.namespace);
        self.run_script(self.choose_node(node), &script);
        true
    }

    /// Returns `None` if the command needs a value that the owner does not have.
    fn fill_in_inputs(&self, command: &RemedyCommand) -> Option<RemedyCommand> {
        command.argv.iter().try_fold(RemedyCommand::default(), |filled, argument| match argument {
            CommandArgument::Text(text) => Some(filled.arg(text)),
            CommandArgument::Input { prefix, input } => {
                let own_address = || {
                    (*input == OwnerInput::NodeAddress)
                        .then(|| self.cluster.node_address(self.cluster.owner_node()))
                };
                let value = self.inputs.get(input).cloned().or_else(own_address)?;
                Some(filled.arg(format!("{prefix}{value}")))
            }
        })
    }

    /// Returns whether the owner could type the command. The nodes of the lab have no systemd.
    fn type_command(&self, command: &RemedyCommand) -> Result<bool, String> {
        let Some(line) = self.fill_in_inputs(command).map(|command| command.to_string()) else {
            return Ok(false);
        };
        let node = self.choose_node(&command.node);
        let is_skipped = self.skipped_words.iter().any(|word| line.contains(word));
        let is_outside_of_lab = !command.node.is_empty() && node_number(&command.node).is_none();
        if is_skipped
            || is_outside_of_lab
            || command.program() == "journalctl"
            || self.cluster.node_pid(node).is_none()
        {
            return Ok(false);
        }
        println!("{}: the owner types on node{node}: {line}", self.namespace);
        match line.as_str() {
            "systemctl restart bramble" => self.cluster.node_actions(node, "--restart-agent"),
            "reboot" | "systemctl reboot" => self.cluster.node_actions(node, "--stop --start"),
            _ => {
                let mut output = self.cluster.run_as_owner(node, &line);
                if output.stderr.contains("there is no terminal") {
                    println!("{}: the owner confirms the loss in a terminal", self.namespace);
                    output = self.cluster.run_as_owner(node, &in_terminal(&line, "yes"));
                }
                // The exit status of `check` says that it has found the fault.
                if output.code != 0 && !(output.code == 1 && line.starts_with("kube-config check")) {
                    return Err(format!("`{line}` on node{node}: {}{}", output.stdout, output.stderr));
                }
            }
        }
        Ok(true)
    }

    /// A step that names no node applies to each node that needs it.
    fn do_physical_task(&mut self, task: PhysicalTask, node_name: &str) -> bool {
        let cluster = self.cluster;
        let mut has_acted = false;
        if let Some(work) = self.physical_work.get(&task) {
            work(cluster);
            has_acted = true;
        } else if let Some(node) = node_number(node_name) {
            has_acted = self.work_on_node(task, node);
        } else {
            for node in cluster.nodes() {
                let needs_work = task == PhysicalTask::CheckNetwork || cluster.node_pid(node).is_none();
                has_acted |= needs_work && self.work_on_node(task, node);
            }
        }
        if has_acted {
            println!("{}: the owner has done {task:?} {node_name}", self.namespace);
        }
        has_acted
    }

    fn work_on_node(&mut self, task: PhysicalTask, node: usize) -> bool {
        let cluster = self.cluster;
        let (is_on, is_destroyed) = (cluster.node_pid(node).is_some(), self.destroyed_nodes.contains(&node));
        let is_unplugged = || cluster.run("lan", &format!("ip link show dev n{node} up")).is_empty();
        match task {
            PhysicalTask::PowerOn if !is_on && !is_destroyed => cluster.node_actions(node, "--start"),
            PhysicalTask::PowerCycle if !is_destroyed => cluster.node_actions(node, "--kill --start"),
            PhysicalTask::CheckNetwork if is_on && is_unplugged() => cluster.node_actions(node, "--mend"),
            // An owner who erases a working card before trying anything else loses data with any advice.
            PhysicalTask::ReplaceCard if is_destroyed || self.random_order.is_none() => {
                self.destroyed_nodes.remove(&node);
                cluster.replace_card(node);
            }
            _ => return false,
        }
        true
    }
}
