//! Static files of the pages. They are embedded in the program: nothing is loaded from elsewhere.

use axum::http::StatusCode;
use axum::http::header::{CACHE_CONTROL, CONTENT_ENCODING, CONTENT_TYPE};
use axum::response::{IntoResponse, Response};
use flate2::Compression;
use flate2::write::GzEncoder;
use std::io::Write as _;
use std::sync::LazyLock;

/// An embedded file, plain and gzip-compressed.
struct StaticAsset {
    name: &'static str,
    content_type: &'static str,
    text: &'static str,
    compressed: Vec<u8>,
}

/// The package version, appended to asset URLs so that browsers do not use cached files of another
/// release.
pub(crate) const VERSION: &str = env!("CARGO_PKG_VERSION");

static ASSETS: LazyLock<Vec<StaticAsset>> = LazyLock::new(|| {
    let css = "text/css; charset=utf-8";
    let script = "text/javascript; charset=utf-8";
    let files = [
        ("style.css", css, include_str!("../assets/style.css")),
        ("more.css", css, include_str!("../assets/more.css")),
        ("uplot.css", css, include_str!("../assets/vendor/uplot-1.6.32.min.css")),
        ("page.js", script, include_str!("../assets/page.js")),
        ("chart.js", script, include_str!("../assets/chart.js")),
        ("htmx.js", script, include_str!("../assets/vendor/htmx-2.0.11.min.js")),
        ("uplot.js", script, include_str!("../assets/vendor/uplot-1.6.32.min.js")),
        ("icon.svg", "image/svg+xml", include_str!("../assets/icon.svg")),
    ];
    let read = |(name, content_type, text): (_, _, &'static str)| {
        let compressed = gzip(text.as_bytes(), Compression::best());
        StaticAsset { name, content_type, text, compressed }
    };
    files.into_iter().map(read).collect()
});

/// Compresses bytes with gzip.
pub(crate) fn gzip(bytes: &[u8], level: Compression) -> Vec<u8> {
    let mut encoder = GzEncoder::new(Vec::new(), level);
    let written = encoder.write_all(bytes).and_then(|()| encoder.finish());
    written.expect("writing to memory does not fail")
}

/// Responds with the asset of this name, or with 404.
pub(crate) fn serve(name: &str, accepts_gzip: bool) -> Response {
    let Some(asset) = ASSETS.iter().find(|asset| asset.name == name) else {
        return (StatusCode::NOT_FOUND, "there is no such file\n").into_response();
    };
    let headers = [
        (CONTENT_TYPE, asset.content_type),
        (CACHE_CONTROL, "public, max-age=31536000, immutable"),
    ];
    if accepts_gzip {
        (headers, [(CONTENT_ENCODING, "gzip")], asset.compressed.clone()).into_response()
    } else {
        (headers, asset.text).into_response()
    }
}
