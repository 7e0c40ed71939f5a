use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use proptest::prelude::*;
use serde_json::json;

use super::*;

/// Builds a message field by field, without the code under test.
#[derive(Clone, Default)]
struct MessageBuilder(Vec<u8>);

impl MessageBuilder {
    fn varint(mut self, mut number: u64) -> Self {
        while number >= 0x80 {
            self.0.push(number as u8 | 0x80);
            number >>= 7;
        }
        self.0.push(number as u8);
        self
    }

    fn int_field(self, tag: u64, number: i64) -> Self {
        self.varint(tag << 3).varint(number as u64)
    }

    fn bytes_field(self, tag: u64, bytes: &[u8]) -> Self {
        let mut message = self.varint(tag << 3 | 2).varint(bytes.len() as u64);
        message.0.extend_from_slice(bytes);
        message
    }

    fn string_field(self, tag: u64, text: &str) -> Self {
        self.bytes_field(tag, text.as_bytes())
    }

    fn message_field(self, tag: u64, inner: Self) -> Self {
        self.bytes_field(tag, &inner.0)
    }

    fn into_request_body(self, api_version: &str, kind: &str) -> Vec<u8> {
        let kind = message().string_field(1, api_version).string_field(2, kind);
        let envelope =
            message().message_field(1, kind).message_field(2, self).string_field(3, "").string_field(4, "");
        [ENVELOPE_PREFIX, &envelope.0].concat()
    }
}

fn message() -> MessageBuilder {
    MessageBuilder::default()
}

fn map_entry(key: &str, value: MessageBuilder) -> MessageBuilder {
    message().string_field(1, key).message_field(2, value)
}

/// Encodes metadata as Go clients do: they also send empty strings for fields that are not set.
fn metadata_message(name: &str) -> MessageBuilder {
    let empty_fields = [(2, ""), (3, ""), (4, ""), (5, ""), (6, "")];
    let metadata = empty_fields
        .iter()
        .fold(message().string_field(1, name), |m, (tag, text)| m.string_field(*tag, text));
    metadata
        .int_field(7, 0)
        .message_field(8, message())
        .bytes_field(11, &message().string_field(1, "app").string_field(2, name).0)
}

#[test]
fn namespace_is_decoded() {
    let namespace = message()
        .message_field(1, metadata_message("home"))
        .message_field(2, message())
        .message_field(3, message().string_field(1, ""));
    let expected = json!({"apiVersion": "v1", "kind": "Namespace",
        "metadata": {"name": "home", "labels": {"app": "home"}}, "spec": {}, "status": {}});
    assert_eq!(decode_object(&namespace.into_request_body("v1", "Namespace")), Ok(expected));
}

#[test]
fn deployment_is_decoded() {
    let quantity = message().string_field(1, "100m");
    let port = message()
        .string_field(1, "")
        .int_field(2, 0)
        .int_field(3, 80)
        .string_field(4, "")
        .string_field(5, "");
    let http_get = message()
        .string_field(1, "/")
        .message_field(2, message().int_field(1, 0).int_field(2, 80).string_field(3, ""));
    let probe = message()
        .message_field(1, message().message_field(2, http_get))
        .int_field(2, 0)
        .int_field(3, 0)
        .int_field(4, 5);
    let container = message()
        .string_field(1, "web")
        .string_field(2, "nginx")
        .message_field(6, port)
        .message_field(8, message().message_field(1, map_entry("cpu", quantity)))
        .message_field(10, probe)
        .int_field(17, 0);
    let volume = message()
        .string_field(1, "v")
        .message_field(2, message().message_field(2, message().string_field(1, "")));
    let pod = message().message_field(1, volume).message_field(2, container).int_field(4, 0).int_field(11, 0);
    let template = message().message_field(1, metadata_message("web")).message_field(2, pod);
    let rolling_update =
        message().message_field(1, message().int_field(1, 1).int_field(2, 0).string_field(3, "25%"));
    let spec = message()
        .int_field(1, 0)
        .message_field(
            2,
            message().bytes_field(1, &message().string_field(1, "app").string_field(2, "web").0),
        )
        .message_field(3, template)
        .message_field(4, message().string_field(1, "").message_field(2, rolling_update))
        .int_field(5, 0);
    let body = message()
        .message_field(1, metadata_message("web"))
        .message_field(2, spec)
        .message_field(3, message().int_field(1, 0));
    let expected = json!({
        "apiVersion": "apps/v1", "kind": "Deployment",
        "metadata": {"name": "web", "labels": {"app": "web"}},
        "spec": {
            "replicas": 0,
            "selector": {"matchLabels": {"app": "web"}},
            "strategy": {"rollingUpdate": {"maxUnavailable": "25%"}},
            "template": {
                "metadata": {"name": "web", "labels": {"app": "web"}},
                "spec": {
                    "terminationGracePeriodSeconds": 0,
                    "volumes": [{"name": "v", "emptyDir": {}}],
                    "containers": [{"name": "web", "image": "nginx", "ports": [{"containerPort": 80}],
                        "resources": {"limits": {"cpu": "100m"}},
                        "livenessProbe": {"httpGet": {"path": "/", "port": 80}, "periodSeconds": 5}}],
                },
            },
        },
    });
    let mut deployment = decode_object(&body.into_request_body("apps/v1", "Deployment")).expect("deployment");
    // The zeros in the status are not tested here.
    deployment.as_object_mut().expect("object").remove("status");
    assert_eq!(deployment, expected);
}

