//! For random messages, random expressions in random spellings give the same result as the model.

#![allow(clippy::unwrap_used)] // A failure here is the test's.

use crate::model;
use crate::model::{ModelMessage, Random};
use ringmq_filter::{FilterExpression, MessageProperties, evaluate};

const CASES: u64 = 100_000;

struct ModelProperties<'a>(&'a ModelMessage);

impl MessageProperties for ModelProperties<'_> {
    fn get(&self, name: &str) -> Option<&str> {
        self.0.iter().find(|(key, _)| *key == name).map(|(_, value)| *value)
    }
}

#[test]
fn a_hundred_thousand_random_expressions_agree_with_the_model() {
    let mut counts = [0u32; 3];
    let mut by_tags = 0;
    for seed in 0..CASES {
        let random = &mut Random::new(seed + 1);
        let depth = random.below(5);
        let tree = model::random_expr(random, depth);
        let text = model::random_spelling(&tree, random);
        let expression = FilterExpression::parse(&text)
            .unwrap_or_else(|error| panic!("seed {seed}: {error}\n{}", error.excerpt_with_caret()));
        let again = FilterExpression::parse(&model::random_spelling(&tree, random)).unwrap();
        assert_eq!(expression, again, "seed {seed}: two ways to write {tree:?}");
        let canonical = FilterExpression::parse(expression.as_str()).unwrap();
        assert_eq!(canonical, expression, "seed {seed}: {text}");
        for _ in 0..4 {
            let message = model::random_message(random);
            let expected = model::evaluate(&tree, &message);
            counts[(expected + 1) as usize] += 1;
            let expected = [Some(false), None, Some(true)][(expected + 1) as usize];
            let found = evaluate(&expression, &ModelProperties(&message));
            assert_eq!(found, expected, "seed {seed}: {text}\n{expression}\n{message:?}");
            assert_eq!(
                evaluate(&canonical, &ModelProperties(&message)),
                expected,
                "seed {seed}: {canonical}"
            );
            if let Some(mut tags) = expression.required_tags() {
                by_tags += 1;
                let message = ModelProperties(&message);
                let tag = message.get("TAGS");
                let has = tag.is_some_and(|tag| tags.any(|wanted| wanted == tag));
                assert!(
                    has || found != Some(true),
                    "seed {seed}: {text} is TRUE of {:?}",
                    message.0
                );
            }
        }
    }
    println!("false, unknown, true: {counts:?}; {by_tags} decided by tags");
    assert!(counts.iter().all(|count| u64::from(*count) > CASES / 10), "{counts:?}");
    assert!(by_tags > 1000);
}
