//! The names that a node may have.

use anyhow::Result;

/// Checks that a name can be the name of a node. It becomes a DNS name in the node's certificate and a value
/// of its hostname label.
pub fn validate_node_name(name: &str) -> Result<()> {
    let is_lower_case_alphanumeric = |b: u8| b.is_ascii_lowercase() || b.is_ascii_digit();
    let is_dns_name = !name.is_empty()
        && name.len() <= 63
        && name.bytes().all(|b| is_lower_case_alphanumeric(b) || b == b'-' || b == b'.')
        && name.bytes().next().is_some_and(is_lower_case_alphanumeric)
        && name.bytes().last().is_some_and(is_lower_case_alphanumeric);
    // The API's certificate contains these names: a node with one of them could impersonate the API.
    let is_reserved =
        ["localhost", "kubernetes", "bramble.local"].contains(&name) || name.starts_with("kubernetes.");
    anyhow::ensure!(
        !is_reserved,
        "{name:?} is a name of the API server and cannot be a node's name: give this node another hostname"
    );
    anyhow::ensure!(
        is_dns_name,
        "{name:?} cannot be a node's name: use at most 63 lower-case letters, digits, '-' and '.' (change the hostname, or set node_name in the configuration)"
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_and_reserved_node_names_are_rejected() {
        assert!(validate_node_name("node1").is_ok() && validate_node_name("192.168.1.102").is_ok());
        assert!(
            validate_node_name("Node").is_err()
                && validate_node_name("").is_err()
                && validate_node_name("a_b").is_err()
        );
        assert!(
            validate_node_name("kubernetes.default.svc").is_err() && validate_node_name("localhost").is_err()
        );
    }
}
