//! Runs the CEL expressions of policies and webhooks.

use resources::cel::{CelError, CelProgram, CelValue, CostBudget};

/// The syntax or type error of an expression. Clients see this text.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{0}")]
pub(super) struct ExpressionError(pub String);

/// Why a policy or a match condition cannot be evaluated. Clients see these messages.
#[derive(Debug, thiserror::Error)]
pub(super) enum PolicyError {
    #[error(transparent)]
    NotCompiled(#[from] ExpressionError),
    #[error(transparent)]
    NotEvaluated(#[from] CelError),
    #[error("match condition '{name}' failed")]
    MatchCondition {
        name: String,
        #[source]
        source: Box<Self>,
    },
    #[error("failed to configure binding")]
    Binding(#[source] Box<Self>),
    #[error("failed to find resource referenced by paramKind: '{api_version}, Kind={kind}'")]
    ParamKindNotFound { api_version: String, kind: String },
    #[error("{0}")]
    InvalidParamSelector(String),
    #[error("no params found for policy binding with `Deny` parameterNotFoundAction")]
    ParamsNotFound,
    #[error("the expression's result cannot be part of an object")]
    UnusableResult,
    /// The result of a mutation does not fit the object.
    #[error("{0}")]
    NotApplicable(String),
}

/// A compiled expression, or its compile error.
pub(super) type CompiledExpression = Result<CelProgram, ExpressionError>;

pub(super) fn run_expression<'v>(
    program: &'v CompiledExpression,
    variables: &[(&'v str, CelValue<'v>)],
    budget: &mut CostBudget,
) -> Result<CelValue<'v>, PolicyError> {
    let program = program.as_ref().map_err(Clone::clone)?;
    Ok(program.evaluate(variables, budget)?)
}

/// Whether a match condition is true. Returns an error if it cannot be evaluated.
pub(super) fn evaluate_match_condition<'v>(
    expression: &str,
    variables: &[(&'v str, CelValue<'v>)],
    budget: &mut CostBudget,
) -> Result<bool, PolicyError> {
    let declared_names: Vec<_> =
        ["object", "oldObject", "request", "authorizer"].map(|name| (name, None)).to_vec();
    let program = CelProgram::compile(expression, &declared_names)
        .map_err(|error| ExpressionError(error.to_string()))?;
    Ok(matches!(program.evaluate(variables, budget)?, CelValue::Bool(true)))
}
