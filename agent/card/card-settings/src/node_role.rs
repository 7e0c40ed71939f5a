//! The `role` setting.

use std::fmt;
use std::net::{AddrParseError, IpAddr};
use std::str::FromStr;

use serde::{Deserialize, Serialize};

/// What a node does after its first boot.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum NodeRole {
    /// Creates a new cluster.
    Master,
    /// Joins the cluster that the node with this address belongs to.
    Worker(IpAddr),
}

/// Why a text is not a role.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NodeRoleError {
    #[error("must be \"master\" or \"worker <ip>\"")]
    UnknownRole,
    #[error("{address:?} is not an IP address")]
    InvalidAddress {
        address: String,
        #[source]
        source: AddrParseError,
    },
    #[error("{0} cannot be the address of another node")]
    NotANodeAddress(IpAddr),
}

impl FromStr for NodeRole {
    type Err = NodeRoleError;

    fn from_str(text: &str) -> Result<Self, NodeRoleError> {
        let words: Vec<&str> = text.split_whitespace().collect();
        match words.as_slice() {
            ["master"] => Ok(Self::Master),
            ["worker", address] => match address.parse::<IpAddr>() {
                Ok(ip) if ip.is_unspecified() || ip.is_loopback() || ip.is_multicast() => {
                    Err(NodeRoleError::NotANodeAddress(ip))
                }
                Ok(ip) => Ok(Self::Worker(ip)),
                Err(source) => Err(NodeRoleError::InvalidAddress { address: (*address).to_owned(), source }),
            },
            _ => Err(NodeRoleError::UnknownRole),
        }
    }
}

impl fmt::Display for NodeRole {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Master => f.write_str("master"),
            Self::Worker(address) => write!(f, "worker {address}"),
        }
    }
}
