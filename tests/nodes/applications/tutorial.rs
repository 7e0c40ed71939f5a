//! Runs the code blocks of the manual's tutorial.

use agent_socket::{OtherVolumeData, VolumeList};
use tests::{TestCluster, repository_root};

use crate::lan_server::{LanServer, lan_address};

const TUTORIAL: &str = include_str!("../../../docs/get-started/tutorial.md");
const CLUSTER_ADDRESS: &str = "192.168.1.50";
const LIST_ENTRY: &str = "<p>Milk\n";

pub(crate) fn code_blocks(language: &str) -> Vec<&'static str> {
    code_blocks_of(TUTORIAL, language)
}

pub(crate) fn code_blocks_of(page: &'static str, language: &str) -> Vec<&'static str> {
    let blocks = page.split("```").skip(1).step_by(2);
    blocks.filter_map(|block| block.strip_prefix(language)?.strip_prefix('\n')).collect()
}

/// What a node has kept of a volume that was recovered elsewhere. Data with another warning must not be deleted.
fn former_data(list: &VolumeList) -> Option<&OtherVolumeData> {
    let warning = "may have changes that the volume lacks";
    list.other_data.iter().find(|data| data.warning.as_deref() == Some(warning))
}

/// The terminal on the reader's computer.
struct ReaderTerminal<'a> {
    cluster: &'a TestCluster,
    /// The shell code that runs before each block.
    prelude: String,
}

impl<'a> ReaderTerminal<'a> {
    /// The nodes have no SSH server, and the host has neither a route to them nor their multicast DNS
    /// names. Shell functions make up for both. Until the site's name resolves, curl connects to a closed port.
    fn new(cluster: &'a TestCluster) -> Self {
        let prelude = format!(
            r#"set -e
            cd '{directory}'
            export KUBECONFIG=/dev/null
            in_lan() {{ nsenter --net=/run/netns/{name}-lan "$@"; }}
            on_node() {{ '{root}/hack/node' --name {name} "${{1//[^0-9]/}}" "${{@:2}}"; }}
            ssh() {{
                if [ "$1" = -t ]; then echo yes | on_node "$2" script -qec "${{*:3}}" /dev/null; else on_node "$@"; fi
            }}
            kubectl() {{ in_lan timeout 180 '{kubectl}' "$@"; }}
            site_address() {{
                in_lan /usr/bin/python3 -B '{root}/tests/clients/home_device.py' resolve {lan} shopping.local |
                    grep -x {CLUSTER_ADDRESS} || echo {lan}
            }}
            curl() {{ in_lan curl -fsS --max-time 20 --noproxy '*' --connect-to "shopping.local::$(site_address):" "$@"; }}
            "#,
            directory = cluster.host_directory().display(),
            lan = lan_address(cluster),
            name = cluster.cluster_name(),
            root = repository_root().display(),
            kubectl = cluster.host_kubectl_path().display(),
        );
        Self { cluster, prelude }
    }

    /// Runs a block that must succeed, and keeps its exported variables for later blocks.
    fn run(&mut self, block: &str) -> String {
        let output = self.cluster.run_on_host(&format!("{}{block}", self.prelude));
        assert_eq!(output.code, 0, "{block}\n{output:?}");
        self.prelude.extend(block.split_inclusive('\n').filter(|line| line.starts_with("export ")));
        output.stdout
    }

    fn wait_for_output(&self, block: &str, text: &str) -> String {
        self.cluster.wait_until_ok(&format!("{block} prints {text}"), |cluster| {
            let output = cluster.run_on_host(&format!("{}{block}", self.prelude));
            if output.stdout.contains(text) { Ok(output.stdout) } else { Err(format!("{output:?}")) }
        })
    }
}

#[test]
#[ignore = "slow: hack/test --release"]
fn application_of_the_tutorial_survives_a_pulled_plug() {
    let [
        create,
        join,
        connect,
        deploy,
        add_https,
        add_item,
        delete,
        undelete,
        back_up,
        list_volumes,
        recover,
        read_list,
        automate,
    ] = code_blocks("sh")[..]
    else {
        panic!("the tutorial has other code blocks than this test expects");
    };
    let cluster = &TestCluster::start("tutorial", "--nodes 3 --no-enable --subnet 192.168.1.0/24");
    let mut terminal = ReaderTerminal::new(cluster);
    let output = terminal.run(create);
    let command = output.lines().find_map(|line| line.strip_prefix("On the other nodes: ")).expect(&output);
    terminal.run(&join.replace("kube-config enable-worker ADDRESS --token TOKEN", command));
    cluster.wait_for_three_voters(1);
    terminal.run(connect);

    std::fs::write(cluster.host_directory().join("shopping.yaml"), code_blocks("yaml").concat())
        .expect("the tests run as root");
    terminal.run(deploy);
    terminal.run(add_https);
    terminal.wait_for_output(read_list, "Shopping list");
    assert!(terminal.run(add_item).contains(LIST_ENTRY));

    terminal.run(delete);
    terminal.run(undelete);
    terminal.wait_for_output(read_list, LIST_ENTRY);

    let volumes = terminal.wait_for_output(list_volumes, " old");
    let volume_node: usize = volumes
        .split_whitespace()
        .find_map(|word| word.strip_prefix("node")?.parse().ok())
        .expect("the table names the volume's node");

    // A server replaces the USB disk, which these nodes lack.
    let nas = format!("{}:8000", lan_address(cluster));
    let _server =
        LanServer::start(cluster, &format!("restic-rest-server --no-auth --path nas --listen {nas}"), &nas);
    assert!(back_up.contains("/dev/sda"), "{back_up}");
    let output = terminal.run(&back_up.replace("/dev/sda", &format!("rest:http://{nas}/")));
    assert!(output.contains("RESTIC_PASSWORD="), "{output}");
    assert!(cluster.run(1, "kube-config auto-backup ls").contains("default/shopping"));

    cluster.run_node_actions(volume_node, "--kill");
    let status_page = format!("curl http://{CLUSTER_ADDRESS}:8080/");
    terminal.wait_for_output(&status_page, "kube-config volume recover default/shopping");
    let running_node = if volume_node == 3 { "node2" } else { "node3" };
    terminal.run(&recover.replace("node3", running_node));
    terminal.wait_for_output(read_list, LIST_ENTRY);

    cluster.run_node_actions(volume_node, "--start");
    cluster.wait_for_healthy_agent(volume_node);
    let list = cluster.wait_for_volumes(1, "the former data is reported", |list| former_data(list).is_some());
    let data = former_data(&list).unwrap();
    assert_eq!(data.node, format!("node{volume_node}"));
    let path = data.path.display().to_string();
    assert!(terminal.run(list_volumes).contains(&path));
    cluster.run(volume_node, &format!("rm -r {path}"));
    cluster.wait_for_volumes(1, "the former data is gone", |list| former_data(list).is_none());
    terminal.run(automate);
    terminal.wait_for_output(read_list, LIST_ENTRY);
}
