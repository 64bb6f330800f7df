//! Pagination of long lists.

use super::PageContext;
use crate::table::ROWS_PER_PAGE;
use crate::text;

/// The current page's range in a long list, and links to the previous and next pages.
#[derive(Debug, Default)]
pub(crate) struct Pager {
    /// The range shown, as in `1–50 of 120`. Empty if the list has one page.
    pub(crate) text: String,
    pub(crate) before: Option<String>,
    pub(crate) after: Option<String>,
}

impl Pager {
    /// Reduces a list to the requested page.
    pub(crate) fn paginate<T>(context: &PageContext<'_>, rows: &mut Vec<T>) -> Pager {
        Pager::paginate_by(context, "page", ROWS_PER_PAGE, rows)
    }

    /// Reduces a list to the page of `size` rows whose number is in the query parameter
    /// `parameter`.
    pub(crate) fn paginate_by<T>(
        context: &PageContext<'_>,
        parameter: &str,
        size: usize,
        rows: &mut Vec<T>,
    ) -> Pager {
        let total = rows.len();
        let request = context.request;
        let pages = total.div_ceil(size).max(1);
        let page = request.page_number(parameter).min(pages);
        let from = (page - 1) * size;
        rows.truncate(from + size);
        rows.drain(..from);
        if pages == 1 {
            return Pager::default();
        }
        let link = |page: usize| request.link_with_param(parameter, &page.to_string());
        Pager {
            text: format!(
                "{}–{} of {}",
                from + 1,
                from + rows.len(),
                text::format_count(total as u64)
            ),
            before: (page > 1).then(|| link(page - 1)),
            after: (page < pages).then(|| link(page + 1)),
        }
    }
}
