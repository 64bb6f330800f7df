//! Splits a broker's authorization error into a title, and advice with the command that grants the
//! permission.

use crate::pages::PageError;

/// The verb shown for each ACL action.
const VERBS_BY_ACL_ACTION: [(&str, &str); 7] = [
    ("publish", "send messages to"),
    ("subscribe", "read"),
    ("create", "create"),
    ("delete", "delete"),
    ("alter", "change"),
    ("get", "see"),
    ("list", "see"),
];

/// Converts the text of an authorization error into a page error.
pub(crate) fn to_page_error(text: &str) -> PageError {
    let command = text.split('`').nth(1).filter(|command| command.starts_with("ringmq "));
    let Some(command) = command else {
        return PageError::forbidden(text, "An administrator can allow it.");
    };
    let advice = format!("An administrator can allow it: `{command}`");
    PageError::forbidden(
        denial_title(text).unwrap_or_else(|| "Only administrators may do this".to_owned()),
        advice,
    )
}

/// Derives a title from `user ann may not alter group billing from 10.0.0.1. ...`.
fn denial_title(text: &str) -> Option<String> {
    let (action, rest) = text.split_once(" may not ")?.1.split_once(' ')?;
    let (_, verb) = VERBS_BY_ACL_ACTION.iter().find(|(name, _)| *name == action)?;
    let resource = rest.split_once(" from ")?.0;
    let name = ["topic ", "group "].iter().find_map(|kind| resource.strip_prefix(kind));
    Some(format!("You may not {verb} {}", name.unwrap_or(resource)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_denial_names_the_command_that_grants_access() {
        let text = "cannot alter group (billing on a): user ann may not alter group billing from 127.0.0.1. An \
                    administrator can allow it: `ringmq acl create ann --allow alter --group billing`";
        let output = format!("{:?}", to_page_error(text));
        assert!(output.contains("\"You may not change billing\""), "{output}");
        assert!(
            output.contains("`ringmq acl create ann --allow alter --group billing`"),
            "{output}"
        );
        assert!(format!("{:?}", to_page_error("no reason")).contains("no reason"));
    }
}
