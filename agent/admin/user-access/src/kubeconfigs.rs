//! Named kubeconfigs. A certificate has no group, so its user has only the rights of its own bindings.

use std::collections::{BTreeMap, BTreeSet};
use std::str::FromStr;

use api_client::{ApiClient, ResourceApi};
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::Namespace;
use k8s_openapi::api::rbac::v1::{ClusterRoleBinding, RoleBinding};
use kube_core::params::DeleteParams;
use problem_kinds::{ObjectFault, ProblemKind, Remedy, RemedyCommand, UpdateImpact};
use resources::rules::KUBECONFIG_USER_PREFIX;
use resources::str_at;
use resources::validation::names::validate_dns_label;
use serde::Serialize;
use serde_json::{Value, json};

use crate::{FIELD_MANAGER, UserAccessError, list_bindings};

const NAME_LABEL: &str = "bramble.io/kubeconfig";
const EXPIRY_ANNOTATION: &str = "bramble.io/kubeconfig-expiry";
/// The user name must fit into the 64 characters of a certificate's common name.
const MAX_NAME_LENGTH: usize = 40;
const WARNING_PERIOD: SignedDuration = SignedDuration::from_hours(30 * 24);

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum KubeconfigRole {
    Administrator,
    Edit,
    View,
}

impl KubeconfigRole {
    const ALL: [Self; 3] = [Self::Administrator, Self::Edit, Self::View];

    pub fn name(self) -> &'static str {
        if self == Self::Administrator { "administrator" } else { self.cluster_role() }
    }

    fn cluster_role(self) -> &'static str {
        match self {
            Self::Administrator => "cluster-admin",
            Self::Edit => "edit",
            Self::View => "view",
        }
    }
}

impl FromStr for KubeconfigRole {
    type Err = UserAccessError;

