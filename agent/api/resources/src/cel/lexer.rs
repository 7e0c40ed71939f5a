//! Splits CEL source text into tokens.

use std::iter::Peekable;
use std::str::CharIndices;

#[derive(Clone, Debug, PartialEq)]
pub enum CelToken {
    Identifier(String),
    Int(i64),
    Uint(u64),
    Double(f64),
    String(String),
    Bytes(Vec<u8>),
    /// An operator, bracket or separator.
    Symbol(&'static str),
}

/// The byte offset of an error in the source text, and the message.
pub type CompileError = (usize, String);

const SYMBOLS: [&str; 27] = [
    "==", "!=", "<=", ">=", "&&", "||", "<", ">", "!", "+", "-", "*", "/", "%", "?", ":", "(", ")", "[", "]",
    "{", "}", ".", ",", "=", "&", "|",
];

/// Returns all tokens with their byte offsets.
pub fn tokenize(text: &str) -> Result<Vec<(usize, CelToken)>, CompileError> {
    let mut lexer = Lexer { text, chars: text.char_indices().peekable() };
    let mut tokens = Vec::new();
    while let Some(token) = lexer.next_token()? {
        tokens.push(token);
    }
    Ok(tokens)
}

struct Lexer<'t> {
    text: &'t str,
    chars: Peekable<CharIndices<'t>>,
}

