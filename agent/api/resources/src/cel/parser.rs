//! Parses CEL source text into a syntax tree and expands macros.

use super::lexer::{CelToken, CompileError, tokenize};

/// Maximum nesting of expressions in the source text.
const MAX_EXPRESSION_DEPTH: usize = 96;
/// Maximum depth of the syntax tree. Recursive functions traverse it, which must not overflow the stack.
const MAX_TREE_DEPTH: usize = 200;

/// A node of the syntax tree, with its byte offset in the source text.
#[derive(Clone, Debug, PartialEq)]
pub struct Expr {
    pub offset: usize,
    pub kind: ExprKind,
}

/// The kind of an expression, with its operands.
#[derive(Clone, Debug, PartialEq)]
pub enum ExprKind {
    Null,
    Bool(bool),
    Int(i64),
    Uint(u64),
    Double(f64),
    String(String),
    Bytes(Vec<u8>),
    Identifier(String),
    List(Vec<Expr>),
    Map(Vec<MapEntry>),
    /// `a.b`, or `a.?b` if it is optional.
    Select {
        operand: Box<Expr>,
        field: String,
        is_optional: bool,
    },
    /// `has(a.b)`
    HasField {
        operand: Box<Expr>,
        field: String,
    },
    /// `a[b]`, or `a[?b]` if it is optional.
    Index {
        operand: Box<Expr>,
        index: Box<Expr>,
        is_optional: bool,
    },
    /// `f(a)`, or `a.f(b)` with `a` as the target.
    Call {
        target: Option<Box<Expr>>,
        name: String,
        arguments: Vec<Expr>,
    },
    /// `?a` in a list: the item is left out if the optional value is empty.
    OptionalItem(Box<Expr>),
    Not(Box<Expr>),
    Negate(Box<Expr>),
    Binary {
        operator: &'static str,
        left: Box<Expr>,
        right: Box<Expr>,
    },
    Conditional {
        condition: Box<Expr>,
        if_true: Box<Expr>,
        if_false: Box<Expr>,
    },
    /// A macro that evaluates `body` for every item, such as `list.all(x, x > 0)`.
    Comprehension {
        kind: ComprehensionKind,
        range: Box<Expr>,
        variable_names: Vec<String>,
        filter: Option<Box<Expr>>,
        body: Box<Expr>,
    },
    /// `cel.bind(x, value, body)`
    Bind {
        name: String,
        value: Box<Expr>,
        body: Box<Expr>,
    },
}

/// An entry of a map literal. `{?key: value}` is optional: the entry is left out if the optional value is
/// empty.
#[derive(Clone, Debug, PartialEq)]
pub struct MapEntry {
    pub key: Expr,
    pub value: Expr,
    pub is_optional: bool,
}

/// The macro that a comprehension was written with.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ComprehensionKind {
    All,
    Exists,
    ExistsOne,
    Map,
    Filter,
    /// `transformMap`: a map with the same keys and new values.
    TransformMap,
    /// `transformMapEntry`: a map merged from the maps that the body returns.
    TransformMapEntry,
    /// `sortBy`: the same items, sorted by the values of the body.
    SortBy,
    /// `optMap`: applies the body to the content of an optional value.
    OptMap,
    /// `optFlatMap`: like `optMap`, but the body returns an optional value itself.
    OptFlatMap,
}

/// Calls `visit` for each direct operand of an expression.
pub fn for_each_operand<'a>(expr: &'a Expr, visit: &mut dyn FnMut(&'a Expr)) {
    match &expr.kind {
        ExprKind::List(items) => items.iter().for_each(visit),
        ExprKind::Map(entries) => entries.iter().for_each(|entry| {
            visit(&entry.key);
            visit(&entry.value);
        }),
        ExprKind::Select { operand, .. } | ExprKind::HasField { operand, .. } => visit(operand),
        ExprKind::Index { operand, index, .. } => {
            visit(operand);
            visit(index);
        }
        ExprKind::Call { target, arguments, .. } => {
            target.iter().for_each(|target| visit(target));
            arguments.iter().for_each(visit);
        }
        ExprKind::Not(inner) | ExprKind::Negate(inner) | ExprKind::OptionalItem(inner) => visit(inner),
        ExprKind::Binary { left, right, .. } => {
            visit(left);
            visit(right);
        }
        ExprKind::Conditional { condition, if_true, if_false } => {
            [condition, if_true, if_false].into_iter().for_each(|inner| visit(inner))
        }
        ExprKind::Comprehension { range, filter, body, .. } => {
            visit(range);
            filter.iter().for_each(|filter| visit(filter));
            visit(body);
        }
        ExprKind::Bind { value, body, .. } => {
            visit(value);
            visit(body);
        }
        _ => {}
    }
}

