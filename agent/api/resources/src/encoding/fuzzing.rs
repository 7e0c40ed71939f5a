//! What the targets in `tests/fuzz` call. Each function panics if a parser breaks a rule. The property tests below
//! call the same functions.

use crate::encoding::{protobuf, yaml};
use crate::validation::normalization::normalize_object;
use crate::{find_builtin_by_kind, patch};

/// Decodes a request body, checks its fields, and encodes it again.
pub fn check_protobuf(input: &[u8]) {
    let Ok(mut object) = protobuf::decode_object(input) else { return };
    let _ = normalize_object(&mut object);
    let _ = protobuf::encode_object(&object);
}

/// Reads YAML or JSON documents, and applies the last one to the first as each kind of patch.
pub fn check_documents(input: &[u8]) {
    let Ok(text) = str::from_utf8(input) else { return };
    let _ = yaml::read_request_document(text, yaml::YamlLimits { memory_bytes: 1 << 20, depth: 64 });
    let documents: Vec<_> = yaml::read_documents(text).into_iter().flatten().collect();
    let (Some(first), Some(last)) = (documents.first(), documents.last()) else { return };
    let pod_kind = find_builtin_by_kind("v1", "Pod").expect("a built-in kind");
    let (object, change) = (&first.value, &last.value);
    let _ = patch::apply_json_patch(&mut object.clone(), change);
    let _ = patch::apply_merge_patch(&mut object.clone(), change);
    let _ = patch::apply_strategic_merge_patch(pod_kind, &mut object.clone(), change);
    let _ = normalize_object(&mut object.clone());
    let _ = protobuf::encode_object(object);
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn patches_of_each_kind_are_applied() {
        check_documents(b"a: [1]\n---\n[{op: move, from: /a/0, path: /b}, {op: test, path: /b, value: 1}]");
        check_documents(
            b"spec: {containers: [&c {name: a}]}\n---\nspec: {containers: [{name: a, $patch: delete}]}",
        );
    }

    proptest! {
        #[test]
        fn decoded_objects_can_be_encoded(fields in prop::collection::vec(0..32_u8, 0..8)) {
            let envelope = b"k8s\0\x0a\x09\x0a\x02v1\x12\x03Pod\x12";
            let length = u8::try_from(fields.len()).unwrap();
            check_protobuf(&[&envelope[..], &[length], &fields].concat());
        }
    }
}
