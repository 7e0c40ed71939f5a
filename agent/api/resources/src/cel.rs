//! An interpreter for the Common Expression Language (CEL), used by validation rules of custom resources,
//! admission policies and match conditions. Every evaluation step is charged to a `CostBudget`, so that no
//! expression or object can block the server. Published CEL crates have no such limit.

mod access_check;
mod authorizer;
mod context;
mod convert;
mod cost_estimate;
mod eval;
mod format_value;
#[cfg(any(test, fuzzing))]
pub mod fuzzing;
mod lexer;
mod lists;
mod net;
mod parser;
mod strings;
#[cfg(test)]
mod tests;
mod time;
mod time_functions;
mod type_check;
mod value;
mod versions;

pub use access_check::{AccessCheck, AccessDecision, Authorizer};
pub use value::CelValue;

use crate::schema::StructuralSchema;
use parser::Expr;

const MAX_EXPRESSION_BYTES: usize = 16 * 1024;

/// The cost units that a request may still spend on CEL. One evaluation spends at most
/// `CostBudget::PER_EVALUATION`.
#[derive(Debug)]
pub struct CostBudget {
    remaining: u64,
}

impl Default for CostBudget {
    fn default() -> Self {
        Self { remaining: Self::PER_REQUEST }
    }
}

impl CostBudget {
    /// Maximum cost of all expressions of one request together. Upstream's value is the same.
    pub const PER_REQUEST: u64 = 10_000_000;
    pub const PER_EVALUATION: u64 = 1_000_000;

    pub fn is_exhausted(&self) -> bool {
        self.remaining == 0
    }
}

/// Why the evaluation of an expression failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CelError {
    /// The expression has no value for this input, for example because of a missing key or a division by
    /// zero.
    #[error("{0}")]
    EvaluationFailed(String),
    #[error("operation cancelled: actual cost limit exceeded")]
    CostLimitExceeded,
}

/// The names and values that an expression can refer to, such as `object`.
pub type CelVariables<'v> = [(&'v str, CelValue<'v>)];

/// A compiled CEL expression.
#[derive(Clone, Debug)]
pub struct CelProgram {
    root: Expr,
    source: String,
    can_return_bool: bool,
}

#[derive(Debug, thiserror::Error)]
pub enum CelCompileError {
    #[error("the expression is longer than {MAX_EXPRESSION_BYTES} bytes")]
    TooLong,
    /// The text has the line and the column.
    #[error("{0}")]
    Invalid(String),
}

impl CelProgram {
    /// Parses and checks an expression that can refer to these variables. A variable without a schema is not
    /// type-checked.
    pub fn compile(
        source: &str,
        variables: &[(&str, Option<&StructuralSchema>)],
    ) -> Result<Self, CelCompileError> {
        if source.len() > MAX_EXPRESSION_BYTES {
            return Err(CelCompileError::TooLong);
        }
        let format_error = |(offset, message): (usize, String)| {
            CelCompileError::Invalid(format_compile_error(source, offset, &message))
        };
        let root = parser::parse_expression(source).map_err(format_error)?;
        let schema = type_check::check_types(&root, variables).map_err(format_error)?;
        let can_return_bool = type_check::can_return_bool(&root, schema);
        Ok(Self { root, source: source.to_owned(), can_return_bool })
    }

    pub fn source(&self) -> &str {
        &self.source
    }

    /// Whether the result can be a bool, as far as the types are known. `1 + 1`, for example, cannot.
    pub fn can_return_bool(&self) -> bool {
        self.can_return_bool
    }

    pub fn uses_variable(&self, name: &str) -> bool {
        type_check::uses_variable(&self.root, name)
    }

    /// Returns a lower bound of the cost that upstream estimates for a rule of a custom kind. `schema` is that
    /// of `self`. `max_occurrences` is how often an object can contain the value, if its ancestors limit that.
    pub(crate) fn estimate_rule_cost(&self, schema: &StructuralSchema, max_occurrences: Option<u64>) -> u64 {
        cost_estimate::estimate_rule_cost(&self.root, schema, max_occurrences)
    }

    /// Evaluates the expression and charges its cost to the budget.
    pub fn evaluate<'v>(
        &'v self,
        variables: &CelVariables<'v>,
        budget: &mut CostBudget,
    ) -> Result<CelValue<'v>, CelError> {
        let limit = budget.remaining.min(CostBudget::PER_EVALUATION);
        let mut evaluator = eval::Evaluator::new(variables, limit);
        let result =
            evaluator.evaluate(&self.root).and_then(|value| evaluator.context.check_result_depth(value));
        budget.remaining -= limit - evaluator.context.remaining_cost();
        result
    }
}

/// Formats a compile error as upstream does: `ERROR: <input>:1:5: message`, then the source line and a marker
/// below the column.
fn format_compile_error(text: &str, offset: usize, message: &str) -> String {
    let preceding_text = text.get(..offset).unwrap_or(text);
    let line_number = preceding_text.matches('\n').count() + 1;
    let line_start = preceding_text.rfind('\n').map_or(0, |offset| offset + 1);
    let column = preceding_text[line_start..].chars().count() + 1;
    let line = text[line_start..].lines().next().unwrap_or_default();
    format!("ERROR: <input>:{line_number}:{column}: {message}\n | {line}\n | {}^", ".".repeat(column - 1))
}
