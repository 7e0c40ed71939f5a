//! Rules for the fields of built-in kinds, as data. A kind lists them in the order in which upstream reports
//! errors, with upstream's messages. Checks that involve several fields are functions in the list.

use std::collections::HashSet;

use serde_json::Value;

use crate::encoding::json::is_empty_value;
use crate::validation::metadata::validate_metadata;
use crate::validation::names::{self, NameValidator};
use crate::validation::status_causes::{
    StatusCauses, duplicate_value, forbidden_field, invalid_value, required_value, too_many_items,
    unsupported_value, validate_port, validate_text,
};

/// A rule for a field of an object.
#[derive(Clone, Copy, Debug)]
pub struct FieldRule {
    /// Names separated by dots: `spec.replicas`. It is empty for the object itself.
    path: &'static str,
    /// The path in errors. It differs from `path` where upstream's does.
    reported_path: &'static str,
    condition: RuleCondition,
    check: FieldCheck,
}

/// When a rule applies.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum RuleCondition {
    Always,
    /// The field is neither null nor empty.
    NotEmpty,
    /// The field is not null. It can be empty.
    Present,
    /// The object is new.
    OnCreate,
    /// The object replaces an old one.
    OnUpdate,
}

#[derive(Clone, Copy, Debug)]
enum FieldCheck {
    Metadata(NameValidator),
    /// The field is neither null nor empty. The text is part of the error message.
    Required(&'static str),
    /// The field is not null, but can be empty. The text is part of the error message.
    Present(&'static str),
    /// The field is null. The text is part of the error message.
    Forbidden(&'static str),
    OneOf(&'static [&'static str]),
    /// As `OneOf`, but a missing word is reported as unsupported and not as required.
    Supported(&'static [&'static str]),
    Text(NameValidator),
    /// The string is valid and not missing.
    RequiredText(NameValidator),
    MaxLength(usize, &'static str),
    MaxItems(usize),
    /// Minimum, maximum and the error message. A missing number counts as 0, unless the rule is for present
    /// fields.
    Range(i64, i64, &'static str),
    Port,
    /// A list in which `*` must be the only item.
    LoneWildcard(&'static str),
    /// The items of a list differ in the field at this path.
    Unique(&'static str),
    /// The keys of a map are valid.
    Keys(NameValidator),
    Immutable,
    /// As `Immutable`, with the error `Forbidden`.
    ForbiddenChange(&'static str),
    /// Rules for the fields of an object. They do not apply if there is none.
    Fields(&'static [FieldRule]),
    /// Rules for each item of a list.
    Items(&'static [FieldRule]),
    Value(fn(&Value, &str, &mut StatusCauses)),
    Object(fn(&Value, Option<&Value>, &mut StatusCauses)),
}

impl FieldRule {
    /// The metadata is valid, and the name is a DNS subdomain.
    pub const METADATA: Self = Self::metadata(names::validate_dns_subdomain);

    const fn new(path: &'static str, check: FieldCheck) -> Self {
        Self { path, reported_path: path, condition: RuleCondition::Always, check }
    }

    /// The metadata is valid, and so is the name.
    pub const fn metadata(name_validator: NameValidator) -> Self {
        Self::new("", FieldCheck::Metadata(name_validator))
    }

    /// The field is neither missing nor empty.
    pub const fn required(path: &'static str) -> Self {
        Self::required_because(path, "")
    }

    /// The field is neither missing nor empty. Error messages end with `detail`.
    pub const fn required_because(path: &'static str, detail: &'static str) -> Self {
        Self::new(path, FieldCheck::Required(detail))
    }

    /// The field is not missing, but can be empty. Error messages end with `detail`, which can be empty, too.
    pub const fn present(path: &'static str, detail: &'static str) -> Self {
        Self::new(path, FieldCheck::Present(detail))
    }

    /// The field is missing. Error messages end with `detail`.
    pub const fn forbidden(path: &'static str, detail: &'static str) -> Self {
        Self::new(path, FieldCheck::Forbidden(detail))
    }

    /// The string is one of these words.
    pub const fn one_of(path: &'static str, words: &'static [&'static str]) -> Self {
        Self::new(path, FieldCheck::OneOf(words))
    }

    /// The string is one of these words. A missing string is also reported as `Unsupported value`.
    pub const fn supported(path: &'static str, words: &'static [&'static str]) -> Self {
        Self::new(path, FieldCheck::Supported(words))
    }

    /// The string is valid.
    pub const fn text(path: &'static str, validator: NameValidator) -> Self {
        Self::new(path, FieldCheck::Text(validator))
    }

    /// The string is neither missing nor invalid.
    pub const fn required_text(path: &'static str, validator: NameValidator) -> Self {
        Self::new(path, FieldCheck::RequiredText(validator))
    }

    /// The string has at most this many bytes.
    pub const fn max_length(path: &'static str, max_bytes: usize, detail: &'static str) -> Self {
        Self::new(path, FieldCheck::MaxLength(max_bytes, detail))
    }

    /// The list has at most this many items.
    pub const fn max_items(path: &'static str, max_items: usize) -> Self {
        Self::new(path, FieldCheck::MaxItems(max_items))
    }

    pub const fn not_negative(path: &'static str) -> Self {
        Self::at_least(path, 0, "must be greater than or equal to 0")
    }

    /// The number is at least `minimum`. A missing number counts as 0.
    pub const fn at_least(path: &'static str, minimum: i64, detail: &'static str) -> Self {
        Self::new(path, FieldCheck::Range(minimum, i64::MAX, detail))
    }

    /// The number is at most `maximum`.
    pub const fn at_most(path: &'static str, maximum: i64, detail: &'static str) -> Self {
        Self::new(path, FieldCheck::Range(i64::MIN, maximum, detail))
    }

    /// The number is in this range, which includes both ends. A missing number counts as 0.
    pub const fn in_range(path: &'static str, minimum: i64, maximum: i64, detail: &'static str) -> Self {
        Self::new(path, FieldCheck::Range(minimum, maximum, detail))
    }

    /// The number is a valid port. A missing number counts as 0, which is invalid.
    pub const fn port(path: &'static str) -> Self {
        Self::new(path, FieldCheck::Port)
    }

    /// If the list contains `*`, it has no other items.
    pub const fn lone_wildcard(path: &'static str, detail: &'static str) -> Self {
        Self::new(path, FieldCheck::LoneWildcard(detail))
    }

    /// The items of the list differ in their field `key`. If `key` is empty, whole items are compared.
    pub const fn unique(path: &'static str, key: &'static str) -> Self {
        Self::new(path, FieldCheck::Unique(key))
    }

    /// The keys of the map are valid.
    pub const fn keys(path: &'static str, validator: NameValidator) -> Self {
        Self::new(path, FieldCheck::Keys(validator))
    }

    /// An update does not change the field.
    pub const fn immutable(path: &'static str) -> Self {
        Self::new(path, FieldCheck::Immutable)
    }

    /// An update does not change the field. A change is reported as `Forbidden`.
    pub const fn forbidden_change(path: &'static str, detail: &'static str) -> Self {
        Self::new(path, FieldCheck::ForbiddenChange(detail))
    }

    /// Rules for the fields of an object, which apply if the object exists.
    pub const fn fields(path: &'static str, rules: &'static [Self]) -> Self {
        Self::new(path, FieldCheck::Fields(rules))
    }

    /// Rules for the fields of each item in a list. The path of the item itself is empty.
    pub const fn items(path: &'static str, rules: &'static [Self]) -> Self {
        Self::new(path, FieldCheck::Items(rules))
    }

    /// A function that gets the value, or null if there is none, and its path.
    pub const fn value(path: &'static str, check: fn(&Value, &str, &mut StatusCauses)) -> Self {
        Self::new(path, FieldCheck::Value(check))
    }

    /// A function that gets the whole object, and on update also the old one.
    pub const fn object(check: fn(&Value, Option<&Value>, &mut StatusCauses)) -> Self {
        Self::new("", FieldCheck::Object(check))
    }

    /// The rule only applies if the field is neither missing nor empty.
    pub const fn if_not_empty(self) -> Self {
        Self { condition: RuleCondition::NotEmpty, ..self }
    }

    /// The rule only applies if the field is not missing.
    pub const fn if_present(self) -> Self {
        Self { condition: RuleCondition::Present, ..self }
    }

    /// The rule only applies to new objects.
    pub const fn on_create(self) -> Self {
        Self { condition: RuleCondition::OnCreate, ..self }
    }

    /// The rule only applies to updates.
    pub const fn on_update(self) -> Self {
        Self { condition: RuleCondition::OnUpdate, ..self }
    }

    /// Errors show this path instead of the path of the field.
    pub const fn reported_at(self, reported_path: &'static str) -> Self {
        Self { reported_path, ..self }
    }

    /// Checks the field of an object and adds a cause for each error. `parent_path` is the path of the
    /// object.
    fn check(
        &self,
        object: &Value,
        old_object: Option<&Value>,
        parent_path: &str,
        causes: &mut StatusCauses,
    ) {
        let field_value = find_field(object, self.path);
        let value = field_value.unwrap_or(&Value::Null);
        let applies = match self.condition {
            RuleCondition::Always => true,
            RuleCondition::NotEmpty => !is_empty_value(value),
            RuleCondition::Present => !value.is_null(),
            RuleCondition::OnCreate => old_object.is_none(),
            RuleCondition::OnUpdate => old_object.is_some(),
        };
        if !applies {
            return;
        }
        let old_value = || old_object.and_then(|old| find_field(old, self.path));
        let is_changed = || old_object.is_some() && old_value() != field_value;
        let text = value.as_str().unwrap_or_default();
        let items = value.as_array().map(Vec::as_slice).unwrap_or_default();
        let field_path = || match (parent_path, self.reported_path) {
            ("", path) | (path, "") => path.to_owned(),
            (parent, path) => [parent, path].join("."),
        };
        match self.check {
            FieldCheck::Metadata(name_validator) => {
                causes.extend(validate_metadata(object, old_object, name_validator));
            }
            FieldCheck::Required(detail) if is_empty_value(value) => {
                causes.push(required_value(field_path(), detail))
            }
            FieldCheck::Present(detail) if value.is_null() => {
                causes.push(required_value(field_path(), detail))
            }
            FieldCheck::OneOf(_) | FieldCheck::RequiredText(_) if text.is_empty() => {
                causes.push(required_value(field_path(), ""));
            }
            FieldCheck::OneOf(words) | FieldCheck::Supported(words) if !words.contains(&text) => {
                causes.push(unsupported_value(field_path(), text, words));
            }
            FieldCheck::Text(validator) | FieldCheck::RequiredText(validator) => {
                causes
                    .extend(validator(text).iter().map(|message| invalid_value(field_path(), text, message)));
            }
            FieldCheck::MaxLength(max_bytes, detail) if text.len() > max_bytes => {
                causes.push(invalid_value(field_path(), text, detail));
            }
            FieldCheck::MaxItems(max_items) if items.len() > max_items => {
                causes.push(too_many_items(field_path(), items.len(), max_items));
            }
            FieldCheck::Range(minimum, maximum, detail) => {
                let default_number = (self.condition != RuleCondition::Present).then_some(0);
                let number = value.as_i64().or(default_number);
                if let Some(number) = number.filter(|number| !(minimum..=maximum).contains(number)) {
                    causes.push(invalid_value(field_path(), number, detail));
                }
            }
            FieldCheck::Port => validate_port(value.as_i64().unwrap_or(0), &field_path(), causes),
            FieldCheck::LoneWildcard(detail) if items.len() > 1 && items.iter().any(|item| item == "*") => {
                causes.push(invalid_value(field_path(), value.clone(), detail));
            }
            FieldCheck::Forbidden(detail) if !value.is_null() => {
                causes.push(forbidden_field(field_path(), detail));
            }
            FieldCheck::Unique(key) => {
                let mut seen = HashSet::new();
                for (i, item) in items.iter().enumerate() {
                    if let Some(value) = find_field(item, key).filter(|value| !seen.insert(*value)) {
                        let path = format!("{}[{i}].{key}", field_path());
                        causes.push(duplicate_value(path.trim_end_matches('.'), value.clone()));
                    }
                }
            }
            FieldCheck::Keys(validator) => {
                for (key, _) in value.as_object().into_iter().flatten() {
                    validate_text(key, &format!("{}[{key}]", field_path()), validator, causes);
                }
            }
            FieldCheck::Immutable if is_changed() => {
                causes.push(invalid_value(field_path(), value.clone(), "field is immutable"));
            }
            FieldCheck::ForbiddenChange(detail) if is_changed() => {
                causes.push(forbidden_field(field_path(), detail));
            }
            FieldCheck::Fields(rules) if value.is_object() => {
                let (path, old) = (field_path(), old_object.map(|_| old_value().unwrap_or(&Value::Null)));
                rules.iter().for_each(|rule| rule.check(value, old, &path, causes));
            }
            FieldCheck::Items(rules) if !items.is_empty() => {
                let list_path = field_path();
                for (i, item) in items.iter().enumerate() {
                    validate_fields(rules, item, &format!("{list_path}[{i}]"), causes);
                }
            }
            FieldCheck::Value(check) => check(value, &field_path(), causes),
            FieldCheck::Object(check) => check(object, old_object, causes),
            _ => {}
        }
    }
}

/// Adds a cause for each error in an object and, on update, in its changes.
pub fn validate_object_fields(
    rules: &[FieldRule],
    new: &Value,
    old: Option<&Value>,
    causes: &mut StatusCauses,
) {
    rules.iter().for_each(|rule| rule.check(new, old, "", causes));
}

/// Adds a cause for each error in a value inside an object. `path` is the path of the value.
pub fn validate_fields(rules: &[FieldRule], value: &Value, path: &str, causes: &mut StatusCauses) {
    rules.iter().for_each(|rule| rule.check(value, None, path, causes));
}

/// Returns the field at a path of names that are separated by dots.
pub(crate) fn find_field<'v>(object: &'v Value, path: &str) -> Option<&'v Value> {
    path.split('.').filter(|name| !name.is_empty()).try_fold(object, |value, name| value.get(name))
}
