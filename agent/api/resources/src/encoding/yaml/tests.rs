//! The expected values are those that `kubectl label --local -o json` prints for the same input.

use proptest::prelude::*;
use serde_json::json;

use super::*;

fn read(text: &str) -> Value {
    read_document(text).unwrap_or_else(|error| panic!("{text}: {error}")).value
}

fn error(text: &str) -> String {
    read_document(text).unwrap_err().to_string()
}

fn read_all(text: &str) -> Value {
    read_documents(text).into_iter().map(|document| document.unwrap().value).collect()
}

#[test]
fn scalars_have_the_types_of_yaml_1_1() {
    for (text, expected) in [
        (
            "[y, yes, On, TRUE, N, no, OFF, false]",
            json!([true, true, true, true, false, false, false, false]),
        ),
        ("[~, null, Null, nULL, yEs]", json!([null, null, null, "nULL", "yEs"])),
        (
            "[0644, -0644, 0o17, 089, 0x1F, -0b11, 1_000, +12, 0]",
            json!([420, -420, 15, 89, 31, -3, 1000, 12, 0]),
        ),
        ("[1.0, 1e3, 1., .5, -1.10, 1e21]", json!([1, 1000, 1, 0.5, -1.1, 1e21])),
        ("[18446744073709551615, -9223372036854775808]", json!([u64::MAX, i64::MIN])),
        ("['yes', \"0644\", '', '~']", json!(["yes", "0644", "", "~"])),
        ("[!!str 1, !!int '1', !!binary aGk=, !x 1, ! 1, !!bool yes]", json!(["1", 1, "hi", "1", "1", true])),
        (
            "{80: a, 0644: b, on: c, 1.50: d, 'no': e}",
            json!({"80": "a", "420": "b", "true": "c", "1.5": "d", "no": "e"}),
        ),
    ] {
        assert_eq!(read(text), expected, "{text}");
    }
    for text in "12:30 2001-01-01 1.2.3 1e 1e400 0x 0x+1 +-1 _1 ._5 inf +inf nan 100m 1Gi = << -a".split(' ')
    {
        assert_eq!(read(&format!("a: {text}"))["a"], text);
    }
}

#[test]
fn mappings_are_merged_in_the_order_of_kubectl() {
    for (text, expected) in [
        ("{<<: *a, b: 3}", json!({"a": 1, "b": 3})),
        ("{b: 3, <<: *a}", json!({"a": 1, "b": 2})),
        ("{<<: [{a: 0}, *a]}", json!({"a": 0, "b": 2})),
        ("{<<: {a: 0, c: 0}, <<: *a}", json!({"a": 1, "b": 2, "c": 0})),
        ("{'<<': *a}", json!({"<<": {"a": 1, "b": 2}})),
    ] {
        let document = read_document(&format!("x: &a {{a: 1, b: 2}}\nv: {text}")).unwrap();
        assert_eq!((&document.value["v"], document.duplicate_keys.len()), (&expected, 0), "{text}");
    }
}

#[test]
fn last_value_of_a_duplicate_key_counts() {
    let document = read_document("a:\n  b: 1\n  b: 2\n").unwrap();
    assert_eq!(document.value, json!({"a": {"b": 2}}));
    assert_eq!(document.duplicate_keys, [DuplicateKey { line: 3, name: "b".to_owned() }]);
}

#[test]
fn files_are_json_or_yaml_whatever_they_begin_with() {
    let both = json!([{"a": 1}, {"b": 2}]);
    for text in [
        "{\"a\": 1}\n{\"b\": 2}",
        "{\"a\": 1}\n---\n{\"b\": 2}",
        "{a: 1}\n---\nb: 2\n...\n",
        "{\"a\": 1, } # comment\n--- # comment\nb:\t2",
        "a: 1\r\n---\r\n\u{feff}b: 2\r\n",
    ] {
        assert_eq!(read_all(text), both, "{text}");
    }
    assert_eq!(read_all(""), json!([]));
    assert_eq!(read("---\n# comment\n---\na: [\n1,\n]\n---\n"), json!({"a": [1]}));
    assert_eq!(read_all("a: |\n  b"), json!([{"a": "b\n"}]));
    assert_eq!(read("a: |\n  b"), json!({"a": "b"}));
}