    fn from_str(name: &str) -> Result<Self, Self::Err> {
        Self::ALL.into_iter().find(|role| role.name() == name).ok_or(UserAccessError::UnknownRole)
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct NamedKubeconfig {
    pub name: String,
    /// Names the certificate and the bindings. Its random suffix keeps a revoked certificate from getting the rights of a
    /// later kubeconfig with the same name.
    pub user: String,
    pub role: KubeconfigRole,
    /// Empty for an administrator.
    pub namespaces: Vec<String>,
    pub expires: Timestamp,
}

impl NamedKubeconfig {
    /// Without a name, the kubeconfig gets a unique one, such as `edit-3fa91c`.
    pub fn new(
        name: Option<&str>,
        role: KubeconfigRole,
        namespaces: &[String],
        expires: Timestamp,
    ) -> Result<Self, UserAccessError> {
        let suffix = format!("{:012x}", rand::random::<u64>() >> 16);
        let name = name.map_or_else(|| format!("{}-{}", role.name(), &suffix[..6]), str::to_owned);
        if name.len() > MAX_NAME_LENGTH || !validate_dns_label(&name).is_empty() {
            return Err(UserAccessError::InvalidName(name));
        }
        match (role == KubeconfigRole::Administrator, namespaces.is_empty()) {
            (true, false) => return Err(UserAccessError::AdministratorInNamespace),
            (false, true) => return Err(UserAccessError::MissingNamespace),
            _ => {}
        }
        Ok(Self {
            user: format!("{KUBECONFIG_USER_PREFIX}{name}:{suffix}"),
            name,
            role,
            namespaces: namespaces.to_vec(),
            expires,
        })
    }

    pub async fn ensure_namespaces_exist(&self, client: &ApiClient) -> Result<(), UserAccessError> {
        let api = ResourceApi::<Namespace>::all(client.clone());
        for namespace in &self.namespaces {
            if !validate_dns_label(namespace).is_empty() || api.get_opt(namespace).await?.is_none() {
                return Err(UserAccessError::UnknownNamespace(namespace.clone()));
            }
        }
        Ok(())
    }

    fn binding(&self, kind: &str) -> Value {
        let group = "rbac.authorization.k8s.io";
        json!({
            "apiVersion": format!("{group}/v1"),
            "kind": kind,
            "metadata": {
                "name": self.user,
                "labels": {NAME_LABEL: self.name},
                "annotations": {EXPIRY_ANNOTATION: self.expires.to_string()},
            },
            "roleRef": {"apiGroup": group, "kind": "ClusterRole", "name": self.role.cluster_role()},
            "subjects": [{"apiGroup": group, "kind": "User", "name": self.user}],
        })
    }

    pub async fn create_bindings(&self, client: &ApiClient) -> Result<(), UserAccessError> {
        if self.role == KubeconfigRole::Administrator {
            let api = ResourceApi::<ClusterRoleBinding>::all(client.clone());
            api.apply(&self.user, FIELD_MANAGER, &self.binding("ClusterRoleBinding")).await?;
        }
        for namespace in &self.namespaces {
            let api = ResourceApi::<RoleBinding>::namespaced(client.clone(), namespace);
            api.apply(&self.user, FIELD_MANAGER, &self.binding("RoleBinding")).await?;
        }
        Ok(())
    }

    /// Deletes the bindings.
    pub async fn revoke(&self, client: &ApiClient) -> Result<(), UserAccessError> {
        let params = DeleteParams::default();
        // A finalizer would keep a deleted binding in effect, so the subjects are removed first.
        let no_subjects = kube_core::params::Patch::Merge(json!({"subjects": null}));
        let cluster_api = ResourceApi::<ClusterRoleBinding>::all(client.clone());
        if cluster_api.get_opt(&self.user).await?.is_some() {
            cluster_api.patch(&self.user, &no_subjects).await?;
            cluster_api.delete(&self.user, &params).await?;
        }
        for namespace in &self.namespaces {
            let api = ResourceApi::<RoleBinding>::namespaced(client.clone(), namespace);
            api.patch(&self.user, &no_subjects).await?;
            api.delete(&self.user, &params).await?;
        }
        Ok(())
    }

    pub fn expires_soon(&self, now: Timestamp) -> bool {
        now < self.expires && self.expires.duration_since(now) <= WARNING_PERIOD
    }

    /// Whether this kubeconfig has the rights of an earlier one that is in its last days, or has expired.
    pub fn renews(&self, earlier: &Self, now: Timestamp) -> bool {
        self.role == earlier.role
            && BTreeSet::from_iter(&self.namespaces) == BTreeSet::from_iter(&earlier.namespaces)
            && earlier.expires.duration_since(now) <= WARNING_PERIOD
    }

    /// Returns the command that prints a replacement with the same name and rights.
    pub fn renewal_command(&self) -> RemedyCommand {
        let command = RemedyCommand::new("kube-config kubeconfig --print --name").arg(&self.name);
        match self.role {
            KubeconfigRole::Administrator => command,
            role => {
                command.words("--role").arg(role.name()).words("--namespace").arg(self.namespaces.join(","))
            }
        }
    }

    /// Returns the cluster's problem during the last 30 days of the kubeconfig.
    pub fn expiry_fault(&self, now: Timestamp) -> Option<ObjectFault> {
        let (name, date) = (&self.name, self.expires.strftime("%F"));
        let revocation = RemedyCommand::new("kube-config kubeconfig --revoke").arg(name);
        let remedy = Remedy::new()
            .run("Print a new kubeconfig, and replace the old file with it", self.renewal_command())
            .run("If the kubeconfig is no longer used, revoke it", revocation);
        let fault = ObjectFault::new(ProblemKind::CertificateExpiresSoon, "Kubeconfig", "", name)
            .with_explanation(format!("The kubeconfig {name} expires on {date}."))
            .with_remedy(remedy)
            .with_update_impact(UpdateImpact::Harmless);
        self.expires_soon(now).then_some(fault)
    }
}

/// Lists the kubeconfigs that are not revoked, sorted by name.
pub async fn list_kubeconfigs(client: &ApiClient) -> Result<Vec<NamedKubeconfig>, UserAccessError> {
    Ok(read_kubeconfigs(&list_bindings(client, &format!("?labelSelector={NAME_LABEL}")).await?))
}

fn read_kubeconfigs(bindings: &[Value]) -> Vec<NamedKubeconfig> {
    let mut by_user = BTreeMap::new();
    for binding in bindings {
        let Some(kubeconfig) = read_binding(binding) else { continue };
        let kubeconfig = by_user.entry(kubeconfig.user.clone()).or_insert(kubeconfig);
        let namespace = str_at(binding, "/metadata/namespace");
        if !namespace.is_empty() {
            kubeconfig.namespaces.push(namespace.to_owned());
        }
    }
    by_user.into_values().collect()
}

/// Returns a kubeconfig without namespaces. A binding whose annotation is damaged counts as expired, so that it can
/// still be revoked.
fn read_binding(binding: &Value) -> Option<NamedKubeconfig> {
    let (metadata, cluster_role) = (&binding["metadata"], str_at(binding, "/roleRef/name"));
    let expires = metadata["annotations"][EXPIRY_ANNOTATION].as_str().and_then(|text| text.parse().ok());
    Some(NamedKubeconfig {
        name: metadata["labels"][NAME_LABEL].as_str()?.to_owned(),
        user: metadata["name"].as_str()?.to_owned(),
        role: KubeconfigRole::ALL.into_iter().find(|role| role.cluster_role() == cluster_role)?,
        namespaces: Vec::new(),
        expires: expires.unwrap_or_default(),
    })
}

#[cfg(test)]
mod tests {
    use super::KubeconfigRole::{Administrator, Edit, View};
    use super::*;

    fn create(
        name: Option<&str>,
        role: KubeconfigRole,
        namespaces: &str,
    ) -> Result<NamedKubeconfig, UserAccessError> {
        let namespaces: Vec<String> = namespaces.split_whitespace().map(str::to_owned).collect();
        NamedKubeconfig::new(name, role, &namespaces, "2028-01-31T00:00:00Z".parse().unwrap())
    }

    #[test]
    fn each_kubeconfig_has_its_own_user() {
        let name = "a".repeat(MAX_NAME_LENGTH);
        let [first, second] = [(); 2].map(|()| create(Some(&name), Administrator, "").unwrap());
        assert_ne!(first.user, second.user);
        assert_eq!(first.user.len(), 64);
        let [first, second] = [(); 2].map(|()| create(None, Administrator, "").unwrap());
        assert_ne!(first.name, second.name);
    }

    #[test]
    fn invalid_requests_are_refused() {
        for name in ["", "Anna", "a:b", "$(id)", &"a".repeat(MAX_NAME_LENGTH + 1)] {
            assert!(
                matches!(create(Some(name), View, "shop"), Err(UserAccessError::InvalidName(_))),
                "{name}"
            );
        }
        assert!(matches!(create(None, Edit, ""), Err(UserAccessError::MissingNamespace)));
        assert!(matches!(
            create(None, Administrator, "shop"),
            Err(UserAccessError::AdministratorInNamespace)
        ));
        assert!("cluster-admin".parse::<KubeconfigRole>().is_err());
    }

    #[test]
    fn bindings_are_the_whole_record() {
        let editor = create(Some("anna"), Edit, "blog shop").unwrap();
        let administrator = create(Some("laptop"), Administrator, "").unwrap();
        let mut bindings =
            vec![administrator.binding("ClusterRoleBinding"), json!({"metadata": {"name": "other"}})];
        for namespace in &editor.namespaces {
            let mut binding = editor.binding("RoleBinding");
            binding["metadata"]["namespace"] = json!(namespace);
            bindings.push(binding);
        }
        assert_eq!(read_kubeconfigs(&bindings), [editor, administrator]);
    }

    #[test]
    fn problem_lasts_for_the_last_30_days() {
        let kubeconfig = create(Some("anna"), Edit, "blog shop").unwrap();
        let fault = |date: &str| kubeconfig.expiry_fault(format!("{date}T00:00:00Z").parse().unwrap());
        assert!(fault("2027-12-31").is_none() && fault("2028-02-01").is_none());
        assert_eq!(fault("2028-01-01").unwrap().explanation, "The kubeconfig anna expires on 2028-01-31.");
        assert_eq!(
            kubeconfig.renewal_command().to_string(),
            "kube-config kubeconfig --print --name anna --role edit --namespace blog,shop"
        );
    }
}
