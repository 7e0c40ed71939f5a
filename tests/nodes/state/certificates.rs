//! Checks certificates with a client that verifies them strictly.

use tests::TestCluster;

/// A Python program that connects to a TLS server and verifies its certificate strictly. Its arguments are
/// the file of the CA certificate, an address, a port, and the name that the server's certificate must
/// contain.
const STRICT_CLIENT: &str = "import socket, ssl, sys
ca, address, port, name = sys.argv[1:]
context = ssl.create_default_context(cafile=ca)
context.verify_flags |= ssl.VERIFY_X509_STRICT
with socket.create_connection((address, int(port))) as stream, context.wrap_socket(stream, server_hostname=name):
    print('verified')";

/// Waits until a strict client accepts the certificates of a node's API server and kubelet, both for the
/// node's address and for its name. Python has verified certificates this strictly by default since version
/// 3.13.
pub fn wait_for_strictly_valid_certificates(cluster: &TestCluster, node: usize) {
    let ca = cluster.run(node, "cat /var/lib/bramble/pki/ca.crt");
    // All test clusters share the files of `lan`, except for their own directories.
    let directory = cluster.host_directory();
    let (program, ca_file) = (directory.join("strict.py"), directory.join("strict-ca.crt"));
    std::fs::write(&program, STRICT_CLIENT).expect("the cluster's directory");
    std::fs::write(&ca_file, ca).expect("the cluster's directory");
    let address = cluster.node_address(node);
    for port in [6443, 10250] {
        for name in [&address, &format!("node{node}")] {
            let line = format!("python3 {} {} {address} {port} {name}", program.display(), ca_file.display());
            cluster.wait_for_stdout("lan", &line, "verified");
        }
    }
}
