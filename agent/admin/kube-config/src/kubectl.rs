//! The `kubectl` wrapper: runs stock kubectl, and translates `kubectl run` commands that created a Deployment
//! in 2016.

use std::ffi::{OsStr, OsString};
use std::io::Write;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode, Stdio};

use agent_socket::AGENT_SOCKET;
use cluster::pki::KUBECONFIG_COPY_HEADER;
use serde_json::{Value, json};

use crate::agent_request::read_data_wait_reason;

pub const NODE_KUBECONFIG: &str = "/var/lib/bramble/kubeconfig";
/// Where packages and card images have stock kubectl.
pub const STOCK_KUBECTL: &str = "/usr/lib/bramble/kubectl";

/// A `kubectl run` command, translated for `kubectl create`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TranslatedRun {
    /// The objects to create, with the Service first as in 2016.
    pub objects: Vec<Value>,
    /// Arguments of `kubectl create`, such as `--namespace`.
    pub create_args: Vec<String>,
}

/// Why a `kubectl run` command cannot be translated.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum KubectlRunError {
    #[error("NAME is required for run")]
    MissingName,
    #[error("required flag(s) \"image\" not set")]
    MissingImage,
    #[error("--port must be set when exposing a service")]
    MissingPort,
    #[error("invalid argument {value:?} for \"--{flag}\": not a number in range")]
    InvalidNumber { flag: &'static str, value: String },
    /// A flag that a Deployment does not support.
    #[error("{0} cannot be combined with --replicas or --expose; run it as a pod without them")]
    UnsupportedFlag(String),
    #[error("flag needs an argument: --{0}")]
    MissingValue(String),
}

/// Flags of `kubectl run` with a value that are translated to fields of the Deployment.
const TRANSLATED_FLAGS: &[&str] =
    &["image", "replicas", "port", "hostport", "env", "labels", "limits", "requests", "image-pull-policy"];
/// Flags with a value that are passed on to `kubectl create`.
const FORWARDED_FLAGS: &[&str] = &[
    "namespace",
    "context",
    "kubeconfig",
    "cluster",
    "user",
    "server",
    "token",
    "dry-run",
    "output",
    "as",
    "request-timeout",
    "v",
    "certificate-authority",
    "client-certificate",
    "client-key",
];

const COMMANDS_WITHOUT_API_SERVER: &[&str] =
    &["completion", "config", "help", "kustomize", "options", "plugin", "version"];

fn needs_api_server(command: &str) -> bool {
    !COMMANDS_WITHOUT_API_SERVER.contains(&command)
}

/// Returns the command, such as `get`, unless a flag selects another kubeconfig or server, or asks for help.
fn find_command_with_default_kubeconfig(args: &[String]) -> Option<&str> {
    let end = args.iter().position(|a| a == "--").unwrap_or(args.len());
    let args = &args[..end];
    let is_exempt =
        |a: &String| a.starts_with('-') && ["kubeconfig", "server", "help", "h"].contains(&long_flag_name(a));
    find_command(args).filter(|_| !args.iter().any(is_exempt)).map(|verb| args[verb].as_str())
}

/// Translates the arguments of `kubectl run` (without the program's name) if they have `--replicas` or
/// `--expose`. Returns `None` for all other commands, which stock kubectl runs unchanged.
pub fn translate_run(args: &[String]) -> Option<Result<TranslatedRun, KubectlRunError>> {
    let is_deployment_flag = |a: &String| {
        let name = a.split('=').next().unwrap_or(a);
        name == "--replicas" || name == "-r" || (name == "--expose" && a != "--expose=false")
    };
    let end = args.iter().position(|a| a == "--").unwrap_or(args.len());
    let verb = find_command(&args[..end])?;
    if args[verb] != "run" || !args[..end].iter().any(is_deployment_flag) {
        return None;
    }
    Some(RunArguments::parse(args, verb).and_then(RunArguments::into_translated_run))
}

/// Returns the position of the command, such as `run`: the first argument that is neither a flag nor a flag's
/// value.
fn find_command(args: &[String]) -> Option<usize> {
    let mut index = 0;
    while index < args.len() {
        let arg = &args[index];
        if !arg.starts_with('-') {
            return Some(index);
        }
        let name = long_flag_name(arg);
        index += if !arg.contains('=') && FORWARDED_FLAGS.contains(&name) { 2 } else { 1 };
    }
    None
}

