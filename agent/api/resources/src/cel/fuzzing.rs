//! What the targets in `tests/fuzz` call. Each function panics if a parser breaks a rule. The property tests below
//! call the same functions.

use serde_json::json;

use crate::cel::{CelProgram, CelValue, CostBudget};

/// Compiles and evaluates an expression.
pub fn check_cel(input: &[u8]) {
    let Ok(text) = str::from_utf8(input) else { return };
    let Ok(program) = CelProgram::compile(text, &[("self", None)]) else { return };
    let object = json!({"a": 3, "b": 2.5, "s": "hello", "l": [1, 2, 3], "m": {"x": 1}, "n": null,
        "items": [{"name": "one", "v": 1}, {"name": "two", "v": 2}]});
    let _ = program.evaluate(&[("self", CelValue::from_json(&object, None))], &mut CostBudget::default());
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn calls_of_cel_functions_do_not_panic(
            text in r#"(self\.[slm]|'é%d'|url\('/a'\))\.(substring|charAt|indexOf|split|format|slice)\((-?[0-9]{1,19}|'é?'|\[1\])(, -?[0-9])?\)"#,
        ) {
            check_cel(text.as_bytes());
        }
    }
}
