//! Serves the pages on loopback.
//!
//! Invariant: without the token, a caller gets only the empty frame of a page, its script and its styles. The token is in
//! no cookie, because a browser would send that to all ports of 127.0.0.1.

use std::convert::Infallible;
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::extract::{Request, State};
use axum::http::{HeaderName, Method, StatusCode, header};
use axum::response::{IntoResponse, Response};
use maud::{Markup, html};
use sha2::{Digest, Sha256};
use tokio::net::TcpListener;
use tokio::time::{Instant, sleep, timeout};
use tonic::Code;

use super::parts::{Page, PageRequest, frame};
use super::route::{ObjectKind, Query, Route};
use super::{history, lists, objects, overview, secret};
use crate::client::manager::ManagerClient;
use crate::options::global::GlobalOptions;
use crate::terminal::failure::Failure;
use crate::terminal::text::time;

const TOKEN_HEADER: &str = "x-keyhole-token";
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; \
                      form-action 'self'; base-uri 'none'; frame-ancestors 'none'";
/// A large audit takes long.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(60);
/// The first answer of a page counts as at most this slow.
const FIRST_ANSWER_TIMEOUT: Duration = Duration::from_secs(2);
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
const SECRET_INTERVAL: Duration = Duration::from_millis(300);
const PAGE_INTERVAL: Duration = Duration::from_secs(2);
/// An open page must not keep the managers busy. So it pauses this many times as long as its questions took.
const PAUSE_FACTOR: u32 = 4;

/// A port, and the token for it.
pub(in crate::commands) struct UiServer {
    listener: TcpListener,
    site: Arc<Site>,
}

struct Site {
    global: GlobalOptions,
    port: u16,
    token: String,
    is_audit_denied: AtomicBool,
}

impl UiServer {
    /// The port 0 stands for a free one.
    pub(in crate::commands) async fn bind(
        global: &GlobalOptions,
        port: u16,
    ) -> Result<Self, Failure> {
        let failed = |error| {
            Failure::new(format!(
                "cannot listen on 127.0.0.1:{port}: {error}; choose another --port"
            ))
        };
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, port)).await.map_err(failed)?;
        let port = listener.local_addr().map_err(failed)?.port();
        let mut bytes = [0; 16];
        getrandom::fill(&mut bytes)
            .map_err(|error| Failure::new(format!("cannot make a token: {error}")))?;
        let token = format!("{:032x}", u128::from_le_bytes(bytes));
        let site =
            Site { global: global.clone(), port, token, is_audit_denied: AtomicBool::new(false) };
        Ok(Self { listener, site: Arc::new(site) })
    }

    pub(in crate::commands) fn address(&self, path: &str) -> String {
        format!("http://127.0.0.1:{}{path}#{}", self.site.port, self.site.token)
    }

    /// Returns only if it fails.
    pub(in crate::commands) async fn serve(self) -> Failure {
        let served =
            axum::serve(self.listener, Router::new().fallback(answer).with_state(self.site)).await;
        Failure::new(format!("cannot serve the page any more: {:?}", served.err()))
    }
}

async fn answer(State(site): State<Arc<Site>>, request: Request) -> Response {
    let headers = [
        (header::CONTENT_SECURITY_POLICY, POLICY),
        (header::CACHE_CONTROL, "no-store"),
        (header::REFERRER_POLICY, "no-referrer"),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (HeaderName::from_static("cross-origin-resource-policy"), "same-origin"),
        (HeaderName::from_static("cross-origin-opener-policy"), "same-origin"),
    ];
    (headers, site.answer(request).await).into_response()
}

fn content(kind: &'static str, body: impl Into<Body>) -> Response {
    ([(header::CONTENT_TYPE, kind)], body.into()).into_response()
}

impl Site {
    async fn answer(self: Arc<Self>, request: Request) -> Response {
        let (request, _) = request.into_parts();
        let header = |name| request.headers.get(name).map_or(&[][..], |value| value.as_bytes());
        // Another site can let its name lead to 127.0.0.1.
        if !["127.0.0.1", "localhost"]
            .iter()
            .any(|host| header("host") == format!("{host}:{}", self.port).as_bytes())
        {
            let why = "This page answers only under the address that 'keyhole ui' has printed. A tunnel needs the same port at both ends.\n";
            return (StatusCode::MISDIRECTED_REQUEST, why).into_response();
        }
        if request.method != Method::GET {
            return StatusCode::METHOD_NOT_ALLOWED.into_response();
        }
        let query = Query::parse(request.uri.query().unwrap_or_default());
        // Hashes are compared, so that the time tells nothing about the token.
        let has_token = Sha256::digest(header(TOKEN_HEADER)) == Sha256::digest(&self.token);
        let path = request.uri.path();
        match (path, path.strip_prefix("/live").and_then(Route::parse), Route::parse(path)) {
            ("/ui.css", ..) => content("text/css", include_str!("ui.css")),
            ("/ui.js", ..) => content("text/javascript", include_str!("ui.js")),
            ("/icon.svg", ..) => content("image/svg+xml", include_str!("icon.svg")),
            (.., Some(route)) => {
                content("text/html; charset=utf-8", frame(&route, &query).into_string())
            }
            (_, None, _) if path != "/export" => {
                let why = "There is no such page. The paths begin with /secrets, /services, /nodes or /history.\n";
                (StatusCode::NOT_FOUND, why).into_response()
            }
            _ if !has_token => StatusCode::UNAUTHORIZED.into_response(),
            (_, None, _) => {
                match self.ask(&mut None, &query, async |ask| history::export(ask).await).await {
                    Ok(text) => content("text/plain; charset=utf-8", text),
                    Err(failure) => (StatusCode::BAD_GATEWAY, failure.to_string()).into_response(),
                }
            }
            (_, Some(route), _) => content("application/x-ndjson", self.live(route, query)),
        }
    }

