//! Pages that drain a broker and return it to service.

use super::{Breadcrumb, ChangeFormPage};
use crate::pages::{PageContext, PageError, PageResponse, Result};

pub(super) async fn drain_or_undrain(
    context: &PageContext<'_>,
    name: &str,
    drains: bool,
) -> Result<PageResponse> {
    if !context.cluster.brokers.iter().any(|broker| broker.name == name) {
        let title = format!("There is no broker {name}");
        return Err(PageError::not_found(title, "The Brokers page lists them."));
    }
    let crumb = Breadcrumb::new("brokers", "Brokers");
    let change = match drains {
        true => ChangeFormPage::new(context, format!("Drain {name}"), crumb, "cluster status", format!("Drain {name}"))
            .effect(
                format!("{name} stops accepting new messages and topics."),
                "Consumers read what it has. Producers use the other brokers; without another one they fail. \
                 So do sends of its message groups, unless their topic is fixed. You can undo this at any time.",
            )
            .mark_destructive(),
        false => ChangeFormPage::new(
            context,
            format!("Put {name} back into service"),
            crumb,
            "cluster status",
            "Accept messages again",
        )
        .effect(format!("{name} accepts new messages and topics again."), ""),
    };
    change
        .show_or_apply(context.form, |_| async move {
            let admin = context.admin()?;
            if drains {
                admin.drain(name).await?
            } else {
                admin.undrain(name).await?
            }
            Ok(format!("{}brokers", context.request.root))
        })
        .await
}
