//! Runs the CLI against a fake manager and a fake node. They listen on real sockets, so that tests
//! see everything that the CLI prints.
//!
//! The fakes unseal values, record requests, and return canned responses. They validate nothing;
//! the manager's and the node's crates test that.

mod fake;
mod fake_node;
mod golden;
mod golden_more;

use std::io::{self, Write};
use std::sync::{Arc, Mutex};

use clap::{CommandFactory, FromArgMatches};
use keyhole_proto::v1::control_server::ControlServer;
use keyhole_terminal::console::Console;
use tokio::net::UnixListener;
use tokio_stream::wrappers::UnixListenerStream;
use tonic::transport::Server;

use crate::parse::args::Cli;
use fake::FakeManager;
use fake_node::FakeNode;

/// The time in all answers: 2023-11-14T22:13:20Z, in nanoseconds. The clock of these tests is two
/// minutes ahead of this time.
const BASE_TIME: u64 = 1_700_000_000_000_000_000;

fn now() -> u64 {
    BASE_TIME + 120_000_000_000
}

/// The output of one command, and its exit code.
#[derive(Debug)]
struct CliOutput {
    out: String,
    err: String,
    code: u8,
}

#[derive(Clone, Default)]
struct Buffer(Arc<Mutex<Vec<u8>>>);

impl Write for Buffer {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.lock().unwrap().extend_from_slice(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Buffer {
    fn text(&self) -> String {
        String::from_utf8(self.0.lock().unwrap().clone()).unwrap()
    }
}

/// Runs one command line against `fake`.
fn keyhole_with(fake: &FakeManager, args: &[&str]) -> CliOutput {
    let dir = tempfile::tempdir().unwrap();
    let socket = dir.path().join("manager.sock");
    let host = format!("unix://{}", socket.display());
    let node_socket = dir.path().join("node.sock");
    let node = node_socket.display().to_string();
    let global_args = ["keyhole", "--host", &host, "--node-socket", &node];
    let argv = global_args.into_iter().chain(args.iter().copied());
    let matches =
        Cli::command().try_get_matches_from(argv).unwrap_or_else(|error| panic!("{error}"));
    let cli = Cli::from_arg_matches(&matches).unwrap();
    let out = Buffer::default();
    let err = Buffer::default();
    let mut console = Console::with_streams(Box::new(out.clone()), Box::new(err.clone()), now);
    console.output = cli.global.output;
    let runtime = tokio::runtime::Runtime::new().unwrap();
    runtime.block_on(async {
        let incoming = |path| UnixListenerStream::new(UnixListener::bind(path).unwrap());
        let manager = Server::builder().add_service(fake.service());
        tokio::spawn(manager.serve_with_incoming(incoming(&socket)));
        let node = Server::builder().add_service(ControlServer::new(FakeNode));
        tokio::spawn(node.serve_with_incoming(incoming(&node_socket)));
    });
    let outcome = crate::dispatch(cli, &mut console);
    let code = match outcome {
        Ok(()) => 0,
        Err(failure) => {
            let exit = failure.exit_code();
            console.report(&failure, exit);
            exit
        }
    };
    CliOutput { out: out.text(), err: err.text(), code }
}

fn keyhole(args: &[&str]) -> CliOutput {
    keyhole_with(&FakeManager::new(), args)
}

/// Compares an output with its file in `snapshots`, which `KEYHOLE_GOLDEN=write` rewrites.
#[track_caller]
fn assert_snapshot(name: &str, output: &str) {
    let file = format!("{}/src/testing/snapshots/{name}.txt", env!("CARGO_MANIFEST_DIR"));
    if std::env::var_os("KEYHOLE_GOLDEN").is_some_and(|mode| mode == "write") {
        std::fs::write(&file, output).unwrap();
    }
    let expected = std::fs::read_to_string(&file).unwrap();
    assert!(output == expected, "the output differs from {file}:\n{output}");
}