#[test]
fn forms_outside_of_the_specification_are_accepted() {
    let text = r##"ä: [wget, -, [-], "it\'s \\'a\'"]# comment
b: |# comment
  [-]# \'
c: "d"# comment"##;
    assert_eq!(read(text), json!({"ä": ["wget", "-", ["-"], r"it's \'a'"], "b": "[-]# \\'\n", "c": "d"}));
    assert!(error(r#"{a: "\d", b: "\'"}"#).contains("unknown escape character"));
}

#[test]
fn errors_have_a_position() {
    for (text, expected) in [
        ("a: 1\nb: .inf", "line 2 column 4: JSON has no infinite"),
        ("a: !!int b", "line 1 column 10: the value is not a valid !!int"),
        ("a: 1\n~: 1", "line 2 column 1: a key must be"),
        ("<<: 1", "line 1 column 5: the value of << must be"),
        ("a: &a [*a]", "line 1 column 8: the value of an anchor contains itself"),
        ("a: 1\n b: 2", "line 2 column "),
        ("{\"a\": 1 \"b\": 2}", "invalid JSON: expected `,` or `}` at line 1 column 9"),
        ("a: 1\n---\nb: 2", "expected one document"),
    ] {
        assert!(error(text).starts_with(expected), "{text}: {}", error(text));
    }
}

#[test]
fn aliases_cannot_exceed_the_limits() {
    let levels = |value: fn(usize) -> String, count| {
        let lines: String =
            (1..count).map(|level| format!("a{level}: &a{level} {}\n", value(level - 1))).collect();
        format!("a0: &a0 x\n{lines}")
    };
    assert!(error(&levels(|below| format!("[*a{below}, *a{below}]"), 40)).ends_with("too large"));
    assert!(error(&levels(|below| format!("[*a{below}]"), 200)).ends_with("deeper than 128 levels"));
    assert!(error(&"- ".repeat(200)).ends_with("deeper than 128 levels"));
}

#[test]
fn typed_documents_ignore_null_and_name_the_wrong_field() {
    type Lists = std::collections::BTreeMap<String, Vec<u8>>;
    let typed = |text| read_document(text).unwrap().into_typed::<Lists>();
    assert_eq!(typed("a:\nb: [010]").unwrap(), Lists::from([("b".to_owned(), vec![8])]));
    assert!(typed("a: [1, x]").unwrap_err().to_string().starts_with("a[1]: invalid type"));
}

#[test]
fn written_strings_that_look_like_other_types_are_quoted() {
    for text in ["yes", "n", "On", "0644", "089", "1e3", "1_0", "1_", "12:30", "~", "null", "", "<<", ".inf"]
    {
        let written = write_document(&json!({text: text})).unwrap().replace('\'', "\"");
        assert_eq!(written, format!("\"{text}\": \"{text}\"\n"));
    }
}

proptest! {
    #[test]
    fn written_values_are_read_back(
        text in "[-+._0-9exob]{0,6}|[-a:#'\" \t\r\n\u{85}\u{2028}\u{feff}\u{1}ä]{0,12}|[a \n]{70,200}|\\PC{0,20}",
    ) {
        let value = json!({"a": [text, {text.clone(): [], "b": {}}], "z": text});
        let written = write_document(&value).unwrap();
        prop_assert_eq!(read(&written), value, "{}", written);
    }

    #[test]
    fn any_text_is_read_or_refused(text in "[-a-c0-9{}\\[\\]:,&*<'\"\\\\#!|>?%ä \t\n]{0,80}") {
        let _ = read_documents(&text);
    }
}
