//! Tests of compiling and evaluating CEL expressions.

use proptest::prelude::*;
use serde_json::{Value, json};

use super::{CelError, CelProgram, CelValue, CostBudget};
use crate::schema::StructuralSchema;

fn evaluate(text: &str, object: &Value) -> Result<String, String> {
    let program = CelProgram::compile(text, &[("self", None)]).map_err(|e| format!("compile: {e}"))?;
    let variables = [("self", CelValue::from_json(object, None))];
    let value = program.evaluate(&variables, &mut CostBudget::default()).map_err(|e| e.to_string())?;
    Ok(super::format_value::format_value(&value))
}

fn sample_object() -> Value {
    json!({"a": 3, "b": 2.5, "s": "hello", "l": [1, 2, 3], "m": {"x": 1, "y-z": 2}, "n": null,
        "items": [{"name": "one", "v": 1}, {"name": "two", "v": 2}], "namespace": "home"})
}

#[test]
fn expressions_return_expected_values() {
    for (text, expected) in [
        ("1 + 2 * 3 - -4", "11"),
        ("7 / 2 + 7 % 2", "4"),
        ("(1 + 2) * 3 == 9 && !false", "true"),
        ("self.a > 2 ? 'big' : 'small'", "big"),
        ("self.a < self.b", "false"),
        ("has(self.a) && !has(self.zz)", "true"),
        ("self.l.all(x, x > 0) && self.l.exists(x, x == 2) && self.l.exists_one(x, x == 3)", "true"),
        ("self.l.map(x, x * 2).filter(x, x > 2)", "[4, 6]"),
        ("self.l.map(x, x > 1, x * 10)", "[20, 30]"),
        ("self.m.all(k, self.m[k] > 0)", "true"),
        ("self.m['x'] + self.m.y__dash__z", "3"),
        ("self.__namespace__", "home"),
        ("self.items.filter(i, i.name.startsWith('t'))[0].v", "2"),
        ("2 in self.l && 'x' in self.m && !('q' in self.m)", "true"),
        ("self.s.size() + size(self.l)", "8"),
        ("self.s.matches('^h.*o$') && self.s.contains('ell')", "true"),
        ("self.s.substring(1, 3) + self.s.charAt(0).upperAscii()", "elH"),
        ("'a,b,c'.split(',').join('-').replace('b', 'x')", "a-x-c"),
        ("['a'].all(format, format.startsWith('a')) && [[1]].all(lists, lists.size() == 1)", "true"),
        ("{'a': 1}.transformMapEntry(k, v, {v: k}) == {1: 'a'}", "true"),
        ("[{'a': 2}, {'a': 1}].sortBy(e, e.a) == [{'a': 1}, {'a': 2}]", "true"),
        ("ip.isCanonical('::1') && !ip.isCanonical('::0:1')", "true"),
        ("'%x %X %b %x'.format(['hi', b'z', true, -5])", "6869 7A 1 -5"),
        ("'%s has %d'.format([self.s, self.a])", "hello has 3"),
        ("self.l.sum() == 6 && self.l.max() == 3 && self.l.isSorted()", "true"),
        ("[3, 1, 2].sort() == [1, 2, 3]", "true"),
        ("{'a': 1} == {'a': 1} && {'a': 1} != {'a': 2}", "true"),
        ("duration('1h') + duration('30m') == duration('90m')", "true"),
        ("timestamp('2026-01-02T03:04:05Z').getFullYear()", "2026"),
        ("timestamp('2026-01-02T00:00:00Z') - timestamp('2026-01-01T00:00:00Z') == duration('24h')", "true"),
        ("quantity('1Gi').isGreaterThan(quantity('500Mi'))", "true"),
        ("url('https://example.com:80/a?b=c').getPort()", "80"),
        ("cidr('10.0.0.0/8').containsIP('10.1.2.3') && ip('::1').family() == 6", "true"),
        ("int('5') + int(2.9)", "7"),
        // Numbers are formatted and parsed as in Go.
        (
            "string(1500000.0) + ' ' + string(1.5) + ' ' + string(0.00001) + ' ' + string(-2.0)",
            "1.5e+06 1.5 1e-05 -2",
        ),
        ("string(double('inf')) + string(double('1_000.5'))", "+Inf1000.5"),
        ("int('+5') + int('-3') + int(duration('1s')) / 1000000000", "3"),
        ("'%e %.2f %f'.format([1500.0, 2.345, double('-inf')])", "1.500000e+03 2.35 -Infinity"),
        ("'%s'.format([{'b': 1, 'a': [1, self.l]}])", "{a: [1, [1, 2, 3]], b: 1}"),
        (
            "'a.b.a'.lastIndexOf('a', 3) == 0 && 'a.b.a'.lastIndexOf('a', 4) == 4 && 'abc'.split('', 2) == ['a', 'bc']",
            "true",
        ),
        (
            "isURL('mailto:x@y') && !isURL('http://h:port/') && url('https://a/b c#d').getEscapedPath() == '/b%20c'",
            "true",
        ),
        ("url('https://a/?x=1+2&x=%41').getQuery()['x'] == ['1 2', 'A']", "true"),
        ("!isIP('::ffff:1.2.3.4') && !isCIDR('10.0.0.0/08') && isCIDR('10.0.0.0/0')", "true"),
        ("!ip('169.254.1.1').isGlobalUnicast() && ip('10.0.0.1').isGlobalUnicast()", "true"),
        ("!isSemver('1.2-rc1', true) && semver('v1.02.3-rc1', true) == semver('1.2.3-rc1')", "true"),
        ("type(self.a) == int && string(5) == '5'", "true"),
        ("self.?zz.orValue('none')", "none"),
        ("self.?m.?x.orValue(0)", "1"),
        ("self[?'zz'].hasValue()", "false"),
        ("optional.of(3).value()", "3"),
        ("cel.bind(x, self.a * 2, x + x)", "12"),
        ("sets.contains([1, 2, 3], [2]) && sets.intersects([1], [1, 2])", "true"),
        ("math.greatest(1, 5, 3)", "5"),
        ("format.dns1123Label().validate('A-').value().size() > 0", "true"),
        ("format.named('uuid').value().validate('x').hasValue() && !format.named('x').hasValue()", "true"),
        ("!format.dns1123LabelPrefix().validate('a-').hasValue()", "true"),
        ("self.m.transformList(k, v, v > 1, k + string(v))", "[y-z2]"),
        ("[5, 6].transformMap(i, v, i + v)", "{0: 5, 1: 7}"),
        ("semver('1.10.0').isGreaterThan(semver('1.9.1')) && semver('v1.2', true).minor() == 2", "true"),
        ("isSemver('1.2.3') && !isSemver('1.2') && isSemver('v01.2', true)", "true"),
        ("lists.range(3)", "[0, 1, 2]"),
        ("strings.quote('a\"b\\n')", "\"a\\\"b\\n\""),
        ("self.?a.optMap(x, x + 1).value()", "4"),
        ("self.?zz.optMap(x, x + 1).orValue(0)", "0"),
        ("self.?m.optFlatMap(m, m.?x).value()", "1"),
        ("[1, ?self.?zz, ?self.?a]", "[1, 3]"),
        // `&&` and `||` ignore an error if the other side decides.
        ("true || self.zz > 1", "true"),
        ("self.zz > 1 || true", "true"),
        ("self.n == null", "true"),
        ("'\\u00e9\\n'.size() == 2 && r'\\d' == '\\\\d'", "true"),
        ("0x10 + 1", "17"),
        ("1u + 2u == 3u && 1.5e3 == 1500.0", "true"),
    ] {
        assert_eq!(evaluate(text, &sample_object()).as_deref(), Ok(expected), "{text}");
    }
}

