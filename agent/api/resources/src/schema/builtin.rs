//! The schemas of built-in kinds, from two tables that `hack/gen-protobuf-table` generates from upstream's Go
//! types.
//!
//! `messages.txt` has all protobuf messages. `! v1 Pod core.v1.Pod` names the message of a kind; `*` stands
//! for any version. `.core.v1.Pod` begins a message. Each line after it is a field: tag, type, JSON name, and
//! a letter for its [`FieldPresence`] if that is not the default. A type is one letter, or `m:` and the name
//! of a message, or `o:` and the name of a message of which only one field is set; in JSON, the value of that
//! field stands for the message. The prefix `*` makes the type a list, `%` a map with string keys, and `=`
//! puts the fields of a message into the enclosing JSON object.
//!
//! `marks.txt` has the markers of upstream's Go types (`+listType`, `+patchStrategy`, `+default`). Each line
//! has a message, one of its fields (`*` for the message itself, wherever it is used), and any of:
//! * `atomic`: apply replaces the field as a whole;
//! * `granular`: apply merges the fields of the object, although its message is atomic;
//! * `set`: a list of distinct values;
//! * `map a,b`: a list whose items are identified by the fields `a` and `b`;
//! * `patch S K`: the strategy S of a strategic merge patch, and the field K that identifies list items;
//! * `default J`: the default as JSON.

use super::{
    AdditionalProperties, FieldPresence, MergeStrategy, PatchMarker, SchemaField, StructuralSchema, ValueType,
};
use std::borrow::Cow;
use std::collections::HashMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::{LazyLock, OnceLock};

const MESSAGES: &str = include_str!("messages.txt");
const MARKERS: &str = include_str!("marks.txt");

/// The index of a message in the table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct MessageId(u16);

/// A protobuf message, with the schema of its JSON form.
#[derive(Debug)]
pub(crate) struct MessageSchema {
    /// The package and type, such as `core.v1.Pod`.
    pub name: &'static str,
    pub schema: StructuralSchema,
    /// The meaning of each tag, starting with tag 1.
    tags: Vec<TagMeaning>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum TagMeaning {
    Unused,
    /// The index of a field in the schema.
    Field(u8),
    /// A message whose fields are in the enclosing JSON object.
    Inlined(MessageId),
}

/// The JSON form of a protobuf field.
pub(crate) enum TaggedField<'s> {
    Field(&'s SchemaField),
    /// A message whose fields are in the enclosing JSON object.
    Inlined(&'static MessageSchema),
}

impl MessageSchema {
    pub fn field_with_tag(&'static self, tag: u64) -> Option<TaggedField<'static>> {
        let index = usize::try_from(tag).ok()?.checked_sub(1)?;
        match self.tags.get(index)? {
            TagMeaning::Unused => None,
            TagMeaning::Field(index) => {
                self.schema.properties.get(usize::from(*index)).map(TaggedField::Field)
            }
            TagMeaning::Inlined(inner) => Some(TaggedField::Inlined(message(*inner))),
        }
    }
}

struct BuiltinSchemas {
    /// The message of each `apiVersion` and `kind`.
    kinds: HashMap<(&'static str, &'static str), MessageId>,
    messages: Box<[MessageEntry]>,
}

/// A message is parsed on its first use, because all schemas together need 450 KiB and a cluster uses few of them.
struct MessageEntry {
    name: &'static str,
    field_lines: &'static str,
    schema: OnceLock<Box<MessageSchema>>,
}

fn schemas() -> &'static BuiltinSchemas {
    static SCHEMAS: LazyLock<BuiltinSchemas> = LazyLock::new(index_messages);
    &SCHEMAS
}

pub(crate) fn message(id: MessageId) -> &'static MessageSchema {
    let entry = &schemas().messages[usize::from(id.0)];
    entry.schema.get_or_init(|| Box::new(schemas().parse_message(id, entry.name)))
}

/// Returns the message with this name, such as `meta.v1.ListMeta`.
pub(crate) fn find_message(name: &str) -> Option<&'static MessageSchema> {
    schemas().find_id(name).map(message)
}

