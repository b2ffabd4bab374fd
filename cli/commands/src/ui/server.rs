//! Serves the pages on loopback.
//!
//! Invariant: without the token, a caller gets only the empty frame of a page, its scripts and its
//! styles. The token is not a cookie, because a browser would send that to all ports of 127.0.0.1.

use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::extract::{Request, State};
use axum::http::{HeaderName, Method, StatusCode, header};
use axum::response::{IntoResponse, Response};
use futures::future::BoxFuture;
use futures::stream::{self, StreamExt};
use keyhole_client::contexts::ContextStore;
use keyhole_client::manager::ManagerClient;
use keyhole_client::options::global::GlobalOptions;
use keyhole_terminal::failure::Failure;
use keyhole_terminal::text::time;
use maud::{Html, html};
use sha2::{Digest, Sha256};
use tokio::net::TcpListener;
use tokio::time::{Instant, sleep, timeout};
use tonic::Code;

use super::components::{Page, frame};
use super::context::{Cache, PAUSE_FACTOR, PageContext, Polls};
use super::route::{ObjectKind, Query, Route};
use super::{history, lists, objects, overview, secret};

const TOKEN_HEADER: &str = "x-keyhole-token";
const CSP: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; \
                      form-action 'self'; base-uri 'none'; frame-ancestors 'none'";
/// How long a page may take to render. Querying a large audit log is slow.
const RENDER_TIMEOUT: Duration = Duration::from_secs(60);
/// Stands in for the previous latency at a page's first render.
const INITIAL_LATENCY: Duration = Duration::from_secs(2);
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// Each refusal adds an event to the audit log, and so does "not found" for an operator with a scope.
const REFUSAL_INTERVAL: Duration = Duration::from_hours(24);
const SECRET_INTERVAL: Duration = Duration::from_millis(300);
const PAGE_INTERVAL: Duration = Duration::from_secs(2);
/// Empty lines let the browser tell slow managers from a lost `keyhole ui` process.
const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(500);

pub struct UiServer {
    listener: TcpListener,
    site: Arc<Site>,
}

struct Site {
    global: GlobalOptions,
    port: u16,
    token: String,
    cache: Cache,
}

/// The state of one open page between two updates.
struct LivePage {
    site: Arc<Site>,
    route: Route,
    query: Query,
    manager: Option<ManagerClient>,
    polls: Polls,
    pause: Duration,
    last_latency: Duration,
}

impl UiServer {
    /// Listens on loopback. Without `port`, the kernel selects a free one.
    pub async fn bind(global: &GlobalOptions, port: Option<u16>) -> Result<Self, Failure> {
        let port = port.unwrap_or(0);
        let to_failure = |error| {
            Failure::new(format!(
                "cannot listen on 127.0.0.1:{port}: {error}; choose another --port"
            ))
        };
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, port)).await.map_err(to_failure)?;
        let port = listener.local_addr().map_err(to_failure)?.port();
        let mut bytes = [0; 16];
        getrandom::fill(&mut bytes)
            .map_err(|error| Failure::new(format!("cannot generate a token: {error}")))?;
        let token = format!("{:032x}", u128::from_le_bytes(bytes));
        let site =
            Site { global: ContextStore::pin(global)?, port, token, cache: Cache::default() };
        Ok(Self { listener, site: Arc::new(site) })
    }

    pub fn url(&self, path: &str) -> String {
        format!("http://127.0.0.1:{}{path}#{}", self.site.port, self.site.token)
    }

    /// Returns only if it fails. Without the box, each crate that calls this would compile all pages.
    pub fn serve(self) -> BoxFuture<'static, Failure> {
        let router = Router::new().fallback(handle).with_state(self.site);
        Box::pin(async move {
            let served = axum::serve(self.listener, router).await;
            Failure::new(format!("the web UI stopped: {:?}", served.err()))
        })
    }
}