#[test]
fn errors_match_upstream() {
    for (text, expected) in [
        ("self.zz", "no such key: zz"),
        ("self.l[9]", "index out of bounds: 9"),
        ("1 / 0", "division by zero"),
        ("9223372036854775807 + 1", "integer overflow"),
        ("self.s > 1", "no such overload"),
        ("self.a && true", "no such overload"),
        ("double('1e400')", "type conversion error from 'string' to 'double'"),
        ("int('1.0')", "type conversion error from 'string' to 'int'"),
        ("int(9223372036854775808.0)", "integer overflow"),
        ("uint('+1')", "type conversion error from 'string' to 'uint'"),
        ("uint(-1)", "unsigned integer overflow"),
        ("timestamp('2026-01-01')", "parsing time \"2026-01-01\": cannot be read as RFC 3339"),
        (
            "url('http://x/%zz')",
            "URL parse error during conversion from string: parse \"http://x/%zz\": invalid URL escape \"%zz\"",
        ),
    ] {
        assert_eq!(evaluate(text, &sample_object()), Err(expected.to_owned()), "{text}");
    }
    let error_message = |text: &str| evaluate(text, &sample_object()).expect_err(text);
    assert_eq!(
        error_message("self.a + other"),
        "compile: ERROR: <input>:1:10: undeclared reference to 'other' (in container '')\n | self.a + other\n | .........^"
    );
    assert!(error_message("self.a +").contains("Syntax error: mismatched input '<EOF>'"));
    assert!(error_message("self.a )").contains("Syntax error: extraneous input ')'"));
    assert!(error_message(&"(".repeat(10_000)).contains("recursion limit exceeded"));
    assert!(error_message(&format!("{}1", "-".repeat(10_000))).contains("recursion limit exceeded"));
    assert!(error_message(&format!("1{}", "+1".repeat(5000))).contains("recursion limit exceeded"));
}

