//! CEL methods of the variable `authorizer`, which checks permissions.

use super::context::EvaluationContext;
use super::value::{CelValue, FunctionResult};
use std::rc::Rc;

/// The cost of one permission check, which searches all roles.
const ACCESS_CHECK_COST: u64 = 20_000;

/// Calls a method of a permission check or its result.
pub fn call_authorizer_method<'v>(
    context: &mut EvaluationContext,
    name: &str,
    args: &[CelValue<'v>],
) -> FunctionResult<'v> {
    Ok(match (name, args) {
        ("check", [CelValue::AccessCheck(access_check), CelValue::String(verb)])
            if access_check.is_complete() =>
        {
            context.charge_cost(ACCESS_CHECK_COST)?;
            Some(CelValue::AccessDecision(Rc::new(access_check.check_access(verb))))
        }
        (name, [CelValue::AccessCheck(access_check), rest @ ..]) => {
            let texts: Option<Vec<&str>> = rest
                .iter()
                .map(|argument| match argument {
                    CelValue::String(text) => Some(text.as_ref()),
                    _ => None,
                })
                .collect();
            let next_check = texts.and_then(|texts| access_check.call_builder_method(name, &texts));
            next_check.map(|check| CelValue::AccessCheck(Rc::new(check)))
        }
        ("allowed", [CelValue::AccessDecision(decision)]) => Some(CelValue::Bool(decision.allowed)),
        ("reason", [CelValue::AccessDecision(decision)]) => {
            Some(CelValue::new_string(decision.reason.clone()))
        }
        // Checks cannot fail here, unlike upstream's webhook authorizers.
        ("errored", [CelValue::AccessDecision(_)]) => Some(CelValue::Bool(false)),
        ("error", [CelValue::AccessDecision(_)]) => Some(CelValue::new_string("")),
        _ => None,
    })
}
