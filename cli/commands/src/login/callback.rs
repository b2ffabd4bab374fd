//! Receives the browser's redirect on loopback.
//!
//! Invariant: a request without this login's `state` changes nothing, and no page repeats a request.

use std::collections::BTreeMap;
use std::io;
use std::net::Ipv4Addr;

use axum::Router;
use axum::http::{StatusCode, Uri};
use axum::routing::get;
use tokio::net::TcpListener;
use tokio::sync::mpsc;

type Fields = BTreeMap<String, String>;

pub(super) struct Callback {
    pub(super) url: String,
    pub(super) redirects: mpsc::Receiver<Fields>,
}

impl Callback {
    /// Listens until the command exits, so that the browser gets its page.
    pub(super) async fn listen(port: Option<u16>, state: String) -> io::Result<Self> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, port.unwrap_or(0))).await?;
        let url = format!("http://{}/callback", listener.local_addr()?);
        let (sender, redirects) = mpsc::channel(1);
        let receive = move |uri: Uri| async move {
            let query = uri.query().unwrap_or_default();
            let fields: Fields = form_urlencoded::parse(query.as_bytes()).into_owned().collect();
            if fields.get("state") == Some(&state) && sender.try_send(fields).is_ok() {
                (StatusCode::OK, "You can close this page. Your terminal shows the result.\n")
            } else {
                (StatusCode::BAD_REQUEST, "This page belongs to another login.\n")
            }
        };
        tokio::spawn(
            axum::serve(listener, Router::new().route("/callback", get(receive))).into_future(),
        );
        Ok(Self { url, redirects })
    }
}