#[test]
fn schemas_set_types_and_reject_unknown_fields() {
    let schema = StructuralSchema::from_json(&json!({"type": "object", "properties": {
        "n": {"type": "number"}, "when": {"type": "string", "format": "date-time"},
        "for": {"type": "string", "format": "duration"},
        "set": {"type": "array", "x-kubernetes-list-type": "set", "items": {"type": "string"}},
        "list": {"type": "array", "items": {"type": "object", "properties": {"a": {"type": "integer"}}}}}}));
    let object =
        json!({"n": 1, "when": "2026-01-01T00:00:00Z", "for": "90m", "set": ["a", "b"], "list": [{"a": 1}]});
    let compile =
        |text: &str| CelProgram::compile(text, &[("self", Some(&schema))]).map_err(|error| error.to_string());
    for text in [
        "type(self.n) == double",
        "self.when < timestamp('2027-01-01T00:00:00Z')",
        "self.__for__ > duration('1h')",
        "self.list.all(x, x.a > 0)",
        "self.set == ['b', 'a'] && self.set != ['a', 'a'] && self.set != ['a', 'c']",
    ] {
        let program = compile(text).expect(text);
        let value = program
            .evaluate(&[("self", CelValue::from_json(&object, Some(&schema)))], &mut CostBudget::default());
        assert!(matches!(value, Ok(CelValue::Bool(true))), "{text} {value:?}");
    }
    let message = compile("self.list.all(x, x.b > 0)").expect_err("no such field");
    assert!(message.starts_with("ERROR: <input>:1:19: undefined field 'b'"), "{message}");
    assert!(compile("self.zz").is_err());
}

/// Nests `text` in 20 bindings whose value doubles each time: small in memory because parts are shared, but
/// huge when traversed.
fn bind_doubling_lists(text: &str) -> String {
    (0..20)
        .fold(text.to_owned(), |text, _| format!("cel.bind(b, [b, b], {text})"))
        .replacen("[b, b]", "[1, 1]", 1)
}

#[test]
fn expensive_expressions_exceed_cost_limit() {
    let numbers: Vec<u64> = (0..1000).collect();
    let object = json!({ "l": numbers, "s": "x".repeat(10_000) });
    for text in [
        "self.l.all(a, self.l.all(b, self.l.all(c, a + b + c >= 0)))",
        "self.l.map(a, self.l.map(b, self.l)).size() > 0",
        "self.l.all(a, self.s + self.s + self.s + self.s != '')",
        "self.l.all(a, self.l.all(b, self.s.matches('(x+x+)+y') || true))",
        "self.l.all(a, self.l == self.l && self.l.all(b, self.l == self.l))",
        "self.l.all(a, self.l.all(b, self != {}))",
        "lists.range(1000).map(i, self.s).join('') != ''",
        &bind_doubling_lists("[[b, b], [b, b]].flatten()"),
        &bind_doubling_lists("'%s'.format([b]) != ''"),
        &bind_doubling_lists("b == b"),
    ] {
        let program = CelProgram::compile(text, &[("self", None)]).expect(text);
        let mut budget = CostBudget::default();
        let result = program.evaluate(&[("self", CelValue::from_json(&object, None))], &mut budget);
        assert!(matches!(result, Err(CelError::CostLimitExceeded)), "{text}");
        // One evaluation cannot spend the budget of the whole request.
        assert!(!budget.is_exhausted());
    }
}

proptest! {
    #[test]
    fn arbitrary_expressions_do_not_panic(text in r#"([a-d]|self|[0-9]{1,3}|[-+*/%!?:.,<>=&|()\[\]{}'" ]|all|has|map|in|size|"x"|'\\n'){0,24}"#) {
        let _ = evaluate(&text, &sample_object());
    }
}

#[test]
fn non_bool_results_are_detected_at_compile_time() {
    let schema = StructuralSchema::from_json(&json!({"type": "object", "properties": {
        "n": {"type": "integer"}, "b": {"type": "boolean"}, "any": {"x-kubernetes-preserve-unknown-fields": true}}}));
    let can_return_bool = |text: &str| {
        CelProgram::compile(text, &[("self", Some(&schema)), ("free", None)]).unwrap().can_return_bool()
    };
    for text in [
        "self.b",
        "self.n > 1",
        "free.x",
        "self.any",
        "free.f()",
        "[1].all(x, x > 0)",
        "!self.b",
        "has(self.n)",
        "self.b ? self.b : free",
        "free.t.startsWith('a')",
    ] {
        assert!(can_return_bool(text), "{text}");
    }
    for text in [
        "1 + 1",
        "self.n",
        "'true'",
        "self",
        "size(free)",
        "free.t.size()",
        "free.t.trim()",
        "[1].map(x, x > 0)",
        "self.b ? 1 : 2",
        "self.b ? self.n : free",
    ] {
        assert!(!can_return_bool(text), "{text}");
    }
}
