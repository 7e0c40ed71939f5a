//! Parses only some fields of an object. A selector or a table row needs a few fields of an object that may
//! have many kilobytes.

use serde_json::{Map, Value};

use crate::encoding::object_text::JsonCursor;

/// The fields that are parsed.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FieldMask {
    fields: Vec<MaskedField>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct MaskedField {
    name: String,
    /// The fields of the value that are parsed, or `None` for the whole value.
    mask: Option<FieldMask>,
}

impl FieldMask {
    /// Returns a mask with the fields at these JSON pointers. A name after a list stands for that field of
    /// each item. Returns `None` if a pointer has an escape or an index: the whole object must then be parsed.
    pub fn from_pointers<'p>(pointers: impl IntoIterator<Item = &'p str>) -> Option<Self> {
        let mut mask = Self::default();
        for pointer in pointers {
            let path: Vec<&str> = pointer.split('/').skip(1).collect();
            let is_plain = |name: &&str| !name.contains(['~', '"', '\\']) && name.parse::<usize>().is_err();
            if !path.iter().all(is_plain) {
                return None;
            }
            mask.add_path(&path);
        }
        Some(mask)
    }

    fn add_path(&mut self, path: &[&str]) {
        let Some((name, rest)) = path.split_first() else { return };
        let index = self.fields.iter().position(|field| field.name == *name).unwrap_or_else(|| {
            self.fields.push(MaskedField { name: (*name).to_owned(), mask: Some(Self::default()) });
            self.fields.len() - 1
        });
        let field = &mut self.fields[index];
        match &mut field.mask {
            Some(mask) if !rest.is_empty() => mask.add_path(rest),
            _ => field.mask = None,
        }
    }

    /// Parses the fields, inside the maps and lists that contain them. `json` has no spaces. Returns `None` if
    /// the mask has fields of a value that has none, such as a text. The whole object must then be parsed.
    pub fn parse(&self, json: &[u8]) -> Option<Value> {
        let mut fields = Value::Null;
        self.parse_value(&mut JsonCursor::new(json), &mut fields)?;
        Some(fields)
    }

    /// Same as `parse` for one of many similar objects. `fields` are those of the previous object, and their
    /// memory is reused. Returns the text of the object's `metadata`.
    pub fn parse_next_object<'j>(&self, json: &'j [u8], fields: &mut Value) -> Option<&'j [u8]> {
        self.parse_object(&mut JsonCursor::new(json), fields).filter(|metadata| !metadata.is_empty())
    }

    fn parse_value(&self, cursor: &mut JsonCursor<'_>, value: &mut Value) -> Option<()> {
        if !cursor.skip_char(b'[') {
            return self.parse_object(cursor, value).map(drop);
        }
        if !value.is_array() {
            *value = Value::Array(Vec::new());
        }
        let items = value.as_array_mut()?;
        let mut count = 0;
        while !cursor.skip_char(b']') {
            if count == items.len() {
                items.push(Value::Null);
            }
            self.parse_value(cursor, &mut items[count])?;
            count += 1;
            cursor.skip_char(b',');
        }
        items.truncate(count);
        Some(())
    }

    /// Returns the text of the field `metadata`, which is empty if there is none.
    fn parse_object<'j>(&self, cursor: &mut JsonCursor<'j>, value: &mut Value) -> Option<&'j [u8]> {
        let object_start = *cursor;
        if !cursor.skip_char(b'{') {
            return None;
        }
        if !value.is_object() {
            *value = Value::Object(Map::new());
        }
        let values = value.as_object_mut()?;
        let (mut metadata, mut count): (&[u8], _) = (&[], 0);
        while !cursor.skip_char(b'}') {
            let name = cursor.read_name()?;
            let value_start = *cursor;
            if let Some(MaskedField { name, mask }) = self.fields.iter().find(|f| f.name.as_bytes() == name) {
                count += 1;
                let value = match values.get_mut(name) {
                    Some(value) => value,
                    None => values.entry(name.clone()).or_insert(Value::Null),
                };
                match mask {
                    Some(mask) => mask.parse_value(cursor, value)?,
                    None => parse_whole_value(cursor.skip_value()?, value)?,
                }
            } else {
                cursor.skip_value()?;
            }
            if name == b"metadata" {
                metadata = cursor.text_since(value_start);
            }
            cursor.skip_char(b',');
        }
        if values.len() > count {
            // The previous object has fields that this one lacks.
            *value = Value::Null;
            *cursor = object_start;
            return self.parse_object(cursor, value);
        }
        Some(metadata)
    }
}