pub fn parse_expression(text: &str) -> Result<Expr, CompileError> {
    let mut parser =
        CelParser { tokens: tokenize(text)?, next_token: 0, depth: 0, source_length: text.len() };
    let expr = parser.parse_conditional()?;
    match parser.tokens.get(parser.next_token) {
        None if tree_depth(&expr) > MAX_TREE_DEPTH => {
            Err((0, format!("expression recursion limit exceeded: {MAX_TREE_DEPTH}")))
        }
        None => Ok(expr),
        Some((offset, _)) => Err((
            *offset,
            format!(
                "Syntax error: extraneous input '{}'",
                text[*offset..].chars().take(1).collect::<String>()
            ),
        )),
    }
}

fn tree_depth(root: &Expr) -> usize {
    let (mut max_depth, mut pending) = (0, vec![(root, 1)]);
    while let Some((expr, depth)) = pending.pop() {
        max_depth = max_depth.max(depth);
        for_each_operand(expr, &mut |inner| pending.push((inner, depth + 1)));
    }
    max_depth
}

struct CelParser {
    tokens: Vec<(usize, CelToken)>,
    next_token: usize,
    depth: usize,
    source_length: usize,
}

/// Binary operators by precedence, the weakest first.
const BINARY_OPERATORS: [&[&str]; 5] =
    [&["||"], &["&&"], &["==", "!=", "<", "<=", ">", ">=", "in"], &["+", "-"], &["*", "/", "%"]];

impl CelParser {
    fn next_offset(&self) -> usize {
        self.tokens.get(self.next_token).map_or(self.source_length, |(offset, _)| *offset)
    }

    fn peek(&self) -> Option<&CelToken> {
        self.tokens.get(self.next_token).map(|(_, token)| token)
    }

    /// Consumes the next token if it is this symbol.
    fn consume_symbol(&mut self, symbol: &str) -> bool {
        let is_next = matches!(self.peek(), Some(CelToken::Symbol(s)) if *s == symbol);
        self.next_token += usize::from(is_next);
        is_next
    }

    fn expect_symbol(&mut self, symbol: &str) -> Result<(), CompileError> {
        if self.consume_symbol(symbol) {
            Ok(())
        } else {
            Err((self.next_offset(), format!("Syntax error: missing '{symbol}'")))
        }
    }

    fn parse_conditional(&mut self) -> Result<Expr, CompileError> {
        self.depth += 1;
        if self.depth > MAX_EXPRESSION_DEPTH {
            return Err((
                self.next_offset(),
                format!("expression recursion limit exceeded: {MAX_EXPRESSION_DEPTH}"),
            ));
        }
        let offset = self.next_offset();
        let condition = self.parse_binary(0)?;
        let result = if self.consume_symbol("?") {
            let if_true = self.parse_conditional()?;
            self.expect_symbol(":")?;
            let if_false = self.parse_conditional()?;
            let (condition, if_true, if_false) = (Box::new(condition), Box::new(if_true), Box::new(if_false));
            Expr { offset, kind: ExprKind::Conditional { condition, if_true, if_false } }
        } else {
            condition
        };
        self.depth -= 1;
        Ok(result)
    }

    fn parse_binary(&mut self, level: usize) -> Result<Expr, CompileError> {
        let Some(operators) = BINARY_OPERATORS.get(level) else { return self.parse_unary() };
        let mut left = self.parse_binary(level + 1)?;
        let mut operator_count = 0;
        loop {
            let operator = match self.peek() {
                Some(CelToken::Symbol(operator)) => operators.iter().find(|s| *s == operator),
                Some(CelToken::Identifier(name)) if name == "in" => operators.iter().find(|s| **s == "in"),
                _ => None,
            };
            let Some(operator) = operator.copied() else { return Ok(left) };
            let offset = self.next_offset();
            self.next_token += 1;
            operator_count += 1;
            // A chain such as `a + b + c` is left-associative: each operator makes the tree one level deeper.
            if operator_count + self.depth > MAX_EXPRESSION_DEPTH {
                return Err((offset, format!("expression recursion limit exceeded: {MAX_EXPRESSION_DEPTH}")));
            }
            let right = self.parse_binary(level + 1)?;
            left = Expr {
                offset,
                kind: ExprKind::Binary { operator, left: Box::new(left), right: Box::new(right) },
            };
        }
    }

