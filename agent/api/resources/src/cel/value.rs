//! Values in CEL expressions. JSON arrays and objects are borrowed together with their schema, not copied.

use std::borrow::Cow;
use std::cmp::Ordering;
use std::net::IpAddr;
use std::rc::Rc;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use jiff::Timestamp;
use serde_json::Value;

use super::access_check::{AccessCheck, AccessCheckBuilder, AccessDecision, Authorizer};
use super::{CelError, time};
use crate::schema::{MergeStrategy, StructuralSchema, ValueType};
use crate::values::go_url::GoUrl;
use crate::values::quantity::ResourceQuantity;

/// The value of a CEL expression.
#[derive(Clone, Debug)]
pub enum CelValue<'v> {
    Null,
    Bool(bool),
    Int(i64),
    Uint(u64),
    Double(f64),
    String(Cow<'v, str>),
    Bytes(Rc<Vec<u8>>),
    /// A JSON array or object, with its schema if it has one.
    Json(&'v Value, Option<&'v StructuralSchema>),
    /// A list that the expression created.
    List(Rc<Vec<CelValue<'v>>>),
    /// A map that the expression created.
    Map(Rc<Vec<(CelValue<'v>, CelValue<'v>)>>),
    Timestamp(Timestamp),
    /// In nanoseconds.
    Duration(i128),
    /// The result of `optional.of(x)`, `a.?b` and similar.
    Optional(Option<Rc<CelValue<'v>>>),
    /// A type name, as `type(x)` returns it.
    Type(&'static str),
    /// A Kubernetes resource quantity, such as `500Mi`.
    Quantity(ResourceQuantity),
    Url(Rc<CelUrl>),
    Ip(IpAddr),
    /// An IP network, such as `10.0.0.0/8`.
    Cidr(ipnet::IpNet),
    /// The name of a format, such as `dns1123Label`.
    Format(&'static str),
    Semver(Rc<semver::Version>),
    /// `authorizer` or a partly specified permission check.
    AccessCheck(Rc<AccessCheckBuilder<'v>>),
    /// The result of a permission check.
    AccessDecision(Rc<AccessDecision>),
}

/// A parsed URL with its source text. URLs are equal if their parts are.
#[derive(Clone, Debug)]
pub struct CelUrl {
    pub text: String,
    pub parts: GoUrl,
}

impl PartialEq for CelUrl {
    fn eq(&self, other: &Self) -> bool {
        self.parts == other.parts
    }
}

/// The result of calling a function or method; `None` if it does not exist for these arguments.
pub(super) type FunctionResult<'v> = Result<Option<CelValue<'v>>, CelError>;

/// Returns an evaluation error with this message.
pub(super) fn evaluation_error<T>(message: impl Into<String>) -> Result<T, CelError> {
    Err(CelError::EvaluationFailed(message.into()))
}

impl<'v> CelValue<'v> {
    /// Converts a JSON value. The schema decides whether a number is a double and whether a string is a
    /// timestamp, a duration or bytes.
    pub fn from_json(value: &'v Value, schema: Option<&'v StructuralSchema>) -> Self {
        let limits = schema.and_then(|schema| schema.constraints.as_ref());
        match value {
            Value::Null => Self::Null,
            Value::Bool(b) => Self::Bool(*b),
            Value::Number(n) => match schema.map(|schema| schema.value_type) {
                Some(ValueType::Number) => Self::Double(n.as_f64().unwrap_or(0.0)),
                _ => n.as_i64().map_or_else(|| Self::Double(n.as_f64().unwrap_or(0.0)), Self::Int),
            },
            Value::String(text) => match limits.map(|limits| limits.format.as_str()) {
                Some("date-time" | "datetime" | "date") => time::parse_timestamp(text)
                    .map_or_else(|_| Self::String(Cow::Borrowed(text)), Self::Timestamp),
                Some("duration") => time::parse_duration(text)
                    .map_or_else(|_| Self::String(Cow::Borrowed(text)), Self::Duration),
                Some("byte") => BASE64_STANDARD
                    .decode(text)
                    .map_or_else(|_| Self::String(Cow::Borrowed(text)), |bytes| Self::Bytes(Rc::new(bytes))),
                _ => Self::String(Cow::Borrowed(text)),
            },
            Value::Array(_) | Value::Object(_) => Self::Json(value, schema),
        }
    }

    pub fn new_string(text: impl Into<Cow<'v, str>>) -> Self {
        Self::String(text.into())
    }

    pub fn new_optional(value: Option<Self>) -> Self {
        Self::Optional(value.map(Rc::new))
    }

    /// Creates a map with string keys.
    pub fn new_map(entries: Vec<(&'v str, Self)>) -> Self {
        Self::Map(Rc::new(entries.into_iter().map(|(name, value)| (Self::new_string(name), value)).collect()))
    }

    /// Creates the variable `authorizer`. `request_resource` becomes `authorizer.requestResource`.
    pub fn new_authorizer(authorizer: &'v dyn Authorizer, request_resource: AccessCheck) -> Self {
        Self::AccessCheck(Rc::new(AccessCheckBuilder::new(authorizer, request_resource)))
    }

    pub(super) fn new_list(items: Vec<Self>) -> Self {
        Self::List(Rc::new(items))
    }

    /// Converts the value to JSON. Returns `None` if it has no JSON form or more than `remaining_nodes`
    /// nodes: a value that is shared in memory is copied in JSON.
    pub fn to_json(&self, remaining_nodes: &mut u64) -> Option<Value> {
        *remaining_nodes = remaining_nodes.checked_sub(1)?;
        Some(match self {
            Self::Null => Value::Null,
            Self::Bool(b) => (*b).into(),
            Self::Int(n) => (*n).into(),
            Self::Uint(n) => (*n).into(),
            Self::Double(n) => (*n).into(),
            Self::String(text) => text.as_ref().into(),
            Self::Bytes(bytes) => BASE64_STANDARD.encode(bytes.as_slice()).into(),
            Self::Timestamp(timestamp) => timestamp.to_string().into(),
            Self::Duration(span) => time::format_duration(*span).into(),
            Self::Json(value, _) => {
                subtract_json_size(value, remaining_nodes)?;
                (*value).clone()
            }
            Self::List(items) => {
                items.iter().map(|item| item.to_json(remaining_nodes)).collect::<Option<_>>()?
            }
            Self::Map(entries) => {
                let entry = |(key, value): &(Self, Self)| match key {
                    Self::String(key) => Some((key.clone().into_owned(), value.to_json(remaining_nodes)?)),
                    _ => None,
                };
                Value::Object(entries.iter().map(entry).collect::<Option<_>>()?)
            }
            _ => return None,
        })
    }

    /// Returns the name that `type(x)` has in CEL.
    pub fn type_name(&self) -> &'static str {
        match self {
            Self::Null => "null_type",
            Self::Bool(_) => "bool",
            Self::Int(_) => "int",
            Self::Uint(_) => "uint",
            Self::Double(_) => "double",
            Self::String(_) => "string",
            Self::Bytes(_) => "bytes",
            Self::Json(Value::Array(_), _) | Self::List(_) => "list",
            Self::Json(..) | Self::Map(_) => "map",
            Self::Timestamp(_) => "google.protobuf.Timestamp",
            Self::Duration(_) => "google.protobuf.Duration",
            Self::Optional(_) => "optional_type",
            Self::Type(_) => "type",
            Self::Quantity(_) => "kubernetes.Quantity",
            Self::Url(_) => "kubernetes.URL",
            Self::Ip(_) => "net.IP",
            Self::Cidr(_) => "net.CIDR",
            Self::Format(_) => "kubernetes.NamedFormat",
            Self::Semver(_) => "kubernetes.Semver",
            Self::AccessCheck(access_check) => access_check.type_name(),
            Self::AccessDecision(_) => "kubernetes.authorization.Decision",
        }
    }

    /// Returns the items of a list or the keys of a map, which are what CEL macros iterate over.
    pub(super) fn items_or_keys(&self) -> Result<Vec<Self>, CelError> {
        match self {
            Self::List(items) => Ok(items.to_vec()),
            Self::Map(entries) => Ok(entries.iter().map(|(key, _)| key.clone()).collect()),
            Self::Json(Value::Array(items), schema) => {
                let item_schema = schema.and_then(|schema| schema.items.as_deref());
                Ok(items.iter().map(|item| Self::from_json(item, item_schema)).collect())
            }
            Self::Json(Value::Object(fields), _) => {
                Ok(fields.keys().map(|name| Self::new_string(name.as_str())).collect())
            }
            _ => evaluation_error("no such overload"),
        }
    }

    /// Returns the number of items or entries; `None` if the value is not a list or map.
    pub(super) fn entry_count(&self) -> Option<usize> {
        Some(match self {
            Self::List(items) => items.len(),
            Self::Map(entries) => entries.len(),
            Self::Json(Value::Array(items), _) => items.len(),
            Self::Json(Value::Object(fields), _) => fields.len(),
            _ => return None,
        })
    }

    /// Returns a field selected with a dot, `None` if it is missing. Escaped names such as `__namespace__`
    /// are unescaped.
    pub(super) fn select_field(&self, name: &str) -> Result<Option<Self>, CelError> {
        match self {
            Self::Json(Value::Object(fields), schema) => {
                let entry =
                    fields.get_key_value(name).or_else(|| fields.get_key_value(&unescape_field_name(name)));
                Ok(entry.map(|(name, value)| {
                    Self::from_json(value, schema.and_then(|schema| schema.field_schema(name)))
                }))
            }
            Self::Map(entries) => {
                let has_name = |key: &Self| matches!(key, Self::String(text) if text == name);
                Ok(entries.iter().find(|(k, _)| has_name(k)).map(|(_, value)| value.clone()))
            }
            Self::Optional(None) => Ok(None),
            Self::Optional(Some(value)) => value.select_field(name),
            Self::AccessCheck(access_check) => {
                Ok(access_check.select_field(name).map(|next| Self::AccessCheck(Rc::new(next))))
            }
            _ => evaluation_error("no such overload"),
        }
    }

    /// Returns the item or entry selected with brackets, `None` if it is missing.
    pub(super) fn get_item(&self, index_or_key: &Self) -> Result<Option<Self>, CelError> {
        let index = |length: usize| {
            let position = match index_or_key {
                Self::Int(n) => usize::try_from(*n).ok(),
                Self::Uint(n) => usize::try_from(*n).ok(),
                Self::Double(n) if n.fract() == 0.0 && *n >= 0.0 && *n < 1e9 =>
                {
                    #[allow(
                        clippy::cast_possible_truncation,
                        clippy::cast_sign_loss,
                        reason = "checked above"
                    )]
                    Some(*n as usize)
                }
                _ => None,
            };
            position.filter(|position| *position < length)
        };
        match (self, index_or_key) {
            (Self::List(items), _) => Ok(index(items.len()).map(|position| items[position].clone())),
            (Self::Json(Value::Array(items), schema), _) => {
                let item_schema = schema.and_then(|schema| schema.items.as_deref());
                Ok(index(items.len()).map(|position| Self::from_json(&items[position], item_schema)))
            }
            (Self::Json(Value::Object(_), _) | Self::Map(_), Self::String(name)) => self.get_map_entry(name),
            (Self::Map(entries), index_or_key) => {
                Ok(entries.iter().find(|(key, _)| key.equals(index_or_key)).map(|(_, value)| value.clone()))
            }
            (Self::Optional(None), _) => Ok(None),
            (Self::Optional(Some(value)), index_or_key) => value.get_item(index_or_key),
            _ => evaluation_error("no such overload"),
        }
    }

    /// Returns a map entry selected with brackets, where names are not escaped.
    fn get_map_entry(&self, name: &str) -> Result<Option<Self>, CelError> {
        match self {
            Self::Json(Value::Object(fields), schema) => {
                let field_schema = schema.and_then(|schema| schema.field_schema(name));
                Ok(fields.get(name).map(|value| Self::from_json(value, field_schema)))
            }
            other => other.select_field(name),
        }
    }

    /// Whether two values are equal in CEL: numbers of different types can be equal, other types cannot.
    pub(super) fn equals(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Null, Self::Null) => true,
            (Self::Bool(a), Self::Bool(b)) => a == b,
            (Self::Bytes(a), Self::Bytes(b)) => a == b,
            (Self::Type(a), Self::Type(b)) => a == b,
            (Self::Optional(a), Self::Optional(b)) => match (a, b) {
                (None, None) => true,
                (Some(a), Some(b)) => a.equals(b),
                _ => false,
            },
            (Self::Url(a), Self::Url(b)) => a == b,
            (Self::Ip(a), Self::Ip(b)) => a == b,
            (Self::Cidr(a), Self::Cidr(b)) => a == b,
            (Self::Format(a), Self::Format(b)) => a == b,
            (Self::Semver(a), Self::Semver(b)) => a.cmp_precedence(b).is_eq(),
            (Self::Json(a, None), Self::Json(b, None)) => a == b,
            _ if self.is_list() && other.is_list() => {
                if self.entry_count() != other.entry_count() {
                    return false;
                }
                let (a, b) =
                    (self.items_or_keys().unwrap_or_default(), other.items_or_keys().unwrap_or_default());
                a.iter().zip(&b).all(|(a, b)| a.equals(b))
            }
            _ if self.is_map() && other.is_map() => {
                if self.entry_count() != other.entry_count() {
                    return false;
                }
                let keys = self.items_or_keys().unwrap_or_default();
                let is_equal_at = |key: &Self| match (self.get_item(key), other.get_item(key)) {
                    (Ok(Some(a)), Ok(Some(b))) => a.equals(&b),
                    _ => false,
                };
                keys.iter().all(is_equal_at)
            }
            _ => self.compare(other) == Some(Ordering::Equal),
        }
    }

    pub(super) fn is_list(&self) -> bool {
        matches!(self, Self::List(_) | Self::Json(Value::Array(_), _))
    }

    /// Whether the value is a list whose `x-kubernetes-list-type` is `set` or `map`. The order of its items
    /// does not matter.
    pub(super) fn is_unordered_list(&self) -> bool {
        matches!(self.list_type(), MergeStrategy::Set | MergeStrategy::Map(_))
    }

    /// Returns the `x-kubernetes-list-type` of a list.
    pub(super) fn list_type(&self) -> &'v MergeStrategy {
        match self {
            Self::Json(Value::Array(_), Some(schema)) => &schema.merge_strategy,
            _ => &MergeStrategy::Unmarked,
        }
    }

    /// Whether two objects have equal values in the fields that identify items of a list.
    pub(super) fn has_equal_keys(&self, other: &Self, keys: &[Cow<'static, str>]) -> bool {
        keys.iter().all(|name| match (self.select_field(name), other.select_field(name)) {
            (Ok(Some(a)), Ok(Some(b))) => a.equals(&b),
            (Ok(a), Ok(b)) => a.is_none() && b.is_none(),
            _ => false,
        })
    }

    pub(super) fn is_map(&self) -> bool {
        matches!(self, Self::Map(_) | Self::Json(Value::Object(_), _))
    }

    /// Compares two values; `None` if their types cannot be compared.
    pub(super) fn compare(&self, other: &Self) -> Option<Ordering> {
        match (self, other) {
            (Self::Bool(a), Self::Bool(b)) => Some(a.cmp(b)),
            (Self::String(a), Self::String(b)) => Some(a.cmp(b)),
            (Self::Bytes(a), Self::Bytes(b)) => Some(a.cmp(b)),
            (Self::Timestamp(a), Self::Timestamp(b)) => Some(a.cmp(b)),
            (Self::Duration(a), Self::Duration(b)) => Some(a.cmp(b)),
            (Self::Quantity(a), Self::Quantity(b)) => Some(a.cmp(b)),
            (Self::Int(a), Self::Int(b)) => Some(a.cmp(b)),
            (Self::Uint(a), Self::Uint(b)) => Some(a.cmp(b)),
            (Self::Int(a), Self::Uint(b)) => Some(i128::from(*a).cmp(&i128::from(*b))),
            (Self::Uint(a), Self::Int(b)) => Some(i128::from(*a).cmp(&i128::from(*b))),
            _ => self.as_f64()?.partial_cmp(&other.as_f64()?),
        }
    }

    /// Converts a number of any type; `None` if the value is not a number.
    #[allow(clippy::cast_precision_loss, reason = "as CEL compares numbers of different kinds")]
    pub(super) fn as_f64(&self) -> Option<f64> {
        match self {
            Self::Int(n) => Some(*n as f64),
            Self::Uint(n) => Some(*n as f64),
            Self::Double(n) => Some(*n),
            _ => None,
        }
    }

    /// Returns the cost of reading the whole value: one unit per item or per 10 bytes.
    pub(super) fn traversal_cost(&self) -> u64 {
        let bytes = match self {
            Self::String(text) => text.len(),
            Self::Bytes(bytes) => bytes.len(),
            _ => return self.entry_count().unwrap_or(1) as u64,
        };
        bytes as u64 / 10 + 1
    }
}

/// Converts a number to CEL's `int`; larger numbers become its maximum.
pub(super) fn saturating_int(number: impl TryInto<i64>) -> i64 {
    number.try_into().unwrap_or(i64::MAX)
}

/// Subtracts the approximate size of a JSON value from `remaining`; `None` if the value is larger.
pub(super) fn subtract_json_size(value: &Value, remaining: &mut u64) -> Option<()> {
    let cost = if let Value::String(text) = value { text.len() as u64 / 10 + 1 } else { 1 };
    *remaining = remaining.checked_sub(cost)?;
    match value {
        Value::Array(items) => items.iter().try_for_each(|item| subtract_json_size(item, remaining)),
        Value::Object(fields) => fields.values().try_for_each(|value| subtract_json_size(value, remaining)),
        _ => Some(()),
    }
}

/// Restores a field name that was escaped to be a valid CEL identifier: `__namespace__`, `x__dash__y`.
pub(super) fn unescape_field_name(name: &str) -> String {
    if let Some(keyword) = name.strip_prefix("__").and_then(|rest| rest.strip_suffix("__"))
        && !keyword.contains("__")
        && !["dot", "dash", "slash", "underscores"].contains(&keyword)
    {
        return keyword.to_owned();
    }
    name.replace("__underscores__", "\u{1}")
        .replace("__dot__", ".")
        .replace("__dash__", "-")
        .replace("__slash__", "/")
        .replace('\u{1}', "__")
}
