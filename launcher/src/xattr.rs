//! Asks whether a file has an extended attribute, which the standard library cannot.

#![expect(unsafe_code, reason = "fgetxattr; this crate can have no dependencies")]

use std::ffi::{CStr, c_char, c_int, c_void};
use std::fs::File;
use std::os::fd::AsRawFd;

unsafe extern "C" {
    fn fgetxattr(fd: c_int, name: *const c_char, value: *mut c_void, size: usize) -> isize;
}

pub(crate) fn exists(file: &File, name: &CStr) -> bool {
    // SAFETY: the descriptor is open, `name` ends with NUL, and a size of 0 writes nothing.
    unsafe { fgetxattr(file.as_raw_fd(), name.as_ptr(), std::ptr::null_mut(), 0) >= 0 }
}
