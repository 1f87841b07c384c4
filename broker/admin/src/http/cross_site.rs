//! Recognizes the requests that a browser sends on behalf of another site's page (CSRF).

use axum::http::{HeaderMap, Uri, header};

/// The header that marks a request from a web page's script. A browser sends it to another site only after a
/// preflight request, which the broker never approves.
pub(crate) const SCRIPT_HEADER: &str = "x-requested-with";

/// Returns whether the `Origin` header exists and differs from the `Host` header in the given part.
fn differs(headers: &HeaderMap, part: fn(&Uri) -> Option<&str>) -> bool {
    let of = |name| Some(part(&headers.get(name)?.to_str().ok()?.parse().ok()?)?.to_ascii_lowercase());
    headers.contains_key(header::ORIGIN)
        && of(header::ORIGIN).is_none_or(|origin| Some(origin) != of(header::HOST))
}

pub(crate) fn is_cross_site(headers: &HeaderMap) -> bool {
    match headers.get("sec-fetch-site") {
        Some(site) => site == "cross-site" || site == "same-site",
        // Browsers send that header only over HTTPS and to localhost.
        None => {
            !headers.contains_key(SCRIPT_HEADER) && differs(headers, |url| Some(url.authority()?.as_str()))
        }
    }
}

/// Returns whether the request comes from a page of another host. The port does not count.
pub(crate) fn is_from_other_host(headers: &HeaderMap) -> bool {
    differs(headers, Uri::host)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_page_of_another_origin_is_recognized_with_and_without_fetch_metadata() {
        let cases: [(&[(&str, &str)], bool); 8] = [
            (&[], false),
            (&[("origin", "http://broker:8080")], false),
            (&[("origin", "http://broker:9000")], true),
            (&[("origin", "http://other:8080")], true),
            (&[("origin", "null")], true),
            (&[("origin", "http://proxy"), (SCRIPT_HEADER, "console")], false),
            (&[("origin", "https://proxy"), ("sec-fetch-site", "same-origin")], false),
            (&[("sec-fetch-site", "same-site")], true),
        ];
        for (pairs, expected) in cases {
            let pairs = pairs.iter().chain(&[("host", "broker:8080")]);
            let headers = HeaderMap::from_iter(
                pairs.map(|(name, value)| (name.parse().unwrap(), value.parse().unwrap())),
            );
            assert_eq!(is_cross_site(&headers), expected, "{headers:?}");
        }
    }
}