impl Lexer<'_> {
    fn next_offset(&mut self) -> usize {
        self.chars.peek().map_or(self.text.len(), |(offset, _)| *offset)
    }

    fn remaining_text(&mut self) -> &str {
        let offset = self.next_offset();
        &self.text[offset..]
    }

    fn skip_chars(&mut self, count: usize) {
        (0..count).for_each(|_| {
            self.chars.next();
        });
    }

    fn take_while(&mut self, predicate: impl Fn(char) -> bool) -> String {
        let mut text = String::new();
        while let Some((_, c)) = self.chars.next_if(|(_, c)| predicate(*c)) {
            text.push(c);
        }
        text
    }

    fn next_token(&mut self) -> Result<Option<(usize, CelToken)>, CompileError> {
        self.take_while(char::is_whitespace);
        while self.remaining_text().starts_with("//") {
            self.take_while(|c| c != '\n');
            self.take_while(char::is_whitespace);
        }
        let offset = self.next_offset();
        let Some(first_char) = self.chars.peek().map(|(_, c)| *c) else { return Ok(None) };
        let token = if let Some(prefix) = self.string_prefix() {
            self.read_string(offset, &prefix)?
        } else if first_char.is_ascii_digit()
            || (first_char == '.' && self.remaining_text()[1..].starts_with(|c: char| c.is_ascii_digit()))
        {
            self.read_number(offset)?
        } else if first_char.is_ascii_alphabetic() || first_char == '_' {
            CelToken::Identifier(self.take_while(|c| c.is_ascii_alphanumeric() || c == '_'))
        } else {
            let remaining = self.remaining_text();
            let operator = SYMBOLS.iter().find(|operator| remaining.starts_with(**operator)).copied();
            let operator = operator.ok_or_else(|| {
                (offset, format!("Syntax error: token recognition error at: '{first_char}'"))
            })?;
            self.skip_chars(operator.len());
            CelToken::Symbol(operator)
        };
        Ok(Some((offset, token)))
    }

    /// If a string or bytes literal begins here, returns its prefix (`r`, `b`, both or none).
    fn string_prefix(&mut self) -> Option<String> {
        let remaining = self.remaining_text();
        let prefix: String = remaining.chars().take_while(|c| "rRbB".contains(*c)).take(2).collect();
        remaining[prefix.len()..].starts_with(['"', '\'']).then_some(prefix)
    }

    fn read_number(&mut self, offset: usize) -> Result<CelToken, CompileError> {
        let invalid_number = |text: &str| (offset, format!("invalid number {text}"));
        if self.remaining_text().starts_with("0x") || self.remaining_text().starts_with("0X") {
            self.skip_chars(2);
            let digits = self.take_while(|c| c.is_ascii_hexdigit());
            if self.chars.next_if(|(_, c)| matches!(c, 'u' | 'U')).is_some() {
                return u64::from_str_radix(&digits, 16)
                    .map(CelToken::Uint)
                    .map_err(|_| invalid_number(&digits));
            }
            return i64::from_str_radix(&digits, 16).map(CelToken::Int).map_err(|_| invalid_number(&digits));
        }
        let mut text = self.take_while(|c| c.is_ascii_digit());
        let mut is_integer = true;
        if self.remaining_text().starts_with('.')
            && self.remaining_text()[1..].starts_with(|c: char| c.is_ascii_digit())
        {
            self.skip_chars(1);
            text = format!("{text}.{}", self.take_while(|c| c.is_ascii_digit()));
            is_integer = false;
        }
        if self.remaining_text().starts_with(['e', 'E']) {
            self.skip_chars(1);
            text.push('e');
            text.push_str(&self.take_while(|c| matches!(c, '+' | '-')));
            text.push_str(&self.take_while(|c| c.is_ascii_digit()));
            is_integer = false;
        }
        if is_integer && self.chars.next_if(|(_, c)| matches!(c, 'u' | 'U')).is_some() {
            return text.parse().map(CelToken::Uint).map_err(|_| invalid_number(&text));
        }
        if is_integer {
            return text.parse().map(CelToken::Int).map_err(|_| invalid_number(&text));
        }
        text.parse().map(CelToken::Double).map_err(|_| invalid_number(&text))
    }

    fn read_string(&mut self, offset: usize, prefix: &str) -> Result<CelToken, CompileError> {
        self.skip_chars(prefix.len());
        let prefix = prefix.to_lowercase();
        let quote = self.remaining_text().chars().next().unwrap_or('"');
        let is_triple_quoted = self.remaining_text().starts_with(&quote.to_string().repeat(3));
        let closing_quote = if is_triple_quoted { quote.to_string().repeat(3) } else { quote.to_string() };
        self.skip_chars(closing_quote.len());
        let mut bytes = Vec::new();
        loop {
            if self.remaining_text().starts_with(&closing_quote) {
                self.skip_chars(closing_quote.len());
                break;
            }
            let next_char = self.chars.next().filter(|(_, c)| is_triple_quoted || *c != '\n');
            let (_, c) =
                next_char.ok_or_else(|| (offset, "Syntax error: the string does not end".to_owned()))?;
            if c == '\\' && !prefix.contains('r') {
                self.read_escape_sequence(offset, prefix.contains('b'), &mut bytes)?;
            } else {
                push_char(&mut bytes, c);
            }
        }
        if prefix.contains('b') {
            return Ok(CelToken::Bytes(bytes));
        }
        String::from_utf8(bytes)
            .map(CelToken::String)
            .map_err(|_| (offset, "the string is not UTF-8".to_owned()))
    }

    fn read_escape_sequence(
        &mut self,
        offset: usize,
        is_bytes: bool,
        bytes: &mut Vec<u8>,
    ) -> Result<(), CompileError> {
        let invalid_escape = || (offset, "Syntax error: invalid escape sequence".to_owned());
        let (_, c) = self.chars.next().ok_or_else(invalid_escape)?;
        let digits = |this: &mut Self, count: usize, radix: u32, first: &str| {
            let mut text = first.to_owned();
            for _ in 0..count {
                text.extend(this.chars.next_if(|(_, c)| c.is_digit(radix)).map(|(_, c)| c));
            }
            u32::from_str_radix(&text, radix).map_err(|_| invalid_escape())
        };
        let code = match c {
            'n' => u32::from(b'\n'),
            't' => u32::from(b'\t'),
            'r' => u32::from(b'\r'),
            'a' => 7,
            'b' => 8,
            'f' => 12,
            'v' => 11,
            '\\' | '"' | '\'' | '`' | '?' => u32::from(c),
            'x' | 'X' => digits(self, 2, 16, "")?,
            'u' => digits(self, 4, 16, "")?,
            'U' => digits(self, 8, 16, "")?,
            '0'..='3' => digits(self, 2, 8, &c.to_string())?,
            _ => return Err(invalid_escape()),
        };
        match u8::try_from(code) {
            Ok(byte) if is_bytes => bytes.push(byte),
            _ => push_char(bytes, char::from_u32(code).ok_or_else(invalid_escape)?),
        }
        Ok(())
    }
}

fn push_char(bytes: &mut Vec<u8>, c: char) {
    bytes.extend_from_slice(c.encode_utf8(&mut [0; 4]).as_bytes());
}
