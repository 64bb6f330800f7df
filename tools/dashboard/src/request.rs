//! Parses a page request: its path, query parameters and theme cookie.

use axum::http::header::COOKIE;
use axum::http::{HeaderMap, Uri};
use percent_encoding::percent_decode_str;
use std::collections::BTreeMap;

/// The colours that a user chose; by default those of the system.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) enum Theme {
    #[default]
    System,
    Light,
    Dark,
}

/// Name of the cookie with the theme.
pub(crate) const THEME_COOKIE: &str = "ringmq-theme";

/// The query parameter that names the order in which a ranked list was first shown.
pub(crate) const RANKING_PARAMETER: &str = "ranking";

impl Theme {
    pub(crate) fn from_name(name: &str) -> Theme {
        match name {
            "light" => Theme::Light,
            "dark" => Theme::Dark,
            _ => Theme::System,
        }
    }

    /// The theme attribute of the page's root element; `None` for the system's colours.
    pub(crate) fn attribute(self) -> Option<&'static str> {
        (self != Theme::System).then(|| self.name())
    }

    pub(crate) fn name(self) -> &'static str {
        match self {
            Theme::System => "system",
            Theme::Light => "light",
            Theme::Dark => "dark",
        }
    }
}

/// The path, query parameters and theme of an HTTP request for a page.
#[derive(Debug)]
pub(crate) struct PageRequest {
    /// Segments of the path, decoded.
    pub(crate) path: Vec<String>,
    /// The relative URL of the dashboard's root. All links are relative, so that the dashboard can
    /// be served under any path of a reverse proxy.
    pub(crate) root: String,
    /// The path and parameters, relative to the dashboard's root.
    pub(crate) here: String,
    parameters: BTreeMap<String, String>,
    query: String,
    pub(crate) theme: Theme,
}

/// The value of a cookie.
pub(crate) fn cookie<'a>(headers: &'a HeaderMap, name: &str) -> Option<&'a str> {
    let cookies = headers.get_all(COOKIE).iter().filter_map(|cookie| cookie.to_str().ok());
    cookies
        .flat_map(|cookie| cookie.split(';'))
        .find_map(|cookie| cookie.trim().strip_prefix(name)?.strip_prefix('='))
}

impl PageRequest {
    /// Parses a request. `base` is the path prefix of a reverse proxy, which the URI may or may not
    /// have.
    pub(crate) fn parse(uri: &Uri, headers: &HeaderMap, base: &str) -> PageRequest {
        let path = uri.path().strip_prefix(base).filter(|path| path.starts_with('/'));
        let path = path.unwrap_or(uri.path()).trim_start_matches('/');
        let query = uri.query().unwrap_or_default();
        let depth = path.matches('/').count();
        PageRequest {
            path: path.split('/').map(percent_decode).collect(),
            root: if depth == 0 { "./".to_owned() } else { "../".repeat(depth) },
            here: if query.is_empty() { path.to_owned() } else { format!("{path}?{query}") },
            parameters: form_urlencoded::parse(query.as_bytes()).into_owned().collect(),
            query: query.to_owned(),
            theme: Theme::from_name(cookie(headers, THEME_COOKIE).unwrap_or_default()),
        }
    }

    /// A trimmed query parameter; empty if it is missing.
    pub(crate) fn param(&self, name: &str) -> &str {
        self.parameters.get(name).map_or("", |value| value.trim())
    }

    /// All values of a parameter.
    pub(crate) fn param_values(&self, name: &str) -> Vec<String> {
        let parsed = form_urlencoded::parse(self.query.as_bytes());
        parsed.filter(|(key, _)| key == name).map(|(_, value)| value.into_owned()).collect()
    }

    /// The number of the page of a long list, from 1.
    pub(crate) fn page_number(&self, parameter: &str) -> usize {
        self.param(parameter).parse().unwrap_or(1).clamp(1, 1_000_000)
    }

    /// A link to this page with one parameter replaced. Pagination restarts at the first page.
    pub(crate) fn link_with_param(&self, name: &str, value: &str) -> String {
        let kept = self.parameters.iter().filter(|(key, value)| {
            *key != name && *key != "page" && *key != RANKING_PARAMETER && !value.is_empty()
        });
        let mut query = form_urlencoded::Serializer::new(String::new());
        query.extend_pairs(kept);
        if !value.is_empty() {
            query.append_pair(name, value);
        }
        format!("?{}", query.finish())
    }
}

fn percent_decode(part: &str) -> String {
    percent_decode_str(part).decode_utf8_lossy().into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn request(uri: &str, base: &str) -> PageRequest {
        PageRequest::parse(&uri.parse().expect("a path"), &HeaderMap::new(), base)
    }

    #[test]
    fn links_are_relative_to_the_root() {
        assert_eq!(
            (request("/", "").root.as_str(), request("/groups", "").root.as_str()),
            ("./", "./")
        );
        let group = request("/mq/groups/a%7Cb?q=x+y&page=3", "/mq");
        assert_eq!(
            (group.root.as_str(), group.here.as_str()),
            ("../", "groups/a%7Cb?q=x+y&page=3")
        );
        assert_eq!(group.path, ["groups", "a|b"]);
        assert_eq!((group.param("q"), group.page_number("page")), ("x y", 3));
        assert_eq!(group.link_with_param("sort", "name"), "?q=x+y&sort=name");
        assert_eq!(
            request("/groups/a", "/mq").path,
            ["groups", "a"],
            "the proxy took its path off"
        );
        assert_eq!(request("/mqx/a", "/mq").path, ["mqx", "a"]);
    }
}
