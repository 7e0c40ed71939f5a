//! A client that creates objects through one node while nodes fail or restart.

use std::collections::BTreeSet;

use k8s_openapi::api::core::v1::ConfigMap;
use tests::TestCluster;

/// Creates ConfigMaps until `PREFIX.stop` exists, each over a new connection. `PREFIX.writes` gets the name, curl's exit
/// code and the HTTP status of each request.
const SCRIPT: &str = r#"for name in certificate key; do
  kubectl config view --raw -o "jsonpath={.users[0].user.client-$name-data}" | base64 -d > PREFIX.$name
done
i=0
while [ ! -e PREFIX.stop ]; do
  i=$((i+1))
  status=$(curl -s -o /dev/null -w '%{http_code}' --max-time 120 --cacert /var/lib/bramble/pki/ca.crt \
    --cert PREFIX.certificate --key PREFIX.key -H 'Content-Type: application/json' \
    -d '{"apiVersion":"v1","kind":"ConfigMap","metadata":{"name":"PREFIX-'$i'"}}' \
    https://127.0.0.1:6443/api/v1/namespaces/default/configmaps)
  echo "PREFIX-$i $? $status" >> PREFIX.writes
done
touch PREFIX.done"#;

/// The exit code and the HTTP status of a request that has created its object.
pub const ACKNOWLEDGED: &str = "0 201";

pub struct ObjectWriter<'a> {
    cluster: &'a TestCluster,
    /// The start of the names of this writer's objects and files.
    prefix: String,
    node: usize,
}

impl<'a> ObjectWriter<'a> {
    /// The node needs a kubeconfig.
    pub fn start(cluster: &'a TestCluster, name: &str, node: usize) -> Self {
        let writer = Self { cluster, prefix: format!("{name}-node{node}"), node };
        let script = SCRIPT.replace("PREFIX", &writer.prefix);
        std::fs::write(writer.file("sh"), script).expect("the node's disk");
        cluster.run(node, &format!("setsid sh {}.sh >/dev/null 2>&1 &", writer.prefix));
        writer
    }

    fn file(&self, extension: &str) -> std::path::PathBuf {
        self.cluster.working_dir_on_host(self.node).join(format!("{}.{extension}", self.prefix))
    }

    /// The object's name and the outcome of each finished request, as in [`ACKNOWLEDGED`].
    pub fn outcomes(&self) -> Vec<(String, String)> {
        let text = std::fs::read_to_string(self.file("writes")).unwrap_or_default();
        let lines = text.lines().filter_map(|line| line.split_once(' '));
        lines.map(|(name, outcome)| (name.to_owned(), outcome.to_owned())).collect()
    }

    pub fn acknowledged_names(&self) -> BTreeSet<String> {
        let outcomes = self.outcomes().into_iter();
        outcomes.filter(|(_, outcome)| outcome == ACKNOWLEDGED).map(|(name, _)| name).collect()
    }

    /// Waits until several requests that began after this call have succeeded.
    #[track_caller]
    pub fn wait_for_more_writes(&self) {
        let expected_count = self.acknowledged_names().len() + 5;
        self.cluster.wait_until_ok(&format!("more writes through node {}", self.node), |_| {
            let has_enough = self.acknowledged_names().len() >= expected_count;
            has_enough.then_some(()).ok_or_else(|| format!("the last one: {:?}", self.outcomes().last()))
        });
    }

    #[track_caller]
    pub fn stop(&self) {
        std::fs::write(self.file("stop"), "").expect("the node's disk");
        self.cluster.wait_until("the writer has ended", |_| self.file("done").exists().then_some(()));
    }

    /// Checks that the API, asked through `api_node`, has the object of every acknowledged request.
    #[track_caller]
    pub fn assert_no_write_is_lost(&self, api_node: usize) {
        let mut lost_names = self.acknowledged_names();
        for config_map in self.cluster.api::<ConfigMap>().through_node(api_node).list() {
            lost_names.remove(&config_map.metadata.name.unwrap_or_default());
        }
        assert!(lost_names.is_empty(), "acknowledged and lost: {lost_names:?}");
    }
}
