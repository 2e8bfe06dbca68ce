//! Turns a request into a reply.
//!
//! All pages are in one directory and all links are relative, so a reverse proxy can serve the dashboard below any path.

use crate::access::{Access, Refusal};
use crate::http::reply;
use crate::model::events::Events;
use crate::model::images::{ImageDetails, Images};
use crate::model::overview::Overview;
use crate::model::protection::Protection;
use crate::model::query::Query;
use crate::model::summary::Summary;
use crate::observations::Observations;
use crate::pages::layout::{self, View};
use hyper::header::{self, HeaderValue};
use hyper::http::request::Parts;
use hyper::{Method, Response, StatusCode};
use luna_client::escape::{escaped, json_line};
use parking_lot::Mutex;
use serde::Serialize;
use std::time::Instant;

/// Even if a name were ever taken for markup, it could neither run nor load anything.
const CONTENT_SECURITY_POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; \
    form-action 'self'; base-uri 'none'; frame-ancestors 'none'";
const HEADERS: [(&str, &str); 5] = [
    ("content-security-policy", CONTENT_SECURITY_POLICY),
    ("x-content-type-options", "nosniff"),
    ("referrer-policy", "no-referrer"),
    ("cross-origin-resource-policy", "same-origin"),
    ("cache-control", "no-store"),
];

pub(crate) fn answer(request: &Parts, access: &Access, shared: &Mutex<Observations>) -> Response<String> {
    let mut response = match access.check(&request.headers) {
        Err(Refusal::ForeignHost) => refuse(
            StatusCode::FORBIDDEN,
            "This dashboard is not served under that name. Use its address, or start luna web with --host NAME.",
        ),
        Err(Refusal::WrongToken) => {
            let mut response = refuse(StatusCode::UNAUTHORIZED, "Enter the token of luna web as the password, with any user name.");
            response.headers_mut().insert(header::WWW_AUTHENTICATE, HeaderValue::from_static("Basic realm=\"Luna\""));
            response
        }
        Ok(()) if request.method != Method::GET && request.method != Method::HEAD => {
            let mut response = refuse(StatusCode::METHOD_NOT_ALLOWED, "This dashboard is read-only.");
            response.headers_mut().insert(header::ALLOW, HeaderValue::from_static("GET, HEAD"));
            response
        }
        Ok(()) => asset(request.uri.path()).unwrap_or_else(|| view(request, &mut shared.lock())),
    };
    for (name, value) in HEADERS {
        response.headers_mut().insert(name, HeaderValue::from_static(value));
    }
    response
}

fn refuse(status: StatusCode, why: &str) -> Response<String> {
    reply(status, "text/plain; charset=utf-8", format!("{why}\n"))
}

fn asset(path: &str) -> Option<Response<String>> {
    let (content_type, body) = match path {
        "/dashboard.css" => ("text/css; charset=utf-8", include_str!("../assets/dashboard.css")),
        "/dashboard.js" => ("text/javascript; charset=utf-8", include_str!("../assets/dashboard.js")),
        "/icon.svg" => ("image/svg+xml", include_str!("../assets/icon.svg")),
        _ => return None,
    };
    Some(reply(StatusCode::OK, content_type, body.to_owned()))
}

#[derive(Serialize)]
struct ViewJson<'a, T> {
    #[serde(flatten)]
    summary: &'a Summary<'a>,
    #[serde(flatten)]
    view: &'a T,
}

fn view(request: &Parts, seen: &mut Observations) -> Response<String> {
    let query = match Query::parse(request.uri.query().unwrap_or_default()) {
        Ok(query) => query,
        Err(error) => return refuse(StatusCode::BAD_REQUEST, &format!("Invalid parameter: {}", escaped(error.to_string()))),
    };
    seen.last_request = Some(Instant::now());
    let summary = Summary::new(seen);
    let path = request.uri.path();
    let api_path = path.strip_prefix("/api");
    let is_json = api_path.is_some();
    match (api_path.unwrap_or(path), query.inode) {
        ("/" | "/overview", _) => render(&Overview::new(seen, summary.time_ms), &summary, &query, is_json),
        ("/images", _) => render(&Images::new(seen, &query), &summary, &query, is_json),
        ("/image", Some(inode)) => render(&ImageDetails::new(seen, inode, query.generation), &summary, &query, is_json),
        ("/image", None) => refuse(StatusCode::BAD_REQUEST, "Specify the image with ?inode=NUMBER."),
        ("/events", _) => render(&Events::new(seen, &query), &summary, &query, is_json),
        ("/protection", _) => render(&Protection::new(seen, &query), &summary, &query, is_json),
        _ => refuse(
            StatusCode::NOT_FOUND,
            "There is no such page. The views are /overview, /images, /events and /protection, and as JSON below /api.",
        ),
    }
}

fn render(view: &(impl View + Serialize), summary: &Summary<'_>, query: &Query, is_json: bool) -> Response<String> {
    if is_json {
        reply(StatusCode::OK, "application/json", json_line(&ViewJson { summary, view }) + "\n")
    } else {
        reply(StatusCode::OK, "text/html; charset=utf-8", layout::document(view, summary, query).into_string())
    }
}

#[cfg(test)]
mod tests;
