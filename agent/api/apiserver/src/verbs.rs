//! The verbs layer: creates, reads, changes and deletes the objects of all kinds.
//!
//! A write sets the fields that belong to the server, passes admission control and validation, and is
//! committed in one transaction. If another request changes the same object in between, the write starts
//! again.

mod apply;
mod certificate_requests;
mod create;
mod delete;
mod eviction;
mod field_validation;
mod list;
mod managed_fields;
mod node_role_warnings;
mod patch;
mod selection;
mod server_fields;
mod service_addresses;
mod service_allocator;
mod subresources;
mod update;
mod watch;

pub(crate) use create::CreatedObject;
pub(crate) use delete::DeleteOptions;
pub(crate) use field_validation::{check_fields, report_unknown_fields};
pub(crate) use list::RecordList;
pub(crate) use patch::PatchType;
pub(crate) use selection::SelectionPredicate;
pub(crate) use server_fields::{ObjectPart, check_object_identity};
pub(crate) use watch::{ObjectChange, ObjectWatch, WatchStart};

use crate::admission::AdmissionChain;
use crate::service_account_tokens::ServiceAccountTokens;
use crate::storage::ObjectStorage;
pub use service_allocator::CLUSTER_IP_PREFIX;
use service_allocator::ServiceAllocator;
pub(crate) use service_allocator::nth_address;
use std::net::IpAddr;
use std::ops::RangeInclusive;
use std::sync::Arc;

/// Executes the verbs of the API on stored objects.
pub(crate) struct ResourceVerbs {
    storage: Arc<ObjectStorage>,
    admission: AdmissionChain,
    service_allocator: ServiceAllocator,
    tokens: Arc<ServiceAccountTokens>,
}

impl ResourceVerbs {
    pub fn new(
        storage: Arc<ObjectStorage>,
        admission: AdmissionChain,
        tokens: Arc<ServiceAccountTokens>,
        service_cidrs: Vec<ipnet::IpNet>,
        node_port_range: RangeInclusive<u16>,
    ) -> Self {
        let service_allocator = ServiceAllocator::new(Arc::clone(&storage), service_cidrs, node_port_range);
        Self { storage, admission, service_allocator, tokens }
    }

    pub fn storage(&self) -> &ObjectStorage {
        &self.storage
    }

    pub fn is_cluster_ip_allocated(&self, ip: IpAddr) -> bool {
        self.service_allocator.is_allocated(ip)
    }

    pub fn tokens(&self) -> &ServiceAccountTokens {
        &self.tokens
    }
}
