//! The dashboard's static files, embedded in the binary.

/// The chart library, with the license that must accompany every copy.
const UPLOT: &str =
    concat!("/*\n", include_str!("page/vendor/LICENSE"), "\n*/\n", include_str!("page/vendor/uplot.js"));

/// Returns a static file's content type and content.
pub(super) fn file(path: &str) -> Option<(&'static str, &'static str)> {
    const SCRIPT: &str = "text/javascript; charset=utf-8";
    Some(match path {
        "/" => ("text/html; charset=utf-8", include_str!("page/index.html")),
        "/style.css" => ("text/css; charset=utf-8", include_str!("page/style.css")),
        "/icon.svg" => ("image/svg+xml", include_str!("page/icon.svg")),
        "/main.js" => (SCRIPT, include_str!("page/main.js")),
        "/model.js" => (SCRIPT, include_str!("page/model.js")),
        "/nodes.js" => (SCRIPT, include_str!("page/nodes.js")),
        "/chart.js" => (SCRIPT, include_str!("page/chart.js")),
        "/keys.js" => (SCRIPT, include_str!("page/keys.js")),
        "/value.js" => (SCRIPT, include_str!("page/value.js")),
        "/place.js" => (SCRIPT, include_str!("page/place.js")),
        "/request.js" => (SCRIPT, include_str!("page/request.js")),
        "/stream.js" => (SCRIPT, include_str!("page/stream.js")),
        "/clients.js" => (SCRIPT, include_str!("page/clients.js")),
        "/dom.js" => (SCRIPT, include_str!("page/dom.js")),
        "/health.js" => (SCRIPT, include_str!("page/health.js")),
        "/overview.js" => (SCRIPT, include_str!("page/overview.js")),
        "/uplot.js" => (SCRIPT, UPLOT),
        "/uplot.css" => ("text/css; charset=utf-8", include_str!("page/vendor/uplot.css")),
        _ => return None,
    })
}
