//! Holds bytes on its heap, so that a test can check that the memory scanner finds them.
//!
//! The process reads its standard input to the end, prints `ready`, and waits until it is killed.

use std::io::Read;

fn main() {
    let mut kept = Vec::new();
    std::io::stdin().read_to_end(&mut kept).expect("a pipe");
    println!("ready");
    loop {
        std::thread::park();
        std::hint::black_box(&kept);
    }
}