/// Returns the long name of a flag, without dashes and value.
fn long_flag_name(arg: &str) -> &str {
    let name = arg.split('=').next().unwrap_or(arg);
    match name {
        "-r" => "replicas",
        "-l" => "labels",
        "-n" => "namespace",
        "-s" => "server",
        "-o" => "output",
        "-i" => "stdin",
        "-t" => "tty",
        other => other.trim_start_matches('-'),
    }
}

#[derive(Debug, Default)]
struct RunArguments {
    name: Option<String>,
    values: Vec<(&'static str, String)>,
    expose: bool,
    overrides_command: bool,
    container_args: Vec<String>,
    create_args: Vec<String>,
}

impl RunArguments {
    fn parse(args: &[String], verb: usize) -> Result<Self, KubectlRunError> {
        let mut flags = Self::default();
        let mut words = args.iter().enumerate().filter(|(index, _)| *index != verb).map(|(_, a)| a);
        while let Some(arg) = words.next() {
            if arg == "--" {
                flags.container_args.extend(words.by_ref().cloned());
                break;
            }
            if !arg.starts_with('-') {
                if flags.name.is_none() {
                    flags.name = Some(arg.clone())
                } else {
                    flags.container_args.push(arg.clone())
                }
                continue;
            }
            flags.parse_flag(arg, &mut words)?;
        }
        Ok(flags)
    }

    fn parse_flag<'a>(
        &mut self,
        arg: &str,
        words: &mut impl Iterator<Item = &'a String>,
    ) -> Result<(), KubectlRunError> {
        let name = long_flag_name(arg);
        let inline_value = arg.split_once('=').map(|(_, v)| v.to_owned());
        let is_enabled = inline_value.as_deref() != Some("false");
        match name {
            "expose" => self.expose = is_enabled,
            "command" => self.overrides_command = is_enabled,
            "restart" => {
                let value = inline_value.or_else(|| words.next().cloned()).unwrap_or_default();
                if value != "Always" {
                    return Err(KubectlRunError::UnsupportedFlag(format!("--restart={value}")));
                }
            }
            // These selected the kind of object in 2016. Now it is always a Deployment.
            "generator" | "service-generator" => {
                if inline_value.is_none() {
                    words.next();
                }
            }
            "stdin" | "tty" | "attach" | "rm" if is_enabled => {
                return Err(KubectlRunError::UnsupportedFlag(arg.to_owned()));
            }
            _ => {
                if let Some(flag_name) = TRANSLATED_FLAGS.iter().find(|k| **k == name) {
                    let value = inline_value.or_else(|| words.next().cloned());
                    self.values.push((
                        flag_name,
                        value.ok_or_else(|| KubectlRunError::MissingValue(name.to_owned()))?,
                    ));
                } else {
                    self.create_args.push(arg.to_owned());
                    if inline_value.is_none() && FORWARDED_FLAGS.contains(&name) {
                        self.create_args.extend(words.next().cloned());
                    }
                }
            }
        }
        Ok(())
    }

    fn last_value(&self, flag: &str) -> Option<&str> {
        self.values.iter().rev().find(|(name, _)| *name == flag).map(|(_, v)| v.as_str())
    }

    fn parse_number(
        &self,
        flag: &'static str,
        range: std::ops::RangeInclusive<u32>,
    ) -> Result<Option<u32>, KubectlRunError> {
        let Some(text) = self.last_value(flag) else { return Ok(None) };
        let number = text.parse().ok().filter(|n| range.contains(n));
        number.map(Some).ok_or_else(|| KubectlRunError::InvalidNumber { flag, value: text.to_owned() })
    }

