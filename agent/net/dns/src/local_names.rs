//! All names that this server resolves without upstream servers.

use std::{
    net::{IpAddr, SocketAddr},
    sync::Arc,
};

use api_client::Checkpoint;
use hickory_proto::rr::{Name, RecordType};

use crate::{
    corefile::{CustomCorefile, RuleOutcome},
    custom_names::CustomNames,
    zone::{ClusterZone, ZoneChange},
};

#[derive(Clone, Debug)]
pub(crate) enum NameUpdate {
    Zone(ZoneChange),
    /// The API has listed all Services and EndpointSlices.
    ZoneComplete,
    ConfigMap(CustomCorefile),
    MemberNames(CustomNames),
    AnnouncedNames(CustomNames),
    /// Follows the updates that the checkpoint covers.
    Checkpoint(Checkpoint),
}

#[derive(Clone, Debug)]
pub(crate) struct LocalNames {
    pub(crate) zone: ClusterZone,
    /// Until this is true, names in the cluster domain get errors, because they may exist.
    pub(crate) is_zone_complete: bool,
    /// The names in the configuration of this node.
    configured_names: CustomNames,
    config_map: CustomCorefile,
    /// The names of all nodes, with their addresses.
    member_names: CustomNames,
    /// The names that the nodes announce with multicast DNS.
    pub(crate) announced_names: CustomNames,
}

impl LocalNames {
    pub(crate) fn new(zone: ClusterZone, configured_names: CustomNames) -> Self {
        Self {
            zone,
            is_zone_complete: false,
            configured_names,
            config_map: CustomCorefile::default(),
            member_names: CustomNames::default(),
            announced_names: CustomNames::default(),
        }
    }

    pub(crate) fn apply(&mut self, update: NameUpdate) {
        match update {
            NameUpdate::Zone(change) => self.zone.apply(change),
            NameUpdate::ZoneComplete => self.is_zone_complete = true,
            NameUpdate::ConfigMap(corefile) => self.config_map = corefile,
            NameUpdate::MemberNames(names) => self.member_names = names,
            NameUpdate::AnnouncedNames(names) => self.announced_names = names,
            NameUpdate::Checkpoint(checkpoint) => checkpoint.mark_applied(),
        }
    }

    /// The custom names by descending precedence.
    fn custom_names(&self) -> [&CustomNames; 3] {
        [&self.configured_names, &self.config_map.names, &self.member_names]
    }

    /// Applies the rules of the ConfigMap to a question, unless the configuration of this node has a host for it.
    pub(crate) fn apply_rules(&self, name: &Name, kind: RecordType) -> RuleOutcome {
        let wildcard =
            || self.configured_names.find_wildcard(name).filter(|_| !self.zone.domain.zone_of(name));
        match self.configured_names.find(name).or_else(wildcard) {
            Some(_) => RuleOutcome::default(),
            None => self.config_map.rules.apply(name, kind),
        }
    }

    /// Returns the custom entry for a name. Wildcards do not apply to names in the cluster domain.
    pub(crate) fn find_custom_name(&self, name: &Name) -> Option<&[IpAddr]> {
        let exact_entry = self.custom_names().into_iter().find_map(|names| names.find(name));
        if exact_entry.is_some() || self.zone.domain.zone_of(name) {
            return exact_entry;
        }
        self.custom_names().into_iter().find_map(|names| names.find_wildcard(name))
    }

    /// Returns `nas` for `nas.cluster.local`, unless `nas` has a custom entry.
    pub(crate) fn find_short_name(&self, name: &Name) -> Option<Name> {
        let short_name = Name::from_labels(name.iter().take(1)).ok()?;
        (name.base_name() == self.zone.domain && self.find_custom_name(&short_name).is_none())
            .then_some(short_name)
    }

    pub(crate) fn custom_names_of_address(&self, address: IpAddr) -> Vec<Name> {
        self.custom_names().into_iter().flat_map(|names| names.names_of_address(address)).cloned().collect()
    }

    /// Returns the servers of the smallest domain with its own servers that contains a name.
    pub(crate) fn find_stub_servers(&self, name: &Name) -> Option<Arc<[SocketAddr]>> {
        self.find_stub_domain(name).map(|(_, servers)| servers.clone())
    }

    pub(crate) fn find_stub_domain(&self, name: &Name) -> Option<(&Name, &Arc<[SocketAddr]>)> {
        let domains = self.custom_names().into_iter().filter_map(|names| names.find_stub_domain(name));
        // Of domains with the same length, `max_by_key` selects the last one.
        domains.rev().max_by_key(|(domain, _)| domain.num_labels())
    }
}
