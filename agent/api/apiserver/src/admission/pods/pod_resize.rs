//! The PodResizeValidator admission plugin: rejects a resize for which the pod's node is too small.

use resources::rules::quota::quota_usage;
use resources::values::quantity::ResourceQuantity;
use serde_json::{Value, json};

use crate::admission::{AdmissionPlugin, ValidationRequest};
use crate::object::str_at;
use crate::status::Result;
use crate::storage::ObjectStorage;

pub(in crate::admission) struct PodResizeValidator;

impl AdmissionPlugin for PodResizeValidator {
    fn validate(&self, storage: &ObjectStorage, request: &mut ValidationRequest<'_>) -> Result<()> {
        let attributes = &request.attributes;
        let (Some(old), Some(new)) = (attributes.old_object, attributes.object) else { return Ok(()) };
        if attributes.subresource() != "resize" {
            return Ok(());
        }
        let node = storage.get_object("", "nodes", "", str_at(new, "/spec/nodeName"));
        match node.and_then(|node| resize_error(old, new, &node)) {
            // Autoscalers recognize the error by this cause.
            Some(message) => {
                Err(attributes.forbidden(&message).with_causes(json!([{"reason": "NodeCapacity"}])))
            }
            None => Ok(()),
        }
    }
}

/// Returns the error message if a changed request exceeds what the node can allocate to all of its pods.
fn resize_error(old: &Value, new: &Value, node: &Value) -> Option<String> {
    let (old_usage, new_usage) = (quota_usage("", "pods", old), quota_usage("", "pods", new));
    let describe_excess = |name: &str| {
        let requested = new_usage.get(name).filter(|amount| old_usage.get(name) != Some(*amount))?;
        let allocatable = ResourceQuantity::from_json(&node["status"]["allocatable"][name])?;
        let number = if name == "cpu" { ResourceQuantity::milli_value } else { ResourceQuantity::value };
        (*requested > allocatable).then(|| {
            format!("{name}, requested: {}, allocatable: {}", number(requested), number(&allocatable))
        })
    };
    let excesses: Vec<String> = ["cpu", "memory"].into_iter().filter_map(describe_excess).collect();
    (!excesses.is_empty())
        .then(|| format!("node didn't have enough allocatable resources: {}", excesses.join("; ")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn changed_requests_have_to_fit_the_node() {
        let node = json!({"status": {"allocatable": {"cpu": "4", "memory": "1Ki"}}});
        let pod = |cpu: &str, memory: &str| json!({"spec": {"containers": [{"resources": {"requests": {"cpu": cpu, "memory": memory}}}]}});
        assert_eq!(resize_error(&pod("1", "1"), &pod("4", "1Ki"), &node), None);
        assert_eq!(resize_error(&pod("5", "1"), &pod("5", "2"), &node), None, "the node has become smaller");
        assert_eq!(
            resize_error(&pod("1", "1"), &pod("5", "2Ki"), &node).unwrap(),
            "node didn't have enough allocatable resources: cpu, requested: 5000, allocatable: 4000; \
             memory, requested: 2048, allocatable: 1024"
        );
    }
}
