//! Translates regular expressions from Go's syntax (RE2) to that of the crate `regex`. In Go, `\w`, `\d` and
//! `\s` only match ASCII, and `[`, `&&`, `--` and `{` can be literal.

/// Returns the equivalent expression for the crate `regex`.
pub(super) fn translate_go_regex(text: &str) -> String {
    let text: Vec<char> = text.chars().collect();
    let (mut output, mut index) = (String::new(), 0);
    while let Some(c) = text.get(index) {
        index = match c {
            '\\' => translate_escape(&text, index, false, &mut output).0,
            '[' => translate_class(&text, index, &mut output),
            '{' if !is_repetition(&text[index + 1..]) => {
                output.push_str("\\{");
                index + 1
            }
            c => {
                output.push(*c);
                index + 1
            }
        };
    }
    output
}

/// Whether the text after `{` is a repetition count: `3}`, `3,}` or `3,5}`. Otherwise, `{` is literal.
fn is_repetition(rest: &[char]) -> bool {
    let Some(end) = rest.iter().position(|c| *c == '}') else { return false };
    rest.first().is_some_and(char::is_ascii_digit)
        && rest[..end].iter().all(|c| c.is_ascii_digit() || *c == ',')
        && rest[..end].iter().filter(|c| **c == ',').count() < 2
}

/// Translates the escape sequence at `index`. Returns the index after it, and whether it stands for a single
/// character, which can begin a range.
fn translate_escape(text: &[char], index: usize, in_class: bool, output: &mut String) -> (usize, bool) {
    let Some(&c) = text.get(index + 1) else {
        output.push('\\');
        return (index + 1, true);
    };
    let class_chars = match c.to_ascii_lowercase() {
        'd' => "0-9",
        'w' => "0-9A-Za-z_",
        's' => "\\t\\n\\f\\r ",
        _ => "",
    };
    if !class_chars.is_empty() {
        let (begin, end) = match (c.is_ascii_uppercase(), in_class) {
            (true, _) => ("[^", "]"),
            (false, false) => ("[", "]"),
            (false, true) => ("", ""),
        };
        output.extend([begin, class_chars, end]);
        return (index + 2, false);
    }
    match c {
        'Q' => {
            let rest = &text[index + 2..];
            let end = rest.windows(2).position(|two| two == ['\\', 'E']);
            let literal: String = rest[..end.unwrap_or(rest.len())].iter().collect();
            output.push_str(&regex::escape(&literal));
            (index + 2 + end.map_or(rest.len(), |end| end + 2), false)
        }
        // In the crate `regex`, `\<` and `\>` are word boundaries.
        '<' | '>' => {
            output.push(c);
            (index + 2, true)
        }
        'b' if !in_class => {
            output.push_str("(?-u:\\b)");
            (index + 2, false)
        }
        'p' | 'P' | 'x' if text.get(index + 2) == Some(&'{') => {
            let end = text[index..].iter().position(|c| *c == '}').map_or(text.len(), |end| index + end + 1);
            output.extend(&text[index..end]);
            (end, c == 'x')
        }
        _ => {
            output.extend(['\\', c]);
            (index + 2, !matches!(c, 'p' | 'P'))
        }
    }
}

/// Translates a character class in brackets. Returns the index after it.
fn translate_class(text: &[char], class_start: usize, output: &mut String) -> usize {
    output.push('[');
    let mut index = class_start + 1;
    if text.get(index) == Some(&'^') {
        output.push('^');
        index += 1;
    }
    let members_start = index;
    while let Some(c) = text.get(index) {
        if *c == ']' && index > members_start {
            output.push(']');
            return index + 1;
        }
        let is_single_char;
        (index, is_single_char) = translate_class_member(text, index, output);
        // A dash between two characters forms a range. Any other dash is literal.
        if is_single_char && text.get(index) == Some(&'-') && text.get(index + 1).is_some_and(|c| *c != ']') {
            output.push('-');
            index = translate_class_member(text, index + 1, output).0;
        }
    }
    index
}

/// Translates one member of a character class. Returns the same as `translate_escape`.
fn translate_class_member(text: &[char], index: usize, output: &mut String) -> (usize, bool) {
    let posix_class_end = || {
        let end = text[index..].windows(2).position(|two| two == [':', ']']);
        end.filter(|end| *end > 1 && text[index + 1] == ':').map(|end| index + end + 2)
    };
    match text[index] {
        '\\' => translate_escape(text, index, true, output),
        '[' if posix_class_end().is_some() => {
            let end = posix_class_end().unwrap_or(index + 1);
            output.extend(&text[index..end]);
            (end, false)
        }
        c @ ('[' | ']' | '&' | '~' | '-' | '^') => {
            output.extend(['\\', c]);
            (index + 1, true)
        }
        c => {
            output.push(c);
            (index + 1, true)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use regex::Regex;

    #[test]
    fn translated_regexes_match_as_in_go() {
        for (pattern, text, expected) in [
            (r"^\w$", "é", false),
            (r"^\d+$", "٣", false),
            (r"^\S\s\D\W$", "a b-", true),
            (r"^[\w-.]+$", "a-b.c", true),
            (r"^[^\W_]+$", "a_", false),
            (r"^[\W]$", "-", true),
            (r"^[a&&b~~]+$", "&~a", true),
            (r"^[a[b]+$", "a[b", true),
            (r"^[]a]+$", "a]", true),
            (r"^[^]a]+$", "b", true),
            (r"^[[:alpha:]_]+$", "a_b", true),
            (r"^[\x00-\x7F]+$", "az", true),
            (r"^[\x{41}-\x{43}]+$", "ABC", true),
            (r"^[+--]+$", "+,-", true),
            (r"^a{b${x}$", "a{b", false),
            (r"^\$\{a{,5}}$", "${a{,5}}", true),
            (r"^a{2,3}b{2}c{1,}$", "aabbcc", true),
            (r"^\Qa.b\E+$", "a.bb", true),
            (r"^\<a\>$", "<a>", true),
            (r"^\p{Greek}\pL$", "αb", true),
            (r"\bfoo\b", "a foo b", true),
        ] {
            let regex = Regex::new(&translate_go_regex(pattern)).unwrap();
            assert_eq!(regex.is_match(text), expected, "{pattern} {text}");
        }
        for invalid in [r"[a", r"(a", r"a\", r"\8"] {
            assert!(Regex::new(&translate_go_regex(invalid)).is_err(), "{invalid}");
        }
    }
}