/// Parses a value, and reuses the memory of the previous one if both are strings.
fn parse_whole_value(json: &[u8], value: &mut Value) -> Option<()> {
    match (json, &mut *value) {
        ([b'"', text @ .., b'"'], Value::String(string)) if !text.contains(&b'\\') => {
            string.clear();
            string.push_str(std::str::from_utf8(text).ok()?);
        }
        _ => *value = serde_json::from_slice(json).ok()?,
    }
    Some(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use serde_json::json;

    fn extract_from(object: &Value, pointers: &[&str]) -> Option<Value> {
        FieldMask::from_pointers(pointers.iter().copied())?.parse(object.to_string().as_bytes())
    }

    /// An object with some of the fields `a`, `b` and `c`, which also have such fields, and with `metadata`.
    fn any_object() -> impl Strategy<Value = Value> {
        let text = prop_oneof![Just("x\\\"é".to_owned()), "[a-z]{0,3}"].prop_map(Value::from);
        let fields = |value: BoxedStrategy<Value>| {
            prop::collection::btree_map("[abc]", value, 0..3).prop_map(|fields| json!(fields)).boxed()
        };
        let values = fields(
            prop_oneof![fields(text.boxed()), Just(json!([{"a": "x"}, {"c": 1}])), Just(json!([]))].boxed(),
        );
        (values.clone(), fields(values)).prop_map(|(metadata, mut object)| {
            object["metadata"] = metadata;
            object
        })
    }

    #[test]
    fn only_requested_fields_are_extracted() {
        let pod = json!({"metadata": {"name": "a", "labels": {"x": "y"}}, "spec": {"nodeName": "pi", "containers": [{"name": "main", "image": "x"}]},
            "status": null});
        let extracted_fields = extract_from(&pod, &["/metadata/labels", "/spec/nodeName", "/spec/absent"]);
        assert_eq!(
            extracted_fields,
            Some(json!({"metadata": {"labels": {"x": "y"}}, "spec": {"nodeName": "pi"}}))
        );
        let metadata = extract_from(&pod, &["/metadata/name", "/metadata", "/metadata/labels"]);
        assert_eq!(metadata, Some(json!({"metadata": pod["metadata"]})));
        let container_names = extract_from(&pod, &["/spec/containers/name"]);
        assert_eq!(container_names, Some(json!({"spec": {"containers": [{"name": "main"}]}})));
        assert_eq!(extract_from(&pod, &["/status/phase"]), None);
        assert_eq!(extract_from(&pod, &["/spec/containers/0/name"]), None);
        assert_eq!(extract_from(&pod, &["/metadata/labels/a~1b"]), None);
    }

    proptest! {
        #[test]
        fn extracted_fields_equal_those_of_the_object(a in ".{0,3}", b in any::<i64>(), name in "[ab]", pointer in "/[ab]/[ab]") {
            let object = json!({"a": {"a": a, "b": b}, "b": {name: [b], "c": {}}});
            let extracted_fields = extract_from(&object, &[&pointer]).unwrap();
            prop_assert_eq!(extracted_fields.pointer(&pointer), object.pointer(&pointer));
        }

        #[test]
        fn fields_of_the_previous_object_do_not_matter(objects in prop::collection::vec(any_object(), 1..5)) {
            let pointers = ["/metadata/a", "/metadata/b/c", "/a/b", "/b", "/c/a"];
            let mask = FieldMask::from_pointers(pointers).unwrap();
            let mut fields = Value::Null;
            for object in objects {
                let json = object.to_string();
                let metadata = mask.parse_next_object(json.as_bytes(), &mut fields);
                let expected_metadata = object["metadata"].to_string();
                prop_assert_eq!(metadata, Some(expected_metadata.as_bytes()));
                prop_assert_eq!(Some(fields.clone()), mask.parse(json.as_bytes()));
            }
        }
    }
}