    fn parse_unary(&mut self) -> Result<Expr, CompileError> {
        let offset = self.next_offset();
        for (operator, make_node) in
            [("!", ExprKind::Not as fn(Box<Expr>) -> ExprKind), ("-", ExprKind::Negate)]
        {
            if self.consume_symbol(operator) {
                self.depth += 1;
                if self.depth > MAX_EXPRESSION_DEPTH {
                    return Err((
                        offset,
                        format!("expression recursion limit exceeded: {MAX_EXPRESSION_DEPTH}"),
                    ));
                }
                let inner = self.parse_unary()?;
                self.depth -= 1;
                return Ok(Expr { offset, kind: make_node(Box::new(inner)) });
            }
        }
        let mut expr = self.parse_primary()?;
        let mut postfix_count = 0;
        loop {
            postfix_count += 1;
            if postfix_count + self.depth > MAX_EXPRESSION_DEPTH {
                return Err((
                    self.next_offset(),
                    format!("expression recursion limit exceeded: {MAX_EXPRESSION_DEPTH}"),
                ));
            }
            let offset = self.next_offset();
            let node = if self.consume_symbol(".") {
                let is_optional = self.consume_symbol("?");
                let field = self.parse_identifier()?;
                if !is_optional && self.consume_symbol("(") {
                    let arguments = self.parse_list(")")?;
                    expand_call(offset, Some(expr), field, arguments)?
                } else {
                    ExprKind::Select { operand: Box::new(expr), field, is_optional }
                }
            } else if self.consume_symbol("[") {
                let is_optional = self.consume_symbol("?");
                let index = Box::new(self.parse_conditional()?);
                self.expect_symbol("]")?;
                ExprKind::Index { operand: Box::new(expr), index, is_optional }
            } else if is_message_type(&expr) && self.consume_symbol("{") {
                ExprKind::Map(self.parse_map_entries(true)?)
            } else {
                return Ok(expr);
            };
            expr = Expr { offset, kind: node };
        }
    }

    fn parse_identifier(&mut self) -> Result<String, CompileError> {
        match self.peek().cloned() {
            Some(CelToken::Identifier(name)) => {
                self.next_token += 1;
                Ok(name)
            }
            _ => Err((self.next_offset(), "Syntax error: a name is missing".to_owned())),
        }
    }

    fn parse_primary(&mut self) -> Result<Expr, CompileError> {
        let offset = self.next_offset();
        let Some(token) = self.peek().cloned() else {
            return Err((offset, "Syntax error: mismatched input '<EOF>'".to_owned()));
        };
        self.next_token += 1;
        let node = match token {
            CelToken::Int(n) => ExprKind::Int(n),
            CelToken::Uint(n) => ExprKind::Uint(n),
            CelToken::Double(n) => ExprKind::Double(n),
            CelToken::String(text) => ExprKind::String(text),
            CelToken::Bytes(bytes) => ExprKind::Bytes(bytes),
            CelToken::Identifier(name) => match name.as_str() {
                "true" => ExprKind::Bool(true),
                "false" => ExprKind::Bool(false),
                "null" => ExprKind::Null,
                _ if self.consume_symbol("(") => {
                    let arguments = self.parse_list(")")?;
                    expand_call(offset, None, name, arguments)?
                }
                _ => ExprKind::Identifier(name),
            },
            CelToken::Symbol("(") => {
                let inner = self.parse_conditional()?;
                self.expect_symbol(")")?;
                return Ok(inner);
            }
            CelToken::Symbol("[") => ExprKind::List(self.parse_list("]")?),
            CelToken::Symbol("{") => ExprKind::Map(self.parse_map_entries(false)?),
            // `.name` refers to the outermost scope. Scopes are not distinguished here.
            CelToken::Symbol(".") => ExprKind::Identifier(self.parse_identifier()?),
            CelToken::Symbol(symbol) => {
                return Err((offset, format!("Syntax error: extraneous input '{symbol}'")));
            }
        };
        Ok(Expr { offset, kind: node })
    }

    /// Parses expressions separated by commas up to the closing bracket.
    fn parse_list(&mut self, closing: &str) -> Result<Vec<Expr>, CompileError> {
        let mut items = Vec::new();
        while !self.consume_symbol(closing) {
            let offset = self.next_offset();
            if closing == "]" && self.consume_symbol("?") {
                items
                    .push(Expr { offset, kind: ExprKind::OptionalItem(Box::new(self.parse_conditional()?)) });
            } else {
                items.push(self.parse_conditional()?);
            }
            if !self.consume_symbol(",") {
                self.expect_symbol(closing)?;
                break;
            }
        }
        Ok(items)
    }

