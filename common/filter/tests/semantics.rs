//! Checks each line of the tables in the crate's documentation.

#![allow(clippy::unwrap_used)] // A failure here is the test's.

use ringmq_filter::{FilterExpression, evaluate};

const MESSAGE: [(&str, &str); 8] = [
    ("TAGS", "paid"),
    ("region", "eu"),
    ("amount", "120.50"),
    ("count", "12"),
    ("other", "12.0"),
    ("urgent", "True"),
    ("big", "9007199254740993"),
    ("order-id", "it's"),
];

#[track_caller]
fn assert_evaluates_to(text: &str, expected: Option<bool>) {
    let expression =
        FilterExpression::parse(text).unwrap_or_else(|e| panic!("{e}\n{}", e.excerpt_with_caret()));
    assert_eq!(evaluate(&expression, &MESSAGE), expected, "{text}");
    let negated = FilterExpression::parse(&format!("NOT ({text})")).unwrap();
    assert_eq!(evaluate(&negated, &MESSAGE), expected.map(|is| !is), "NOT ({text})");
}

#[test]
fn expressions_evaluate_to_true_false_or_unknown() {
    let cases = [
        ("TAGS = 'paid'", Some(true)),
        ("TAGS IN ('paid', 'refunded')", Some(true)),
        ("region = 'eu' AND amount > 100", Some(true)),
        ("region <> 'eu'", Some(false)),
        ("region = 'EU'", Some(false)),
        ("Region = 'eu'", None),
        ("region > 5", None),
        ("region = 5", None),
        ("region <> 5", None),
        ("count = 12.0", Some(true)),
        ("count = '12.0'", Some(false)),
        ("count = other", Some(false)),
        ("count >= other AND count <= other", Some(true)),
        ("12 = count", Some(true)),
        ("100 < amount", Some(true)),
        ("amount BETWEEN 120 AND 121", Some(true)),
        ("amount NOT BETWEEN 120 AND 121", Some(false)),
        ("amount BETWEEN count AND missing", None),
        ("amount BETWEEN 500 AND missing", Some(false)),
        ("big > 9007199254740992.0", Some(true)),
        ("big = 9007199254740993", Some(true)),
        ("urgent", Some(true)),
        ("urgent = TRUE", Some(true)),
        ("urgent <> FALSE", Some(true)),
        ("region = TRUE", None),
        ("NOT region", None),
        ("missing IS NULL", Some(true)),
        ("missing IS NOT NULL", Some(false)),
        ("missing = 'x'", None),
        ("missing NOT IN ('x')", None),
        ("missing NOT CONTAINS 'x'", None),
        ("missing = 'x' OR TRUE", Some(true)),
        ("missing = 'x' AND FALSE", Some(false)),
        ("missing = 'x' AND TRUE", None),
        ("region CONTAINS 'e'", Some(true)),
        ("region NOT CONTAINS 'x'", Some(true)),
        ("region STARTSWITH 'e' AND region NOT STARTSWITH 'u'", Some(true)),
        ("region ENDSWITH 'u' AND region ENDSWITH ''", Some(true)),
        ("\"order-id\" = 'it''s'", Some(true)),
        ("1 < 2 AND 'x' = 'x' AND TRUE <> FALSE", Some(true)),
        ("(region) = ('eu')", Some(true)),
        ("NOT region = 'us'", Some(true)),
        ("region = 'us' AND TRUE OR TRUE", Some(true)),
        ("region LIKE 'e_' AND TAGS LIKE '%ai%'", Some(true)),
        ("region LIKE 'E_'", Some(false)),
        ("region NOT LIKE '_'", Some(true)),
        ("missing LIKE '%'", None),
        ("\"order-id\" LIKE 'it''_'", Some(true)),
        ("amount LIKE '120!.%' ESCAPE '.'", Some(false)),
        ("amount LIKE '%.5_'", Some(true)),
        ("count * 2 + 1 = 25", Some(true)),
        ("count + 1 * 2 = 14 AND (count + 1) * 2 = 26", Some(true)),
        ("count / 5 = 2", Some(true)),
        ("count / 5.0 = 2.4", Some(true)),
        ("other / 5 = 2.4", Some(true)),
        ("count - 2 - 3 = 7 AND count - (2 - 3) = 13", Some(true)),
        ("count / 0 = 1", None),
        ("count / (count - 12) > 1 OR TRUE", Some(true)),
        ("region + 1 > 0", None),
        ("missing + 1 > 0", None),
        ("+count = +other", Some(true)),
        ("-count < 0", Some(true)),
        ("amount + count BETWEEN count * 11 AND 133", Some(true)),
        ("count IN (11, 12.0)", Some(true)),
        ("count + 1 IN (11, other + 1)", Some(true)),
        ("count NOT IN (1, 2)", Some(true)),
        ("count NOT IN (1, missing)", None),
        ("count IN (12, missing)", Some(true)),
        ("region = 'us' AND (TRUE OR TRUE)", Some(false)),
    ];
    for (text, expected) in cases {
        assert_evaluates_to(text, expected);
    }
}