    /// After a failure, `manager` is empty, so that the next question may find another one.
    async fn ask<T>(
        &self,
        manager: &mut Option<ManagerClient>,
        query: &Query,
        ask: impl AsyncFnOnce(&mut PageRequest<'_>) -> Result<T, Failure>,
    ) -> Result<T, Failure> {
        let asked = async {
            let client = match manager.take() {
                Some(client) => client,
                None => ManagerClient::connect(&self.global).await?,
            };
            let mut request = PageRequest {
                manager: client,
                query,
                now: time::now(),
                is_audit_denied: &self.is_audit_denied,
            };
            let answer = ask(&mut request).await?;
            *manager = Some(request.manager);
            Ok(answer)
        };
        timeout(ANSWER_TIMEOUT, asked)
            .await
            .unwrap_or_else(|_| Err(Failure::new("no answer within a minute")))
    }

    /// The page again and again, each time as a line of JSON. `within` says when the next one is due.
    fn live(self: Arc<Self>, route: Route, query: Query) -> Body {
        let next = move |(mut manager, pause, before): (
            Option<ManagerClient>,
            Duration,
            Duration,
        )| {
            let site = self.clone();
            let route = route.clone();
            let query = query.clone();
            async move {
                sleep(pause).await;
                let began = Instant::now();
                let page =
                    site.ask(&mut manager, &query, async |ask| render(&route, ask).await).await;
                let latest = began.elapsed();
                // One late answer may come from a manager that has hung, and must not slow the page down.
                let took = latest.min(before);
                let pause = match (&page, &route) {
                    (Err(failure), _) if is_away(failure) => RETRY_INTERVAL,
                    // The managers note each refusal in their audit.
                    (Err(failure), _) if failure.grpc_code() == Some(Code::PermissionDenied) => {
                        ANSWER_TIMEOUT
                    }
                    (Ok(_), Route::Object(ObjectKind::Secret, _)) => SECRET_INTERVAL.max(took / 2),
                    _ => PAGE_INTERVAL.max(took * PAUSE_FACTOR),
                };
                let Page { title, sections } = page.unwrap_or_else(|failure| failed(&failure));
                let html = Vec::from_iter(sections.into_iter().map(Markup::into_string));
                let line = serde_json::json!({"title": title, "sections": html, "within": (pause + took).as_millis()});
                Some((Ok::<_, Infallible>(format!("{line}\n")), (manager, pause, latest)))
            }
        };
        Body::from_stream(futures::stream::unfold(
            (None, Duration::ZERO, FIRST_ANSWER_TIMEOUT),
            next,
        ))
    }
}

async fn render(route: &Route, ask: &mut PageRequest<'_>) -> Result<Page, Failure> {
    match route {
        Route::Overview => overview::page(ask).await,
        Route::Search => lists::search(ask).await,
        Route::History => history::page(ask).await,
        Route::List(kind) => lists::page(*kind, ask).await,
        Route::Object(ObjectKind::Secret, name) => secret::page(name, ask).await,
        Route::Object(ObjectKind::Service, name) => objects::service(name, ask).await,
        Route::Object(ObjectKind::Node, name) => objects::node(name, ask).await,
    }
}

fn is_away(failure: &Failure) -> bool {
    !matches!(
        failure.grpc_code(),
        Some(Code::NotFound | Code::InvalidArgument | Code::PermissionDenied | Code::Unimplemented)
    )
}

/// It takes the place of all data, so that nothing old looks like the present.
fn failed(failure: &Failure) -> Page {
    let (title, advice) = match failure.grpc_code() {
        _ if is_away(failure) => (
            "The managers do not answer",
            "Nothing is shown, because it could be out of date. This page keeps trying.",
        ),
        Some(Code::PermissionDenied) => {
            ("Your context may not see this", "This page has its rights.")
        }
        Some(Code::Unimplemented) => ("This manager is too old", "Upgrade the managers to 0.3."),
        _ => ("Not found", "It may have been removed, or be outside your scope."),
    };
    // A page makes no changes.
    let why = failure.cause();
    let section =
        html! { div.failure role="alert" { h1 { (title) } p { (advice) } p.quiet { (why) } } };
    Page { title: title.to_owned(), sections: vec![section] }
}
