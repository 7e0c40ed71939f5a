//! Parses the syntax of nginx's configuration.

use std::iter::Peekable;
use std::str::Chars;

/// Limits the recursion. Real snippets have three levels at most.
const MAX_BLOCK_DEPTH: usize = 8;

/// `name arguments;` or `name arguments { block }`.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Directive {
    pub name: String,
    pub arguments: Vec<String>,
    pub block: Vec<Directive>,
}

/// Returns `None` if the syntax is invalid.
pub(super) fn parse_directives(text: &str) -> Option<Vec<Directive>> {
    parse_block(&mut text.chars().peekable(), 0)
}

fn parse_block(characters: &mut Peekable<Chars<'_>>, depth: usize) -> Option<Vec<Directive>> {
    let (mut directives, mut words) = (Vec::new(), Vec::new());
    while let Some(character) = characters.next() {
        match character {
            '#' => while characters.next_if(|next| *next != '\n').is_some() {},
            '}' => return (depth > 0 && words.is_empty()).then_some(directives),
            '{' if depth == MAX_BLOCK_DEPTH => return None,
            ';' | '{' => {
                let block = if character == '{' { parse_block(characters, depth + 1)? } else { Vec::new() };
                let mut words = std::mem::take(&mut words).into_iter();
                directives.push(Directive { name: words.next()?, arguments: words.collect(), block });
            }
            '"' | '\'' => words.push(parse_quoted_word(characters, character)?),
            _ if character.is_whitespace() => {}
            _ => words.push(parse_word(characters, character)),
        }
    }
    (depth == 0 && words.is_empty()).then_some(directives)
}

fn parse_quoted_word(characters: &mut Peekable<Chars<'_>>, quote: char) -> Option<String> {
    let mut word = String::new();
    loop {
        match characters.next()? {
            // Other backslashes belong to regular expressions.
            '\\' => word.push(characters.next_if(|next| matches!(next, '"' | '\'' | '\\')).unwrap_or('\\')),
            character if character == quote => return Some(word),
            character => word.push(character),
        }
    }
}

fn parse_word(characters: &mut Peekable<Chars<'_>>, first: char) -> String {
    let mut word = String::from(first);
    // The brace of `${name}` begins no block.
    let continues = |word: &str, next: char| match next {
        '{' => word.ends_with('$'),
        _ => next != ';' && !next.is_whitespace(),
    };
    while let Some(next) = characters.next_if(|next| continues(&word, *next)) {
        word.push(next);
    }
    word
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quotes_comments_and_blocks_are_parsed() {
        let directives =
            parse_directives("a 'b; \\'c' ${d}#e; # f;\nlocation ~ \"\\.g\"{ deny all; }").unwrap();
        assert_eq!(directives.len(), 2);
        assert_eq!(directives[0].arguments, ["b; 'c", "${d}#e"]);
        assert_eq!(directives[1].arguments, ["~", "\\.g"]);
        assert_eq!(directives[1].block[0].name, "deny");
    }

    #[test]
    fn invalid_syntax_is_refused() {
        for text in ["deny all", "a { b;", "a; }", "a { b }", "a 'b;", ";", &"a {".repeat(100_000)] {
            assert_eq!(parse_directives(text), None, "{text:.20}");
        }
    }
}
