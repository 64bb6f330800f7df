//! A request: its place, its parameters and what the browser prefers.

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
pub(crate) const THEME: &str = "ringmq-theme";

impl Theme {
    pub(crate) fn of(name: &str) -> Theme {
        match name {
            "light" => Theme::Light,
            "dark" => Theme::Dark,
            _ => Theme::System,
        }
    }

    /// What the page's first element says; nothing for the system's colours.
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

/// See the module.
#[derive(Debug)]
pub(crate) struct Ask {
    /// Parts of the path, decoded.
    pub(crate) path: Vec<String>,
    /// Leads from the path to the first page. All links are relative, so that the dashboard can stand
    /// behind any path of a proxy.
    pub(crate) root: String,
    /// The path and parameters, relative to the first page.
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

impl Ask {
    /// Reads a request. `base` is the path that a proxy puts before all others; it may be there or
    /// not.
    pub(crate) fn read(uri: &Uri, headers: &HeaderMap, base: &str) -> Ask {
        let path = uri.path().strip_prefix(base).filter(|path| path.starts_with('/'));
        let path = path.unwrap_or(uri.path()).trim_start_matches('/');
        let query = uri.query().unwrap_or_default();
        let depth = path.matches('/').count();
        Ask {
            path: path.split('/').map(decoded).collect(),
            root: if depth == 0 { "./".to_owned() } else { "../".repeat(depth) },
            here: if query.is_empty() { path.to_owned() } else { format!("{path}?{query}") },
            parameters: form_urlencoded::parse(query.as_bytes()).into_owned().collect(),
            query: query.to_owned(),
            theme: Theme::of(cookie(headers, THEME).unwrap_or_default()),
        }
    }

    /// A parameter without blanks around it; empty if it is missing.
    pub(crate) fn get(&self, name: &str) -> &str {
        self.parameters.get(name).map_or("", |value| value.trim())
    }

    /// All values of a parameter.
    pub(crate) fn all(&self, name: &str) -> Vec<String> {
        let parsed = form_urlencoded::parse(self.query.as_bytes());
        parsed.filter(|(key, _)| key == name).map(|(_, value)| value.into_owned()).collect()
    }

    /// The number of the page of a long list, from 1.
    pub(crate) fn page(&self, parameter: &str) -> usize {
        self.get(parameter).parse().unwrap_or(1).clamp(1, 1_000_000)
    }

    /// A link to this page with one other parameter. The page of the list begins anew.
    pub(crate) fn with(&self, name: &str, value: &str) -> String {
        let kept = self
            .parameters
            .iter()
            .filter(|(key, value)| *key != name && *key != "page" && !value.is_empty());
        let mut query = form_urlencoded::Serializer::new(String::new());
        query.extend_pairs(kept);
        if !value.is_empty() {
            query.append_pair(name, value);
        }
        format!("?{}", query.finish())
    }
}

fn decoded(part: &str) -> String {
    percent_decode_str(part).decode_utf8_lossy().into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ask(uri: &str, base: &str) -> Ask {
        Ask::read(&uri.parse().expect("a path"), &HeaderMap::new(), base)
    }

    #[test]
    fn links_lead_back_to_the_first_page() {
        assert_eq!((ask("/", "").root.as_str(), ask("/groups", "").root.as_str()), ("./", "./"));
        let group = ask("/mq/groups/a%7Cb?q=x+y&page=3", "/mq");
        assert_eq!(
            (group.root.as_str(), group.here.as_str()),
            ("../", "groups/a%7Cb?q=x+y&page=3")
        );
        assert_eq!(group.path, ["groups", "a|b"]);
        assert_eq!((group.get("q"), group.page("page")), ("x y", 3));
        assert_eq!(group.with("sort", "name"), "?q=x+y&sort=name");
        assert_eq!(ask("/groups/a", "/mq").path, ["groups", "a"], "the proxy took its path off");
        assert_eq!(ask("/mqx/a", "/mq").path, ["mqx", "a"]);
    }
}
