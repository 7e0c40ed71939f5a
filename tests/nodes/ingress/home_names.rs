//! Sites with names such as `shopping.local`, used from another device in the LAN.

use agent_socket::ProblemQuery;
use k8s_openapi::api::core::v1::Secret;
use tests::pods::apply_manifest;
use tests::{TestCluster, repository_root};

use crate::applications::tutorial::code_blocks;
use crate::lan_server::lan_address;

/// Runs a script in the LAN. The script has its own home directory, in which Chromium finds the trusted CAs.
fn device_script(cluster: &TestCluster, script: &str) -> String {
    format!(
        "set -e; export HOME={home}/device; mkdir -p $HOME/.pki/nssdb; cd $HOME
        device='timeout 600 /usr/bin/python3 -B {root}/tests/clients/home_device.py'
        with_resolver='timeout 600 {root}/tests/clients/with-resolver'
        {script}",
        home = cluster.host_directory().display(),
        root = repository_root().display(),
    )
}

#[track_caller]
fn wait_for_addresses(cluster: &TestCluster, host: &str, addresses: &[&str]) {
    let mut addresses = addresses.to_vec();
    addresses.sort_unstable();
    let script = device_script(cluster, &format!("$device resolve {} {host}", lan_address(cluster)));
    cluster.wait_for_stdout("lan", &script, &addresses.join(","));
}

#[test]
fn chromium_trusts_the_home_ca_only_for_home_names() {
    let cluster = &TestCluster::start("homeca", "--nodes 1");
    let on_device = |script: &str| cluster.run("lan", &device_script(cluster, script));
    let node = cluster.node_address(1);
    apply_manifest(cluster, &code_blocks("yaml").concat());
    cluster.run(1, "kubectl expose deployment shopping --port 80");
    let printed = cluster.run(1, "kube-config certificates home-ca");
    let mut commands = code_blocks("sh").into_iter().flat_map(str::lines);
    cluster
        .run(1, commands.find(|line| line.contains("create ingress")).expect("the tutorial has an Ingress"));
    cluster.wait_for_service("shopping", 1);
    wait_for_addresses(cluster, "shopping.local", &[&node]);

    let urls =
        "https://shopping.local/ https://bramble.local:8080/certificates https://node1.local:8080/login";
    let curl = format!("curl -fsS --fail-early --max-time 20 --noproxy '*' --connect-to ::{node}:");
    let download = format!(
        "{curl} -O http://bramble.local:8080/home-ca.crt -o ca.crt http://bramble.local:8080/home-ca.pem
        {curl} --cacert ca.crt {urls} > pages; grep default/shopping pages"
    );
    cluster.wait_for_success("lan", &device_script(cluster, &download));
    let fingerprint = on_device("openssl x509 -inform der -in home-ca.crt -noout -fingerprint -sha256");
    let (_, fingerprint) = fingerprint.trim().split_once('=').expect("OpenSSL prints a fingerprint");
    assert!(printed.contains(fingerprint), "{printed}");

    let browse = format!("$device browse {node} {urls}");
    on_device("certutil -d sql:.pki/nssdb -N --empty-password");
    assert_eq!(Vec::from_iter(on_device(&browse).lines()), ["net::ERR_CERT_AUTHORITY_INVALID"; 3]);
    on_device("certutil -d sql:.pki/nssdb -A -t C,, -n bramble -i home-ca.crt");
    let pages = on_device(&browse);
    for text in ["Shopping list", "default/shopping", &fingerprint.replace(':', " "), "Token of a user"] {
        assert!(pages.contains(text), "{text}: {pages}");
    }

    check_real_resolvers(cluster, &node);
    check_ipv4_allow_list(cluster);
    check_names_in_pod(cluster, &node);

    let token = cluster.run(1, "kubectl create token default");
    let sign_in =
        format!("{curl} -i --cacert ca.crt -d token={} https://bramble.local:8080/login", token.trim());
    assert!(on_device(&sign_in).contains("; Secure"));
    let output = cluster.run(1, "kube-config sign-in");
    let link = output.lines().last().unwrap_or_default();
    assert!(link.starts_with("https://node1.local:8080/login/"), "{output}");
    assert!(on_device(&format!("{curl} -i --cacert ca.crt {link}")).contains("; Secure"));

    let secret = cluster.api::<Secret>().in_namespace("kube-system").get("bramble-home-ca");
    let key = &secret.data.as_ref().expect("the Secret has data")["ca.key"];
    std::fs::write(cluster.host_directory().join("device/ca.key"), &key.0).expect("the tests run as root");
    // The first name shows that only the names make the other certificates invalid.
    let pages =
        on_device("$device browse-signed nas.lan example.org 127.0.0.1 web.default.svc.cluster.local");
    let refusals = pages.lines().filter(|line| line.starts_with("net::ERR_CERT_"));
    assert!(pages.starts_with("hello\n") && refusals.count() == 3, "{pages}");
}

/// Each of these clients waits for seconds unless it gets an address of each family.
fn check_real_resolvers(cluster: &TestCluster, address: &str) {
    let on_device = |script: &str| cluster.run("lan", &device_script(cluster, script));
    for client in [
        "$with_resolver resolved br0 $device look-up",
        "$with_resolver avahi br0 $device look-up",
        "$device ask-as-android br0",
    ] {
        let output = on_device(&format!("{client} shopping.local"));
        let (_, addresses) = output.trim().split_once(' ').expect("the time comes first");
        assert_eq!(addresses, format!("{address} ::ffff:{address}"), "{client}");
    }
}

