//! `keyhole-source NAME VERB`: the standalone equivalent of `keyhole rotator source`.

use std::process::ExitCode;

use keyhole_rotator::sources;

#[global_allocator]
static ALLOCATOR: keyhole_secmem::ZeroingAllocator = keyhole_secmem::ZeroingAllocator;

#[tokio::main(flavor = "current_thread")]
async fn main() -> ExitCode {
    let args: Vec<String> = std::env::args().skip(1).collect();
    let [name, verb] = args.as_slice() else {
        return ExitCode::from(2);
    };
    sources::run(name, verb, tokio::io::stdin(), tokio::io::stdout()).await
}