/// Returns the message of a kind.
pub(crate) fn find_kind(api_version: &str, kind: &str) -> Option<&'static MessageSchema> {
    let kinds = &schemas().kinds;
    kinds.get(&(api_version, kind)).or_else(|| kinds.get(&("*", kind))).copied().map(message)
}

/// Returns the schema of `apiVersion`, `kind` or `metadata`, which all objects have.
pub(crate) fn object_meta_field(name: &str) -> Option<&'static SchemaField> {
    find_kind("meta.k8s.io/v1", "PartialObjectMetadata")?.schema.field(name)
}

/// Returns a hash of the tables that define the schemas. It is part of the hash by which clients cache an
/// OpenAPI document.
pub fn schemas_hash() -> u64 {
    let mut hasher = DefaultHasher::new();
    (MESSAGES, MARKERS).hash(&mut hasher);
    hasher.finish()
}

/// A line for a field in `messages.txt`.
struct FieldLine {
    tag: u8,
    type_code: &'static str,
    name: &'static str,
    presence: FieldPresence,
}

impl FieldLine {
    fn parse(line: &'static str) -> Option<Self> {
        let mut words = line.split(' ');
        Some(Self {
            tag: words.next()?.parse().ok()?,
            type_code: words.next()?,
            name: words.next()?,
            presence: match words.next() {
                Some("z") => FieldPresence::OmitZero,
                Some("v") => FieldPresence::Always,
                _ => FieldPresence::Explicit,
            },
        })
    }
}

fn index_messages() -> BuiltinSchemas {
    let mut sections = MESSAGES.split("\n.");
    let kind_lines = sections.next().unwrap_or_default().lines();
    let messages = sections.map(|section| {
        let (name, field_lines) = section.split_once('\n').unwrap_or((section, ""));
        MessageEntry { name, field_lines, schema: OnceLock::new() }
    });
    let mut schemas = BuiltinSchemas { kinds: HashMap::new(), messages: messages.collect() };
    for line in kind_lines {
        if let ["!", api_version, kind, message] = line.split(' ').collect::<Vec<_>>()[..]
            && let Some(id) = schemas.find_id(message)
        {
            schemas.kinds.insert((api_version, kind), id);
        }
    }
    schemas
}

/// The markers of one message, by the name of the field.
type FieldMarkers = HashMap<&'static str, &'static str>;

impl BuiltinSchemas {
    fn find_id(&self, name: &str) -> Option<MessageId> {
        self.messages.iter().position(|message| message.name == name)?.try_into().ok().map(MessageId)
    }

    fn parse_message(&self, id: MessageId, name: &'static str) -> MessageSchema {
        let markers: FieldMarkers = MARKERS
            .lines()
            .filter_map(|line| line.strip_prefix(name)?.strip_prefix(' ')?.split_once(' '))
            .collect();
        let mut fields = Vec::new();
        self.add_fields(id, &markers, [0; 2], &mut fields);
        if self.kinds.values().any(|kind| *kind == id) {
            let string_schema = || StructuralSchema::of_type(ValueType::String);
            fields.extend(["apiVersion", "kind"].map(|name| SchemaField::new(name, string_schema())));
        }
        let mut schema = StructuralSchema { message: Some(id), ..StructuralSchema::of_fields(fields) };
        if let Some(markers) = markers.get("*") {
            add_markers(&mut schema, markers);
        }
        let mut tags = Vec::new();
        for line in self.message_lines(id) {
            let index = schema.properties.iter().position(|field| field.name == line.name);
            let meaning = match line.type_code.strip_prefix("=m:") {
                Some(inner) => self.find_id(inner).map(TagMeaning::Inlined),
                None => index.and_then(|index| u8::try_from(index).ok()).map(TagMeaning::Field),
            };
            tags.resize(usize::from(line.tag) - 1, TagMeaning::Unused);
            tags.push(meaning.unwrap_or(TagMeaning::Unused));
        }
        MessageSchema { name, schema, tags }
    }

