use magnetar_proto_pulsar::api::{KeyValue, SingleMessageMetadata};
use proptest::prelude::*;

use super::*;

fn message(pairs: &[(&str, &str)]) -> SingleMessageMetadata {
    let properties =
        pairs.iter().map(|(key, value)| KeyValue { key: (*key).into(), value: (*value).into() }).collect();
    SingleMessageMetadata { properties, ..Default::default() }
}

fn selects(selector: &str, dialect: Dialect, pairs: &[(&str, &str)]) -> bool {
    Selector::parse(selector, dialect)
        .unwrap_or_else(|error| panic!("{selector}: {error}"))
        .selects(&message(pairs))
}

const SAMPLE: [(&str, &str); 8] = [
    ("n", "5"),
    ("n_jsmtype", "int"),
    ("s", "5"),
    ("w", "abc"),
    ("f", "1.5"),
    ("f_jsmtype", "double"),
    ("b", "true"),
    ("b_jsmtype", "boolean"),
];

#[test]
fn both_dialects_agree_where_types_agree() {
    let selected = [
        "",
        "f > 1",
        "x = 1 OR n = 5",
        "NOT (x = 1 AND n = 6)",
        "x IS NULL",
        "n is not null",
        "n = 5.0",
        "NOT n = 4",
        "n + 1 = 6",
        "n / 2 = 2.5",
        "w LIKE 'a_c'",
        "w NOT IN ('b', 'a')",
        "n BETWEEN 0x5 AND 05L",
        "-n * 2 - 1 = -11",
        "b",
        "b = TRUE",
        "f = 15e-1",
        "f > .5 AND f < 2.",
        "n > -9223372036854775808",
        "'it''s' LIKE 'it_s'",
        "'5%' LIKE '_!%' ESCAPE '!'",
        "n = 1 OR n = 5 AND b",
    ];
    let passed_over = [
        "x <> 1",
        "NOT (x = 1)",
        "x NOT IN ('a')",
        "x NOT BETWEEN 1 AND 2",
        "x = y",
        "1 <> x",
        "n / 2 = 2",
        "NOT x",
        "NOT (n / 0 = 1)",
        "NOT (n * 9223372036854775807 = 1)",
        "N = 5",
        "w LIKE 'A%'",
        "(n = 1 OR n = 5) AND NOT b",
    ];
    for dialect in [Dialect::Jms, Dialect::Text] {
        for (selectors, expected) in [(&selected[..], true), (&passed_over[..], false)] {
            for selector in selectors {
                assert_eq!(selects(selector, dialect, &SAMPLE), expected, "{selector} in {dialect:?}");
            }
        }
    }
}

#[test]
fn text_takes_the_type_of_the_other_side_only_in_the_text_dialect() {
    for (selector, in_jms, in_text) in [
        ("s = 5", false, true),
        ("s > 4", false, true),
        ("NOT (w > 4)", true, false),
        ("w <> 4", true, false),
        ("n = '5'", false, true),
    ] {
        assert_eq!(
            [Dialect::Jms, Dialect::Text].map(|dialect| selects(selector, dialect, &SAMPLE)),
            [in_jms, in_text],
            "{selector}"
        );
    }
    assert!(selects("w CONTAINS 'b' AND w STARTSWITH 'ab' AND w NOT ENDSWITH '%'", Dialect::Text, &SAMPLE));
    assert!(selects("NOT (x CONTAINS 'b') AND NOT (x NOT CONTAINS 'b')", Dialect::Text, &SAMPLE));
    assert!(Selector::parse("w CONTAINS 'b'", Dialect::Jms).is_err());
}

#[test]
fn jms_headers_are_read_as_the_client_stores_them() {
    let pairs = [("JMSCorrelationID", "YWJj"), ("JMSMessageId", "ID:1"), ("JMSType", "car")];
    let selector = "JMSCorrelationID = 'abc' AND JMSMessageID = 'ID:1' AND JMSType = 'car' AND JMSPriority = 4 AND JMSDeliveryMode = 'PERSISTENT'";
    assert!(selects(selector, Dialect::Jms, &pairs));
}

#[test]
fn an_invalid_selector_is_refused_with_its_place() {
    let deep = format!("{}b", "NOT (".repeat(1_000));
    let long = format!("w = '{}'", "x".repeat(LENGTH_MAX));
    let wide = Vec::from_iter((0..=NAMES_MAX).map(|number| format!("p{number}"))).join(" OR ");
    for (selector, at) in [
        ("w > 'a'", 5),
        ("x = NULL", 5),
        ("n IN (5)", 7),
        ("n != 4", 3),
        ("w = \"abc\"", 5),
        ("n + 1", 1),
        ("é = 'a", 5),
        ("n = 1 2", 7),
        ("n = 1x", 5),
        ("1 = 'a'", 5),
        ("and = 1", 1),
        (&long, 1),
    ] {
        assert_eq!(Selector::parse(selector, Dialect::Jms).map_err(|error| error.at), Err(at), "{selector}");
    }
    assert!(Selector::parse(&deep, Dialect::Jms).unwrap_err().reason.contains("nested"));
    assert!(Selector::parse(&wide, Dialect::Jms).unwrap_err().reason.contains("different properties"));
}

#[test]
fn a_pattern_that_needs_too_many_steps_is_unknown() {
    let text = "a".repeat(100_000);
    let pattern = format!("%{}b%", "a".repeat(1_000));
    assert!(!selects(&format!("w NOT LIKE '{pattern}'"), Dialect::Text, &[("w", &text)]));
    assert!(selects(&format!("w NOT LIKE '{pattern}'"), Dialect::Text, &[("w", &text[..500])]));
}

fn is_like_by_backtracking(text: &[char], pattern: &[char]) -> bool {
    match pattern {
        [] => text.is_empty(),
        ['%', rest @ ..] => (0..=text.len()).any(|skipped| is_like_by_backtracking(&text[skipped..], rest)),
        [wanted, rest @ ..] => {
            text.first().is_some_and(|found| *wanted == '_' || wanted == found)
                && is_like_by_backtracking(&text[1..], rest)
        }
    }
}

proptest! {
    #[test]
    fn like_agrees_with_a_matcher_that_backtracks(text in "[aé]{0,6}", pattern in "[aé%_]{0,6}") {
        let expected = is_like_by_backtracking(&Vec::from_iter(text.chars()), &Vec::from_iter(pattern.chars()));
        prop_assert_eq!(selects(&format!("w LIKE '{pattern}'"), Dialect::Jms, &[("w", &text)]), expected);
    }

    #[test]
    fn any_text_is_refused_or_parsed_the_same_in_parentheses(text in r"(n|w|é|'|0x?|9|\.|e|-|\*|/|<|=|\(|\)| |,| NOT | AND | LIKE | IN | IS NULL){1,12}") {
        if let Ok(selector) = Selector::parse(&text, Dialect::Text) && !text.trim().is_empty() {
            prop_assert_eq!(selector.selects(&message(&SAMPLE)), selects(&format!("({text})"), Dialect::Text, &SAMPLE));
        }
    }
}