fn check_ipv4_allow_list(cluster: &TestCluster) {
    let on_device = |script: &str| cluster.run("lan", &device_script(cluster, script));
    // Chromium asks for IPv6 addresses only if the device has a route to the internet. The route leads nowhere.
    on_device("ip address replace 2001:db8::1/64 dev br0 nodad; ip -6 route replace default dev br0");
    for (network, text) in
        [("192.0.2.0/24".to_owned(), "403"), (cluster.cluster_setting("SUBNET"), "Shopping list")]
    {
        cluster.run(1, &format!("kubectl annotate --overwrite ingress shopping nginx.ingress.kubernetes.io/allowlist-source-range={network}"));
        cluster.wait_until_caught_up();
        let page = on_device("$with_resolver resolved br0 $device browse-resolved https://shopping.local/");
        assert!(page.contains(text), "{network}: {page}");
    }
    cluster.run(1, "kubectl annotate ingress shopping nginx.ingress.kubernetes.io/allowlist-source-range-");
}

/// A pod resolves the names that the nodes announce, and the name of a computer with Avahi.
fn check_names_in_pod(cluster: &TestCluster, address: &str) {
    let look_up = |host: &str| {
        format!(
            "kubectl exec deployment/shopping -- nslookup -type=a {host}. | awk '/^Name/ {{getline; print $2}}'"
        )
    };
    for host in ["shopping.local", "bramble.local", "node1.local"] {
        assert_eq!(cluster.run(1, &look_up(host)).trim(), address, "{host}");
    }
    let laptop = "touch on; setsid -f $with_resolver avahi br0 sh -c 'while [ -e on ]; do sleep 1; done' > laptop.log 2>&1";
    cluster.run("lan", &device_script(cluster, laptop));
    cluster.wait_for_stdout(1, &look_up("laptop.local"), &lan_address(cluster));
    cluster.run("lan", &device_script(cluster, "rm on"));
}

#[test]
#[ignore = "slow: hack/test --release"]
fn name_of_a_site_follows_the_cluster_address_and_gives_way_to_other_machines() {
    let cluster = &TestCluster::start_with_environment("mdns", "--nodes 2", "BRAMBLE_NOTIFY_SPEED=20");
    let on_device = |script: &str| cluster.run("lan", &device_script(cluster, script));
    let (device, node1, node2) = (lan_address(cluster), cluster.node_address(1), cluster.node_address(2));
    on_device(&format!(
        "/usr/sbin/dnsmasq --conf-file=/dev/null --no-resolv --no-hosts --pid-file= --bind-interfaces --listen-address={device} \
         --local=/local/ --host-record=proxied.local,entered.pi.local,{device} --host-record=nas.local,192.0.2.9,2001:db8::9"
    ));
    let rules = ["shopping", "proxied", "node2", "wiki.pi", "entered.pi"]
        .map(|name| format!("--rule {name}.local/=web:80"));
    cluster.run(1, &format!("kubectl create ingress web {}", rules.join(" ")));
    wait_for_addresses(cluster, "shopping.local", &[&node1, &node2]);
    wait_for_addresses(cluster, "proxied.local", &["none"]);
    wait_for_addresses(cluster, "node2.local", &["none"]);
    wait_for_problem(cluster, "wiki.pi.local/LocalNameNotAnnounced", true);
    wait_for_problem(cluster, "entered.pi.local/LocalNameNotAnnounced", false);

    let cluster_address = cluster.cluster_setting("SUBNET").replace(".0/24", ".50");
    cluster.run(1, &format!("kube-config cluster-address {cluster_address}"));
    wait_for_addresses(cluster, "shopping.local", &[&cluster_address]);
    wait_for_addresses(cluster, "bramble.local", &[&cluster_address]);
    let in_cluster_dns = |host: &str, address: &str| {
        cluster.wait_for_stdout(2, &format!("dig +short @10.0.0.10 {host}"), address)
    };
    in_cluster_dns("shopping.local", &cluster_address);
    in_cluster_dns("proxied.local", &device);
    in_cluster_dns("nas.local AAAA", "2001:db8::9");
    check_real_resolvers(cluster, &cluster_address);

    on_device(&format!("touch hold; setsid -f $device hold {device} shopping.local > hold.log 2>&1"));
    wait_for_addresses(cluster, "shopping.local", &[&device]);
    in_cluster_dns("shopping.local", &device);
    wait_for_problem(cluster, "shopping.local/LocalNameTaken", true);
    on_device("rm hold");
    wait_for_addresses(cluster, "shopping.local", &[&cluster_address]);
    wait_for_problem(cluster, "shopping.local/LocalNameTaken", false);

    cluster.run(1, "kubectl delete ingress web");
    wait_for_addresses(cluster, "shopping.local", &["none"]);
}

#[track_caller]
fn wait_for_problem(cluster: &TestCluster, id_suffix: &str, is_expected: bool) {
    cluster.wait_until_ok(&format!("{id_suffix} is a problem: {is_expected}"), |cluster| {
        let list = cluster.call_agent(1, &ProblemQuery)?;
        let is_listed = list.problems.iter().any(|problem| problem.id.ends_with(id_suffix));
        if is_listed == is_expected { Ok(()) } else { Err(format!("{list:?}")) }
    });
}