    fn into_translated_run(self) -> Result<TranslatedRun, KubectlRunError> {
        let name = self.name.clone().ok_or(KubectlRunError::MissingName)?;
        let image = self.last_value("image").ok_or(KubectlRunError::MissingImage)?;
        let replicas = self.parse_number("replicas", 0..=10_000)?.unwrap_or(1);
        let port = self.parse_number("port", 1..=65_535)?;
        let mut container = json!({"name": name, "image": image});
        if let Some(port) = port {
            container["ports"] = json!([{"containerPort": port}]);
            if let Some(host) = self.parse_number("hostport", 1..=65_535)? {
                container["ports"][0]["hostPort"] = host.into();
            }
        }
        self.fill_container(&mut container);
        let mut labels = json!({"run": name});
        for (key, value) in parse_pairs(self.last_value("labels")) {
            labels[key] = value.into();
        }
        let mut objects = Vec::new();
        if self.expose {
            let port = port.ok_or(KubectlRunError::MissingPort)?;
            let ports = json!([{"port": port, "protocol": "TCP", "targetPort": port}]);
            objects.push(
                json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": name, "labels": labels},
                "spec": {"ports": ports, "selector": labels}}),
            );
        }
        objects.push(json!({"apiVersion": "apps/v1", "kind": "Deployment",
            "metadata": {"name": name, "labels": labels},
            "spec": {"replicas": replicas, "selector": {"matchLabels": labels},
                "template": {"metadata": {"labels": labels}, "spec": {"containers": [container]}}}}));
        Ok(TranslatedRun { objects, create_args: self.create_args })
    }

    fn fill_container(&self, container: &mut Value) {
        let env: Vec<Value> = self
            .values
            .iter()
            .filter(|(name, _)| *name == "env")
            .filter_map(|(_, text)| text.split_once('='))
            .map(|(name, value)| json!({"name": name, "value": value}))
            .collect();
        if !env.is_empty() {
            container["env"] = env.into();
        }
        if !self.container_args.is_empty() {
            container[if self.overrides_command { "command" } else { "args" }] = json!(self.container_args);
        }
        if let Some(policy) = self.last_value("image-pull-policy") {
            container["imagePullPolicy"] = policy.into();
        }
        for kind in ["limits", "requests"] {
            for (resource, amount) in parse_pairs(self.last_value(kind)) {
                container["resources"][kind][resource] = amount.into();
            }
        }
    }
}

/// Parses `a=b,c=d`.
fn parse_pairs(text: Option<&str>) -> impl Iterator<Item = (&str, &str)> {
    text.into_iter().flat_map(|t| t.split(',')).filter_map(|pair| pair.split_once('='))
}

/// Printed if this node has no kubeconfig.
const NO_KUBECONFIG_MESSAGE: &str =
    "this node has no kubeconfig: it is in no cluster, or has joined with --no-vote
Type kubectl on a node that may vote. `kube-config info` shows the state of this node.";
/// Printed if the user cannot read this node's kubeconfig.
const UNREADABLE_KUBECONFIG_MESSAGE: &str =
    "only root may read this node's kubeconfig: type sudo kubectl, or make a file of your own:
mkdir -p ~/.kube && sudo kube-config kubeconfig --print > ~/.kube/config && kubectl config use-context bramble-node";

const KUBECTL_NOT_INSTALLED: &str = "kubectl is not installed. Type one of these, as root:
apt install kubectl              (Debian 13 and newer, Raspberry Pi OS of 2025 and newer)
apt install kubernetes-client    (Debian 12)
snap install kubectl --classic   (Ubuntu)";

