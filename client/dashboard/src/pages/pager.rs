//! Long lists are shown in pages.

use super::Context;
use crate::table::ROWS;
use crate::text;

/// Where a page of a long list is.
#[derive(Debug, Default)]
pub(crate) struct Pager {
    /// Empty if the list has one page.
    pub(crate) text: String,
    pub(crate) before: Option<String>,
    pub(crate) after: Option<String>,
}

impl Pager {
    /// Cuts a list to the page that is asked for.
    pub(crate) fn cut<T>(context: &Context<'_>, rows: &mut Vec<T>) -> Pager {
        Pager::cut_by(context, "page", ROWS, rows)
    }

    /// The same with another parameter for the number of the page, or with pages of another size.
    pub(crate) fn cut_by<T>(
        context: &Context<'_>,
        parameter: &str,
        size: usize,
        rows: &mut Vec<T>,
    ) -> Pager {
        let (all, ask) = (rows.len(), context.ask);
        let pages = all.div_ceil(size).max(1);
        let page = ask.page(parameter).min(pages);
        let from = (page - 1) * size;
        rows.truncate(from + size);
        rows.drain(..from);
        if pages == 1 {
            return Pager::default();
        }
        let link = |page: usize| ask.with(parameter, &page.to_string());
        Pager {
            text: format!("{}–{} of {}", from + 1, from + rows.len(), text::count(all as u64)),
            before: (page > 1).then(|| link(page - 1)),
            after: (page < pages).then(|| link(page + 1)),
        }
    }
}