async fn handle(State(site): State<Arc<Site>>, request: Request) -> Response {
    let headers = [
        (header::CONTENT_SECURITY_POLICY, CSP),
        (header::CACHE_CONTROL, "no-store"),
        (header::REFERRER_POLICY, "no-referrer"),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (HeaderName::from_static("cross-origin-resource-policy"), "same-origin"),
        (HeaderName::from_static("cross-origin-opener-policy"), "same-origin"),
    ];
    (headers, site.handle(request).await).into_response()
}

fn content(kind: &'static str, body: impl Into<Body>) -> Response {
    ([(header::CONTENT_TYPE, kind)], body.into()).into_response()
}

impl Site {
    async fn handle(self: Arc<Self>, request: Request) -> Response {
        let (request, _) = request.into_parts();
        let header = |name| request.headers.get(name).map_or(&[][..], |value| value.as_bytes());
        // Guards against DNS rebinding.
        if !["127.0.0.1", "localhost"]
            .iter()
            .any(|host| header("host") == format!("{host}:{}", self.port).as_bytes())
        {
            let message = "Use the URL that 'keyhole ui' printed. A tunnel needs the same port at both ends.\n";
            return (StatusCode::MISDIRECTED_REQUEST, message).into_response();
        }
        if request.method != Method::GET {
            return StatusCode::METHOD_NOT_ALLOWED.into_response();
        }

        let query = Query::parse(request.uri.query().unwrap_or_default());
        // Comparing hashes keeps the timing independent of the token.
        let has_token = Sha256::digest(header(TOKEN_HEADER)) == Sha256::digest(&self.token);
        let path = request.uri.path();
        match (path, path.strip_prefix("/live").and_then(Route::parse), Route::parse(path)) {
            ("/ui.css", ..) => content("text/css", include_str!("ui.css")),
            ("/ui.js", ..) => content("text/javascript", include_str!("ui.js")),
            ("/patch.js", ..) => content("text/javascript", include_str!("patch.js")),
            ("/token.js", ..) => content("text/javascript", include_str!("token.js")),
            ("/icon.svg", ..) => content("image/svg+xml", include_str!("icon.svg")),
            (.., Some(route)) => {
                content("text/html; charset=utf-8", frame(&route, &query).into_string())
            }
            (_, None, _) if !matches!(path, "/export" | "/check") => {
                let message = "There is no such page. The paths begin with /secrets, /services, /nodes or /history.\n";
                (StatusCode::NOT_FOUND, message).into_response()
            }
            _ if !has_token => StatusCode::UNAUTHORIZED.into_response(),
            ("/check", ..) => StatusCode::NO_CONTENT.into_response(),
            (_, None, _) => {
                match self
                    .with_context(&mut None, &query, async |ctx| history::export(ctx).await)
                    .await
                {
                    Ok(text) => content("text/plain; charset=utf-8", text),
                    Err(failure) => (StatusCode::BAD_GATEWAY, failure.to_string()).into_response(),
                }
            }
            (_, Some(route), _) => content("application/x-ndjson", self.live(route, query)),
        }
    }

