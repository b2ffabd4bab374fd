//! Tests of the encrypted store, and of the Raft storage on top of it. Some tests use real files.
//! Others use a disk in memory that loses power.
#![cfg(test)]

#[cfg(test)]
mod bytes;
#[cfg(test)]
mod damage;
#[cfg(test)]
mod faults;
#[cfg(test)]
mod generations;
#[cfg(test)]
mod old;
#[cfg(test)]
mod raft;
#[cfg(test)]
mod support;