#[test]
fn all_field_types_are_decoded() {
    let secret = message()
        .message_field(1, metadata_message("s"))
        .bytes_field(2, &message().string_field(1, "k").bytes_field(2, b"hi").0)
        .string_field(3, "Opaque");
    let decoded_secret = decode_object(&secret.into_request_body("v1", "Secret")).expect("secret");
    assert_eq!(decoded_secret["data"]["k"], "aGk=");
    let spec = message()
        .string_field(1, "pi-1")
        .int_field(2, 40)
        .message_field(4, message().int_field(1, 1_458_594_360).int_field(2, 5_000));
    let lease = message().message_field(1, metadata_message("l")).message_field(2, spec);
    let decoded_lease =
        decode_object(&lease.into_request_body("coordination.k8s.io/v1", "Lease")).expect("lease");
    assert_eq!(decoded_lease["spec"]["renewTime"], "2016-03-21T21:06:00.000005Z");
    assert_eq!(decoded_lease["spec"]["leaseDurationSeconds"], 40);
    let options = message().int_field(1, 0).string_field(4, "Foreground").string_field(5, "All");
    let decoded_options =
        decode_object(&options.into_request_body("apps/v1", "DeleteOptions")).expect("options");
    assert_eq!(decoded_options["gracePeriodSeconds"], 0);
    assert_eq!(decoded_options["propagationPolicy"], "Foreground");
    assert_eq!(decoded_options["dryRun"], json!(["All"]));
    let condition =
        message().string_field(1, "Ready").message_field(4, message().int_field(1, 60).int_field(2, 0));
    let pod = message()
        .message_field(1, metadata_message("p"))
        .message_field(3, message().message_field(2, condition));
    let decoded_pod = decode_object(&pod.into_request_body("v1", "Pod")).expect("pod");
    assert_eq!(decoded_pod["status"]["conditions"][0]["lastTransitionTime"], "1970-01-01T00:01:00Z");
    let fields =
        message().string_field(1, "kubectl").message_field(7, message().bytes_field(1, br#"{"f:spec":{}}"#));
    let meta = metadata_message("p").message_field(17, fields);
    let decoded_object =
        decode_object(&message().message_field(1, meta).into_request_body("v1", "Pod")).expect("pod");
    assert_eq!(decoded_object["metadata"]["managedFields"][0]["fieldsV1"], json!({"f:spec": {}}));
}

#[test]
fn invalid_bodies_are_rejected() {
    assert_eq!(decode_object(b"{}"), Err(ProtobufDecodeError::NotProtobuf));
    assert_eq!(decode_object(b"k8s\0\x0a\x7f"), Err(ProtobufDecodeError::Truncated));
    let unknown_kind_body = message().into_request_body("example.com/v1", "Thing");
    assert!(matches!(decode_object(&unknown_kind_body), Err(ProtobufDecodeError::UnknownKind { .. })));
    let wrong_type_body = message().int_field(1, 5).into_request_body("v1", "Pod");
    assert!(matches!(decode_object(&wrong_type_body), Err(ProtobufDecodeError::Malformed(_))));
    let invalid_text_body =
        message().message_field(1, message().bytes_field(1, &[0xff])).into_request_body("v1", "Pod");
    assert_eq!(
        decode_object(&invalid_text_body),
        Err(ProtobufDecodeError::Malformed("a string is not valid UTF-8"))
    );
    let pod_spec = (0..200_001).fold(message(), |m, _| m.message_field(1, message()));
    assert_eq!(
        decode_object(&message().message_field(2, pod_spec).into_request_body("v1", "Pod")),
        Err(ProtobufDecodeError::TooBig)
    );
}

#[test]
fn json_in_the_envelope_is_decoded() {
    let kind = message().string_field(1, "v1").string_field(2, "Pod");
    let envelope = message()
        .message_field(1, kind)
        .bytes_field(2, br#"{"kind":"Pod"}"#)
        .string_field(4, "application/json");
    assert_eq!(decode_object(&[ENVELOPE_PREFIX, &envelope.0].concat()), Ok(json!({"kind": "Pod"})));
}

/// `zero-values.txt` lists fields, each with the information whether upstream's Go type keeps an explicit
/// zero.
#[test]
fn zero_values_are_kept_or_dropped_as_in_go() {
    let mut field_count = 0;
    for line in include_str!("zero-values.txt").lines() {
        let [expected, name, field] = line.split(' ').collect::<Vec<_>>()[..] else { panic!("{line}") };
        let message_schema = builtin::find_message(name).expect(line);
        let definition = message_schema.schema.field(field).expect(line);
        let tag = u64::from(definition.tag);
        let (wire, zero) = match definition.schema.value_type {
            ValueType::String => (message().string_field(tag, ""), json!("")),
            ValueType::Boolean => (message().int_field(tag, 0), json!(false)),
            ValueType::Int32 | ValueType::Int64 => (message().int_field(tag, 0), json!(0)),
            _ => panic!("{line}: not a scalar"),
        };
        let mut object = JsonObject::new();
        let find_field = |_| Some(TaggedField::Field(definition));
        MessageDecoder::new().decode_fields(find_field, &wire.0, &mut object, 0).expect(line);
        let expected_object = if expected == "kept" { json!({field: zero}) } else { json!({}) };
        assert_eq!(Value::from(object), expected_object, "{line}");
        let mut encoded_bytes = Vec::new();
        let schema =
            StructuralSchema::of_fields(vec![SchemaField { enclosing_tags: [0; 2], ..definition.clone() }]);
        MessageEncoder { schema: &schema, out: &mut encoded_bytes }
            .deserialize(json!({field: zero}))
            .expect(line);
        assert_eq!(encoded_bytes, wire.0, "{line}");
        field_count += 1;
    }
    assert_eq!(field_count, 174);
}

/// JSON clients may send zeros too. An object must not depend on whether a client sends or omits them.
#[test]
fn omitted_and_explicit_zeros_are_equal_in_json() {
    let spec = |extra_fields: Value| {
        let mut pod =
            json!({"apiVersion": "v1", "kind": "Pod", "spec": {"containers": [{"name": "a", "image": "a"}]}});
        pod["spec"]
            .as_object_mut()
            .expect("a spec")
            .extend(extra_fields.as_object().expect("fields").clone());
        crate::validation::normalization::normalize_object(&mut pod).expect("a known kind");
        pod["spec"].take()
    };
    assert_eq!(spec(json!({"hostNetwork": false, "nodeName": "", "restartPolicy": ""})), spec(json!({})));
    let explicit_zeros = json!({"terminationGracePeriodSeconds": 0, "automountServiceAccountToken": false});
    assert_ne!(spec(explicit_zeros), spec(json!({})));
}

/// Generates pseudo-random objects from a seed. The second field limits the number of messages in an object.
struct ObjectGenerator(u64, usize);

impl ObjectGenerator {
    /// Returns a pseudo-random number below `end`.
    fn random_below(&mut self, end: u64) -> u64 {
        // The multiplier and increment are those of Knuth's MMIX generator.
        self.0 = self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (self.0 >> 33) % end
    }

    fn generate_fields(&mut self, schema: &StructuralSchema, depth: usize) -> JsonObject {
        let mut object = JsonObject::new();
        // Fields without a tag are not in protobuf.
        for field in schema.fields().iter().filter(|field| field.tag != 0) {
            if self.random_below(3) > 0
                && let Some(value) = self.generate_value(&field.schema, depth)
            {
                object.insert(field.name.to_string(), value);
            }
        }
        object
    }

    fn generate_value(&mut self, schema: &StructuralSchema, depth: usize) -> Option<Value> {
        let number = 1 + self.random_below(1 << 31) as i64;
        let sign = [1, -1][self.random_below(2) as usize];
        Some(match schema.value_type {
            ValueType::String => "ä".repeat(number as usize % 100 + 1).into(),
            ValueType::Boolean => true.into(),
            ValueType::Int32 => (((number - 1) as i32 * sign as i32) | 1).into(),
            ValueType::Int64 | ValueType::Integer => (number * number * sign).into(),
            ValueType::Number => (number as f64 / -8.0).into(),
            ValueType::Bytes => STANDARD.encode(number.to_le_bytes()).into(),
            ValueType::Time => crate::values::time::format_rfc3339(number * sign).into(),
            ValueType::MicroTime => {
                format!("{}.000042Z", crate::values::time::format_rfc3339(number).trim_end_matches('Z'))
                    .into()
            }
            ValueType::Any if schema.is_int_or_string && sign > 0 => "25%".into(),
            ValueType::Any if schema.is_int_or_string => ((number - 1) as i32).into(),
            ValueType::Any => json!({"f:a": {"k:{\"x\":1}": [number, "\u{0}", null]}}),
            ValueType::Quantity => format!("{number}m").into(),
            ValueType::StringList => json!(["a", "b"]),
            ValueType::Array => {
                let value = self.generate_value(schema.items.as_deref()?, depth)?;
                json!([value.clone(), value])
            }
            ValueType::Object if schema.message().is_none() => {
                let value = self.generate_value(schema.additional_schema()?, depth)?;
                json!({"a/b": value, "": value})
            }
            _ if depth == 0 || self.1 == 0 => return None,
            ValueType::Object => {
                self.1 -= 1;
                self.generate_fields(schema, depth - 1).into()
            }
            ValueType::OneOf => {
                let fields = schema.fields();
                let field = &fields[self.random_below(fields.len() as u64) as usize];
                self.generate_value(&field.schema, depth - 1)?
            }
        })
    }
}

#[test]
fn lists_and_watch_events_are_encoded() {
    let config_maps = [("a", "x"), ("b", "y")].map(|(name, text)| {
        json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name}, "data": {"k": text}})
    });
    let list = json!({"apiVersion": "v1", "kind": "ConfigMapList", "items": config_maps,
        "metadata": {"resourceVersion": "7", "continue": "next", "remainingItemCount": 3}});
    let encoded_list = encode_object(&list).expect("a list").expect("a message");
    let encoder = ListEncoder::for_kind("v1", "ConfigMap").expect("a message");
    let mut items = Vec::new();
    for config_map in &config_maps {
        encoder.encode_item(config_map.to_string().as_bytes(), &mut items).expect("an item");
    }
    let header = encoder.encode_header("v1", "ConfigMapList", &list["metadata"], items.len());
    let mut streamed_list = header.expect("a header");
    streamed_list.extend(items);
    assert_eq!(
        (streamed_list.len(), decode_object(&streamed_list)),
        (encoded_list.len(), decode_object(&encoded_list))
    );
    // The items of an encoded list have no `apiVersion` and `kind`.
    let mut expected = list;
    for item in expected["items"].as_array_mut().expect("items") {
        item.as_object_mut().expect("an object").retain(|name, _| name != "kind" && name != "apiVersion");
    }
    assert_eq!(decode_object(&encoded_list), Ok(expected));
    let event = encode_watch_event("ADDED", b"k8s");
    assert_eq!(event, b"\0\0\0\x0e\x0a\x05ADDED\x12\x05\x0a\x03k8s");
    assert_eq!(
        encode_object(&json!({"apiVersion": "example.com/v1", "kind": "Boat"})).expect("no error"),
        None
    );
    let invalid_object = json!({"apiVersion": "v1", "kind": "ConfigMap", "data": {"k": 1}});
    assert!(encode_object(&invalid_object).is_err());
}

