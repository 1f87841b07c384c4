//! Indents JSON for reading. Only white space changes, so the order of properties and the digits of numbers are kept.

use std::borrow::Cow;

use serde::de::IgnoredAny;

/// Maximum depth of the indentation, which keeps the result's size proportional to the text's.
const DEPTH_MAX: usize = 12;

/// Returns a JSON object or array with one value on each line. Any other text is returned unchanged.
pub(super) fn indented(text: &str) -> Cow<'_, str> {
    if !text.trim_start().starts_with(['{', '[']) || serde_json::from_str::<IgnoredAny>(text).is_err() {
        return text.into();
    }
    let mut result = String::with_capacity(2 * text.len());
    let mut depth = 0;
    let mut is_in_string = false;
    let mut is_escaped = false;
    let mut is_just_opened = false;
    let new_line = |result: &mut String, depth: usize| {
        result.extend(["\n"].into_iter().chain(["  "].repeat(depth.min(DEPTH_MAX))))
    };
    for letter in text.chars() {
        if is_in_string {
            is_in_string = is_escaped || letter != '"';
            is_escaped = !is_escaped && letter == '\\';
        } else if letter.is_ascii_whitespace() {
            continue;
        } else {
            let is_closing = matches!(letter, '}' | ']');
            depth -= usize::from(is_closing);
            if is_closing != is_just_opened {
                new_line(&mut result, depth);
            }
            is_just_opened = matches!(letter, '{' | '[');
            depth += usize::from(is_just_opened);
            is_in_string = letter == '"';
        }
        result.push(letter);
        match letter {
            ',' if !is_in_string => new_line(&mut result, depth),
            ':' if !is_in_string => result.push(' '),
            _ => {}
        }
    }
    result.into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_white_space_of_valid_json_changes() {
        let text = r#"{"z":"a, \"b\": {\\", "a":[1.10,{}],"n":12345678901234567890123}"#;
        let lines = [
            "{",
            r#"  "z": "a, \"b\": {\\","#,
            r#"  "a": ["#,
            "    1.10,",
            "    {}",
            "  ],",
            r#"  "n": 12345678901234567890123"#,
            "}",
        ];
        assert_eq!(indented(text), lines.join("\n"));
        for other in ["{\"cut\": ", "a, b", "\"a\"", "{} {}", ""] {
            assert_eq!(indented(other), other);
        }
    }
}
