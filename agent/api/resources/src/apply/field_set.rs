//! `FieldSet`: a set of field paths in the `fieldsV1` encoding of `metadata.managedFields`.

use serde_json::{Map, Value};
use std::collections::BTreeMap;

/// Maximum nesting of a decoded set.
const MAX_FIELD_SET_DEPTH: usize = 64;

/// A set of field paths, as a tree. Path elements are written as in `fieldsV1`: `f:<field name>`, `k:<keys of
/// a list item as JSON>`, `v:<value of a set item as JSON>`, `i:<list index>`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FieldSet(BTreeMap<String, FieldSetNode>);

#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct FieldSetNode {
    /// Whether the path that ends here is in the set. A node can also exist only for its children.
    is_member: bool,
    children: FieldSet,
}

impl FieldSetNode {
    fn is_empty(&self) -> bool {
        !self.is_member && self.children.is_empty()
    }
}

/// Returns the path element of an object's field.
pub(super) fn field_path_element(name: &str) -> String {
    ["f:", name].concat()
}

impl FieldSet {
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Decodes `fieldsV1`; `None` if it is malformed.
    pub fn decode(fields: &Value) -> Option<Self> {
        Self::decode_children(fields.as_object()?, MAX_FIELD_SET_DEPTH)
    }

    fn decode_children(fields: &Map<String, Value>, depth: usize) -> Option<Self> {
        let mut set = Self::default();
        for (element, subtree) in fields.iter().filter(|(element, _)| *element != ".") {
            let subtree = subtree.as_object()?;
            let children = Self::decode_children(subtree, depth.checked_sub(1)?)?;
            let is_member = subtree.is_empty() || subtree.contains_key(".");
            set.0.insert(normalize_path_element(element)?, FieldSetNode { is_member, children });
        }
        Some(set)
    }

    /// Encodes the set as `fieldsV1`.
    pub fn encode(self) -> Value {
        let fields = self.0.into_iter().map(|(element, node)| {
            let is_member_with_children = node.is_member && !node.children.is_empty();
            let mut subtree = node.children.encode();
            if let (true, Some(map)) = (is_member_with_children, subtree.as_object_mut()) {
                map.insert(".".to_owned(), Value::Object(Map::new()));
            }
            (element, subtree)
        });
        Value::Object(fields.collect())
    }

    /// Adds a path element with everything below it. `is_member`: whether the element itself is in the set.
    pub(super) fn insert_subtree(&mut self, element: String, is_member: bool, children: FieldSet) {
        let node = FieldSetNode { is_member, children };
        if !node.is_empty() {
            self.0.insert(element, node);
        }
    }

    pub fn union(&self, other: &Self) -> Self {
        let mut set = self.clone();
        set.insert_paths_of(other);
        set
    }

    /// Adds all paths of another set.
    pub fn insert_paths_of(&mut self, other: &Self) {
        for (element, node) in &other.0 {
            let existing_node = self.0.entry(element.clone()).or_default();
            existing_node.is_member |= node.is_member;
            existing_node.children.insert_paths_of(&node.children);
        }
    }

    pub fn intersection(&self, other: &Self) -> Self {
        let mut set = Self::default();
        for (element, node) in &self.0 {
            if let Some(other_node) = other.0.get(element) {
                let children = node.children.intersection(&other_node.children);
                set.insert_subtree(element.clone(), node.is_member && other_node.is_member, children);
            }
        }
        set
    }

    #[must_use]
    pub fn difference(mut self, other: &Self) -> Self {
        self.remove_paths_of(other);
        self
    }

    /// Removes all paths that are in the other set.
    pub fn remove_paths_of(&mut self, other: &Self) {
        for (element, other_node) in &other.0 {
            let Some(node) = self.0.get_mut(element) else { continue };
            node.is_member &= !other_node.is_member;
            node.children.remove_paths_of(&other_node.children);
            if node.is_empty() {
                self.0.remove(element);
            }
        }
    }

    /// Returns whether this top-level element is in the set, and the set of paths below it.
    pub(super) fn get_path_element(&self, element: &str) -> Option<(bool, &FieldSet)> {
        self.0.get(element).map(|node| (node.is_member, &node.children))
    }

    /// Removes one path, but not the paths below it.
    pub(super) fn remove_path(&mut self, path: &[&str]) {
        let Some((first, rest)) = path.split_first() else { return };
        let Some(node) = self.0.get_mut(*first) else { return };
        if rest.is_empty() {
            node.is_member = false;
        } else {
            node.children.remove_path(rest);
        }
        if node.is_empty() {
            self.0.remove(*first);
        }
    }

    /// Returns the set with all ancestors that are declared fields added as members. `follow` gets the schema
    /// of a value and a path element. It returns whether the element is a declared field, and the schema of
    /// the element.
    pub(super) fn with_declared_ancestors<T: Copy>(
        &self,
        schema: T,
        follow: &impl Fn(T, &str) -> (bool, T),
    ) -> Self {
        let mut set = Self::default();
        for (element, node) in &self.0 {
            let (is_declared, element_schema) = follow(schema, element);
            let is_member = node.is_member || is_declared && !node.children.is_empty();
            set.insert_subtree(
                element.clone(),
                is_member,
                node.children.with_declared_ancestors(element_schema, follow),
            );
        }
        set
    }

