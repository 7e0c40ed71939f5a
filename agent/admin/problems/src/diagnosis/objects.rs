//! Explains problems of workloads, claims, Services and Ingresses.

use k8s_openapi::api::apps::v1::Deployment;
use resources::rules::quota::{EXCEEDED_QUOTA_PREFIX, FAILED_QUOTA_PREFIX};

use super::Diagnosis;

/// Other problems of a Deployment show in its pods.
pub fn diagnose_deployment(deployment: &Deployment) -> Option<Diagnosis> {
    let mut conditions = deployment.status.as_ref()?.conditions.iter().flatten();
    let failure = conditions.find(|condition| {
        condition.type_ == "ReplicaFailure"
            && condition.status == "True"
            && condition.reason.as_deref() == Some("FailedCreate")
    })?;
    Some(diagnose_failed_creation("Deployment", failure.message.as_deref().unwrap_or_default()))
}

pub fn diagnose_failed_creation(kind: &str, message: &str) -> Diagnosis {
    let next_step = if message.contains("service account") || message.contains("serviceaccount") {
        "Create the ServiceAccount, or correct `serviceAccountName`."
    } else if message.contains("bramble-unfinished-restore") {
        "Its pods start within a minute after `kube-config auto-backup restore --namespace` has finished."
    } else if message.contains(EXCEEDED_QUOTA_PREFIX) || message.contains(FAILED_QUOTA_PREFIX) {
        "Set or lower `resources` of the pods, or raise the quota: `kubectl describe quota`."
    } else {
        "Correct the template of its pods, or the policy that refuses them."
    };
    Diagnosis::new(format!("The {kind} cannot create pods."), next_step).with_detail(message)
}

pub fn diagnose_failed_job(message: &str) -> Diagnosis {
    Diagnosis::new("The Job has failed.", "The logs of its pods show why.").with_detail(message)
}

/// Explains the newest event of a claim without a volume. A claim that waits for its first pod has no problem.
pub fn diagnose_claim_event(reason: &str, message: &str) -> Option<Diagnosis> {
    let next_step = match reason {
        "ProvisioningFailed" => "Compare the claim with `kubectl get storageclasses`, and create it again.",
        "FailedBinding" => "Create a PersistentVolume that fits, or a claim with a `storageClassName`.",
        "ExternalProvisioning" => "Check that the provisioner of its storage class runs.",
        _ => return None,
    };
    Some(Diagnosis::new("The PersistentVolumeClaim has no volume.", next_step).with_detail(message))
}

pub fn diagnose_lost_claim() -> Diagnosis {
    let next_step =
        "Create the PersistentVolume again, or delete the claim and restore its data from a backup.";
    Diagnosis::new("The PersistentVolumeClaim has lost its volume.", next_step)
}

pub fn diagnose_service_without_ready_endpoints(has_endpoints: bool) -> Diagnosis {
    if has_endpoints {
        Diagnosis::new("No pod of the Service is ready.", "The pages of its pods show why.")
    } else {
        let next_step = "Start its pods, or compare its `selector` with `kubectl get pods --show-labels`.";
        Diagnosis::new("The Service has no endpoints.", next_step)
    }
}

pub fn diagnose_missing_backend_service(service: &str) -> Diagnosis {
    let next_step = "Create the Service in the namespace of the Ingress, or correct its name in `backend`.";
    Diagnosis::new(
        format!("A backend of the Ingress does not exist. There is no Service {service}."),
        next_step,
    )
}

pub fn diagnose_missing_backend_port(service: &str, port: &str) -> Diagnosis {
    let next_step = "In `backend`, use the `port` or `name` of a port of the Service, not its `targetPort`.";
    Diagnosis::new(
        format!("A backend of the Ingress does not exist. The Service {service} has no port {port}."),
        next_step,
    )
}
