//! The cluster's keys and CA, and what keeps values from leaking.

mod ca;
mod invalid_requests;
mod leak;
mod lock;
mod sandbox;
mod shred;
mod unlock;
mod value_keys;