#[test]
fn one_canonical_text_for_all_spellings() {
    let same = [
        ("a=1", "a = 1"),
        ("1 = a", "a = 1"),
        ("((a)) = (1.0)", "a = 1"),
        ("5 < a", "a > 5"),
        ("NOT a = 1", "a <> 1"),
        ("not not a", "a = TRUE"),
        ("NOT (a < 1 AND b IS NULL)", "a >= 1 OR b IS NOT NULL"),
        ("a in ('y','x','y')", "a IN ('x', 'y')"),
        ("(a = 1 or b = 2) or c = 3", "a = 1 OR b = 2 OR c = 3"),
        ("(a = 1 or b = 2) and c = 3", "(a = 1 OR b = 2) AND c = 3"),
        ("a = 1 or (b = 2 and c = 3)", "a = 1 OR b = 2 AND c = 3"),
        ("\"a\" = 'x' and \"and\" = 'y'", "a = 'x' AND \"and\" = 'y'"),
        ("\"say \"\"x\"\"\" contains 'it''s'", "\"say \"\"x\"\"\" CONTAINS 'it''s'"),
        ("a not between -1.50 and 1e3", "a NOT BETWEEN -1.5 AND 1000"),
        ("a > 1e300", "a > 1e300"),
        ("a like 'x%'", "a STARTSWITH 'x'"),
        ("a like '%x'", "a ENDSWITH 'x'"),
        ("a like '%%x%'", "a CONTAINS 'x'"),
        ("a like '%'", "a CONTAINS ''"),
        ("a not like 'x!%' escape '!'", "a <> 'x%'"),
        ("a like '%_%_x'", "a LIKE '__%x'"),
        ("a like '_!%x!!' escape '!'", r"a LIKE '_\%x!' ESCAPE '\'"),
        (r"a like '_\'", r"a LIKE '_\'"),
        ("like like 'li_e' and escape = like", "like LIKE 'li_e' AND escape = like"),
        ("((a)+(1))*b>-(-2.0)", "(a + 1) * b > 2"),
        ("a-(b-c)-d = a*(b*c)/d", "a - (b - c) - d = a * (b * c) / d"),
        ("5 < a + 2.0", "a + 2.0 > 5"),
        ("-a * -b = +c", "-a * -b = +c"),
        ("-(-a) > -(a + b)", "-(-a) > -(a + b)"),
        ("a in (1, 2)", "a = 1 OR a = 2"),
        ("b and a not in (1, c)", "b = TRUE AND a <> 1 AND a <> +c"),
    ];
    for (text, canonical) in same {
        let expression = FilterExpression::parse(text).unwrap();
        assert_eq!(expression.as_str(), canonical, "{text}");
        assert_eq!(FilterExpression::parse(canonical).unwrap(), expression);
    }
}

#[test]
fn tags_that_a_message_must_have() {
    let tags = |text: &str| {
        let expression = FilterExpression::parse(text).unwrap();
        expression.required_tags().map(|tags| tags.map(str::to_owned).collect::<Vec<_>>())
    };
    let some = |tags: &[&str]| Some(tags.iter().map(ToString::to_string).collect());
    assert_eq!(tags("TAGS = 'a'"), some(&["a"]));
    assert_eq!(tags("'a' = TAGS AND x = 1"), some(&["a"]));
    assert_eq!(tags("TAGS IN ('b', 'a') AND TAGS <> 'a'"), some(&["a", "b"]));
    assert_eq!(tags("TAGS = 'a' AND x = 1 OR TAGS = 'b'"), some(&["a", "b"]));
    assert_eq!(tags("TAGS IN ('b', 'a') AND TAGS = 'b'"), some(&["b"]));
    assert_eq!(tags("TAGS = 'a' OR x = 1"), None);
    assert_eq!(tags("NOT TAGS = 'a'"), None);
    assert_eq!(tags("TAGS <> 'a'"), None);
    assert_eq!(tags("FALSE"), some(&[]));
    assert_eq!(tags("TAGS = 5"), None);
    assert_eq!(tags("TAGS LIKE 'a!_b' ESCAPE '!'"), some(&["a_b"]));
    assert_eq!(tags("TAGS LIKE 'a%'"), None);
    assert_eq!(
        FilterExpression::parse("b = 1 AND a = b").unwrap().property_names().collect::<Vec<_>>(),
        ["b", "a"]
    );
}
