//! Explains problems of workloads, claims, Services and Ingresses.

use problem_kinds::{Remedy, RemedyCommand};
use resources::rules::failure_texts::{SERVICE_ACCOUNT_MISSING, UNFINISHED_RESTORE, WEBHOOK_FAILED};
use resources::rules::quota::{EXCEEDED_QUOTA_PREFIX, FAILED_QUOTA_PREFIX};

use super::Diagnosis;
use super::pod::GENERAL_CORRECTION;
use crate::object_key::ObjectKey;

/// States a fact whose cause is unknown.
pub fn diagnose_without_cause(object: &ObjectKey, fact: impl AsRef<str>) -> Diagnosis {
    Diagnosis::new(fact, object.describe_step().followed_by(object.correction_step(GENERAL_CORRECTION)))
}

pub fn diagnose_failed_creation(workload: &ObjectKey, message: &str) -> Diagnosis {
    let kubectl = |words| RemedyCommand::kubectl(&workload.namespace, words);
    let read_refusal = Remedy::new().inspect(
        "Read why the API refuses the pods",
        kubectl("get events --field-selector reason=FailedCreate"),
    );
    let (cause, remedy) = if message.contains(UNFINISHED_RESTORE) {
        let text =
            "Its pods start within a minute after `kube-config auto-backup restore --namespace` has finished";
        ("The restore of its namespace has not finished.", Remedy::new().advise(text))
    } else if message.contains(SERVICE_ACCOUNT_MISSING) {
        let correction =
            workload.correction_step("Create the ServiceAccount, or correct `serviceAccountName`");
        ("Its ServiceAccount does not exist.", correction)
    } else if message.contains(EXCEEDED_QUOTA_PREFIX) || message.contains(FAILED_QUOTA_PREFIX) {
        let correction = workload.correction_step("Raise the quota, or set or lower `resources`");
        (
            "A ResourceQuota refuses them.",
            Remedy::new().inspect("See the quota", kubectl("describe quota")).followed_by(correction),
        )
    } else if message.contains(WEBHOOK_FAILED) {
        (
            "The call of an admission webhook fails.",
            read_refusal.advise("Repair the application that serves the webhook"),
        )
    } else {
        ("", read_refusal.followed_by(workload.correction_step(GENERAL_CORRECTION)))
    };
    Diagnosis::new(format!("The {} cannot create pods.", workload.kind), remedy)
        .with_fact(cause)
        .with_detail(message)
}

/// `released_volumes` have belonged to earlier claims of the same name.
pub fn diagnose_unbound_claim(claim: &ObjectKey, released_volumes: &[&str]) -> Diagnosis {
    let mut explanation = "The PersistentVolumeClaim has no volume.".to_owned();
    let mut remedy =
        claim.describe_step().inspect("See the storage classes and volumes", "kubectl get storageclasses,pv");
    if let [volume] = released_volumes {
        explanation =
            format!("{explanation} The volume {volume} of an earlier claim with this name is Released.");
        let reserve = RemedyCommand::new("kubectl patch pv").arg(volume).arg("-p");
        remedy = remedy.run(
            "To continue with its data, reserve that volume for the claim",
            reserve.arg(r#"{"spec":{"claimRef":{"uid":null}}}"#),
        );
    }
    let correction = "An existing volume has to be Available, and to fit the claim's `storageClassName`, `accessModes` and size. \
                      Another class gives a new, empty volume. If the claim is wrong, create it again";
    Diagnosis::new(explanation, remedy.correct_object(correction, &claim.kind, &claim.namespace, &claim.name))
        .with_headline(format!("The claim {claim} has no volume"))
}

pub fn diagnose_lost_claim(claim: &ObjectKey) -> Diagnosis {
    let remedy = Remedy::new()
        .inspect("See whether a node or a backup has the data", "kube-config volume ls")
        .advise("If you created the PersistentVolume yourself, create it again");
    Diagnosis::new("The PersistentVolumeClaim has lost its volume.", remedy)
        .with_headline(format!("The claim {claim} has lost its volume"))
}

pub fn diagnose_service_without_endpoints(service: &ObjectKey, selects_pods: bool) -> Diagnosis {
    const FACT: &str = "The Service has no endpoints.";
    let diagnosis = if selects_pods {
        diagnose_without_cause(service, FACT)
    } else {
        let remedy = Remedy::new()
            .inspect(
                "See the labels of the pods",
                RemedyCommand::kubectl(&service.namespace, "get pods --show-labels"),
            )
            .followed_by(
                service.correction_step("Create the workload if it is missing, or correct `selector`"),
            );
        Diagnosis::new(FACT, remedy).with_fact("Its selector matches no running pod.")
    };
    diagnosis.with_headline(format!("The Service {service} leads to no pod"))
}

pub fn diagnose_service_without_selector(service: &ObjectKey) -> Diagnosis {
    let correction = "Give the Service's EndpointSlice the label `kubernetes.io/service-name` and the Service's port names, or set `selector`";
    let remedy = Remedy::new()
        .inspect("See the endpoints", RemedyCommand::kubectl(&service.namespace, "describe endpointslices"))
        .followed_by(service.correction_step(correction));
    Diagnosis::new("The Service has neither a selector nor ready endpoints for its ports.", remedy)
        .with_headline(format!("The Service {service} leads to no server"))
}

pub fn diagnose_missing_backend_service(ingress: &ObjectKey, service: &str) -> Diagnosis {
    let correction = "Create the Service in the same namespace, or correct its name under `backend`";
    diagnose_missing_backend(ingress, correction).with_fact(format!("There is no Service {service}."))
}

pub fn diagnose_missing_backend_port(ingress: &ObjectKey, service: &str, port: &str) -> Diagnosis {
    let correction =
        "Use the `port` or `name` of a port of the Service, not its `targetPort`, under `backend`";
    diagnose_missing_backend(ingress, correction)
        .with_fact(format!("The Service {service} has no port {port}."))
}

fn diagnose_missing_backend(ingress: &ObjectKey, correction: &str) -> Diagnosis {
    Diagnosis::new("A backend of the Ingress does not exist.", ingress.correction_step(correction))
        .with_headline(format!("The site {ingress} lacks a backend"))
}
