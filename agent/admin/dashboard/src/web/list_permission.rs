//! Names the permission that a user needs to read the objects of a kind.

/// The permission to list a resource in a namespace, or in all namespaces if `namespace` is empty.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct ListPermission {
    pub(crate) namespace: String,
    pub(crate) group: &'static str,
    pub(crate) resource: &'static str,
}

impl ListPermission {
    /// A kind that is not known here needs the permission to list all resources.
    pub(crate) fn new(kind: &str, namespace: &str) -> Self {
        let (group, resource) = match kind {
            "Event" => ("", "events"),
            "Node" => ("", "nodes"),
            "PersistentVolume" => ("", "persistentvolumes"),
            "PersistentVolumeClaim" => ("", "persistentvolumeclaims"),
            "Pod" => ("", "pods"),
            "Service" => ("", "services"),
            "DaemonSet" => ("apps", "daemonsets"),
            "Deployment" => ("apps", "deployments"),
            "StatefulSet" => ("apps", "statefulsets"),
            "CronJob" => ("batch", "cronjobs"),
            "Job" => ("batch", "jobs"),
            "Ingress" => ("networking.k8s.io", "ingresses"),
            "Gateway" => ("gateway.networking.k8s.io", "gateways"),
            "HTTPRoute" => ("gateway.networking.k8s.io", "httproutes"),
            _ => ("*", "*"),
        };
        Self { namespace: namespace.to_owned(), group, resource }
    }

    pub(crate) fn in_all_namespaces(&self) -> Self {
        Self { namespace: String::new(), ..*self }
    }
}
