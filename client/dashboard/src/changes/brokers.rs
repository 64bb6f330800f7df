//! Takes brokers out of service, and back.

use super::Change;
use crate::form::Form;
use crate::pages::{Context, Result, Shown, Trouble};

pub(super) async fn drain(
    context: &Context<'_>,
    name: &str,
    drains: bool,
    form: Option<&Form>,
) -> Result<Shown> {
    if !context.cluster.brokers.iter().any(|broker| broker.name == name) {
        let title = format!("There is no broker {name}");
        return Err(Trouble::missing(title, "The Brokers page lists them."));
    }
    let crumb = ("brokers", "Brokers");
    let change = match drains {
        true => Change::new(context, format!("Drain {name}"), crumb, "cluster status", format!("Drain {name}"))
            .effect(
                format!("{name} stops accepting new messages and topics."),
                "Consumers read what it has. Producers use the other brokers; without another one they fail. \
                 You can undo this at any time.",
            )
            .danger(),
        false => Change::new(
            context,
            format!("Put {name} back into service"),
            crumb,
            "cluster status",
            "Accept messages again",
        )
        .effect(format!("{name} accepts new messages and topics again."), ""),
    };
    let made: Option<Result<String>> = match form {
        Some(_) => Some(
            async {
                let admin = context.admin()?;
                if drains {
                    admin.drain(name).await?
                } else {
                    admin.undrain(name).await?
                }
                Ok(format!("{}brokers", context.ask.root))
            }
            .await,
        ),
        None => None,
    };
    change.end(form, made)
}
