//! Pagination of long lists.

use super::PageContext;
use crate::rankings::{Ranking, fingerprint};
use crate::request::RANKING_PARAMETER;
use crate::table::ROWS_PER_PAGE;
use crate::text;
use std::collections::HashMap;
use std::hash::Hash;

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

    /// Reduces a list whose order changes between requests to the requested page of `size` rows.
    /// The links keep the first page's order: a row that is gone leaves a gap, and new rows come
    /// last. `key` identifies a row.
    pub(crate) fn paginate_ranked<T, K: Hash>(
        context: &PageContext<'_>,
        size: usize,
        rows: &mut Vec<T>,
        key: impl Fn(&T) -> K,
    ) -> Pager {
        let poller = &context.viewer.poller;
        let requested = context.request.param(RANKING_PARAMETER).parse().ok();
        let earlier = requested.and_then(|id| poller.rankings().find(id));
        if earlier.is_none() && rows.len() <= size {
            return Pager::default();
        }
        let mut ranking = earlier.map_or_else(Vec::new, |it| it.to_vec());
        let places: HashMap<u64, usize> = ranking.iter().copied().zip(0..).collect();
        let mut slots: Vec<Option<T>> = ranking.iter().map(|_| None).collect();
        for row in rows.drain(..) {
            let key = fingerprint(key(&row));
            match places.get(&key) {
                Some(place) => slots[*place] = Some(row),
                None => {
                    ranking.push(key);
                    slots.push(Some(row));
                }
            }
        }
        let mut pager = Pager::paginate_by(context, "page", size, &mut slots);
        rows.extend(slots.into_iter().flatten());
        if !pager.text.is_empty() {
            let id = poller.rankings().remember(Ranking::from(ranking));
            // The first page always has the current order.
            let before = pager.before.as_mut().filter(|_| context.request.page_number("page") > 2);
            for link in before.into_iter().chain(&mut pager.after) {
                *link += &format!("&{RANKING_PARAMETER}={id}");
            }
        }
        pager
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