    /// Returns all paths in the set, each as its path elements.
    pub fn paths(&self) -> Vec<Vec<&str>> {
        let mut paths = Vec::new();
        self.collect_paths(&mut Vec::new(), &mut paths);
        paths
    }

    fn collect_paths<'a>(&'a self, path: &mut Vec<&'a str>, paths: &mut Vec<Vec<&'a str>>) {
        for (element, node) in &self.0 {
            path.push(element);
            if node.is_member {
                paths.push(path.clone());
            }
            node.children.collect_paths(path, paths);
            path.pop();
        }
    }
}

/// Normalizes a path element so that equal ones compare equal: sorted keys, no spaces. `None` if it is
/// malformed.
fn normalize_path_element(element: &str) -> Option<String> {
    let (kind, rest) = element.split_at_checked(2)?;
    match kind {
        "f:" => Some(element.to_owned()),
        "k:" | "v:" => {
            let value: Value = serde_json::from_str(rest).ok()?;
            (kind == "v:" || value.is_object()).then(|| format!("{kind}{value}"))
        }
        "i:" => rest.parse::<i64>().ok().map(|_| element.to_owned()),
        _ => None,
    }
}

/// Formats a path for messages: `.spec.containers[name="a"].image`.
pub fn format_field_path(path: &[impl AsRef<str>]) -> String {
    let mut text = String::new();
    for element in path {
        let element = element.as_ref();
        let (kind, rest) = element.split_at_checked(2).unwrap_or((element, ""));
        match kind {
            "k:" => {
                let keys: Map<String, Value> = serde_json::from_str(rest).unwrap_or_default();
                let keys: Vec<String> = keys.iter().map(|(key, value)| format!("{key}={value}")).collect();
                text += &format!("[{}]", keys.join(","));
            }
            "v:" => text += &format!("[={rest}]"),
            "i:" => text += &format!("[{rest}]"),
            _ => text += &format!(".{rest}"),
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use serde_json::json;

    fn any_path_element() -> impl Strategy<Value = String> {
        prop_oneof![
            "[a-c.]{1,2}".prop_map(|name| field_path_element(&name)),
            ("[ab]", any::<bool>()).prop_map(|(k, v)| format!("k:{}", json!({k: v}))),
            "[ab]".prop_map(|value| format!("v:{}", json!(value))),
            (0..3).prop_map(|i| format!("i:{i}")),
        ]
    }

    pub(crate) fn any_field_set() -> impl Strategy<Value = FieldSet> {
        prop::collection::vec(prop::collection::vec(any_path_element(), 1..5), 0..12).prop_map(|paths| {
            let mut set = FieldSet::default();
            paths.iter().for_each(|path| set.insert_paths_of(&set_with_path(path)));
            set
        })
    }

    fn set_with_path(path: &[String]) -> FieldSet {
        let mut set = FieldSet::default();
        if let Some((element, rest)) = path.split_first() {
            set.insert_subtree(element.clone(), rest.is_empty(), set_with_path(rest));
        }
        set
    }

    proptest! {
        #[test]
        fn encoded_set_decodes_to_itself(set in any_field_set()) {
            prop_assert_eq!(FieldSet::decode(&set.clone().encode()), Some(set));
        }

        #[test]
        fn set_operations_are_consistent(a in any_field_set(), b in any_field_set()) {
            let union = a.union(&b);
            prop_assert_eq!(&union, &b.union(&a));
            prop_assert_eq!(union.intersection(&a), a.clone());
            prop_assert_eq!(a.clone().difference(&b).union(&a.intersection(&b)), a.clone());
            prop_assert!(a.clone().difference(&b).intersection(&b).is_empty());
            prop_assert!(a.clone().difference(&a).is_empty());
            prop_assert!(a.paths().iter().all(|path| union.paths().contains(path)));
        }
    }

    #[test]
    fn encoding_matches_upstream() {
        let expected = json!({"f:metadata": {"f:labels": {".": {}, "f:app": {}}},
            "f:spec": {"f:ports": {"k:{\"containerPort\":80,\"protocol\":\"TCP\"}": {}}}});
        let set = FieldSet::decode(&expected).expect("a set");
        assert_eq!(set.clone().encode(), expected);
        let formatted_paths: Vec<String> = set.paths().iter().map(|path| format_field_path(path)).collect();
        assert_eq!(
            formatted_paths,
            [".metadata.labels", ".metadata.labels.app", ".spec.ports[containerPort=80,protocol=\"TCP\"]"]
        );
    }

    #[test]
    fn malformed_encodings_are_refused() {
        let set_with_spaces = json!({"k:{\"b\": 1, \"a\": 2}": {}});
        assert_eq!(
            FieldSet::decode(&set_with_spaces).expect("read").encode(),
            json!({"k:{\"a\":2,\"b\":1}": {}})
        );
        let mut deep = json!({});
        (0..70).for_each(|_| deep = json!({"f:a": deep}));
        for malformed_set in
            [json!([]), json!({"x:a": {}}), json!({"f:a": 1}), json!({"k:1": {}}), json!({"é": {}}), deep]
        {
            assert_eq!(FieldSet::decode(&malformed_set), None, "{malformed_set}");
        }
    }
}