    fn message_lines(&self, id: MessageId) -> impl Iterator<Item = FieldLine> {
        self.messages[usize::from(id.0)].field_lines.lines().filter_map(FieldLine::parse)
    }

    /// Adds the fields of a message, and those of messages that are inlined in it. `markers` belong to the
    /// outermost message.
    fn add_fields(
        &self,
        id: MessageId,
        markers: &FieldMarkers,
        enclosing_tags: [u8; 2],
        fields: &mut Vec<SchemaField>,
    ) {
        for line in self.message_lines(id) {
            if let Some(inner) = line.type_code.strip_prefix("=m:") {
                let tags = if enclosing_tags[0] == 0 { [line.tag, 0] } else { [enclosing_tags[0], line.tag] };
                if let Some(inner) = self.find_id(inner) {
                    self.add_fields(inner, markers, tags, fields);
                }
                continue;
            }
            let mut schema = self.field_schema(line.type_code);
            if let Some(markers) = markers.get(line.name) {
                add_markers(&mut schema, markers);
            }
            let (presence, tag) = (line.presence, line.tag);
            fields.push(SchemaField { presence, tag, enclosing_tags, ..SchemaField::new(line.name, schema) });
        }
    }

    fn field_schema(&self, type_code: &str) -> StructuralSchema {
        if let Some(item) = type_code.strip_prefix('*') {
            let items = Some(Box::new(self.value_schema(item)));
            return StructuralSchema { items, ..StructuralSchema::of_type(ValueType::Array) };
        }
        if let Some(value) = type_code.strip_prefix('%') {
            let values = AdditionalProperties::Schema(Box::new(self.value_schema(value)));
            return StructuralSchema {
                additional_properties: Some(values),
                ..StructuralSchema::of_type(ValueType::Object)
            };
        }
        self.value_schema(type_code)
    }

    fn value_schema(&self, type_code: &str) -> StructuralSchema {
        let value_type = match type_code {
            "s" => ValueType::String,
            "b" => ValueType::Boolean,
            "i" => ValueType::Int32,
            "j" => ValueType::Int64,
            "d" => ValueType::Number,
            "y" => ValueType::Bytes,
            "t" => ValueType::Time,
            "u" => ValueType::MicroTime,
            "q" => ValueType::Quantity,
            "l" => ValueType::StringList,
            // `r` is a message whose only field holds JSON as bytes, such as `RawExtension`.
            "r" | "x" => ValueType::Any,
            code if code.starts_with("o:") => ValueType::OneOf,
            _ => ValueType::Object,
        };
        let message = type_code.get(2..).and_then(|name| self.find_id(name));
        StructuralSchema {
            message,
            is_int_or_string: type_code == "x",
            ..StructuralSchema::of_type(value_type)
        }
    }
}