    /// Parses the entries of a map literal up to `}`. In a message literal (`Object{spec: ...}`), the keys
    /// are field names.
    fn parse_map_entries(&mut self, is_message: bool) -> Result<Vec<MapEntry>, CompileError> {
        let mut entries = Vec::new();
        while !self.consume_symbol("}") {
            let is_optional = self.consume_symbol("?");
            let key = if is_message {
                Expr { offset: self.next_offset(), kind: ExprKind::String(self.parse_identifier()?) }
            } else {
                self.parse_conditional()?
            };
            self.expect_symbol(":")?;
            entries.push(MapEntry { key, value: self.parse_conditional()?, is_optional });
            if !self.consume_symbol(",") {
                self.expect_symbol("}")?;
                break;
            }
        }
        Ok(entries)
    }
}

/// Whether the expression is the type name of a message literal, as mutating admission policies use them:
/// `Object`, `Object.spec.template`, `JSONPatch`. Messages are evaluated as maps.
fn is_message_type(expr: &Expr) -> bool {
    match &expr.kind {
        ExprKind::Identifier(name) => name == "Object" || name == "JSONPatch",
        ExprKind::Select { operand, is_optional: false, .. } => is_message_type(operand),
        _ => false,
    }
}

/// Returns a function call, or the expansion of a macro.
fn expand_call(
    offset: usize,
    target: Option<Expr>,
    name: String,
    mut arguments: Vec<Expr>,
) -> Result<ExprKind, CompileError> {
    let variable_name = |expr: &Expr| match &expr.kind {
        ExprKind::Identifier(name) => Ok(name.clone()),
        _ => Err((expr.offset, "argument is not an identifier".to_owned())),
    };
    let macro_kind = match name.as_str() {
        "all" => Some(ComprehensionKind::All),
        "exists" => Some(ComprehensionKind::Exists),
        "exists_one" | "existsOne" => Some(ComprehensionKind::ExistsOne),
        "map" => Some(ComprehensionKind::Map),
        "filter" => Some(ComprehensionKind::Filter),
        "optMap" => Some(ComprehensionKind::OptMap),
        "optFlatMap" => Some(ComprehensionKind::OptFlatMap),
        "sortBy" => Some(ComprehensionKind::SortBy),
        _ => None,
    };
    let transform_macro = match name.as_str() {
        "transformList" => Some(ComprehensionKind::Map),
        "transformMap" => Some(ComprehensionKind::TransformMap),
        "transformMapEntry" => Some(ComprehensionKind::TransformMapEntry),
        _ => None,
    };
    match (target, macro_kind, arguments.len()) {
        (None, _, 1) if name == "has" => match arguments.remove(0).kind {
            ExprKind::Select { operand, field, is_optional: false } => {
                Ok(ExprKind::HasField { operand, field })
            }
            _ => Err((offset, "invalid argument to has() macro".to_owned())),
        },
        (Some(Expr { kind: ExprKind::Identifier(namespace), .. }), _, 3)
            if namespace == "cel" && name == "bind" =>
        {
            let body = Box::new(arguments.remove(2));
            let value = Box::new(arguments.remove(1));
            Ok(ExprKind::Bind { name: variable_name(&arguments[0])?, value, body })
        }
        (Some(range), Some(kind), count @ (2 | 3)) => {
            let body = Box::new(arguments.remove(count - 1));
            let first_variable = variable_name(&arguments[0])?;
            // `map(x, condition, value)` has a filter. Other macros with three arguments have two variables:
            // key and value, or index and item.
            let (variable_names, filter) = match (count, kind) {
                (2, _) => (vec![first_variable], None),
                (_, ComprehensionKind::Map) => (vec![first_variable], Some(Box::new(arguments.remove(1)))),
                _ => (vec![first_variable, variable_name(&arguments[1])?], None),
            };
            Ok(ExprKind::Comprehension { kind, range: Box::new(range), variable_names, filter, body })
        }
        (Some(range), None, count @ (3 | 4)) if transform_macro.is_some() => {
            let body = Box::new(arguments.remove(count - 1));
            let filter = (count == 4).then(|| Box::new(arguments.remove(2)));
            let variable_names = vec![variable_name(&arguments[0])?, variable_name(&arguments[1])?];
            Ok(ExprKind::Comprehension {
                kind: transform_macro.unwrap_or(ComprehensionKind::Map),
                range: Box::new(range),
                variable_names,
                filter,
                body,
            })
        }
        (target, ..) => Ok(ExprKind::Call { target: target.map(Box::new), name, arguments }),
    }
}
