//! Builds valid inputs for the selector check.

use super::DENSE_ITEMS;

/// Selectors that together have every operator, function, option and kind of literal, and JMS's headers.
const SELECTORS: [&str; 20] = [
    "",
    "x = 1 OR n = 5 AND NOT b",
    "x IS NULL AND n is not null",
    "-n * 2 - 1 <> +11 / (f + .5)",
    "n BETWEEN 0x5 AND 05L OR f NOT BETWEEN 15e-1 AND 2.5f",
    "n > -9223372036854775808 AND n * 9223372036854775807 <= 1d",
    "f < 2. OR f >= 1E+3",
    "w NOT IN ('b', 'aéc', 'it''s')",
    "w LIKE 'a_%c%' OR '5%' NOT LIKE '_!%' ESCAPE '!'",
    "w CONTAINS 'é' AND w STARTSWITH 'a' AND w NOT ENDSWITH '%'",
    "(b = TRUE) <> FALSE AND $é_1 = w",
    "JMSCorrelationID = 'abc' AND JMSMessageID = 'ID:1' AND JMSDeliveryMode = 'PERSISTENT'",
    "JMSPriority + JMSTimestamp + JMSExpiration + JMSXGroupSeq > 0 OR JMSXGroupID IS NULL",
    "JMSDestination = JMSReplyTo OR JMSRedelivered OR dlqDeliveryFailureCause IS NULL",
    "n % 2 = 1 AND w + 'x' + f = 'a' /* or not */ -- the end\n",
    "convert_string_expressions:hyphenated_props:a-b > 3 OR w = TRUE",
    "REGEX('^(?i)[a-z]{1,9}\\w*.$', w) OR REGEX(w, n)",
    "INLIST(SPLIT(w, 'é|c*', 2), 'a') AND INLIST(MAKELIST(1, 'a', n), w)",
    "REPLACE(w, '(?<g>a)(.?)', '${g}$2\\$') LIKE 'a%'",
    "((((((((((((((((((((((((((((((((b))))))))))))))))))))))))))))))))",
];

const PROPERTIES: [(&str, &str); 9] = [
    ("n", "5"),
    ("n_jsmtype", "int"),
    ("f", "1.5"),
    ("f_jsmtype", "double"),
    ("b", "true"),
    ("b_jsmtype", "boolean"),
    ("w", "aéc"),
    ("JMSCorrelationID", "YWJj"),
    ("JMSMessageId", "ID:1"),
];

pub(crate) fn all() -> Vec<Vec<u8>> {
    let dense = [
        format!("{}1>n", "1+".repeat(DENSE_ITEMS)),
        format!("{}1>n", "1*1+".repeat(DENSE_ITEMS / 2 + 1)),
        format!("w LIKE '{}'", "%a".repeat(DENSE_ITEMS)),
    ];
    let properties = String::from_iter(PROPERTIES.map(|(name, value)| format!("\0{name}\0{value}")));
    let selectors = SELECTORS.into_iter().chain(dense.iter().map(String::as_str));
    selectors.map(|selector| format!("{selector}{properties}").into_bytes()).collect()
}