/// Runs the wrapper; `args` begins with the program's name. In most cases stock kubectl replaces this
/// process, and the function does not return.
pub fn main(args: impl IntoIterator<Item = OsString>) -> ExitCode {
    let args: Vec<OsString> = args.into_iter().skip(1).collect();
    let stock_kubectl = std::env::var_os("BRAMBLE_KUBECTL").map_or_else(find_stock_kubectl, PathBuf::from);
    let mut kubectl = Command::new(&stock_kubectl);
    let utf8_args: Option<Vec<String>> = args.iter().map(|a| a.to_str().map(str::to_owned)).collect();
    let wait_reason = read_data_wait_reason(AGENT_SOCKET.as_ref());
    // The node's kubeconfig is on the data disk, which can be missing.
    let has_node_kubeconfig = wait_reason.is_some() || Path::new(NODE_KUBECONFIG).exists();
    if std::env::var_os("KUBECONFIG").is_none() && !has_own_kubeconfig(has_node_kubeconfig) {
        let command = utf8_args.as_deref().and_then(find_command_with_default_kubeconfig);
        match (Path::new(NODE_KUBECONFIG).try_exists(), wait_reason) {
            (Ok(true), _) => drop(kubectl.env("KUBECONFIG", NODE_KUBECONFIG)),
            (_, Some(reason)) if command.is_some_and(|name| name == "config" || needs_api_server(name)) => {
                eprintln!("error: the agent waits for its data: {reason}");
                return ExitCode::FAILURE;
            }
            // Without a kubeconfig, kubectl would connect to port 8080, where the node has its status page.
            (result, _) if command.is_some_and(needs_api_server) => {
                eprintln!(
                    "error: {}",
                    if result.is_ok() { NO_KUBECONFIG_MESSAGE } else { UNREADABLE_KUBECONFIG_MESSAGE }
                );
                return ExitCode::FAILURE;
            }
            _ => {}
        }
    }
    match utf8_args.as_deref().and_then(translate_run) {
        None => exec_kubectl(kubectl.args(&args), stock_kubectl.as_os_str()),
        Some(Ok(run)) => create_objects(&mut kubectl, &run, stock_kubectl.as_os_str()),
        Some(Err(error)) => {
            eprintln!("error: {error}");
            ExitCode::FAILURE
        }
    }
}

/// Finds stock kubectl: the packaged one, or the first one in the PATH that is not this program.
fn find_stock_kubectl() -> PathBuf {
    let this_program = std::env::current_exe().ok();
    let path = std::env::var_os("PATH").unwrap_or_default();
    let candidates =
        std::env::split_paths(&path).chain([PathBuf::from("/snap/bin")]).map(|dir| dir.join("kubectl"));
    let is_stock = |path: &PathBuf| path.canonicalize().is_ok_and(|target| Some(target) != this_program);
    [PathBuf::from(STOCK_KUBECTL)]
        .into_iter()
        .chain(candidates)
        .find(is_stock)
        .unwrap_or_else(|| PathBuf::from(STOCK_KUBECTL))
}

/// Whether kubectl finds a kubeconfig of the user, or runs in a pod and uses its service account.
fn has_own_kubeconfig(has_node_kubeconfig: bool) -> bool {
    let home = std::env::var_os("HOME").map(|home| Path::new(&home).join(".kube/config"));
    std::env::var_os("KUBERNETES_SERVICE_HOST").is_some()
        || home
            .is_some_and(|path| path.exists() && !(has_node_kubeconfig && is_copy_of_node_kubeconfig(&path)))
}

/// `kubectl config` must not rewrite the agent's copy: without its header, the agent would no longer renew the copy.
fn is_copy_of_node_kubeconfig(path: &Path) -> bool {
    std::fs::read(path).is_ok_and(|text| text.starts_with(KUBECONFIG_COPY_HEADER.as_bytes()))
}

fn exec_kubectl(command: &mut Command, stock_kubectl: &OsStr) -> ExitCode {
    let error = command.exec();
    report_exec_error(stock_kubectl, &error)
}

fn report_exec_error(stock_kubectl: &OsStr, error: &std::io::Error) -> ExitCode {
    if error.kind() == std::io::ErrorKind::NotFound {
        eprintln!("error: {KUBECTL_NOT_INSTALLED}");
    } else {
        eprintln!("error: cannot run {}: {error}", stock_kubectl.display());
    }
    ExitCode::from(127)
}

