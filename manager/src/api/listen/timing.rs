//! Measures how long gRPC requests take.
//!
//! Invariant: callers cannot create new label values. A path that no service has counts as `other`.

use std::task::{Context, Poll};
use std::time::Instant;

use futures::FutureExt;
use futures::future::BoxFuture;
use keyhole_proto::METHODS;
use keyhole_wire::status::code_name;
use tonic::codegen::http;
use tonic::{Code, Status};
use tower::{Layer, Service};

use crate::api::metrics::RequestDurations;

/// Adds the time of each request to these histograms.
#[derive(Clone)]
pub(super) struct TimingLayer(pub(super) RequestDurations);

impl<S> Layer<S> for TimingLayer {
    type Service = TimedService<S>;

    fn layer(&self, inner: S) -> TimedService<S> {
        TimedService { inner, requests: self.0.clone() }
    }
}

#[derive(Clone)]
pub(super) struct TimedService<S> {
    inner: S,
    requests: RequestDurations,
}

impl<S, B, R> Service<http::Request<B>> for TimedService<S>
where
    S: Service<http::Request<B>, Response = http::Response<R>>,
    S::Future: Send + 'static,
{
    type Response = S::Response;
    type Error = S::Error;
    type Future = BoxFuture<'static, Result<S::Response, S::Error>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.inner.poll_ready(cx)
    }

    fn call(&mut self, request: http::Request<B>) -> Self::Future {
        let method = method(request.uri().path());
        let started = Instant::now();
        let response = self.inner.call(request);
        let requests = self.requests.clone();
        let timed = async move {
            let response = response.await?;
            // Only the response to a failed request has its code in the headers.
            let code = Status::from_header_map(response.headers())
                .map_or(Code::Ok, |status| status.code());
            let labels = [("method", method), ("code", code_name(code))];
            requests.get_or_create(&labels).observe(started.elapsed().as_secs_f64());
            Ok(response)
        };
        timed.boxed()
    }
}

fn method(path: &str) -> &'static str {
    let known = METHODS.iter().find(|known| **known == path);
    known.and_then(|known| known.rsplit('/').next()).unwrap_or("other")
}