    /// Runs `action` with a connection, which is cached in `manager`.
    /// A failure leaves `manager` empty, so that the next call reconnects, perhaps to another manager.
    async fn with_context<T>(
        &self,
        manager: &mut Option<ManagerClient>,
        query: &Query,
        action: impl AsyncFnOnce(&mut PageContext<'_>) -> Result<T, Failure>,
    ) -> Result<T, Failure> {
        let work = async {
            let client = match manager.take() {
                Some(client) => client,
                None => ManagerClient::connect(&self.global).await?,
            };
            let mut request = PageContext {
                manager: client,
                query,
                now: time::now(),
                polls: Polls::Awaited,
                cache: &self.cache,
            };
            let answer = action(&mut request).await?;
            *manager = Some(request.manager);
            Ok(answer)
        };
        timeout(RENDER_TIMEOUT, work)
            .await
            .unwrap_or_else(|_| Err(Failure::new("timed out after a minute")))
    }

    /// An endless stream of updates to the page.
    fn live(self: Arc<Self>, route: Route, query: Query) -> Body {
        let page = LivePage {
            site: self,
            route,
            query,
            manager: None,
            polls: Polls::Deferrable,
            pause: Duration::ZERO,
            last_latency: INITIAL_LATENCY,
        };
        let updates =
            stream::unfold(page, |mut page| async move { Some((page.next_update().await, page)) });
        let heartbeats = stream::repeat(HEARTBEAT_INTERVAL).then(sleep).map(|()| "\n".to_owned());
        Body::from_stream(stream::select(updates, heartbeats).map(Ok::<_, !>))
    }
}

impl LivePage {
    async fn next_update(&mut self) -> String {
        sleep(self.pause).await;
        let started = Instant::now();
        let polls = std::mem::replace(&mut self.polls, Polls::Awaited);
        let Self { site, route, query, manager, .. } = self;
        let rendered = site
            .with_context(manager, query, async |ctx| {
                ctx.polls = polls;
                Ok((render(route, ctx).await?, ctx.polls))
            })
            .await;
        let page = match rendered {
            // The pause is still zero, so the complete page follows at once.
            Ok((preview, Polls::Deferred)) => {
                return update_line(preview, Polls::Deferred, started.elapsed());
            }
            rendered => rendered.map(|(page, _)| page),
        };

        let latency = started.elapsed();
        // A single slow response may come from a stalled manager, and must not slow the page down.
        let took = latency.min(self.last_latency);
        self.last_latency = latency;
        self.pause = match (&page, &self.route) {
            (Err(failure), _) if is_unavailable(failure) => RETRY_INTERVAL,
            (Err(_), _) => REFUSAL_INTERVAL,
            (Ok(_), Route::Object(ObjectKind::Secret, _)) => SECRET_INTERVAL.max(took / 2),
            _ => PAGE_INTERVAL.max(took * PAUSE_FACTOR),
        };
        let page = page.unwrap_or_else(|failure| match (&self.route, failure.grpc_code()) {
            (Route::History, Some(Code::NotFound | Code::InvalidArgument)) => {
                history::filter_error(&self.query, &failure)
            }
            _ => error_page(&failure),
        });
        update_line(page, Polls::Awaited, self.pause + took)
    }
}

/// Encodes a page as a line of JSON. `within` says when the next line is due.
fn update_line(page: Page, polls: Polls, within: Duration) -> String {
    let line = serde_json::json!({
        "title": page.title,
        "sections": Vec::from_iter(page.sections.into_iter().map(Html::into_string)),
        "preview": polls == Polls::Deferred,
        "within": within.as_millis(),
    });
    format!("{line}\n")
}

async fn render(route: &Route, ctx: &mut PageContext<'_>) -> Result<Page, Failure> {
    match route {
        Route::Overview => overview::page(ctx).await,
        Route::Search => lists::search(ctx).await,
        Route::History => history::page(ctx).await,
        Route::List(kind) => lists::page(*kind, ctx).await,
        Route::Object(ObjectKind::Secret, name) => secret::page(name, ctx).await,
        Route::Object(ObjectKind::Service, name) => objects::service(name, ctx).await,
        Route::Object(ObjectKind::Node, name) => objects::node(name, ctx).await,
    }
}

fn is_unavailable(failure: &Failure) -> bool {
    !matches!(
        failure.grpc_code(),
        Some(Code::NotFound | Code::InvalidArgument | Code::PermissionDenied)
    )
}

/// Returns the page for a failure. It replaces all data, so that nothing stale looks current.
fn error_page(failure: &Failure) -> Page {
    let (title, advice) = match failure.grpc_code() {
        Some(Code::PermissionDenied) => (
            "Permission denied",
            "The web UI has the role and scope of the context that started it.",
        ),
        Some(Code::NotFound | Code::InvalidArgument) => (
            "Not found",
            "It may have been removed, or be outside your scope. Reload this page to try again.",
        ),
        _ => (
            "The managers are not responding",
            "Nothing is shown, because it could be out of date. This page keeps trying.",
        ),
    };
    // Show only the cause, because a page makes no change whose outcome could be in doubt.
    let message = failure.cause();
    let section = html! { div.failure role="alert" { h1 { (title) } p { (advice) } p.quiet { (message) } p { a href="/" { "Go to the overview" } } } };
    Page { title: title.to_owned(), sections: vec![section] }
}