fn create_objects(command: &mut Command, run: &TranslatedRun, stock_kubectl: &OsStr) -> ExitCode {
    let list = json!({"apiVersion": "v1", "kind": "List", "items": run.objects});
    let child = command.args(["create", "-f", "-"]).args(&run.create_args).stdin(Stdio::piped()).spawn();
    let status = child.and_then(|mut child| {
        if let Some(mut stdin) = child.stdin.take() {
            // If kubectl ends before it has read everything, it has printed the reason.
            let _ = stdin.write_all(list.to_string().as_bytes());
        }
        child.wait()
    });
    match status {
        Ok(status) => ExitCode::from(status.code().and_then(|c| u8::try_from(c).ok()).unwrap_or(1)),
        Err(error) => report_exec_error(stock_kubectl, &error),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn translate_line(line: &str) -> Option<Result<TranslatedRun, KubectlRunError>> {
        translate_run(&line.split(' ').map(str::to_owned).collect::<Vec<_>>())
    }

    #[test]
    fn run_creates_deployment_and_service() {
        let translated_run =
            translate_line("run my-nginx --image=luxas/nginx-test --replicas=3 --expose --port=80")
                .unwrap()
                .unwrap();
        let [service, deployment] = translated_run.objects.as_slice() else { panic!("{translated_run:?}") };
        assert_eq!(service["kind"], "Service");
        assert_eq!(service["spec"]["selector"], json!({"run": "my-nginx"}));
        assert_eq!(service["spec"]["ports"][0]["port"], 80);
        assert_eq!(deployment["spec"]["replicas"], 3);
        assert_eq!(deployment["spec"]["selector"]["matchLabels"], json!({"run": "my-nginx"}));
        assert_eq!(deployment["spec"]["template"]["spec"]["containers"][0]["image"], "luxas/nginx-test");
        let translated_run =
            translate_line("run hello-kube --image=hypriot/rpi-nano-httpd --replicas=3 --port=80")
                .unwrap()
                .unwrap();
        assert_eq!(translated_run.objects.len(), 1);
    }

    #[test]
    fn other_commands_are_not_translated() {
        for line in [
            "get pods",
            "run x --image=y",
            "run x --image=y --expose=false",
            "expose deployment x",
            "exec x -- run --replicas=3",
            "run x --image=y -- tool --replicas=2",
            "",
        ] {
            assert_eq!(translate_line(line), None, "{line}");
        }
    }

    #[test]
    fn only_commands_that_use_the_api_need_a_kubeconfig() {
        let needs_config = |line: &str| {
            let args: Vec<_> = line.split(' ').map(str::to_owned).collect();
            find_command_with_default_kubeconfig(&args).is_some_and(needs_api_server)
        };
        for line in ["get nodes", "-n x get pods", "run x --image=y", "exec x -- tool --server y"] {
            assert!(needs_config(line), "{line}");
        }
        for line in [
            "version --client",
            "config view",
            "--server https://x get nodes",
            "-s x get nodes",
            "--help",
            "get --help",
            "get nodes --kubeconfig=/x",
        ] {
            assert!(!needs_config(line), "{line}");
        }
    }

    #[test]
    fn run_flags_are_translated_or_forwarded() {
        let translated_run = translate_line(
            "-n prod run web --image i -r 2 --env A=b=c -l app=web,tier=front --limits cpu=1 \
                        --dry-run=client -- a b",
        )
        .unwrap()
        .unwrap();
        let spec = &translated_run.objects[0]["spec"]["template"];
        let container = &spec["spec"]["containers"][0];
        assert_eq!(translated_run.create_args, ["-n", "prod", "--dry-run=client"]);
        assert_eq!(container["env"], json!([{"name": "A", "value": "b=c"}]));
        assert_eq!(container["args"], json!(["a", "b"]));
        assert_eq!(container["resources"]["limits"]["cpu"], "1");
        assert_eq!(spec["metadata"]["labels"], json!({"run": "web", "app": "web", "tier": "front"}));
    }

    #[test]
    fn invalid_run_flags_are_reported() {
        let error = |line| translate_line(line).unwrap().unwrap_err();
        assert_eq!(error("run --replicas=3 --image=x"), KubectlRunError::MissingName);
        assert_eq!(error("run a --replicas=3"), KubectlRunError::MissingImage);
        assert_eq!(error("run a --image=x --expose"), KubectlRunError::MissingPort);
        assert!(error("run a --image=x --replicas=-1").to_string().contains("replicas"));
        assert!(
            error("run a --image=x --replicas=2 --restart=Never").to_string().contains("--restart=Never")
        );
    }

    proptest! {
        #[test]
        fn translate_run_never_panics(args in proptest::collection::vec("(run|--?[a-z-]{0,9}(=[a-z0-9]{0,4})?|[a-z]{0,5})", 0..9)) {
            let _ = translate_run(&args);
        }
    }
}