/// Adds the markers of a line in `marks.txt` to the schema of a field or message.
fn add_markers(schema: &mut StructuralSchema, markers: &'static str) {
    let mut words = markers.split(' ').peekable();
    while let Some(word) = words.next() {
        match word {
            "atomic" => schema.merge_strategy = MergeStrategy::Atomic,
            "granular" => schema.merge_strategy = MergeStrategy::Granular,
            "set" => schema.merge_strategy = MergeStrategy::Set,
            "map" => {
                let keys = words.next().unwrap_or_default().split(',');
                schema.merge_strategy = MergeStrategy::Map(keys.map(Cow::Borrowed).collect());
            }
            "patch" => {
                let strategy = words.next().unwrap_or_default();
                let merge_key = words.next_if(|word| *word != "default");
                schema.patch_marker = Some(Box::new(PatchMarker { strategy, merge_key }));
            }
            "default" => {
                let default = words.next().and_then(|json| serde_json::from_str(json).ok());
                schema.default = default.map(Box::new);
            }
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_line_of_the_table_is_parsed() {
        let lines = |first: &[char]| MESSAGES.lines().filter(|l| l.starts_with(first)).count();
        assert_eq!(schemas().messages.len(), lines(&['.']));
        assert_eq!(schemas().kinds.len(), lines(&['!']));
        let count_used_tags = |message: &MessageSchema| {
            message.tags.iter().filter(|meaning| **meaning != TagMeaning::Unused).count()
        };
        let messages = schemas().messages.iter().filter_map(|entry| find_message(entry.name));
        let fields: usize = messages.map(count_used_tags).sum();
        assert_eq!(fields, MESSAGES.lines().count() - lines(&['.', '!']));
    }

    #[test]
    fn every_kind_has_a_message() {
        for d in crate::builtin_kinds() {
            assert!(find_kind(&d.api_version(), &d.kind).is_some(), "{}", d.kind);
        }
        assert!(find_kind("policy/v1", "DeleteOptions").is_some());
    }

    fn field_schema(message: &str, field: &str) -> &'static StructuralSchema {
        let message = find_message(message).unwrap_or_else(|| panic!("{message}"));
        message.schema.property(field).unwrap_or_else(|| panic!("{} {field}", message.name))
    }

    #[test]
    fn markers_are_parsed() {
        let patch = |message: &str, field: &str| {
            field_schema(message, field)
                .patch_marker
                .as_deref()
                .map(|patch| (patch.strategy, patch.merge_key))
        };
        let ports = field_schema("core.v1.Container", "ports");
        assert_eq!(
            ports.merge_strategy,
            MergeStrategy::Map(["containerPort", "protocol"].map(Cow::Borrowed).into())
        );
        assert_eq!(patch("core.v1.Container", "ports"), Some(("merge", Some("containerPort"))));
        assert_eq!(patch("meta.v1.ObjectMeta", "finalizers"), Some(("merge", None)));
        assert_eq!(patch("core.v1.NamespaceSpec", "finalizers"), None);
        let hostname = field_schema("core.v1.PodSpec", "hostname");
        assert!(hostname.merge_strategy == MergeStrategy::Unmarked && hostname.default.is_none());
        assert_eq!(field_schema("batch.v1.JobStatus", "conditions").merge_strategy, MergeStrategy::Atomic);
        assert_eq!(patch("batch.v1.JobStatus", "conditions"), Some(("merge", Some("type"))));
        assert_eq!(patch("policy.v1.PodDisruptionBudgetSpec", "selector"), Some(("replace", None)));
        assert_eq!(
            field_schema("core.v1.PersistentVolumeSpec", "claimRef").merge_strategy,
            MergeStrategy::Granular
        );
        assert_eq!(patch("apps.v1.DeploymentSpec", "strategy"), Some(("retainKeys", None)));
        assert_eq!(field_schema("core.v1.ServicePort", "protocol").default.as_deref(), Some(&"TCP".into()));
        let is_atomic = |name: &str| find_message(name).expect(name).schema.is_marked_atomic();
        assert!(is_atomic("meta.v1.LabelSelector") && !is_atomic("core.v1.PodSpec"));
    }

    #[test]
    fn every_marker_suits_the_type_of_its_field() {
        let mut marker_count = 0;
        for line in MARKERS.lines() {
            let [message, field, ..] = line.split(' ').collect::<Vec<_>>()[..] else { panic!("{line}") };
            if field == "*" {
                continue;
            }
            marker_count += 1;
            let schema = field_schema(message, field);
            let merges_list = matches!(schema.merge_strategy, MergeStrategy::Set | MergeStrategy::Map(_))
                || schema.patch_marker.as_ref().is_some_and(|patch| patch.strategy.starts_with("merge"));
            assert!(!merges_list || schema.value_type == ValueType::Array, "{line}");
            assert_eq!(schema.default.is_some(), line.contains(" default "), "{line}");
        }
        assert!(marker_count > 100, "{marker_count}");
    }
}