proptest! {
    // Each case encodes an object of every kind, so a few cases are enough.
    #![proptest_config(ProptestConfig::with_cases(16))]
    #[test]
    fn encoded_objects_decode_to_themselves(seed: u64) {
        for d in crate::builtin_kinds() {
            let root = builtin::find_kind(&d.api_version(), &d.kind).expect("a message");
            let mut object = ObjectGenerator(seed, 200).generate_fields(&root.schema, 7);
            object.insert("apiVersion".to_owned(), d.api_version().into());
            object.insert("kind".to_owned(), d.kind.as_ref().into());
            let object = Value::from(object);
            let bytes = encode_object(&object).expect("an object").expect("a message");
            prop_assert!(bytes.len() < object.to_string().len());
            prop_assert_eq!(decode_object(&bytes).expect("the encoded object"), object);
        }
    }
}

proptest! {
    #[test]
    fn decoding_random_bytes_never_panics(bytes in prop::collection::vec(any::<u8>(), 0..200)) {
        let _ = decode_object(&[ENVELOPE_PREFIX, &bytes].concat());
        for d in crate::builtin_kinds() {
            let _ = decode_object(&MessageBuilder(bytes.clone()).into_request_body(&d.api_version(), &d.kind));
        }
    }

    #[test]
    fn decoding_damaged_bodies_never_panics(index in 0usize..400, byte: u8, length in 0usize..400) {
        let container = message().string_field(1, "web").string_field(2, "nginx").message_field(6, message().int_field(3, 80));
        let pod = message().message_field(1, metadata_message("p")).message_field(2, message().message_field(2, container));
        let mut body = pod.into_request_body("v1", "Pod");
        if let Some(damaged_byte) = body.get_mut(index) {
            *damaged_byte = byte;
        }
        body.truncate(length.max(4));
        let _ = decode_object(&body);
    }
}
